//! The mirror's own directory in the target, and the entries that a mirror omits.
//!
//! 1. One run at a time changes a target (`two_runs_exclude_each_other`). The mount fences a run that has lost its lock.
//! 2. A tree of any depth can be removed (`an_entry_that_cannot_be_copied_is_tried_again`).
//! 3. Nothing that is removed from the directory goes to a trash (`a_target_shows_no_work_of_its_mirror`).

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::fs::{self, AtFlags, FlockOperation, Mode, OFlags, XattrFlags};
use rustix::io::Errno;
use trees::workspace::{disable_trash, is_private};
use trees::{Flags, Node, TRASH, is_trash};

use crate::volume::random_digits;

/// The name of the directory in the target's root.
pub(super) const DIRECTORY: &str = ".brickyard-mirror";
const LOCK: &str = "lock";
const POOL_PREFIX: &str = "pool-";
/// The most levels that a removal holds open.
const REMOVAL_DEPTH: usize = 64;
/// Makes a mount reject this process's changes once its lock has ended (`docs/user/locks.md`).
const GUARD_XATTR: &str = "user.brickyard.lock.guard";
/// How long a run waits for the lock. The kernel releases that of a killed process in the background.
const LOCK_PATIENCE: Duration = Duration::from_secs(2);
const LOCK_PAUSE: Duration = Duration::from_millis(50);

/// A target that this process has locked.
pub(super) struct Workspace {
    /// The target's root.
    pub root: Node,
    pub directory: Node,
    lock: File,
}

impl Workspace {
    pub fn lock(root: &Path) -> Result<Workspace> {
        let root = Node::open_directory(root)?;
        let directory = root.ensure_directory(DIRECTORY)?;
        let is_ours = directory.meta.uid() == rustix::process::geteuid().as_raw();
        ensure!(
            is_ours && directory.meta.mode() & 0o022 == 0,
            "other users can change {DIRECTORY}; remove it"
        );
        // The guard of this process's previous run has ended with its lock.
        optional(fs::removexattr(directory.handle(), GUARD_XATTR)).context("cannot lift the guard")?;
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let lock = File::from(fs::openat(&directory.fd, LOCK, flags, Mode::RUSR | Mode::WUSR)?);
        let asked = Instant::now();
        while let Err(error) = fs::flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            match error {
                Errno::WOULDBLOCK if asked.elapsed() < LOCK_PATIENCE => std::thread::sleep(LOCK_PAUSE),
                Errno::WOULDBLOCK => bail!("another run of a mirror is using it"),
                error => return Err(error).context("cannot lock it"),
            }
        }
        optional(fs::fsetxattr(&lock, GUARD_XATTR, b"process", XattrFlags::empty()))
            .context("cannot set the guard")?;
        let workspace = Workspace { root, directory, lock };
        disable_trash(&workspace.directory).context("cannot turn off the trash in its workspace")?;
        Ok(workspace)
    }

    /// Creates the directory in which a run keeps the inodes that it has yet to place.
    pub fn create_pool(&self, name: &str) -> Result<Node> {
        self.directory.ensure_directory(format!("{POOL_PREFIX}{name}"))
    }

    /// Removes the pools of this run and of interrupted ones.
    pub fn remove_pools(&self) -> Result<()> {
        self.remove_where(|name| name.starts_with(POOL_PREFIX))
    }

    pub fn remove_where(&self, is_done: impl Fn(&str) -> bool) -> Result<()> {
        let done = self.directory.names()?.into_iter().filter(|name| name.to_str().is_some_and(&is_done));
        done.into_iter().try_for_each(|name| remove(&self.directory, &name))
    }

    /// Makes all metadata operations of the mount durable. It fails if the lock was lost.
    pub fn sync(&self) -> Result<()> {
        self.lock.sync_all().context("cannot write to the target")
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        // Closing the file releases the lock too, but in the background.
        let _released_at_close = fs::flock(&self.lock, FlockOperation::Unlock);
    }
}

/// An exclusive mount has no guards, because its locks cannot be lost.
fn optional(result: Result<(), Errno>) -> Result<(), Errno> {
    match result {
        Err(Errno::NODATA | Errno::NOTSUP) => Ok(()),
        result => result,
    }
}

/// The workspace of a volume or of a snapshot, unless a user has made it, or a promotion has opened it.
pub(super) fn directory(root: &Node) -> io::Result<Option<Node>> {
    Ok(root.child(DIRECTORY)?.filter(|directory| is_private(&directory.meta)))
}

/// Removes an entry with everything below it, whatever their flags. It enters no mount.
pub(super) fn remove(parent: &Node, name: &OsStr) -> Result<()> {
    let mut pending = vec![name.to_owned()];
    while let Some(name) = pending.pop() {
        remove_levels(parent, &name, REMOVAL_DEPTH, (parent, &mut pending))?;
    }
    Ok(())
}

/// Removes so many levels. It moves deeper directories to `top`, and adds their names there to `pending`.
fn remove_levels(
    parent: &Node,
    name: &OsStr,
    levels: usize,
    (top, pending): (&Node, &mut Vec<OsString>),
) -> Result<()> {
    let Some(node) = parent.child(name)? else { return Ok(()) };
    ensure!(!node.is_mounted_in(parent)?, "a mount hides {name:?} in the target");
    Flags::clear(&node)?;
    if !node.meta.is_dir() {
        return Ok(fs::unlinkat(&parent.fd, name, AtFlags::empty())?);
    }
    if levels == 0 {
        let moved = OsString::from(format!("{DIRECTORY}-{}{}", random_digits(), random_digits()));
        parent.rename(name, top, &moved)?;
        pending.push(moved);
        return Ok(());
    }
    for name in node.names()? {
        remove_levels(&node, &name, levels - 1, (top, pending))?;
    }
    Ok(fs::unlinkat(&parent.fd, name, AtFlags::REMOVEDIR)?)
}

/// Whether the entry at a path belongs to its own cluster, so that a mirror neither copies nor removes it.
pub(super) fn is_omitted(path: &Path, node: &Node) -> bool {
    path == Path::new(DIRECTORY) || path.file_name().is_some_and(|name| is_trash(name, node))
}

/// Whether a path may lie in an omitted directory.
pub(super) fn may_be_omitted(path: &Path) -> bool {
    path.starts_with(DIRECTORY) || path.iter().any(|name| name == TRASH)
}

/// The entry of `parent` that has this path in the volume, unless it is omitted.
pub(super) fn child(parent: &Node, path: &Path) -> io::Result<Option<Node>> {
    Ok(parent.child(path.file_name().unwrap_or_default())?.filter(|node| !is_omitted(path, node)))
}

/// The inode at a path below the root of a volume or of a snapshot, unless it is omitted.
pub(super) fn find(root: &Node, path: &Path) -> io::Result<Option<Node>> {
    let mut node = root.reopen()?;
    let mut walked = std::path::PathBuf::new();
    for name in path {
        walked.push(name);
        let Some(next) = child(&node, &walked)? else { return Ok(None) };
        node = next;
    }
    Ok(Some(node))
}
