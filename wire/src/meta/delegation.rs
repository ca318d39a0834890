//! Directory write delegations. For a while, one client has sole access to a directory and to everything that it
//! creates there. It applies operations locally and flushes them later in batches (`docs/internals/caching.md`).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::id::{Ino, SessionId};
use crate::meta::{AttrChanges, FileKind, LeasedPage, MAX_NAME_BYTES, Name, NewInode, Timestamp};

/// The most steps in one flush.
pub const MAX_FLUSH_STEPS: usize = 1024;
/// The most unflushed steps of a client. It can create this many inodes before the namespace checks quotas.
pub const MAX_UNFLUSHED_STEPS: usize = 4096;
/// The most inode numbers that one request reserves.
pub const MAX_RESERVED_INODES: u32 = 8192;
/// A directory with more entries is not delegated, because the holder has to read them all.
pub const MAX_DELEGATED_ENTRIES: u64 = 4096;

/// The delegations that one request has acquired.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DelegatedDirs {
    /// The directories that the session now holds. The namespace has declined the others.
    pub dirs: Vec<Ino>,
    /// Whether user quotas exist. Only root may then create entries without a request to the namespace.
    pub has_user_quotas: bool,
    /// The first page of each directory. The leader adds them to the stored reply.
    pub pages: Vec<LeasedPage>,
}

/// A delegated operation, with the time and the session in which the client applied it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DelegatedStep {
    /// The time, by the client's estimate of the namespace's clock.
    pub at: Timestamp,
    /// The session. A step that is flushed in a later session never undoes what other clients have done since.
    pub session: SessionId,
    /// The operation.
    pub op: DelegatedOp,
}

/// An operation that a client applied under a delegation. Each names its inode, so the namespace can recognise one that
/// it has already applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DelegatedOp {
    /// Created a regular file.
    Create {
        /// The directory.
        parent: Ino,
        /// The new entry.
        name: Name,
        /// The new file. The number is one that the client has reserved.
        ino: Ino,
        /// Its initial attributes.
        new: NewInode,
        /// Whether the session has it open for writing.
        is_open: bool,
    },
    /// Created a directory.
    Mkdir {
        /// The parent directory.
        parent: Ino,
        /// The new entry.
        name: Name,
        /// The new directory.
        ino: Ino,
        /// Its initial attributes.
        new: NewInode,
    },
    /// Created a symbolic link.
    Symlink {
        /// The directory.
        parent: Ino,
        /// The new entry.
        name: Name,
        /// The link.
        ino: Ino,
        /// Its target.
        target: Bytes,
        /// Its initial attributes.
        new: NewInode,
    },
    /// Removed an entry that is not a directory.
    Unlink {
        /// The directory.
        parent: Ino,
        /// The removed entry.
        name: Name,
        /// The inode to which the entry referred.
        ino: Ino,
    },
    /// Removed an empty directory.
    Rmdir {
        /// The parent directory.
        parent: Ino,
        /// The removed entry.
        name: Name,
        /// The removed directory.
        ino: Ino,
    },
    /// Renamed an entry, replacing any file with the new name.
    Rename {
        /// The source directory.
        parent: Ino,
        /// The old name.
        name: Name,
        /// The renamed inode.
        ino: Ino,
        /// The target directory.
        new_parent: Ino,
        /// The new name.
        new_name: Name,
    },
    /// Changed attributes other than the size.
    SetAttr {
        /// The inode.
        ino: Ino,
        /// The changes.
        changes: AttrChanges,
    },
    /// Closed a file that the session had open for writing. Earlier steps contain all writes to it.
    Close {
        /// The file.
        ino: Ino,
    },
    /// Added a hard link.
    Link {
        /// The directory.
        parent: Ino,
        /// The new entry.
        name: Name,
        /// The linked inode. It is not a directory.
        ino: Ino,
    },
    /// Created a named pipe or a socket.
    Mknod {
        /// The directory.
        parent: Ino,
        /// The new entry.
        name: Name,
        /// The new inode.
        ino: Ino,
        /// Its initial attributes.
        new: NewInode,
        /// Its type.
        kind: FileKind,
    },
    /// Wrote the whole data of a small file, to be stored inline.
    Write {
        /// The file. No other client has looked it up.
        ino: Ino,
        /// The data: 1 to [`crate::meta::MAX_INLINE_BYTES`] bytes.
        data: Bytes,
        /// The file's `ctime` before the write. In a later session, the step applies only if the file still has it.
        base_ctime: Timestamp,
        /// The time of the last write, which is later than `base_ctime`. It becomes the file's `mtime` and `ctime`.
        mtime: Timestamp,
    },
}

impl DelegatedOp {
    /// An approximate upper bound of its encoded size, in bytes.
    pub fn max_encoded_bytes(&self) -> usize {
        const FIXED_BYTES: usize = 100;
        FIXED_BYTES
            + match self {
                DelegatedOp::Create { name, .. }
                | DelegatedOp::Mkdir { name, .. }
                | DelegatedOp::Unlink { name, .. }
                | DelegatedOp::Rmdir { name, .. }
                | DelegatedOp::Link { name, .. }
                | DelegatedOp::Mknod { name, .. } => name.as_bytes().len(),
                DelegatedOp::Symlink { name, target, .. } => name.as_bytes().len() + target.len(),
                DelegatedOp::Rename { name, new_name, .. } => {
                    name.as_bytes().len() + new_name.as_bytes().len()
                }
                DelegatedOp::Write { data: content, .. } => content.len(),
                DelegatedOp::SetAttr { .. } | DelegatedOp::Close { .. } => 0,
            }
    }

    /// The fallback for an operation that adds an entry, arrives in a later session and is rejected. It adds the entry
    /// as `.lost-INODE-NAME`, shortened to the maximum length of a name. The inode keeps its other links.
    pub fn with_lost_name(&self) -> Option<DelegatedOp> {
        let mut op = match self.clone() {
            DelegatedOp::Rename { ino, new_parent: parent, new_name: name, .. } => {
                DelegatedOp::Link { parent, name, ino }
            }
            DelegatedOp::Create { parent, name, ino, new, .. } => {
                DelegatedOp::Create { parent, name, ino, new, is_open: false }
            }
            op => op,
        };
        let (DelegatedOp::Create { name, ino, .. }
        | DelegatedOp::Mkdir { name, ino, .. }
        | DelegatedOp::Symlink { name, ino, .. }
        | DelegatedOp::Link { name, ino, .. }) = &mut op
        else {
            return None;
        };
        let mut lost_name = [format!(".lost-{}-", ino.0).as_bytes(), name.as_bytes()].concat();
        lost_name.truncate(MAX_NAME_BYTES);
        *name = Name::new(lost_name).ok()?;
        Some(op)
    }

    /// The directories that it changes, and then its inode.
    pub fn inodes(&self) -> impl Iterator<Item = Ino> + use<> {
        let (ino, parents) = match self {
            DelegatedOp::Create { parent, ino, .. }
            | DelegatedOp::Mkdir { parent, ino, .. }
            | DelegatedOp::Symlink { parent, ino, .. }
            | DelegatedOp::Unlink { parent, ino, .. }
            | DelegatedOp::Rmdir { parent, ino, .. }
            | DelegatedOp::Link { parent, ino, .. }
            | DelegatedOp::Mknod { parent, ino, .. } => (*ino, [Some(*parent), None]),
            DelegatedOp::Rename { parent, ino, new_parent, .. } => (*ino, [Some(*parent), Some(*new_parent)]),
            DelegatedOp::SetAttr { ino, .. }
            | DelegatedOp::Close { ino }
            | DelegatedOp::Write { ino, .. } => (*ino, [None, None]),
        };
        parents.into_iter().flatten().chain([ino])
    }
}

/// Delegated operations that the leader keeps in memory until the client has flushed them. It applies them before it takes
/// the delegations away, so no other client can create one of their names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deposit {
    /// As in [`FsRequest::FlushDelegated`](crate::meta::FsRequest::FlushDelegated).
    pub incarnation: crate::id::BootId,
    /// The number of the first step.
    pub first: u64,
    /// At most [`MAX_FLUSH_STEPS`].
    pub steps: Vec<DelegatedStep>,
    /// The steps up to this number are flushed. Those between it and `first` are in earlier deposits.
    pub flushed: u64,
    /// The delegated directory that the client relies on.
    pub dir: Ino,
}

impl Deposit {
    /// The number of the step after its last one.
    pub fn end(&self) -> u64 {
        self.first.saturating_add(self.steps.len() as u64)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::id::BootId;
    use crate::meta::FsRequest;

    /// The namespace's log stores these requests.
    #[test]
    fn encoding_is_stable() {
        let step = DelegatedStep {
            at: Timestamp { secs: 1, nanos: 5 },
            session: SessionId(6),
            op: DelegatedOp::Close { ino: Ino(300) },
        };
        let steps = vec![step];
        let earlier = FsRequest::LegacyFlushDelegated { steps: steps.clone(), reserve: 9 };
        let now = FsRequest::FlushDelegated { incarnation: BootId(300), first: 7, steps, reserve: 9 };
        let golden: [(FsRequest, &[u8]); 2] = [
            (earlier, &[47, 1, 2, 5, 6, 7, 0xac, 2, 9]),
            (now, &[48, 0xac, 2, 7, 1, 2, 5, 6, 7, 0xac, 2, 9]),
        ];
        for (request, expected) in golden {
            let bytes = postcard::to_vec(&request).unwrap();
            assert_eq!(bytes, expected, "{request:?}");
            assert_eq!(postcard::from_bytes::<FsRequest>(&bytes).unwrap(), request);
        }
    }
}
