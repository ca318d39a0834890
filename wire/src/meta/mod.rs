//! The requests that the namespace serves, and its replies.
//!
//! A mutation carries its session and a sequence number. A retry with the same number returns the first result. The
//! position of a variant is its encoding, so a new variant goes at the end of its enum (see [`crate::version`]).
//!
//! In the comment of a request, `->` names the variant of the reply that answers it.

mod attr;
mod check;
mod cluster;
pub mod conversion;
mod credential;
mod delegation;
mod file_lease;
mod flags;
mod fs;
mod job_files;
mod listing;
pub mod load;
mod lock;
pub mod lock_table;
mod moves;
mod name;
mod read_lease;
mod reservation;
pub mod trash;
mod usage;
pub mod volume;
mod watch;

use serde::{Deserialize, Serialize};

use crate::handshake::Service;
use crate::id::{CallSeq, SessionId};
use crate::net::Protocol;

pub use attr::{Attr, ChangeId, FileKind, MAX_DATA_RANGES, SetTime, Timestamp};
pub use check::{
    CheckReply, CheckRequest, FileVersion, InodeSummary, MAX_REPAIRS, Readers, ReadersQuery, Repair,
};
pub use cluster::{
    AdoptRejection, AuthorityText, BackupReply, BackupRequest, BrickRegistration, BrickRejection,
    BrickReport, Class, ClassSetting, ClockReading, ClockSkew, ClusterReply, ClusterRequest, ClusterStatus,
    Cold, DesiredState, Device, DiskShare, DiskSpace, Downtime, Loss, LossReport, MAX_CLASS_NAME_BYTES,
    MAX_CLASS_SETTINGS, MAX_CLASSES, MAX_CLOCK_STEP, MAX_MAP_BYTES, MAX_PATHS, MIN_FREE_BYTES, NewBrick,
    Order, PoolChange, PoolRejection, PoolReply, PoolRequest, PoolStatus, Process, ProcessVersion,
    RejectedBrick, RenewalNews, RenewalQuery, RepairObstacle, Rollback, SeenMap, ServerDisk, ServerInfo,
    ServerRejection, SessionAttempt, SessionClass, SessionGrant, SessionStatus, SettingsChange, Sharing,
    SlowDisk, UpgradeRequest, Versions, WORKER_MOUNT, has_space, is_full, slewed,
};
pub use credential::{CredentialInfo, CredentialRequest, MAX_CREDENTIALS, TokenInfo, TokenPurpose};
pub use delegation::{
    DelegatedDirs, DelegatedOp, DelegatedStep, Deposit, MAX_DELEGATED_ENTRIES, MAX_FLUSH_STEPS,
    MAX_RESERVED_INODES, MAX_UNFLUSHED_STEPS,
};
pub use file_lease::{
    CloneFile, Denial, FileLease, FileState, FileVersions, Flush, LeaseRecalls, LeaseRequest,
    MAX_FLUSHED_RANGES, MAX_LEASE_BATCH, RecalledFor, Storage, WriteMode, Written,
};
pub use flags::{FLAGS_XATTR, FileFlags};
pub use fs::{
    Access, AttrChanges, DeferredSetAttr, DirEntry, FsReply, FsRequest, KernelCheck, LegacyFlush, NewInode,
    Ownership, RenameMode, ReservedInodes, SeenEntry, StatFs, XattrMode,
};
pub use job_files::{Creator, JOB_XATTR, JobFile, JobFiles, JobFilesRequest};
pub use listing::{InlineData, LeasedPage, List, MAX_DIRECTORY_BATCH, MAX_INLINE_BATCH, Page, PageStart};
pub use lock::{
    LockHeld, LockKind, LockMode, LockPlace, LockRange, LockRecall, LockRequest, LockWaiter, ReturnedLocks,
};
pub use moves::{MOVES_WAIT, Move, Moves, MovesPosition, Place};
pub use name::{MAX_NAME_BYTES, Name, NameError};
pub use read_lease::{
    ChangedEntries, LeasePayload, MAX_DROPPED_LEASES, MAX_READ_LEASES, MAX_RECALLED_NAMES, ReadLeaseGrant,
    ReadLeaseRequest,
};
pub use reservation::{MAX_RESERVED_RANGES, Reservation, ReservationChange};
pub use trash::{TRASH_NAME, TrashRule, TrashSetting};
pub use usage::{Limits, Quota, QuotaOf, SeparateQuota, Usage};
pub use watch::{Change, Changes, Journal, JournalLimits, JournalPage, WATCH_NAME, What};

/// Longest target of a symbolic link, in bytes.
pub const MAX_SYMLINK_BYTES: usize = 4095;
/// Longest value of an extended attribute, in bytes (Linux's own limit).
pub const MAX_XATTR_VALUE_BYTES: usize = 65536;
/// Longest list of names of extended attributes of an inode, in bytes (Linux's own limit).
pub const MAX_XATTR_LIST_BYTES: usize = 65536;
/// The extended attribute that holds an inode's access control list, in the kernel's format.
pub const ACL_ACCESS: &[u8] = b"system.posix_acl_access";
/// The extended attribute that holds a directory's default access control list, which new entries inherit.
pub const ACL_DEFAULT: &[u8] = b"system.posix_acl_default";
/// The prefix of virtual extended attributes. They are not stored: reading one queries, and setting one is a command.
pub const VIRTUAL_XATTR_PREFIX: &[u8] = b"user.brickyard.";
/// The most hard links to a file.
pub const MAX_LINKS: u32 = 65000;
/// The most quotas in one reply.
pub const MAX_QUOTAS: usize = 10_000;
/// The most inline data of one file, in bytes.
pub const MAX_INLINE_BYTES: usize = 4096;
/// The most directory entries in one reply.
pub const MAX_DIR_ENTRIES: u32 = 1024;

/// The header of a request to the namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetaCall {
    /// The caller's session. `None` before it has one, and for requests that need none.
    pub session: Option<SessionId>,
    /// The request's sequence number in the session. It matters only for mutations and for reports of open files.
    pub seq: CallSeq,
    /// The caller has the replies to all its requests below this number, so the namespace may discard them.
    pub answered_below: CallSeq,
    /// The operation.
    pub request: MetaRequest,
}

/// The operations of the namespace, by topic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MetaRequest {
    /// Directory entries, attributes and files.
    Fs(FsRequest),
    /// Sessions, the map, bricks.
    Cluster(ClusterRequest),
    /// Consistency checks.
    Check(CheckRequest),
    /// A message between namespace servers. It is in the payload, in a format that is private to them. -> `Peer`
    Peer,
    /// Reads a server's state as of its last contact with the others. A client sends it when it finds no leader. The
    /// request must [allow stale reads](FsRequest::allows_stale_read). -> `Fs`, or
    /// [`NotLeader`](crate::status::Status::NotLeader) if the server has contact with the others
    StaleRead(FsRequest),
}

/// The replies to [`MetaRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MetaReply {
    /// To [`MetaRequest::Fs`] and [`MetaRequest::StaleRead`].
    Fs(FsReply),
    /// To [`MetaRequest::Cluster`].
    Cluster(ClusterReply),
    /// To [`MetaRequest::Check`].
    Check(CheckReply),
    /// To [`MetaRequest::Peer`]. The reply is in the payload.
    Peer,
}

/// The namespace's protocol.
#[derive(Debug, Clone, Copy)]
pub enum MetaProtocol {}

impl Protocol for MetaProtocol {
    const SERVICE: Service = Service::Namespace;
    type Request = MetaCall;
    type Reply = MetaReply;

    fn operation(call: &MetaCall) -> &'static str {
        match &call.request {
            MetaRequest::Fs(FsRequest::Lease(request)) => request.into(),
            MetaRequest::Fs(request) | MetaRequest::StaleRead(request) => request.into(),
            MetaRequest::Cluster(request) => request.into(),
            MetaRequest::Check(_) => "check",
            MetaRequest::Peer => "peer",
        }
    }

    fn proves_liveness(call: &MetaCall) -> bool {
        matches!(
            call.request,
            MetaRequest::Cluster(ClusterRequest::Heartbeat { .. } | ClusterRequest::Renew { .. })
        )
    }
}
