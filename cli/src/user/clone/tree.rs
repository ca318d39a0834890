//! Walks the source and creates the copy. Root may run this while other users change both sides.
//!
//! 1. Each entry is opened relative to its directory, and no symbolic link is followed.
//! 2. A new directory is private until its content is complete, so no other user can change what lies below it.
//! 3. A file gets its name only when it is complete and synced (`a_failed_clone_leaves_no_partial_file`).
//! 4. A hole of any length costs one step (`a_clone_skips_holes`).

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result, bail, ensure};
use backup::Node;
use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, RenameFlags, SeekFrom};
use rustix::io::{Errno, retry_on_intr};
use wire::chunk::BLOCK_BYTES;

use super::{attributes, shown};
use crate::term::errors;

/// The most bytes that one `copy_file_range` asks for.
const STEP_BYTES: u64 = 1 << 30;
/// The walk is recursive, so this limit protects the stack.
const MAX_DEPTH: usize = 1000;

/// Clones `source`, which the user calls `path`, to `name` in `parent`. Returns how many entries below it failed.
/// `is_wanted` gets the path of each entry within the tree.
pub fn clone(
    source: &Node,
    path: &Path,
    parent: &Node,
    name: &OsStr,
    is_wanted: &dyn Fn(&Path) -> bool,
) -> Result<u64> {
    if !source.meta.is_dir() {
        return clone_leaf(source, parent, name).map(|()| 0);
    }
    let names = source.names()?;
    let root = create_directory(parent, name)?;
    let mut walk = Walk { source: path, root: &root, is_wanted, links: HashMap::new(), failures: 0 };
    walk.fill((source, names), &root, Path::new(""))?;
    Ok(walk.failures)
}

struct Walk<'a> {
    /// The source's path, for messages.
    source: &'a Path,
    /// The top directory of the copy.
    root: &'a Node,
    is_wanted: &'a dyn Fn(&Path) -> bool,
    /// The first copy of each inode that has several names, relative to `root`.
    links: HashMap<(u64, u64), PathBuf>,
    failures: u64,
}

impl Walk<'_> {
    /// Clones the entries of a directory, and then its attributes. `below` is its path within the tree.
    fn fill(&mut self, (source, names): (&Node, Vec<OsString>), copy: &Node, below: &Path) -> Result<()> {
        for name in names {
            let below = below.join(&name);
            if (self.is_wanted)(&below)
                && let Err(error) = self.entry(source, copy, &name, &below)
            {
                errors::report(&error.context(format!("cannot clone {}", shown(&self.source.join(below)))));
                self.failures += 1;
            }
        }
        attributes::copy(source, copy)
    }

    fn entry(&mut self, from: &Node, to: &Node, name: &OsStr, below: &Path) -> Result<()> {
        let source = Node::open(from, name)?;
        ensure!(source.meta.dev() == to.meta.dev(), "another filesystem is mounted there");
        if source.meta.is_dir() {
            ensure!(source.id() != self.root.id(), "it is the clone itself");
            ensure!(below.iter().count() <= MAX_DEPTH, "it lies more than {MAX_DEPTH} directories deep");
            let names = source.names()?;
            return self.fill((&source, names), &create_directory(to, name)?, below);
        }
        if let Some(first) = self.links.get(&source.id()) {
            return fs::linkat(self.root, first, to, name, AtFlags::empty())
                .context("cannot create a hard link");
        }
        clone_leaf(&source, to, name)?;
        if source.meta.nlink() > 1 {
            self.links.insert(source.id(), below.to_owned());
        }
        Ok(())
    }
}

/// Creates a directory that only its owner can enter.
pub fn create_directory(parent: &Node, name: &OsStr) -> Result<Node> {
    fs::mkdirat(parent, name, Mode::RWXU)?;
    open_created(parent, name, FileType::Directory)
}

/// Opens an entry that was just created. A user who can write to `parent` may have replaced it since.
fn open_created(parent: &Node, name: &OsStr, kind: FileType) -> Result<Node> {
    let node = Node::open(parent, name)?;
    let is_new = node.kind() == kind
        && node.meta.uid() == rustix::process::geteuid().as_raw()
        && (kind == FileType::Symlink || node.meta.mode() & 0o077 == 0)
        && if kind == FileType::Directory { node.names()?.is_empty() } else { node.meta.nlink() == 1 };
    ensure!(is_new, "another process has replaced the new entry");
    Ok(node)
}

/// Clones anything but a directory. It works under a temporary name, which it removes after a failure.
pub fn clone_leaf(source: &Node, parent: &Node, name: &OsStr) -> Result<()> {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
    let temporary = OsString::from(format!(".brickyard-clone-{}-{now:x}", std::process::id()));
    let filled = if source.meta.is_file() {
        let from = source.open_for_reading()?;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let copy = Node::new(fs::openat(parent, &temporary, flags, Mode::RUSR | Mode::WUSR)?)?;
        fill_file((source, &from), &copy).inspect_err(|_| {
            // The removal may move the file to the trash, where its data would still take space.
            let _ = fs::ftruncate(&copy, 0);
        })
    } else {
        create_special(source, parent, &temporary)?;
        open_created(parent, &temporary, source.kind()).and_then(|copy| attributes::copy(source, &copy))
    };
    let rename = || Ok(fs::renameat_with(parent, &temporary, parent, name, RenameFlags::NOREPLACE)?);
    filled.and_then(|()| rename()).map_err(|error| match fs::unlinkat(parent, &temporary, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => error,
        Err(left) => error.context(format!("the partial copy {} remains ({left})", temporary.display())),
    })
}

/// The mount shares blocks where it can, copies the rest and keeps holes. A step begins at data, but does not end with
/// it: the mount would copy a short range, and could then share no later one.
fn fill_file((source, from): (&Node, &File), copy: &Node) -> Result<()> {
    const TRUNCATED: &str = "the file was truncated during the copy";
    let (size, block) = (source.meta.len(), u64::from(BLOCK_BYTES));
    let mut offset = 0;
    while offset < size {
        let (mut read_at, mut write_at, step) = (offset, offset, (size - offset).min(STEP_BYTES) as usize);
        let copied =
            retry_on_intr(|| fs::copy_file_range(from, Some(&mut read_at), copy, Some(&mut write_at), step))?;
        ensure!(copied > 0, TRUNCATED);
        offset += copied as u64;
        if offset == size {
            break;
        }
        offset = match retry_on_intr(|| fs::seek(from, SeekFrom::Data(offset))) {
            Ok(data) if data < size => offset.max(data / block * block),
            Ok(_) | Err(Errno::NXIO) => {
                ensure!(from.metadata()?.len() >= size, TRUNCATED);
                fs::ftruncate(copy, size)?;
                size
            }
            Err(error) => return Err(error.into()),
        };
    }
    attributes::copy(source, copy)?;
    Ok(fs::fsync(copy)?)
}

/// Creates a symbolic link, FIFO, socket or device like the source.
fn create_special(source: &Node, parent: &Node, name: &OsStr) -> Result<()> {
    let kind = source.kind();
    if kind == FileType::Symlink {
        return Ok(fs::symlinkat(fs::readlinkat(source, "", Vec::new())?, parent, name)?);
    }
    match fs::mknodat(parent, name, kind, Mode::RUSR | Mode::WUSR, source.meta.rdev()) {
        Err(Errno::PERM) if matches!(kind, FileType::BlockDevice | FileType::CharacterDevice) => {
            bail!("only root can create a device file")
        }
        created => Ok(created?),
    }
}
