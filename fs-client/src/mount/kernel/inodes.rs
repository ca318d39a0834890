//! Calls that the mount makes on any inode of the kernel.
//!
//! A thread opens the inode by its file handle. That waits for no lock and moves no directory's entry, unlike a lookup
//! in the private directory. It needs `CAP_DAC_READ_SEARCH`.
//!
//! 1. A mount without that capability still refreshes open files, through the private directory
//!    (`tests`: `a_mount_in_a_container_refreshes_its_open_files`).

use std::io;
use std::os::fd::OwnedFd;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use rustix::fs::{AtFlags, Mode, OFlags, Statx, StatxFlags, openat, statx};
use rustix::io::Errno;
use wire::id::Ino;

use super::device;
use super::pages::{BY_PATH, KernelPages};

/// The pause between two lookups that find a lock taken.
const RETRY_PERIOD: Duration = Duration::from_millis(1);

/// The outcome of a request for attributes.
#[derive(Debug, Clone, Copy)]
pub(in crate::mount) struct Fetched {
    /// The size in the reply.
    pub(in crate::mount) size: u64,
    /// Its mode, owner and group, if the kernel has them. It then ignores the replies to all earlier requests.
    pub(in crate::mount) applied: Option<(u16, u32, u32)>,
}

fn fetch(inode: &OwnedFd) -> Result<Fetched, Errno> {
    let stat = |how: AtFlags| statx(inode, "", AtFlags::EMPTY_PATH | how, StatxFlags::BASIC_STATS);
    let rights = |found: &Statx| (found.stx_mode & 0o7777, found.stx_uid, found.stx_gid);
    let (fetched, kept) = (stat(AtFlags::STATX_FORCE_SYNC)?, stat(AtFlags::STATX_DONT_SYNC)?);
    Ok(Fetched {
        size: fetched.stx_size,
        applied: Some(rights(&kept)).filter(|kept| *kept == rights(&fetched)),
    })
}

impl KernelPages {
    /// Runs `work` on an inode in one of the mount's own threads. `None` if the kernel does not have the inode. Blocks.
    fn with_inode<T: Send + 'static>(
        &self,
        node: u64,
        work: impl FnOnce(&OwnedFd) -> Result<T, Errno> + Send + 'static,
    ) -> io::Result<Option<T>> {
        let on_inode = move |root: OwnedFd| -> io::Result<Option<T>> {
            match device::open_node(&root, node) {
                Ok(inode) => Ok(Some(work(&inode)?)),
                Err(error) if error.kind() == io::ErrorKind::StaleNetworkFileHandle => Ok(None),
                Err(error) => Err(error),
            }
        };
        // `open_by_handle_at` takes no descriptor with `O_PATH`.
        let readable = |root: &OwnedFd| openat(root, ".", OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
        let (done, outcome) = channel();
        let _thread = self.with_opened(readable, move |root| drop(done.send(root.and_then(on_inode))))?;
        outcome.recv().map_err(io::Error::other)?
    }

    /// Makes the kernel request the attributes of an inode. `None` if it does not have the inode. Blocks.
    pub(in crate::mount) fn fetch_rights(
        &self,
        node: u64,
        open_file: Option<Ino>,
    ) -> io::Result<Option<Fetched>> {
        // A fetch can wait for a page, as a notification does.
        let _running = self.notifier.get().map(|kernel| kernel.0.gate.invalidation());
        match (self.with_inode(node, fetch), open_file) {
            // Rule 1.
            (Err(error), Some(ino)) if error.kind() == io::ErrorKind::PermissionDenied => {
                self.call_on_file(ino, fetch).map(Some)
            }
            (outcome, _) => outcome,
        }
    }

    /// Makes the kernel request the attributes of the mount's root. Blocks.
    pub(in crate::mount) fn fetch_root(&self) -> io::Result<Fetched> {
        let (done, outcome) = channel();
        let work = move |root: io::Result<OwnedFd>| drop(done.send(root.and_then(|root| Ok(fetch(&root)?))));
        let _thread = self.with_opened(|root| rustix::io::dup(root), work)?;
        outcome.recv().map_err(io::Error::other)?
    }

    /// Makes the kernel look these directories up, each in the one before it and the first in the mount's root. The kernel
    /// moves the entries that it has elsewhere. Returns the last directory. Blocks.
    pub(in crate::mount) fn walk(&self, names: Vec<Vec<u8>>) -> io::Result<Ino> {
        let flags = BY_PATH | OFlags::NOFOLLOW | OFlags::DIRECTORY;
        let descend = move |root: &OwnedFd| {
            let step = |dir: OwnedFd, name: &Vec<u8>| openat(dir, name.as_slice(), flags, Mode::empty());
            names.iter().try_fold(rustix::io::dup(root)?, step)
        };
        let (done, outcome) = channel();
        let identify = |dir: OwnedFd| {
            let found = statx(dir, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::INO)?;
            Ok(Ino(found.stx_ino))
        };
        let _thread = self.with_opened(descend, move |dir| drop(done.send(dir.and_then(identify))))?;
        outcome.recv().map_err(io::Error::other)?
    }

    /// Makes the kernel look a name up. It tries until the kernel can move the entry there. Blocks.
    pub(in crate::mount) fn look_up(&self, dir: u64, name: Vec<u8>, until: Instant) -> io::Result<()> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let looked = self.with_inode(dir, move |dir| {
            loop {
                match openat(dir, name.as_slice(), flags, Mode::empty()) {
                    Err(Errno::STALE) if Instant::now() < until => std::thread::sleep(RETRY_PERIOD),
                    found => return found.map(drop),
                }
            }
        });
        looked.map(drop)
    }
}
