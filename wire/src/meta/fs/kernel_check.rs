//! What a client's kernel has checked before it removes or renames an entry.

use serde::{Deserialize, Serialize};

use crate::id::Ino;

/// The result of the kernel's lookup of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SeenEntry {
    /// The mount does not know the result.
    Unknown,
    /// The entry did not exist.
    Absent,
    /// The entry named this inode.
    Inode(Ino),
}

/// The caller of a removal or rename, and the inodes on which its kernel has checked the permissions.
///
/// Another client can change an entry after that check. The namespace then repeats the check for the present inode.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KernelCheck {
    /// The caller's user.
    pub uid: u32,
    /// All its groups, if the mount has read them.
    pub groups: Option<Vec<u32>>,
    /// The entry that is removed or renamed.
    pub source: SeenEntry,
    /// The new name of a rename.
    pub target: SeenEntry,
}
