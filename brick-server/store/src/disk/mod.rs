//! Block I/O. The [`Disk`] trait is small, so that tests can replace it with a disk that injects faults.
//!
//! A disk is one linear space of bytes that only grows. Invariants every implementation keeps:
//!
//! 1. A write before a successful `sync` survives a crash. Any other write may survive wholly, in part or not at all.
//! 2. A write to an allocated range never runs out of space, and the allocated length survives a crash.

pub(crate) mod aligned;
#[cfg(test)]
pub(crate) mod faulty;
pub mod file;
pub(crate) mod gather;
pub(crate) mod read_ring;
#[cfg(test)]
pub(crate) mod small_fs;
mod uring;
pub(crate) mod watchdog;

use std::io;
use std::ops::Range;
use std::time::Duration;

use wire::chunk::BLOCK_BYTES;

pub use read_ring::{ReadRing, Transfer};

/// Length of a block as a `usize`.
pub const BLOCK: usize = BLOCK_BYTES as usize;

/// The I/O mode of a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Io {
    /// io_uring and O_DIRECT where the kernel and the filesystem have them.
    #[default]
    Auto,
    /// O_DIRECT where the filesystem has it, and plain calls from several threads.
    Threads,
    /// The kernel's page cache, and plain calls.
    Buffered,
}

/// The size and free space of a filesystem, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Space {
    /// Size of the filesystem the data files are in.
    pub total_bytes: u64,
    /// Its free space.
    pub available_bytes: u64,
}

/// The work that a disk has done. The quotient of the two fields is its service time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ServiceTime {
    /// How long it has had any request outstanding.
    pub busy: Duration,
    /// The completed reads, writes and flushes.
    pub requests: u64,
}

/// Whether an error reports a full disk or an exceeded quota.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// An offset and the buffer to read into.
pub type ReadPart<'a> = (u64, &'a mut [u8]);
/// An offset and the bytes to write.
pub type WritePart<'a> = (u64, &'a [u8]);

/// Block storage. All calls block and may come from several threads at once. Offsets and lengths are multiples of
/// [`Disk::align`]. Memory that is aligned to 4 KiB saves a copy.
pub trait Disk: Send + Sync + 'static {
    /// Fills each part from its offset. A range that was never written has undefined content.
    ///
    /// # Errors
    /// Any I/O error, or a range beyond the end.
    fn read(&self, parts: &mut [ReadPart<'_>]) -> io::Result<()>;

    /// Starts a ring for reads on the current runtime, if the disk can use io_uring.
    fn start_ring(&self) -> Option<ReadRing> {
        None
    }

    /// The ring's transfers for these offsets, each with the range of an aligned buffer that it fills. It does not
    /// block, and returns `None` instead.
    fn locate(&self, _parts: &[(u64, Range<usize>)]) -> Option<Vec<Transfer>> {
        None
    }

    /// Writes each part at its offset, within what was allocated, in any order.
    ///
    /// # Errors
    /// Any I/O error. The content of the ranges is then undefined.
    fn write(&self, parts: &[WritePart<'_>]) -> io::Result<()>;

    /// Makes everything written durable.
    ///
    /// # Errors
    /// Any I/O error. The durable state is then unknown, so the caller must stop using the disk.
    fn sync(&self) -> io::Result<()>;

    /// Grows the disk to `len` bytes and reserves the space.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`] if there is no space. Nothing has changed then.
    fn allocate(&self, len: u64) -> io::Result<()>;

    /// The allocated length, in bytes.
    fn len(&self) -> u64;

    /// Whether nothing was allocated yet.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The alignment of offsets and lengths: 512 or 4096.
    fn align(&self) -> usize;

    /// How long the disk has had outstanding requests without completing any.
    fn stalled_for(&self) -> Duration {
        Duration::ZERO
    }

    /// The work of the disk since it was opened.
    fn service_time(&self) -> ServiceTime {
        ServiceTime::default()
    }

    /// The space of the underlying filesystem.
    ///
    /// # Errors
    /// Any I/O error.
    fn space(&self) -> io::Result<Space>;
}
