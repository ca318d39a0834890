//! Numbers and layouts of the protocol, version 7: everything in the machine's own byte order.
//!
//! | part | where |
//! |---|---|
//! | a request | a header of 40 bytes, then the operation's arguments: numbers, names that end with a zero byte, data |
//! | a reply | a header of 16 bytes, then the operation's result; an error has only the header |

use std::time::Duration;

use wire::meta::{Attr, FileKind, Timestamp};

/// The length of a request's header, in bytes.
pub(super) const IN_HEAD: usize = 40;
/// The length of a reply's header, in bytes.
pub(super) const OUT_HEAD: usize = 16;
/// Longest request beside the data of a write, in bytes.
pub(super) const MOST_ARGUMENTS: usize = 64 << 10;

/// The header of a reply with so many further bytes. It is at most as long as a read, far below 4 GiB.
pub(super) fn reply_head(unique: u64, error: i32, body_bytes: usize) -> [u8; OUT_HEAD] {
    let mut head = [0; OUT_HEAD];
    head[..4].copy_from_slice(&((OUT_HEAD + body_bytes) as u32).to_ne_bytes());
    head[4..8].copy_from_slice(&error.to_ne_bytes());
    head[8..].copy_from_slice(&unique.to_ne_bytes());
    head
}

macro_rules! numbers {
    ($($(#[$doc:meta])* $name:ident = $value:expr),+ $(,)?) => {
        $($(#[$doc])* pub(super) const $name: u32 = $value;)+
    };
}

// Operations.
numbers! {
    LOOKUP = 1, FORGET = 2, GETATTR = 3, SETATTR = 4, READLINK = 5, SYMLINK = 6, MKNOD = 8, MKDIR = 9,
    UNLINK = 10, RMDIR = 11, RENAME = 12, LINK = 13, OPEN = 14, READ = 15, WRITE = 16, STATFS = 17,
    RELEASE = 18, FSYNC = 20, SETXATTR = 21, GETXATTR = 22, LISTXATTR = 23, REMOVEXATTR = 24, FLUSH = 25, INIT = 26,
    OPENDIR = 27, READDIR = 28, RELEASEDIR = 29, FSYNCDIR = 30, GETLK = 31,
    SETLK = 32, SETLKW = 33, CREATE = 35, INTERRUPT = 36,
    DESTROY = 38, IOCTL = 39, POLL = 40, BATCH_FORGET = 42, FALLOCATE = 43, READDIRPLUS = 44, RENAME2 = 45, LSEEK = 46,
    COPY_FILE_RANGE = 47, SYNCFS = 50, TMPFILE = 51, STATX = 52, COPY_FILE_RANGE_64 = 53,
}

// Types of locks, as `fcntl` has them, and the flag of those of `flock`.
numbers! {
    LOCK_SHARED = 0, LOCK_EXCLUSIVE = 1, LOCK_NONE = 2, LOCK_IS_FLOCK = 1,
}

// Poll events: `POLLIN`, `POLLHUP`, `POLLRDNORM`, and the kernel's default mask for a file that does not implement
// poll.
numbers! {
    POLL_IN = 1, POLL_HANG_UP = 0x10, POLL_READ = 0x40, POLL_ANY = 0x145,
}
/// The poll flag that requests a later wakeup.
pub(super) const POLL_WAITS: u32 = 1;
/// The notification that wakes a poller.
pub(super) const NOTIFY_POLL: u32 = 1;
/// The notification that invalidates an inode's cache.
pub(super) const NOTIFY_INVAL_INODE: u32 = 2;
/// The notification that invalidates a directory entry.
pub(super) const NOTIFY_INVAL_ENTRY: u32 = 3;
/// Its flag that leaves the entry in place until its next use. Linux before 6.2 ignores it.
pub(super) const ENTRY_EXPIRE_ONLY: u32 = 1;
/// `FUSE_GETATTR_FH`: attributes are asked for by an open file.
pub(super) const GETATTR_HANDLE: u32 = 1;

/// The ioctl that makes an open `.brickyard.watch` begin after an index: `_IOW('B', 1, u64)`.
pub(in crate::mount) const WATCH_FROM: u32 = 0x4008_4201;
/// The ioctl that returns its position: `_IOR('B', 2, u64)`.
pub(in crate::mount) const WATCH_POSITION: u32 = 0x8008_4202;
/// The ioctl that makes a call through the control file for volumes: `_IOW('B', 3, [u8; 4096])`.
pub(in crate::mount) const VOLUME_CALL: u32 = 0x5000_4203;
/// The size of its argument.
pub(in crate::mount) const VOLUME_CALL_BYTES: usize = 4096;

/// The last byte of a file, as the kernel counts.
pub(super) const LAST_BYTE: u64 = i64::MAX as u64;

// The bits that mark the valid fields of `SETATTR`.
numbers! {
    SET_MODE = 1, SET_UID = 1 << 1, SET_GID = 1 << 2, SET_SIZE = 1 << 3, SET_ATIME = 1 << 4, SET_MTIME = 1 << 5,
    SET_HANDLE = 1 << 6, SET_ATIME_NOW = 1 << 7, SET_MTIME_NOW = 1 << 8,
}

/// The mask of a `statx` reply: all fields of `stat`, and the birth time.
pub(super) const STATX_ALL: u32 = 0xfff;

/// The write is the write-back of a mapping. It may use any writable handle, even one that appends, and its offset
/// always applies.
pub(in crate::mount) const WRITE_OF_PAGES: u32 = 1 << 0;
/// The write names a lock owner, as every direct write does.
pub(in crate::mount) const WRITE_SAYS_OWNER: u32 = 1 << 1;
/// The read names a lock owner, as every direct read does.
pub(in crate::mount) const READ_SAYS_OWNER: u32 = 1 << 1;
/// Setting the ACL must clear the set-group-ID bit.
pub(in crate::mount) const SETXATTR_DROPS_GROUP_ID: u32 = 1;

/// How the kernel is to treat an open file.
pub(in crate::mount) type OpenFlags = u32;
/// Bypass the page cache.
pub(in crate::mount) const OPEN_DIRECT: OpenFlags = 1;
/// The cached pages are still valid.
pub(in crate::mount) const OPEN_KEEP_CACHE: OpenFlags = 1 << 1;
/// It has no positions, and reads of one process do not wait for each other.
pub(in crate::mount) const OPEN_STREAM: OpenFlags = 1 << 4;
/// Closing the file sends no `FLUSH`.
pub(in crate::mount) const OPEN_NO_FLUSH: OpenFlags = 1 << 5;
/// Direct writes may run concurrently.
pub(in crate::mount) const OPEN_PARALLEL_WRITES: OpenFlags = 1 << 6;

/// The kernel's unit of `st_blocks`, in bytes.
const STAT_BLOCK_BYTES: u64 = 512;
/// What `st_blksize` says: large enough for good throughput, small enough for the buffers
/// that the C library makes of it for every open file.
const BLOCK_SIZE_HINT: u32 = 128 << 10;

/// Type bits of a mode.
fn type_bits(kind: FileKind) -> u32 {
    match kind {
        FileKind::Fifo => 0o01_0000,
        FileKind::CharDevice => 0o02_0000,
        FileKind::Directory => 0o04_0000,
        FileKind::BlockDevice => 0o06_0000,
        FileKind::File => 0o10_0000,
        FileKind::Symlink => 0o12_0000,
        FileKind::Socket => 0o14_0000,
    }
}

/// Decodes a request. Each method returns `None` if the input is too short.
#[derive(Debug, Clone, Copy)]
pub(super) struct Input<'a>(pub(super) &'a [u8]);

impl<'a> Input<'a> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*head)
    }

    pub(super) fn u32(&mut self) -> Option<u32> {
        self.take().map(u32::from_ne_bytes)
    }

    pub(super) fn u64(&mut self) -> Option<u64> {
        self.take().map(u64::from_ne_bytes)
    }

    /// Skips `bytes` bytes.
    pub(super) fn skip(&mut self, bytes: usize) -> Option<()> {
        self.0 = self.0.get(bytes..)?;
        Some(())
    }

    /// Up to the next zero byte.
    pub(super) fn name(&mut self) -> Option<&'a [u8]> {
        let end = self.0.iter().position(|byte| *byte == 0)?;
        let name = &self.0[..end];
        self.0 = &self.0[end + 1..];
        Some(name)
    }

    /// The next `len` bytes.
    pub(super) fn bytes(&mut self, len: usize) -> Option<&'a [u8]> {
        let (head, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(head)
    }
}

/// Encodes a reply.
#[derive(Debug, Default)]
pub(super) struct Output(pub(super) Vec<u8>);

impl Output {
    pub(super) fn u16(&mut self, value: u16) -> &mut Self {
        self.0.extend_from_slice(&value.to_ne_bytes());
        self
    }

    pub(super) fn u32(&mut self, value: u32) -> &mut Self {
        self.0.extend_from_slice(&value.to_ne_bytes());
        self
    }

    pub(super) fn u64(&mut self, value: u64) -> &mut Self {
        self.0.extend_from_slice(&value.to_ne_bytes());
        self
    }

    pub(super) fn zeros(&mut self, bytes: usize) -> &mut Self {
        self.0.resize(self.0.len() + bytes, 0);
        self
    }

    /// 88 bytes.
    pub(super) fn attr(&mut self, attr: &Attr) -> &mut Self {
        self.u64(attr.ino.0).u64(attr.size).u64(attr.allocated_bytes.div_ceil(STAT_BLOCK_BYTES));
        let times = [attr.atime, attr.mtime, attr.ctime];
        times.iter().for_each(|time| {
            // The kernel reads this as a signed number, so times before 1970 survive.
            self.u64(time.secs as u64);
        });
        times.iter().for_each(|time| {
            self.u32(time.nanos);
        });
        self.u32(type_bits(attr.kind) | u32::from(attr.mode)).u32(attr.nlink).u32(attr.uid).u32(attr.gid);
        self.u32(attr.rdev).u32(BLOCK_SIZE_HINT).u32(0)
    }

    /// A directory entry: 128 bytes. `node` is the node id, or 0 for an entry without attributes.
    pub(super) fn entry(&mut self, node: u64, name: Duration, valid: Duration, attr: &Attr) -> &mut Self {
        // Inode numbers are never used twice: one generation is enough.
        self.u64(node).u64(0).u64(name.as_secs()).u64(valid.as_secs());
        self.u32(name.subsec_nanos()).u32(valid.subsec_nanos()).attr(attr)
    }

    /// 256 bytes of `statx`.
    pub(super) fn statx(&mut self, attr: &Attr) -> &mut Self {
        self.u32(STATX_ALL).u32(BLOCK_SIZE_HINT).u64(0);
        self.u32(attr.nlink).u32(attr.uid).u32(attr.gid);
        // A mode fits into 16 bits.
        self.u16((type_bits(attr.kind) | u32::from(attr.mode)) as u16).u16(0);
        self.u64(attr.ino.0).u64(attr.size).u64(attr.allocated_bytes.div_ceil(STAT_BLOCK_BYTES)).u64(0);
        for time in [attr.atime, attr.btime, attr.ctime, attr.mtime] {
            let Timestamp { secs, nanos } = time;
            self.u64(secs as u64).u32(nanos).u32(0);
        }
        // Unpacks the kernel's encoding of a device number.
        let (major, minor) = ((attr.rdev >> 8) & 0xfff, (attr.rdev & 0xff) | ((attr.rdev >> 12) & 0xfff00));
        self.u32(major).u32(minor).u32(0).u32(0).zeros(14 * 8)
    }

    /// A line of a listing, without attributes.
    pub(super) fn line(&mut self, ino: u64, position: u64, kind: FileKind, name: &[u8]) -> &mut Self {
        self.u64(ino).u64(position).u32(name.len() as u32).u32(type_bits(kind) >> 12);
        self.0.extend_from_slice(name);
        let padding = self.0.len().next_multiple_of(8) - self.0.len();
        self.zeros(padding)
    }
}
