//! The differences between two snapshots of a volume.
//!
//! A diff describes only the inodes of the older snapshot. Its cost therefore grows with the changes, and not with the
//! volume. The client lists the new directories in the newer snapshot.
//!
//! A path begins at the volume's root, with a slash. The path of the root is empty.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::id::{Ino, SnapshotId};
use crate::meta::{Attr, Name};

/// Asks for a page of differences.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiffRequest {
    /// The root of the volume.
    pub volume: Ino,
    /// The older snapshot.
    pub from: SnapshotId,
    /// The newer snapshot.
    pub to: SnapshotId,
    /// [`DiffPage::next`] of the previous page. It is empty for the first.
    pub cursor: Bytes,
}

/// A page of differences. All entries come before all inodes. A page can be empty without being the last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiffPage {
    /// The differences.
    pub differences: Vec<Difference>,
    /// The cursor of the next page, or `None` after the last.
    pub next: Option<Bytes>,
}

/// One difference.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Difference {
    /// A name was added to a directory of the older snapshot, was removed from it, or refers to another inode.
    Entry(EntryChange),
    /// An inode that both snapshots have has changed.
    Inode(InodeChange),
}

/// A changed directory entry. A rename is a removal and an addition of the same inode.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryChange {
    /// The directory.
    pub dir: Ino,
    /// The directory's path in the older snapshot.
    pub old_dir_path: Bytes,
    /// The directory's path in the newer snapshot, unless it was removed.
    pub new_dir_path: Option<Bytes>,
    /// The name.
    pub name: Name,
    /// The entry's inode in the older snapshot.
    pub before: Option<Attr>,
    /// The entry's inode in the newer snapshot.
    pub after: Option<Attr>,
    /// Whether that inode is missing from the older snapshot. The diff has nothing about what lies below it.
    pub is_new: bool,
}

/// A changed inode. Every change advances the ctime, including one of an extended attribute.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InodeChange {
    /// The path of its newest link in the older snapshot.
    pub old_path: Bytes,
    /// The path of its newest link in the newer snapshot.
    pub new_path: Bytes,
    /// Its attributes in the older snapshot.
    pub before: Attr,
    /// Its attributes in the newer snapshot.
    pub after: Attr,
    /// Whether it is a regular file whose bytes may differ.
    pub has_new_data: bool,
}
