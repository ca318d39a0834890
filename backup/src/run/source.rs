//! Decides which entries of the source belong in a backup. Other processes and machines change them at any time.

use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use trees::{Node, TRASH, is_trash};

/// How often, and after which pause, a lookup that fails with `ESTALE` is repeated.
const STALE_RETRIES: u32 = 500;
const STALE_PAUSE: Duration = Duration::from_millis(10);

/// What a name in the source leads to.
pub(super) enum Found {
    /// No entry, or a trash.
    Nothing,
    Entry(Node),
    /// A bind mount of the source's filesystem. The journal reports its changes under other paths.
    Bound(Node),
    /// Another filesystem, which hides the entry.
    Hidden,
}

pub(super) fn examine(parent: &Node, name: &OsStr) -> io::Result<Found> {
    Ok(match look_up(parent, || parent.child(name))? {
        None => Found::Nothing,
        Some(node) if node.meta.dev() != parent.meta.dev() => Found::Hidden,
        Some(node) if is_trash(name, &node) => Found::Nothing,
        Some(node) if node.is_mounted_in(parent)? => Found::Bound(node),
        Some(node) => Found::Entry(node),
    })
}

/// The entry with that name, unless a backup omits it.
pub(super) fn child(parent: &Node, name: &OsStr) -> io::Result<Option<Node>> {
    Ok(match examine(parent, name)? {
        Found::Entry(node) | Found::Bound(node) => Some(node),
        Found::Nothing | Found::Hidden => None,
    })
}

/// `ESTALE` does not prove that an entry is gone. Linux also returns it for a directory that another machine has moved,
/// while any process of this machine is in a `rename` (`a_stale_lookup_is_no_deletion`).
fn look_up<T>(parent: &Node, mut lookup: impl FnMut() -> io::Result<Option<T>>) -> io::Result<Option<T>> {
    for _ in 0..STALE_RETRIES {
        match lookup() {
            Err(error) if error.kind() == ErrorKind::StaleNetworkFileHandle => {}
            found => return unless_deleted(found),
        }
        if unless_deleted(parent.fd.metadata().map(Some))?.is_none_or(|meta| meta.nlink() == 0) {
            return Ok(None);
        }
        std::thread::sleep(STALE_PAUSE);
    }
    lookup()
}

/// The inode at a relative path, unless a backup omits it.
pub(super) fn find(top: &Node, path: &Path) -> io::Result<Option<Node>> {
    let mut node = top.reopen()?;
    for name in path {
        let Some(next) = child(&node, name)? else { return Ok(None) };
        node = next;
    }
    Ok(Some(node))
}

/// Whether a path is in a trash.
pub(super) fn is_in_trash(top: &Node, path: &Path) -> io::Result<bool> {
    for trash in path.ancestors().filter(|at| at.ends_with(TRASH)) {
        if unless_deleted(top.find(trash))?.is_some_and(|node| is_trash(TRASH.as_ref(), &node)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether a new lookup of an inode's path has found nothing or another inode.
pub(super) fn has_left(lookup: io::Result<Option<Node>>, node: &Node) -> bool {
    lookup.is_ok_and(|found| found.is_none_or(|found| found.meta.ino() != node.meta.ino()))
}

/// A call on an inode that another machine has deleted fails with one of these errors.
pub(super) fn unless_deleted<T>(result: io::Result<Option<T>>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::StaleNetworkFileHandle | ErrorKind::NotFound) => {
            Ok(None)
        }
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_lookup_is_no_deletion() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let parent = Node::open_directory(&directory.path().canonicalize()?)?;
        let stale = || Err(ErrorKind::StaleNetworkFileHandle.into());
        let mut answers = vec![Ok(Some(7)), stale(), stale()];
        assert_eq!(look_up(&parent, || answers.pop().unwrap_or(Ok(None)))?, Some(7));
        directory.close()?;
        assert_eq!(look_up(&parent, stale)?, None);
        Ok(())
    }
}
