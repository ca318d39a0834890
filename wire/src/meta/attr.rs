//! Attributes of an inode.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use crate::id::Ino;
use crate::layer::Layer;
use crate::layout::FileLayout;
use crate::map::Epochs;
use crate::ranges::Ranges;
use crate::version::Since;

/// A point in time: seconds since 1970, negative before it, and nanoseconds after that second.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Timestamp {
    /// Seconds since 1970.
    pub secs: i64,
    /// 0 to 999,999,999.
    pub nanos: u32,
}

impl Timestamp {
    /// The current time of the local clock.
    pub fn now() -> Self {
        SystemTime::now().into()
    }

    /// The time after `elapsed`.
    pub fn plus(self, elapsed: Duration) -> Self {
        let nanos = u64::from(self.nanos) + u64::from(elapsed.subsec_nanos());
        let secs = self.secs.saturating_add_unsigned(elapsed.as_secs().saturating_add(nanos / 1_000_000_000));
        Self { secs, nanos: (nanos % 1_000_000_000) as u32 }
    }

    /// The time since `earlier`, or zero if that is later.
    pub fn since(self, earlier: Self) -> Duration {
        if self <= earlier {
            return Duration::ZERO;
        }
        let whole = Duration::from_secs(self.secs.abs_diff(earlier.secs));
        let part = |time: Self| Duration::from_nanos(time.nanos.into());
        whole.saturating_add(part(self)).saturating_sub(part(earlier))
    }

    /// One nanosecond earlier.
    pub fn before(self) -> Self {
        match self.nanos.checked_sub(1) {
            Some(nanos) => Self { secs: self.secs, nanos },
            None => Self { secs: self.secs.saturating_sub(1), nanos: 999_999_999 },
        }
    }

    /// One nanosecond later. It keeps the timestamps of an inode strictly increasing.
    pub fn next(self) -> Self {
        if self.nanos < 999_999_999 {
            Self { secs: self.secs, nanos: self.nanos + 1 }
        } else {
            Self { secs: self.secs.saturating_add(1), nanos: 0 }
        }
    }
}

impl From<SystemTime> for Timestamp {
    fn from(time: SystemTime) -> Self {
        match time.duration_since(UNIX_EPOCH) {
            Ok(after) => Self { secs: after.as_secs() as i64, nanos: after.subsec_nanos() },
            Err(before) => {
                let before = before.duration();
                let secs = -(before.as_secs() as i64);
                match before.subsec_nanos() {
                    0 => Self { secs, nanos: 0 },
                    nanos => Self { secs: secs - 1, nanos: 1_000_000_000 - nanos },
                }
            }
        }
    }
}

impl From<Timestamp> for SystemTime {
    fn from(time: Timestamp) -> Self {
        let nanos = Duration::from_nanos(u64::from(time.nanos));
        let whole = Duration::from_secs(time.secs.unsigned_abs());
        let at = if time.secs >= 0 { UNIX_EPOCH.checked_add(whole) } else { UNIX_EPOCH.checked_sub(whole) };
        at.and_then(|t| t.checked_add(nanos)).unwrap_or(UNIX_EPOCH)
    }
}

/// A time to set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetTime {
    /// The current time of the namespace's clock.
    Now,
    /// The given time.
    To(Timestamp),
}

/// The type of an inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum FileKind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A symbolic link.
    Symlink,
    /// A named pipe.
    Fifo,
    /// A socket.
    Socket,
    /// A character device.
    CharDevice,
    /// A block device.
    BlockDevice,
}

/// The fields of `stat`, and the location of the file's data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attr {
    /// The inode.
    pub ino: Ino,
    /// Its type.
    pub kind: FileKind,
    /// Permission bits, with set-user-id, set-group-id and sticky: `0o7777` at most.
    pub mode: u16,
    /// The link count. A directory has 2, plus one for each subdirectory.
    pub nlink: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// The device number, if it is a device.
    pub rdev: u32,
    /// The length of a file or of a symbolic link's target in bytes, or the number of entries in a directory.
    pub size: u64,
    /// Bytes allocated for one replica. Writers report it, so it is only an estimate after a writer has crashed.
    pub allocated_bytes: u64,
    /// The access time, as last set. Reads do not update it.
    pub atime: Timestamp,
    /// The time of the last modification of the data. It increases strictly, unless it is set explicitly.
    pub mtime: Timestamp,
    /// The time of the last change of the data or attributes. It never falls. [`Attr::change_id`] orders replies.
    pub ctime: Timestamp,
    /// The creation time.
    pub btime: Timestamp,
    /// How a regular file's chunks map to chains.
    pub layout: FileLayout,
    /// The number of extended attributes. If it is 0, a client need not ask for any.
    pub xattrs: u32,
    /// Whether the file has inline data: it is small, and the namespace stores its data in place of the bricks.
    pub kept: bool,
    /// Whether the file has a list of [layers](crate::layer). Otherwise its chunks have its inode number.
    pub layered: Since<4, bool>,
    /// Whether the directory is the root of a [volume](crate::meta::volume).
    pub is_volume: Since<4, bool>,
    /// Bytes that the bricks have committed, in any layer. If one of them is absent, it is lost. Any other absent byte
    /// is a hole. The set has at most [`MAX_DATA_RANGES`], and lacks what older releases have written.
    pub data: Since<5, Ranges>,
    /// Bytes in which no flushed write has left data. They read as zeros even if their chain is lost, unless a client
    /// may have written them under its present lease. The set has at most [`Attr::MAX_KNOWN_HOLES`], and may lack holes.
    pub known_holes: Since<5, Ranges>,
    /// The [`Layer::written`] of a file that is not layered.
    pub written: Since<5, Epochs>,
    /// Counts the changes that have kept the ctime. Only the write-back of a regular file makes one.
    pub changes: Since<6, u64>,
}

/// Identifies and orders the states of one inode, as the change attribute of NFS 4 does.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChangeId(Timestamp, u64);

/// The most ranges in [`Attr::data`]. A file with more forgets the shortest ones.
pub const MAX_DATA_RANGES: usize = 16;

impl Attr {
    /// The most ranges in [`Attr::known_holes`]. With more, a page of directory entries could exceed a frame.
    pub const MAX_KNOWN_HOLES: usize = 12;

    /// A value that rises with every change of the inode.
    pub fn change_id(&self) -> ChangeId {
        ChangeId(self.ctime, *self.changes)
    }

    /// The only layer of a file that is not layered.
    pub fn plain_layer(&self) -> Layer {
        Layer { written: self.written, ..Layer::base(self.ino, self.layout) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Includes times before 1970 and far in the future.
    #[test]
    fn times_round_trip() {
        for (secs, nanos) in [(0, 0), (1, 999_999_999), (-1, 1), (-2_000_000_000, 500), (1 << 40, 7)] {
            let time = Timestamp { secs, nanos };
            assert_eq!(Timestamp::from(SystemTime::from(time)), time);
        }
        for nanos in [0, 1, 999_999_999] {
            assert_eq!(Timestamp { secs: 1, nanos }.next().before(), Timestamp { secs: 1, nanos });
        }
        assert_eq!(Timestamp { secs: 1, nanos: 999_999_999 }.next(), Timestamp { secs: 2, nanos: 0 });
    }
}
