//! Usage and quotas of directory trees and users.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::id::Ino;
use crate::version::Added;

/// The usage of a directory tree, or of all inodes that a user owns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Usage {
    /// Bytes allocated for one replica, as `du` counts them.
    pub bytes: u64,
    /// Inodes other than directories. An inode with several links counts once, under its newest link.
    pub files: u64,
    /// Directories. The root of a tree does not count itself.
    pub dirs: u64,
}

impl Usage {
    /// Files and directories together. [`Limits::files`] applies to this number.
    pub fn inodes(&self) -> u64 {
        self.files.saturating_add(self.dirs)
    }
}

/// The limits of a quota. `None` means unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Limits {
    /// Bytes allocated for one replica.
    pub bytes: Option<u64>,
    /// Files and directories together.
    pub files: Option<u64>,
}

impl Limits {
    /// No limits.
    pub const NONE: Limits = Limits { bytes: None, files: None };

    /// Whether the byte limit is reached. Neither data nor new files may then be stored.
    pub fn is_reached(&self, usage: &Usage) -> bool {
        self.bytes.is_some_and(|limit| usage.bytes >= limit)
    }
}

/// The subject of a quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum QuotaOf {
    /// A directory tree.
    Dir(Ino),
    /// A user, by uid.
    User(u32),
    /// The default for each user who has no limits of their own, except root.
    EachUser,
    /// Each user's part of a separate quota.
    Separate(Added<6, SeparateQuota>),
}

/// A quota that takes the place of the users' own. It counts a directory, and every inode that is created in a directory
/// that it counts. An inode keeps its quota when it moves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SeparateQuota {
    /// The directory.
    pub dir: Ino,
    /// The number of the quota, from 1. Several directories can have the same one.
    pub number: u8,
}

/// The usage and the limits of one subject.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    /// The subject.
    pub of: QuotaOf,
    /// A directory's path from the root of the filesystem, if it is known.
    pub path: Option<Bytes>,
    /// The current usage.
    pub usage: Usage,
    /// The limits.
    pub limits: Limits,
}
