//! Clones a file or a tree within one mount.
//!
//! 1. A new directory is private until its content is complete, so no other user can change what lies below it.
//! 2. A file gets its name only when it is complete and synced (`tests`: `a_failed_clone_leaves_no_partial_file`).
//! 3. A hole of any length costs one step (`a_clone_skips_holes`).

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use rustix::fs::{self, AtFlags, RenameFlags, SeekFrom};
use rustix::io::{Errno, retry_on_intr};

use crate::copy::{BLOCK_BYTES, copy_special};
use crate::{Attributes, Cursor, Node, Place, workspace};

/// The most bytes that one `copy_file_range` asks for.
const STEP_BYTES: u64 = 1 << 30;

/// The rules of a command that clones a tree. The paths are those within the tree.
pub trait Rules {
    /// Whether an entry is cloned.
    fn is_wanted(&self, _path: &Path) -> bool {
        true
    }

    /// An entry has failed. The walk goes on.
    fn failed(&mut self, path: &Path, error: anyhow::Error);
}

/// Clones `source` to a free name in `parent`.
pub fn tree(source: &Node, parent: &Node, name: &OsStr, rules: &mut dyn Rules) -> Result<()> {
    if !source.meta.is_dir() {
        return leaf(source, parent, name);
    }
    let names = source.names()?;
    let root = workspace::create(parent, name)?;
    let mut walk = Walk { root: &root, copies: Cursor::new(&root)?, rules, links: HashMap::new() };
    walk.fill(&Place::top(source.reopen()?), names, &root)
}

struct Walk<'a> {
    /// The top directory of the copy.
    root: &'a Node,
    copies: Cursor,
    rules: &'a mut dyn Rules,
    /// The path of the first copy of each inode that has several names.
    links: HashMap<(u64, u64), PathBuf>,
}

impl Walk<'_> {
    /// Clones the entries of a directory, and then its attributes.
    fn fill(&mut self, source: &Place, names: Vec<OsString>, copy: &Node) -> Result<()> {
        for name in names {
            let path = source.path.join(&name);
            if self.rules.is_wanted(&path)
                && let Err(error) = self.entry(source, copy, &name)
            {
                self.rules.failed(&path, error);
            }
        }
        Attributes::copy(&source.node, copy)
    }

    fn entry(&mut self, from: &Place, to: &Node, name: &OsStr) -> Result<()> {
        let source = from.child(name)?.context("it was removed meanwhile")?;
        let Place { node, path } = &source;
        ensure!(node.meta.dev() == to.meta.dev(), "another filesystem is mounted there");
        if node.meta.is_dir() {
            ensure!(node.id() != self.root.id(), "it is the clone itself");
            let names = node.names()?;
            return self.fill(&source, names, &workspace::create(to, name)?);
        }
        if let Some(first) = self.links.get(&node.id()) {
            return self.copies.open(first)?.link_into(to, name).context("cannot create a hard link");
        }
        leaf(node, to, name)?;
        if node.meta.nlink() > 1 {
            self.links.insert(node.id(), path.clone());
        }
        Ok(())
    }
}

/// Clones anything but a directory to a free name.
fn leaf(source: &Node, parent: &Node, name: &OsStr) -> Result<()> {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
    let temporary = OsString::from(format!(".brickyard-clone-{}-{now:x}", std::process::id()));
    stage(source, parent, &temporary, |_| {
        Ok(parent.rename_with(&temporary, parent, name, RenameFlags::NOREPLACE)?)
    })
}

/// Clones anything but a directory to a temporary name. `place` then gets the clone, and has to move it away unless it fails.
/// After a failure the name is removed.
pub fn stage(
    source: &Node,
    parent: &Node,
    temporary: &OsStr,
    place: impl FnOnce(&Node) -> Result<()>,
) -> Result<()> {
    let (copy, filled) = if source.meta.is_file() {
        let from = source.open_for_reading()?;
        let copy = Node::new(parent.create(temporary)?)?;
        let filled = fill_file((source, &from), &copy).inspect_err(|_| {
            // The removal may move the file to the trash, where its data would still take space.
            let _ = fs::ftruncate(&copy, 0);
        });
        (copy, filled)
    } else {
        let copy = copy_special(source, parent, temporary)?;
        let filled = Attributes::copy(source, &copy);
        (copy, filled)
    };
    filled.and_then(|()| place(&copy)).map_err(|error| match discard(&copy, parent, temporary) {
        Ok(()) => error,
        Err(left) => error.context(format!("the partial copy {} remains ({left})", temporary.display())),
    })
}

/// Removes a name, if it still is one of this inode.
pub fn discard(node: &Node, parent: &Node, name: &OsStr) -> std::io::Result<()> {
    if parent.child(name)?.is_some_and(|found| found.id() == node.id()) {
        fs::unlinkat(parent, name, if node.meta.is_dir() { AtFlags::REMOVEDIR } else { AtFlags::empty() })?;
    }
    Ok(())
}

/// The mount shares blocks where it can, copies the rest and keeps holes. A step begins at data, but does not end with
/// it: the mount would copy a short range, and could then share no later one.
fn fill_file((source, from): (&Node, &File), copy: &Node) -> Result<()> {
    const TRUNCATED: &str = "the file was truncated during the copy";
    let size = source.meta.len();
    let mut offset = 0;
    while offset < size {
        let mut read_at = offset;
        let mut write_at = offset;
        let step = (size - offset).min(STEP_BYTES) as usize;
        let copied =
            retry_on_intr(|| fs::copy_file_range(from, Some(&mut read_at), copy, Some(&mut write_at), step))?;
        ensure!(copied > 0, TRUNCATED);
        offset += copied as u64;
        if offset == size {
            break;
        }
        offset = match retry_on_intr(|| fs::seek(from, SeekFrom::Data(offset))) {
            Ok(data) if data < size => offset.max(data / BLOCK_BYTES * BLOCK_BYTES),
            Ok(_) | Err(Errno::NXIO) => {
                ensure!(from.metadata()?.len() >= size, TRUNCATED);
                fs::ftruncate(copy, size)?;
                size
            }
            Err(error) => return Err(error.into()),
        };
    }
    Attributes::copy(source, copy)?;
    Ok(fs::fsync(copy)?)
}
