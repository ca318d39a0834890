//! Open files, and how they report errors of write-back.
//!
//! 1. Each handle reports an error at its next `fsync`. Without an `fsync`, it reports the error at its next write and
//!    also at its next close (`an_error_is_told_to_each_handle`). The kernel hides the error of a write that it has
//!    split, and a forked child may close the handle, so neither report counts for the other or for `fsync`.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use wire::id::{DataVersion, Ino, LockHandle};
use wire::meta::{Access, Timestamp};

use super::Files;
use super::inode::{Inode, State};
use crate::client::lease::SeenLosses;
use crate::client::lease::guards::{self, Guard};
use crate::client::readahead::{Readahead, Stream};
use crate::error::Error;

/// When a write is durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SyncMode {
    /// When asked, or some seconds later.
    #[default]
    None,
    /// Before it returns (`O_DSYNC`, `O_SYNC`).
    Each,
}

/// What a handle is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct OpenOptions {
    /// Reading.
    pub read: bool,
    /// Writing.
    pub write: bool,
    /// Writes go to the end.
    pub append: bool,
    /// The file is emptied first.
    pub truncate: bool,
    /// Nothing is kept in memory: writes return when the bricks have them.
    pub direct: bool,
    /// When writes are durable.
    pub sync: SyncMode,
}

impl OpenOptions {
    /// For reading only.
    pub fn read_only() -> Self {
        Self { read: true, ..Self::default() }
    }

    /// For reading and writing.
    pub fn read_write() -> Self {
        Self { read: true, write: true, ..Self::default() }
    }

    pub(crate) fn access(&self) -> Access {
        if self.write { Access::Write } else { Access::Read }
    }
}

/// Identifies a file's content. Two opens with equal tokens see the same bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ContentToken {
    pub(crate) version: DataVersion,
    pub(crate) mtime: Timestamp,
    pub(crate) size: u64,
}

/// An open that the notices count. It ends when this is dropped.
pub(crate) struct Opening<'a> {
    files: &'a Files,
    ino: Ino,
    access: Access,
}

impl Drop for Opening<'_> {
    fn drop(&mut self) {
        self.files.namespace.notices.closed(self.ino, self.access);
    }
}

/// A handle. It is closed by [`Client::release`](crate::Client::release); one that is only dropped stays open at the
/// namespace until the session ends.
#[derive(Debug)]
pub struct File {
    pub(crate) inode: Arc<Inode>,
    pub(crate) options: OpenOptions,
    pub(super) access: Access,
    /// The content when it was opened, unless another client was writing.
    pub(crate) token: Option<ContentToken>,
    /// How many errors of write-back its fsyncs, its writes and its closes have passed.
    pub(super) failures_at_sync: AtomicU64,
    pub(super) failures_at_write: AtomicU64,
    pub(super) failures_at_close: AtomicU64,
    pub(crate) seen_losses: SeenLosses,
    pub(crate) readahead: Mutex<Readahead>,
    pub(crate) stream: OnceLock<Stream>,
    /// Identifies the locks that were taken through it.
    pub(crate) handle: LockHandle,
    pub(super) lost: AtomicBool,
    /// It is being closed. A lock that is granted to it now is released again.
    pub(crate) closed: AtomicBool,
    /// It counts for the inode's page hashes.
    pub(super) is_mappable: AtomicBool,
    /// Its last lock may be that of a process which is about to map the file and to initialise it as shared memory.
    pub(crate) may_initialise: AtomicBool,
    pub(super) guards: Vec<Arc<Guard>>,
}

impl File {
    /// Its inode.
    pub fn ino(&self) -> Ino {
        self.inode.ino
    }

    /// What it was opened for.
    pub fn options(&self) -> OpenOptions {
        self.options
    }

    /// Whether a lock that it held is gone without having been released. It accepts no more changes then.
    pub fn is_lost(&self) -> bool {
        self.lost.load(Ordering::Acquire)
    }

    /// The guards of the operation that opened it.
    pub(crate) fn guards(&self) -> &[Arc<Guard>] {
        &self.guards
    }

    /// Refuses a change through a file that lost a lock, or by an operation whose guard did.
    pub(crate) fn not_lost(&self) -> Result<(), Error> {
        if self.is_lost() { Err(Error::LockLost) } else { guards::before_write().map(drop) }
    }

    /// The error that its next write has to report.
    pub(crate) fn report_to_write(&self) -> Result<(), Error> {
        self.inode.state().failure_since(&self.failures_at_write)
    }

    pub(crate) fn has_error_for_close(&self) -> bool {
        self.inode.state().failures.count != self.failures_at_close.load(Ordering::Relaxed)
    }

    /// The error that its next close has to report.
    pub(crate) fn report_to_close(&self) -> Result<(), Error> {
        let mut state = self.inode.state();
        state.failure_since(&self.failures_at_close).inspect_err(|_| state.failures.is_unreported = false)
    }

    /// The error that its next `fsync` has to report.
    pub(crate) fn report_to_sync(&self) -> Result<(), Error> {
        let mut state = self.inode.state();
        self.failures_at_write.store(state.failures.count, Ordering::Relaxed);
        self.failures_at_close.store(state.failures.count, Ordering::Relaxed);
        state.failure_since(&self.failures_at_sync).inspect_err(|_| state.failures.is_unreported = false)
    }
}

impl State {
    fn failure_since(&self, seen: &AtomicU64) -> Result<(), Error> {
        let is_new = seen.swap(self.failures.count, Ordering::Relaxed) != self.failures.count;
        self.failures.last.as_ref().filter(|_| is_new).map_or(Ok(()), |error| Err(error.clone()))
    }

    /// Admits a change of the file's content by the running operation. The caller holds the state's lock, so either it
    /// gets the error, or the loss of the lock discards the change.
    pub(crate) fn admit(&mut self, through: Option<&File>) -> Result<(), Error> {
        if through.is_some_and(File::is_lost) {
            return Err(Error::LockLost);
        }
        for guard in guards::before_write()? {
            if !self.is_guarded_by(&guard) {
                self.guards.push(guard);
            }
        }
        Ok(())
    }

    pub(super) fn is_guarded_by(&self, guard: &Arc<Guard>) -> bool {
        self.guards.iter().any(|other| Arc::ptr_eq(other, guard))
    }
}

impl Files {
    /// Begins an open. `is_reported` says that its own request informs the namespace.
    pub(crate) fn begin_open(&self, ino: Ino, access: Access, is_reported: bool) -> Opening<'_> {
        self.namespace.notices.opened(ino, access, is_reported);
        Opening { files: self, ino, access }
    }

    /// Completes an open.
    pub(crate) fn handle(
        &self,
        (inode, opening): (Arc<Inode>, Opening<'_>),
        options: OpenOptions,
        token: Option<ContentToken>,
    ) -> Arc<File> {
        let access = opening.access;
        // `close_handle` ends the open.
        std::mem::forget(opening);
        let seen = {
            let mut state = inode.state();
            state.handles += 1;
            state.writers += usize::from(options.write);
            state.failures.count - u64::from(state.failures.is_unreported)
        };
        Arc::new(File {
            inode,
            options,
            access,
            token,
            failures_at_sync: AtomicU64::new(seen),
            failures_at_write: AtomicU64::new(seen),
            failures_at_close: AtomicU64::new(seen),
            seen_losses: self.namespace.delegations.losses.seen(),
            readahead: Mutex::default(),
            stream: OnceLock::new(),
            handle: LockHandle(self.handles.fetch_add(1, Ordering::Relaxed) + 1),
            lost: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            is_mappable: AtomicBool::new(false),
            may_initialise: AtomicBool::new(false),
            guards: guards::of_operation(),
        })
    }

    /// Stops counting a handle.
    pub(crate) fn close_handle(self: &Arc<Self>, file: &File) {
        {
            let mut state = file.inode.state();
            state.handles -= 1;
            state.writers -= usize::from(file.options.write);
            if state.writers == 0 && state.writeback.lease.expect_no_part() {
                file.inode.changed.notify_waiters();
            }
        }
        file.stop_hashing_pages();
        self.namespace.notices.closed(file.ino(), file.access);
        self.release_if_idle(&file.inode);
    }
}
