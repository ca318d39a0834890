//! What a client's kernel has checked before it removes or renames an entry, or changes an inode.

use serde::{Deserialize, Serialize};

use crate::id::Ino;
use crate::meta::Attr;
use crate::version::Since;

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

/// The attributes that decide who may change an inode, and whose rights a program gets from it.
///
/// A request carries those against which its caller was checked. The namespace rejects it with
/// [`FsError::OwnershipChanged`](crate::status::FsError::OwnershipChanged) if the inode has others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ownership {
    /// The owner.
    pub uid: u32,
    /// The group.
    pub gid: u32,
    /// The set-ID bits and the sticky bit of the mode.
    pub special_bits: u16,
    /// The other bits of the mode, if the request has derived a new mode from them.
    pub permissions: Since<5, Option<u16>>,
}

impl Ownership {
    /// That of an inode with this owner, group and mode.
    pub fn new(uid: u32, gid: u32, mode: u16) -> Ownership {
        Ownership { uid, gid, special_bits: mode & 0o7000, permissions: Since(None) }
    }

    /// That of an inode with these attributes.
    pub fn of(attr: &Attr) -> Ownership {
        Ownership::new(attr.uid, attr.gid, attr.mode)
    }

    /// The condition for a request that clears bits of this mode. Such a request must not undo a `chmod`.
    pub fn with_permissions(attr: &Attr) -> Ownership {
        Ownership { permissions: Since(Some(attr.mode & 0o777)), ..Ownership::of(attr) }
    }

    /// Whether an inode with this owner, group and mode meets the condition.
    pub fn is_met_by(self, uid: u32, gid: u32, mode: u16) -> bool {
        let permissions = Since(self.permissions.0.and(Some(mode & 0o777)));
        self == Ownership { permissions, ..Ownership::new(uid, gid, mode) }
    }
}
