//! Answers the kernel's `INIT`, which decides the FUSE features and the transport of a mount.

use std::io::{self, IoSlice};

use fuser::InitFlags;

use super::abi::{self, Input, Output};
use super::device::{Device, Received};
use super::queue::{self, Queue, Ring};

/// The newest minor version of FUSE 7 that is known.
const NEWEST_MINOR: u32 = 47;
/// The oldest minor version of FUSE 7 that is supported: Linux 5.4.
const OLDEST_MINOR: u32 = 31;
/// From this minor version on (Linux 5.10), an invalidation also voids replies that the kernel has not processed yet.
const RELIABLE_INVALIDATION_MINOR: u32 = 32;
/// The length of `fuse_init_out`, in bytes.
const REPLY_BYTES: usize = 64;

/// The features and limits to request from the kernel.
#[derive(Debug, Clone, Copy)]
pub(in crate::mount) struct InitOptions {
    /// Largest payload of one request, in bytes.
    pub(in crate::mount) max_write: u32,
    /// Most background requests in flight.
    pub(in crate::mount) max_background: u16,
    /// The kernel forwards lock requests instead of handling them locally.
    pub(in crate::mount) asks_for_locks: bool,
    /// Threads that read requests.
    pub(in crate::mount) threads: usize,
}

impl InitOptions {
    pub(super) fn flags(self) -> InitFlags {
        // Without ATOMIC_O_TRUNC the kernel truncates in a request of its own. Without HANDLE_KILLPRIV_V2 it asks for a
        // file's capabilities before each write, and the mount can hold the write back there.
        let mut flags = InitFlags::FUSE_ASYNC_READ
            // The kernel would clear set-ID bits by sending a whole mode, which can undo another machine's `chmod`.
            | InitFlags::FUSE_HANDLE_KILLPRIV
            // The kernel then asks for the attributes before each read.
            | InitFlags::FUSE_AUTO_INVAL_DATA
            | InitFlags::FUSE_EXPORT_SUPPORT
            | InitFlags::FUSE_BIG_WRITES
            // The umask does not apply in a directory with a default ACL.
            | InitFlags::FUSE_DONT_MASK
            | InitFlags::FUSE_ASYNC_DIO
            | InitFlags::FUSE_PARALLEL_DIROPS
            | InitFlags::FUSE_POSIX_ACL
            | InitFlags::FUSE_MAX_PAGES
            | InitFlags::FUSE_DO_READDIRPLUS
            | InitFlags::FUSE_READDIRPLUS_AUTO
            // A link's target never changes, and no inode number is used twice.
            | InitFlags::FUSE_CACHE_SYMLINKS
            | InitFlags::FUSE_SETXATTR_EXT
            | InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP
            | InitFlags::FUSE_OVER_IO_URING;
        flags.set(InitFlags::FUSE_POSIX_LOCKS | InitFlags::FUSE_FLOCK_LOCKS, self.asks_for_locks);
        flags
    }

    /// Returns the queues too, if the mount is to use io_uring.
    pub(super) fn negotiate(self, device: &Device) -> io::Result<(Agreed, Vec<(Queue, Ring)>)> {
        let mut buffer = vec![0; abi::MOST_ARGUMENTS];
        let offer = loop {
            match device.read(&mut buffer)? {
                Received::Request(len) => break Offer::parse(&buffer[..len]),
                Received::Nothing => {}
                Received::End => break None,
            }
        };
        let Offer { unique, version: (major, minor), max_readahead, flags } =
            offer.ok_or_else(|| io::Error::other("the kernel has not begun the FUSE negotiation"))?;
        if major != 7 || minor < OLDEST_MINOR {
            return Err(io::Error::other(format!(
                "the kernel speaks version {major}.{minor} of FUSE, and 7.{OLDEST_MINOR} is needed: use Linux 5.4 or a later one"
            )));
        }
        let mut agreed = self.flags() & flags;
        let mut queues = Vec::new();
        if agreed.contains(InitFlags::FUSE_OVER_IO_URING) {
            match queue::create(self.max_write) {
                Ok(created) => queues = created,
                Err(error) => tracing::info!(%error, "the mount does not use FUSE over io_uring"),
            }
        }
        agreed.set(InitFlags::FUSE_OVER_IO_URING, !queues.is_empty());
        let reply = self.reply(agreed | (flags & InitFlags::FUSE_INIT_EXT), max_readahead);
        if !device.write(&[IoSlice::new(&abi::reply_head(unique, 0, REPLY_BYTES)), IoSlice::new(&reply.0)]) {
            return Err(io::Error::other("the mount has ended during the FUSE negotiation"));
        }
        tracing::debug!(minor, flags = ?agreed, "negotiated with the kernel");
        Ok((Agreed { flags: agreed, reliable_invalidation: minor >= RELIABLE_INVALIDATION_MINOR }, queues))
    }

    /// `fuse_init_out`.
    fn reply(self, flags: InitFlags, max_readahead: u32) -> Output {
        let congestion_threshold = self.max_background - self.max_background / 4;
        let max_pages = self.max_write.div_ceil(rustix::param::page_size() as u32) as u16;
        let mut reply = Output::default();
        reply.u32(7).u32(NEWEST_MINOR).u32(max_readahead).u32(flags.bits() as u32);
        reply.0.extend([self.max_background, congestion_threshold].map(u16::to_ne_bytes).as_flattened());
        // Times have a granularity of one nanosecond.
        reply.u32(self.max_write).u32(1).0.extend(max_pages.to_ne_bytes());
        reply.zeros(2).u32((flags.bits() >> 32) as u32).0.resize(REPLY_BYTES, 0);
        reply
    }
}

/// The result of the negotiation.
#[derive(Debug, Clone, Copy)]
pub(super) struct Agreed {
    pub(super) flags: InitFlags,
    /// See [`RELIABLE_INVALIDATION_MINOR`].
    pub(super) reliable_invalidation: bool,
}

/// The kernel's request.
#[derive(Debug, PartialEq, Eq)]
struct Offer {
    unique: u64,
    version: (u32, u32),
    max_readahead: u32,
    flags: InitFlags,
}

impl Offer {
    fn parse(bytes: &[u8]) -> Option<Offer> {
        let mut head = Input(bytes.get(4..)?);
        head.u32().filter(|opcode| *opcode == abi::INIT)?;
        let unique = head.u64()?;
        let mut input = Input(bytes.get(abi::IN_HEAD..)?);
        let version = (input.u32()?, input.u32()?);
        let max_readahead = input.u32()?;
        // Kernels before 5.17 send only the lower half.
        let flags = u64::from(input.u32()?) | u64::from(input.u32().unwrap_or(0)) << 32;
        Some(Offer { unique, version, max_readahead, flags: InitFlags::from_bits_retain(flags) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offers_of_old_and_new_kernels_are_read() {
        for (upper_half, bits) in [(None, 1), (Some(2), 1 | 2 << 32)] {
            let mut request = Output::default();
            request.u32(0).u32(abi::INIT).u64(2).zeros(24).u32(7).u32(31).u32(4096).u32(1);
            request.0.extend(upper_half.into_iter().flat_map(u32::to_ne_bytes));
            let flags = InitFlags::from_bits_retain(bits);
            let expected = Offer { unique: 2, version: (7, 31), max_readahead: 4096, flags };
            assert_eq!(Offer::parse(&request.0), Some(expected));
        }
    }
}
