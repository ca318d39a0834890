//! Finds a user's path in the live volume and in its snapshots.
//!
//! 1. Only [`resolve`] follows symbolic links. For root it follows none that another user can have placed
//!    (`a_restore_follows_no_link_of_a_user`).

use std::fs::Metadata;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result, ensure};
use fs_client::volume::Volume;
use rustix::fs::{CWD, Mode};
use wire::meta::Name;

use crate::user::volume::{self, shown};
use trees::Node;

/// The most symbolic links in one path, as in Linux.
const MAX_LINKS: u32 = 40;

/// Opens the volume of a path, and returns the path within it. The last name is not followed, and need not exist.
pub(super) fn locate(path: &Path) -> Result<(Volume, PathBuf)> {
    volume::locate(&resolve_parent(path)?)
}

/// Like [`resolve`], but keeps a symbolic link at the end.
pub(super) fn resolve_parent(path: &Path) -> Result<PathBuf> {
    let path = std::path::absolute(path).with_context(|| shown(path))?;
    match path.parent().zip(path.file_name()) {
        Some((parent, name)) => Ok(resolve(parent)?.join(name)),
        None => resolve(&path),
    }
}

/// The absolute path without symbolic links. It need not exist.
pub(super) fn resolve(path: &Path) -> Result<PathBuf> {
    follow(&std::path::absolute(path).with_context(|| shown(path))?, &mut 0)
}

fn follow(path: &Path, links: &mut u32) -> Result<PathBuf> {
    let mut real = PathBuf::new();
    for part in path.components() {
        if part == Component::ParentDir {
            real.pop();
            continue;
        }
        let next = real.join(part);
        // Opening the path reports any other error.
        real = match next.read_link() {
            Ok(target) => {
                *links += 1;
                ensure!(*links <= MAX_LINKS, "{} leads through too many symbolic links", shown(&next));
                ensure!(
                    !rustix::process::geteuid().is_root() || is_placed_by_root(&next, &real)?,
                    "{} is a symbolic link to {}; root follows no link that a user can change, so give the real path",
                    shown(&next),
                    shown(&target)
                );
                follow(&real.join(target), links)?
            }
            Err(_) => next,
        };
    }
    Ok(real)
}

fn is_placed_by_root(link: &Path, directory: &Path) -> Result<bool> {
    let directory = open_real(directory)?;
    let mode = Mode::from_raw_mode(directory.meta.mode());
    let is_protected = mode.contains(Mode::SVTX) || !mode.intersects(Mode::WGRP | Mode::WOTH);
    Ok(is_protected && directory.meta.uid() == 0 && link.symlink_metadata()?.uid() == 0)
}

/// Opens an absolute path, and follows no symbolic link in it.
pub(super) fn open_real(path: &Path) -> Result<Node> {
    open_below(Path::new("/"), path).with_context(|| format!("cannot open {}", shown(path)))
}

/// Opens a path below `top`, and follows no symbolic link in it.
pub(super) fn open_below(top: &Path, path: &Path) -> io::Result<Node> {
    path.iter().try_fold(Node::open(CWD, top)?, Node::open)
}

/// An entry in a snapshot or in the live volume.
pub(super) struct Found {
    /// No user can redirect this path.
    pub top: PathBuf,
    /// The rest of the path, for [`open_below`].
    pub below: PathBuf,
    pub meta: Metadata,
}

impl Found {
    pub fn at(top: PathBuf, below: PathBuf) -> io::Result<Option<Found>> {
        let node = unless_missing(open_below(&top, &below))?;
        Ok(node.map(|node| Found { top, below, meta: node.meta }))
    }

    /// Finds a live path in a snapshot. If the snapshot lacks that path, the search goes through the snapshot directory of
    /// the nearest live ancestor, which may have moved (`a_moved_directory_keeps_its_past`).
    pub fn in_snapshot(
        volume: &Volume,
        below: &Path,
        name: &Name,
        is_raw: bool,
    ) -> io::Result<Option<Found>> {
        let top = if is_raw { volume.raw_path(name) } else { volume.snapshot_path(name) };
        if let Some(found) = Found::at(top, below.to_owned())? {
            return Ok(Some(found));
        }
        let step = Volume::path_from_directory(name, is_raw);
        let device = volume.path().metadata()?.dev();
        for ancestor in below.ancestors().skip(1) {
            // Only a directory that the user may search has `.`.
            let entered = open_below(volume.path(), ancestor).and_then(|node| Node::open(node, "."));
            let directory = match entered {
                Err(error) if error.kind() == ErrorKind::PermissionDenied => None,
                entered => unless_missing(entered)?,
            };
            if directory.is_some_and(|directory| directory.meta.dev() == device) {
                let rest = below.iter().skip(ancestor.iter().count());
                return Found::at(
                    volume.path().to_owned(),
                    ancestor.iter().chain(&step).chain(rest).collect(),
                );
            }
        }
        Ok(None)
    }

    pub fn open(&self) -> io::Result<Node> {
        open_below(&self.top, &self.below)
    }

    pub fn path(&self) -> PathBuf {
        self.top.join(&self.below)
    }
}

/// A snapshot that has just been deleted lacks every path.
pub(super) fn unless_missing(opened: io::Result<Node>) -> io::Result<Option<Node>> {
    use ErrorKind::{NotADirectory, NotFound, StaleNetworkFileHandle};
    match opened {
        Err(error) if matches!(error.kind(), NotFound | NotADirectory | StaleNetworkFileHandle) => Ok(None),
        opened => opened.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn own_links_are_followed_except_at_the_end() -> Result<()> {
        let temporary = tempfile::tempdir()?;
        let top = temporary.path().canonicalize()?;
        std::fs::create_dir_all(top.join("a/b"))?;
        for (link, target) in [("link", "a/b"), ("dangling", "./removed"), ("loop", "loop")] {
            symlink(target, top.join(link))?;
        }
        for (path, real) in [
            ("link/file", "a/b/file"),
            ("link/../file", "a/file"),
            ("link/..", "a"),
            ("dangling/file", "removed/file"),
            ("link", "link"),
        ] {
            assert_eq!(resolve_parent(&top.join(path))?, top.join(real));
        }
        assert!(resolve(&top.join("loop")).is_err());
        assert!(unless_missing(open_below(&top, Path::new("link/..")))?.is_none());
        Ok(())
    }
}
