//! Estates: a directory belongs to one mount for a while, with all that is made in it. What the mount does there it tells a little later, many
//! things at a time (`docs/internals/caching.md`).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::id::{Ino, SessionId};
use crate::meta::{AttrChanges, FileKind, MAX_NAME_BYTES, Name, NewInode, Timestamp};

/// Most steps of one call.
pub const MAX_STEPS: usize = 1024;
/// Most steps that a mount has not told yet: so much may be made there before anybody looks at limits.
pub const MAX_UNTOLD: usize = 4096;
/// Most numbers for new inodes that a call gives.
pub const MAX_NUMBERS: u32 = 8192;
/// A directory with more names belongs to nobody: who takes it reads them all.
pub const MAX_ESTATE_NAMES: u64 = 4096;

/// Something that was done in an estate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// When, by the namespace's clock as the mount knows it.
    pub at: Timestamp,
    /// In which session. In another one it undoes nothing that others have done since.
    pub session: SessionId,
    /// What.
    pub deed: Deed,
}

/// What was done. Each names the inode that it was done to: what is done already is not done again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Deed {
    /// A regular file was made.
    Create {
        /// Directory.
        parent: Ino,
        /// Name in it.
        name: Name,
        /// The file: one of the numbers that this mount was given.
        ino: Ino,
        /// Attributes.
        new: NewInode,
        /// It is open for writing in this session.
        is_open: bool,
    },
    /// A directory was made.
    Mkdir {
        /// Directory that it is in.
        parent: Ino,
        /// Name in it.
        name: Name,
        /// The new one.
        ino: Ino,
        /// Attributes.
        new: NewInode,
    },
    /// A symbolic link was made.
    Symlink {
        /// Directory.
        parent: Ino,
        /// Name in it.
        name: Name,
        /// The link.
        ino: Ino,
        /// Where it points.
        target: Bytes,
        /// Attributes.
        new: NewInode,
    },
    /// A name that is not a directory's was removed.
    Unlink {
        /// Directory.
        parent: Ino,
        /// Name in it.
        name: Name,
        /// What it stood for.
        ino: Ino,
    },
    /// An empty directory was removed.
    Rmdir {
        /// Directory that it was in.
        parent: Ino,
        /// Name in it.
        name: Name,
        /// The one that was removed.
        ino: Ino,
    },
    /// Something got another name, over a file that had it, if there was one.
    Rename {
        /// Directory the name was in.
        parent: Ino,
        /// The name.
        name: Name,
        /// What has it.
        ino: Ino,
        /// Directory it went to.
        new_parent: Ino,
        /// Name there.
        new_name: Name,
    },
    /// Attributes were changed; not the size.
    SetAttr {
        /// The inode.
        ino: Ino,
        /// What.
        changes: AttrChanges,
    },
    /// This session has a file open for writing no more, and nothing was written to it but by steps before.
    Close {
        /// The file.
        ino: Ino,
    },
    /// What is not a directory got one more name.
    Link {
        /// Directory.
        parent: Ino,
        /// Name in it.
        name: Name,
        /// What has it.
        ino: Ino,
    },
    /// A pipe or a socket was made.
    Mknod {
        /// Directory.
        parent: Ino,
        /// Name in it.
        name: Name,
        /// The new one.
        ino: Ino,
        /// Attributes.
        new: NewInode,
        /// Which of them.
        kind: FileKind,
    },
    /// All that is in a small file was written, for the namespace to keep.
    Write {
        /// The file: nobody else has found it.
        ino: Ino,
        /// The content; at most [`crate::meta::MAX_KEPT_BYTES`], and not empty.
        content: Bytes,
        /// The file's `ctime` before. In another session it is to be that still.
        of: Timestamp,
        /// Time of the last write, later than `of`: its `mtime` and `ctime` from then on.
        mtime: Timestamp,
    },
}

impl Deed {
    /// About how many bytes it takes, at most.
    pub fn bytes(&self) -> usize {
        const REST: usize = 100;
        REST + match self {
            Deed::Create { name, .. }
            | Deed::Mkdir { name, .. }
            | Deed::Unlink { name, .. }
            | Deed::Rmdir { name, .. }
            | Deed::Link { name, .. }
            | Deed::Mknod { name, .. } => name.as_bytes().len(),
            Deed::Symlink { name, target, .. } => name.as_bytes().len() + target.len(),
            Deed::Rename { name, new_name, .. } => name.as_bytes().len() + new_name.as_bytes().len(),
            Deed::Write { content, .. } => content.len(),
            Deed::SetAttr { .. } | Deed::Close { .. } => 0,
        }
    }

    /// What is done in its place where it comes late and is refused, if it gives a name: the inode is called `.lost-INODE-NAME` there, as much of
    /// that as a name may be long, and keeps the names that it has.
    pub fn set_aside(&self) -> Option<Deed> {
        let mut deed = match self.clone() {
            Deed::Rename { ino, new_parent: parent, new_name: name, .. } => Deed::Link { parent, name, ino },
            Deed::Create { parent, name, ino, new, .. } => {
                Deed::Create { parent, name, ino, new, is_open: false }
            }
            deed => deed,
        };
        let (Deed::Create { name, ino, .. }
        | Deed::Mkdir { name, ino, .. }
        | Deed::Symlink { name, ino, .. }
        | Deed::Link { name, ino, .. }) = &mut deed
        else {
            return None;
        };
        let mut aside = [format!(".lost-{}-", ino.0).as_bytes(), name.as_bytes()].concat();
        aside.truncate(MAX_NAME_BYTES);
        *name = Name::new(aside).ok()?;
        Some(deed)
    }

    /// Inodes that it is about.
    pub fn inodes(&self) -> impl Iterator<Item = Ino> + use<> {
        let (ino, parents) = match self {
            Deed::Create { parent, ino, .. }
            | Deed::Mkdir { parent, ino, .. }
            | Deed::Symlink { parent, ino, .. }
            | Deed::Unlink { parent, ino, .. }
            | Deed::Rmdir { parent, ino, .. }
            | Deed::Link { parent, ino, .. }
            | Deed::Mknod { parent, ino, .. } => (*ino, [Some(*parent), None]),
            Deed::Rename { parent, ino, new_parent, .. } => (*ino, [Some(*parent), Some(*new_parent)]),
            Deed::SetAttr { ino, .. } | Deed::Close { ino } | Deed::Write { ino, .. } => (*ino, [None, None]),
        };
        parents.into_iter().flatten().chain([ino])
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::id::BootId;
    use crate::meta::FsRequest;

    /// Calls that tell steps are in the namespace's log: their bytes never change.
    #[test]
    fn the_layout_is_golden() {
        let step = Step {
            at: Timestamp { secs: 1, nanos: 5 },
            session: SessionId(6),
            deed: Deed::Close { ino: Ino(300) },
        };
        let steps = vec![step];
        let earlier = FsRequest::Follow { steps: steps.clone(), numbers: 9 };
        let now = FsRequest::FollowOnce { life: BootId(300), first: 7, steps, numbers: 9 };
        let golden: [(FsRequest, &[u8]); 2] = [
            (earlier, &[47, 1, 2, 5, 6, 7, 0xac, 2, 9]),
            (now, &[48, 0xac, 2, 7, 1, 2, 5, 6, 7, 0xac, 2, 9]),
        ];
        for (request, expected) in golden {
            let bytes = postcard::to_stdvec(&request).unwrap();
            assert_eq!(bytes, expected, "{request:?}");
            assert_eq!(postcard::from_bytes::<FsRequest>(&bytes).unwrap(), request);
        }
    }
}
