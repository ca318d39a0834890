//! The arguments of filesystem requests.

use serde::{Deserialize, Serialize};

use crate::meta::{Creator, SetTime, Timestamp};
use crate::version::Since;

/// The access mode of an open file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Access {
    /// Reading. The inode stays alive while it is open.
    Read,
    /// Reading and writing.
    Write,
    /// Executing. No other session gets the write lease.
    Execute,
}

/// How `rename` treats an existing target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum RenameMode {
    /// Replace it.
    Replace,
    /// Fail with [`crate::status::FsError::Exists`].
    NoReplace,
    /// Swap the two.
    Exchange,
    /// Replace it, and leave a whiteout at the source. That is a character device with number 0, which overlayfs reads
    /// as a deleted entry.
    Whiteout,
    /// Fail as `NoReplace` does, and otherwise leave a whiteout as `Whiteout` does.
    NoReplaceWhiteout,
}

/// How `setxattr` treats an existing attribute.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum XattrMode {
    /// Create or replace.
    Any,
    /// Fail if it exists.
    Create,
    /// Fail if it does not.
    Replace,
}

/// The initial attributes of a new inode.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewInode {
    /// The requested permission bits.
    pub mode: u16,
    /// The permission bits to clear, unless the directory has a default access control list.
    pub umask: u16,
    /// Owner.
    pub uid: u32,
    /// The creator's group. A set-group-id parent directory overrides it.
    pub gid: u32,
    /// The job that creates it. Only a regular file records that.
    pub creator: Since<6, Option<Creator>>,
}

/// The changes of a `setattr`. `None` leaves an attribute unchanged. `ctime` always becomes the current time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AttrChanges {
    /// Permission bits.
    pub mode: Option<u16>,
    /// Owner.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
    /// The size of a file, in bytes. After a shrink, the bricks free the rest before the operation returns.
    pub size: Option<u64>,
    /// The access time.
    pub atime: Option<SetTime>,
    /// The modification time.
    pub mtime: Option<SetTime>,
}

/// A `setattr` that the client flushes together with the writes before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeferredSetAttr {
    /// The changes.
    pub changes: AttrChanges,
    /// The time of the `setattr`. It becomes the `ctime`.
    pub at: Timestamp,
}

/// The attribute flush of protocol 1, see [`FsRequest::is_retired`](super::FsRequest::is_retired).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LegacyFlush {
    /// The size becomes at least this.
    pub end: u64,
    /// The time of the last write.
    pub mtime: Timestamp,
    /// The change in the bytes allocated for one replica.
    pub allocated_delta_bytes: i64,
    /// The file's `ctime` as the client knew it when it sent the first of these writes to the bricks.
    pub known_ctime: Timestamp,
}

impl LegacyFlush {
    /// A flush without writes.
    pub const NOTHING: LegacyFlush = LegacyFlush {
        end: 0,
        mtime: Timestamp { secs: i64::MIN, nanos: 0 },
        allocated_delta_bytes: 0,
        known_ctime: Timestamp { secs: i64::MAX, nanos: 0 },
    };
}
