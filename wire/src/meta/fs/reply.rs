//! The replies to filesystem requests.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::grant::AccessGrant;
use crate::id::{DirCookie, Ino, LockGeneration, MapEpoch, SessionId};
use crate::layout::FileLayout;
use crate::meta::volume::VolumeReply;
use crate::meta::{
    Attr, ChangedEntries, Changes, DelegatedDirs, FileKind, FileState, InlineData, LeasedPage, LockHeld,
    LockKind, LockPlace, Moves, Name, Page, Place, Quota, Timestamp, TrashSetting,
};
use crate::status::FsError;
use crate::version::{Added, Since};

/// An entry of a listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirEntry {
    /// The name.
    pub name: Name,
    /// The inode.
    pub ino: Ino,
    /// The inode's type.
    pub kind: FileKind,
    /// The position from which a listing continues after this entry.
    pub cookie: DirCookie,
    /// The attributes, if they were requested.
    pub attr: Option<Attr>,
}

/// The capacity and usage of the filesystem. Space is the raw space divided by the replication factor. A disk that
/// several bricks of one process share counts once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StatFs {
    /// Size of the filesystem in bytes.
    pub total_bytes: u64,
    /// Free bytes on the bricks that accept data.
    pub free_bytes: u64,
    /// Inodes in use.
    pub inodes: u64,
}

/// Consecutive inode numbers that are reserved for a client. It must use them in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservedInodes {
    /// The first number.
    pub first: Ino,
    /// How many numbers there are.
    pub count: u32,
}

/// The replies to [`FsRequest`](super::FsRequest). The namespace stores the replies to mutations, so their fields and
/// positions are fixed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FsReply {
    /// The request succeeded.
    Done,
    /// Attributes.
    Attr(Attr),
    /// The file that `Create` created or opened.
    Created {
        /// Attributes.
        attr: Attr,
        /// Whether the file is new.
        new: bool,
    },
    /// The target of a symbolic link.
    Target(Bytes),
    /// A page of a listing.
    Entries {
        /// The entries, in order.
        entries: Vec<DirEntry>,
        /// Whether this is the last page.
        end: bool,
    },
    /// Value of an extended attribute.
    Value(Bytes),
    /// Names of extended attributes.
    Names(Vec<Bytes>),
    /// Capacity and usage.
    StatFs(StatFs),
    /// The lock was granted.
    Locked {
        /// Its generation.
        generation: LockGeneration,
        /// This map blocks every evicted earlier holder. Requests to bricks under the lock must use it or a later map.
        map: MapEpoch,
    },
    /// A conflicting lock, if there is one.
    LockedBy(Option<LockHeld>),
    /// All locks on a file.
    Locks {
        /// The locks, sorted by kind and first byte.
        locks: Vec<(LockKind, LockHeld)>,
        /// The host and mount point of each holder.
        places: Vec<LockPlace>,
    },
    /// A directory's change events.
    Changes(Changes),
    /// The answer to a retired request.
    #[allow(missing_docs)]
    WasTruncated { attr: Attr, size: u64 },
    /// The directories that have a trash rule.
    Trashes(Vec<TrashSetting>),
    /// The answer to a retired request.
    Full(Attr),
    /// Usage and limits.
    Quotas(Vec<Quota>),
    /// A file with inline data.
    InlineFile {
        /// Attributes.
        attr: Attr,
        /// The start of the file. Zeros follow up to its size.
        data: Bytes,
        /// The session that is moving the data to the bricks.
        moved_by: Option<SessionId>,
        /// This map blocks every evicted session that began such a move earlier.
        map: MapEpoch,
    },
    /// The namespace declined to store the data inline, and did nothing. These are the current attributes.
    NotInline(Attr),
    /// Read leases that the session must drop.
    Recalled {
        /// The leader nonce. Each leader numbers its recalls separately.
        leader_nonce: u64,
        /// The number with which the client acknowledges this recall.
        number: u64,
        /// The recalled inodes. The recall of a directory includes its entries.
        inodes: Vec<Ino>,
        /// The directories among them whose entries have changed, each once.
        entries: Since<4, Vec<(Ino, ChangedEntries)>>,
    },
    /// The state of a regular file.
    File(Box<FileState>),
    /// The session now holds the delegation.
    Delegation {
        /// The directory's attributes.
        attr: Attr,
        /// The namespace's clock.
        at: Timestamp,
        /// The inode numbers that are reserved for the client.
        reserved: ReservedInodes,
        /// Set if user quotas exist. Only this user may then create entries without a request to the namespace.
        only_uid: Option<u32>,
    },
    /// The namespace has processed the flushed operations.
    Flushed {
        /// The namespace's clock.
        at: Timestamp,
        /// The inode numbers that are reserved for the client.
        reserved: ReservedInodes,
        /// The layouts of the created files that are still open.
        layouts: Vec<(Ino, FileLayout)>,
        /// The steps that failed, by their position in the request. The session had ended meanwhile, and other clients
        /// had made conflicting changes.
        failures: Vec<(u32, FsError)>,
        /// A user or directory in this flush is close to a quota. The client must release its delegations, so that the
        /// namespace checks each further operation.
        is_near_quota: bool,
    },
    /// The session no longer holds the grant in the request. Nothing was done.
    Superseded,
    /// The answer to a retired request.
    HoleRecorded(MapEpoch),
    /// A page of a listing, with read leases.
    Page(Box<Page>),
    /// The inline data of several files.
    Inline(Vec<InlineData>),
    /// An access grant.
    Grant(Added<4, Box<AccessGrant>>),
    /// The first pages of several directories.
    Pages(Added<4, Vec<LeasedPage>>),
    /// Several delegations.
    Delegations(Added<4, Box<DelegatedDirs>>),
    /// The reply to a request about volumes.
    Volume(Added<4, Box<VolumeReply>>),
    /// The directories that have left their places.
    Moves(Added<5, Moves>),
    /// The place of a directory.
    Place(Added<5, Place>),
    /// A page of a job's files.
    JobFiles(Added<6, crate::meta::JobFiles>),
}

impl From<VolumeReply> for FsReply {
    fn from(reply: VolumeReply) -> Self {
        FsReply::Volume(Added(Box::new(reply)))
    }
}

impl FsReply {
    /// The attributes of the one inode that the reply describes.
    pub fn attr(&self) -> Option<&Attr> {
        match self {
            FsReply::Attr(attr) | FsReply::Created { attr, .. } => Some(attr),
            FsReply::File(file) => Some(&file.attr),
            _ => None,
        }
    }
}
