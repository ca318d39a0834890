//! The filesystem requests, and their classification.

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::grant::GrantRequest;
use crate::id::{BootId, DirCookie, Ino, JournalIndex, LockGeneration, LockHandle, LockOwner, SessionId};
use crate::meta::volume::{SnapshotRead, VolumeRequest};
use crate::meta::{
    Access, AttrChanges, DeferredSetAttr, DelegatedStep, FileKind, KernelCheck, LeaseRequest, LegacyFlush,
    Limits, List, LockKind, LockRange, LockRequest, Name, NewInode, Ownership, QuotaOf, RenameMode,
    Timestamp, TrashRule, XattrMode,
};
use crate::version::{Added, Since};

/// The operations on directory entries and inodes. The namespace does not check owners and modes. The client's kernel
/// does (`default_permissions`). See [`KernelCheck`] and [`Ownership`] for the exceptions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum FsRequest {
    /// Looks up a directory entry. -> `Attr`
    Lookup {
        /// The directory.
        parent: Ino,
        /// The name of the entry.
        name: Name,
    },
    /// Looks up the parent of a directory (`..`). -> `Attr`
    LookupParent {
        /// A directory.
        ino: Ino,
    },
    /// Reads an inode's attributes. -> `Attr`
    GetAttr {
        /// The inode.
        ino: Ino,
    },
    /// Changes attributes other than the size, which needs a [`Flush`](crate::meta::Flush). -> `Attr` after the change
    SetAttr {
        /// The inode.
        ino: Ino,
        /// The changes.
        changes: AttrChanges,
        /// What the inode must still have.
        checked: Since<4, Option<Ownership>>,
    },
    /// Creates a regular file and opens it in this session. With [`Access::Write`] the session gets the write lease,
    /// under data version 0, and `exclusive` must be set. Without `exclusive`, an existing regular file is opened.
    /// -> `Created`
    Create {
        /// The directory.
        parent: Ino,
        /// The name of the entry.
        name: Name,
        /// The initial attributes, if the file is new.
        new: NewInode,
        /// `O_EXCL`.
        exclusive: bool,
        /// The access mode.
        access: Access,
    },
    /// Creates a directory. -> `Attr` of the new directory
    Mkdir {
        /// The directory.
        parent: Ino,
        /// The name of the entry.
        name: Name,
        /// Attributes.
        new: NewInode,
    },
    /// Creates a regular file, named pipe, socket or device, without opening it. -> `Attr`
    Mknod {
        /// The directory.
        parent: Ino,
        /// The name of the entry.
        name: Name,
        /// Attributes.
        new: NewInode,
        /// The type. It is neither a directory nor a symbolic link.
        kind: FileKind,
        /// The device number, if it is a device.
        rdev: u32,
    },
    /// Creates a symbolic link. -> `Attr` of the link
    Symlink {
        /// The directory.
        parent: Ino,
        /// The name of the entry.
        name: Name,
        /// The link's target.
        target: Bytes,
        /// The initial attributes. The mode is ignored and becomes 0777.
        new: NewInode,
    },
    /// Reads the target of a symbolic link. -> `Target`
    Readlink {
        /// A symbolic link.
        ino: Ino,
    },
    /// Adds a hard link. -> `Attr`
    Link {
        /// The inode. It is not a directory.
        ino: Ino,
        /// The directory of the new entry.
        parent: Ino,
        /// The new entry.
        name: Name,
        /// What the inode must still have.
        checked: Since<4, Option<Ownership>>,
    },
    /// Removes an entry that is not a directory. An inode without links survives while a session has it open. -> `Done`
    Unlink {
        /// The directory.
        parent: Ino,
        /// The name of the entry.
        name: Name,
        /// What the caller's kernel has checked.
        checked: Since<4, Option<Box<KernelCheck>>>,
    },
    /// Removes an empty directory. -> `Done`
    Rmdir {
        /// The directory.
        parent: Ino,
        /// The name of the entry.
        name: Name,
        /// What the caller's kernel has checked.
        checked: Since<4, Option<Box<KernelCheck>>>,
    },
    /// Renames an entry. -> `Done`
    Rename {
        /// The source directory.
        parent: Ino,
        /// The old name.
        name: Name,
        /// The target directory.
        new_parent: Ino,
        /// The new name.
        new_name: Name,
        /// How to treat an existing target.
        mode: RenameMode,
        /// What the caller's kernel has checked.
        checked: Since<4, Option<Box<KernelCheck>>>,
    },
    /// Lists a directory in a stable order. The client adds `.` and `..`, and chooses their cookies. -> `Entries`
    ReadDir {
        /// The directory.
        ino: Ino,
        /// The cookie of the last entry of the previous page, or 0 for the first page.
        after: DirCookie,
        /// The most entries to list. The namespace caps it at [`crate::meta::MAX_DIR_ENTRIES`].
        max: u32,
        /// Whether to include the attributes of each entry.
        with_attrs: bool,
    },
    /// Reads an extended attribute. -> `Value`
    GetXattr {
        /// The inode.
        ino: Ino,
        /// The full name, including its prefix.
        name: Bytes,
    },
    /// Sets an extended attribute. -> `Done`
    SetXattr {
        /// The inode.
        ino: Ino,
        /// The full name, including its prefix.
        name: Bytes,
        /// Value.
        value: Bytes,
        /// How to treat an existing or missing attribute.
        mode: XattrMode,
        /// What the inode must still have.
        checked: Since<4, Option<Ownership>>,
    },
    /// Lists the names of an inode's extended attributes. -> `Names`
    ListXattr {
        /// The inode.
        ino: Ino,
    },
    /// Removes an extended attribute. -> `Done`
    RemoveXattr {
        /// The inode.
        ino: Ino,
        /// The full name, including its prefix.
        name: Bytes,
        /// What the inode must still have.
        checked: Since<4, Option<Ownership>>,
    },
    /// Reads the capacity and usage of the filesystem. -> `StatFs`
    StatFs,
    /// Retired.
    #[allow(missing_docs)]
    Open { ino: Ino, access: Access },
    /// Retired.
    #[allow(missing_docs)]
    Close { ino: Ino, access: Access },
    /// Retired.
    #[allow(missing_docs)]
    ReportWrite { ino: Ino, report: LegacyFlush, then: Option<DeferredSetAttr>, closes: bool },
    /// Takes a lock unless another owner's lock conflicts. It replaces the owner's own locks in that range. A `flock`
    /// releases the owner's old lock first, so a conflict leaves the owner with none. -> `Locked` or `LockedBy`
    Lock(LockRequest),
    /// Releases an owner's locks in a range. -> `Done`
    Unlock {
        /// The file.
        ino: Ino,
        /// The kind of lock.
        kind: LockKind,
        /// The owner within the session.
        owner: LockOwner,
        /// The byte range.
        range: LockRange,
    },
    /// Releases all locks that were taken through an open file. -> `Done`
    DropLocks {
        /// The file.
        ino: Ino,
        /// The open file.
        handle: LockHandle,
    },
    /// Finds a lock that conflicts with this one. -> `LockedBy`
    TestLock(LockRequest),
    /// Waits until the lock is free or the timeout expires. `Lock` may then succeed, unless another owner is faster.
    /// Fails with [`Deadlock`](crate::status::FsError::Deadlock) if the holder is waiting for the requester.
    /// -> `LockedBy`
    AwaitLock {
        /// The lock.
        lock: LockRequest,
        /// The timeout in milliseconds, at most 30,000. With 0, the owner leaves the wait queue.
        wait_ms: u32,
    },
    /// Lists all locks on a file. -> `Locks`
    ListLocks {
        /// The file.
        ino: Ino,
    },
    /// Creates a regular file without a link and opens it for writing in this session. `Link` can name it later.
    /// -> `Created`
    CreateUnnamed {
        /// The directory from which it inherits, as if it were created there.
        parent: Ino,
        /// Attributes.
        new: NewInode,
    },
    /// Long poll for a directory's change events after an index. -> `Changes`
    Watch {
        /// The directory.
        dir: Ino,
        /// The last index that the caller has seen, in any directory. `None` returns the journal's current end at once.
        after: Option<JournalIndex>,
        /// The most events to return. The namespace may return fewer.
        max: u32,
        /// How long to wait for the first event, in milliseconds, at most 30,000.
        wait_ms: u32,
    },
    /// Breaks a lock. The open file that took it loses all its locks on the file, and becomes unusable for its program.
    /// The reply follows the release. A client that does not release in time loses its session. Fails with
    /// [`NoAttribute`](crate::status::FsError::NoAttribute) if no lock has this generation. -> `Done`
    BreakLock {
        /// The file.
        ino: Ino,
        /// The generation of the lock.
        generation: LockGeneration,
    },
    /// Sets the trash rule of a directory tree. Fails with [`Exists`](crate::status::FsError::Exists) if another entry
    /// has the name of the trash. -> `Done`
    SetTrash {
        /// The directory.
        ino: Ino,
        /// The rule.
        rule: TrashRule,
    },
    /// Lists the directories that have a trash rule. -> `Trashes`
    ListTrashes {
        /// Limits the list to this directory.
        of: Option<Ino>,
    },
    /// Reads the usage and the limits of a directory tree or a user. -> `Quotas` with one entry
    GetQuota(QuotaOf),
    /// Sets the limits of a quota. Existing data stays, even if it exceeds them. -> `Done`
    SetQuota {
        /// The subject.
        of: QuotaOf,
        /// The new limits.
        limits: Limits,
    },
    /// Lists the directories that have limits, and the users who have usage or limits. -> `Quotas`, with at most
    /// [`crate::meta::MAX_QUOTAS`] entries
    ListQuotas,
    /// As `StatFs`, for one inode. If a directory above it has a quota, the limit is the size. -> `StatFs`
    #[strum(serialize = "room")]
    StatFsAt {
        /// The inode.
        ino: Ino,
    },
    /// Retired.
    #[allow(missing_docs)]
    #[strum(serialize = "keep_content")]
    StoreInline {
        ino: Ino,
        content: Bytes,
        of: Timestamp,
        mtime: Timestamp,
        then: Option<DeferredSetAttr>,
        closes: bool,
    },
    /// Reads a file's inline data. -> `InlineFile`, or `Attr` if the data is on the bricks
    #[strum(serialize = "get_content")]
    ReadInline {
        /// The file.
        ino: Ino,
    },
    /// Retired.
    #[allow(missing_docs)]
    #[strum(serialize = "take_content")]
    BeginInlineMove { ino: Ino },
    /// Retired.
    #[allow(missing_docs)]
    #[strum(serialize = "drop_content")]
    EndInlineMove { ino: Ino, of: Timestamp },
    /// Long poll for recalls of this session's read leases. -> `Recalled`
    AwaitRecall {
        /// The leader nonce of the last reply, or 0 before the first recall.
        leader_nonce: u64,
        /// The client has dropped everything that was recalled up to this number.
        acknowledged: u64,
        /// The timeout in milliseconds, at most 5,000.
        wait_ms: u32,
    },
    /// Retired.
    CloseAll(Vec<(Ino, Access)>),
    /// Retired.
    #[allow(missing_docs)]
    #[strum(serialize = "take_end")]
    TakeAppendLease { ino: Ino, appended_in: Option<SessionId> },
    /// Retired.
    #[allow(missing_docs)]
    #[strum(serialize = "give_end")]
    ReleaseAppendLease { ino: Ino, turn: u64 },
    /// Requests the write delegation of a directory. Until its release, no other session reads or changes the directory
    /// or anything that is created in it. -> `Delegation`, or `Attr` if the namespace declines
    #[strum(serialize = "take_estate")]
    TakeDelegation {
        /// The directory.
        dir: Ino,
        /// The user who is about to create an entry.
        uid: u32,
        /// How many inode numbers to reserve, at most [`crate::meta::MAX_RESERVED_INODES`].
        reserve: u32,
    },
    /// Releases a delegation. The client has flushed all its operations. -> `Done`
    #[strum(serialize = "give_estate")]
    ReleaseDelegation {
        /// The directory.
        dir: Ino,
    },
    /// As `FlushDelegated`, without sequence numbers. Earlier versions sent this form. -> `Flushed`
    #[strum(serialize = "follow")]
    LegacyFlushDelegated {
        /// The operations, in order.
        steps: Vec<DelegatedStep>,
        /// How many inode numbers to reserve, at most [`crate::meta::MAX_RESERVED_INODES`].
        reserve: u32,
    },
    /// Flushes the operations that the client has applied under its delegations. The namespace skips the steps that it
    /// has already applied, in any session. -> `Flushed`
    #[strum(serialize = "follow_once")]
    FlushDelegated {
        /// The client's incarnation. Each incarnation numbers its steps from 1.
        incarnation: BootId,
        /// The sequence number of the first step.
        first: u64,
        /// The operations in order, at most [`crate::meta::MAX_FLUSH_STEPS`].
        steps: Vec<DelegatedStep>,
        /// How many inode numbers to reserve, at most [`crate::meta::MAX_RESERVED_INODES`].
        reserve: u32,
    },
    /// Reports the close of a descriptor, possibly the last one, of an open file that has locks. For the next
    /// [`RELEASED_WITHIN`](crate::timing::RELEASED_WITHIN), a conflicting request waits to see whether the locks are
    /// released. -> `Done`
    MayDropLocks {
        /// The open file.
        handle: LockHandle,
    },
    /// Retired.
    #[allow(missing_docs)]
    #[strum(serialize = "get_cuts")]
    GetTruncations { ino: Ino },
    /// Retired.
    #[allow(missing_docs)]
    #[strum(serialize = "note_hole")]
    RecordHole { ino: Ino, bytes: Range<u64>, known_ctime: Timestamp },
    /// Opens, write leases and attribute flushes.
    Lease(LeaseRequest),
    /// A listing for a client that caches it. -> `Page`
    List(List),
    /// Reads the inline data of at most [`crate::meta::MAX_INLINE_BATCH`] files. It skips files without any. -> `Inline`
    GetInline(Vec<Ino>),
    /// Asks for the grant that bricks demand from a restricted client. -> `Grant`
    Grant(Added<4, GrantRequest>),
    /// Lists the first page of at most [`crate::meta::MAX_DIRECTORY_BATCH`] directories, with attributes. It skips
    /// those that are removed, delegated or contended, and stops when the reply is full. -> `Pages`
    ListDirs(Added<4, Vec<Ino>>),
    /// Requests the delegations of at most [`crate::meta::MAX_DIRECTORY_BATCH`] directories that a program is about to
    /// remove. It recalls no delegation. -> `Delegations`
    TakeDelegations(Added<4, Vec<Ino>>),
    /// Manages volumes and snapshots. The reply grants no read lease. -> `Volume`
    Volume(Added<4, Box<VolumeRequest>>),
    /// Reads a snapshot. The reply grants no read lease.
    InSnapshot(Added<4, Box<SnapshotRead>>),
    /// Reads the total and free space of a pool, without regard to quotas. -> `StatFs`
    PoolSpace(Added<4, crate::id::PoolId>),
    /// Reports that overloaded bricks delay the release of a recalled write lease. For some seconds, the leader then
    /// answers requests that have waited too long with [`Overloaded`](crate::status::Status::Overloaded). -> `Done`
    ReportOverload(Added<5, ()>),
    /// Long poll for the directories that are moved or removed after a position. Without a position it returns at once.
    /// -> `Moves`
    AwaitMoves(Added<5, Option<crate::meta::MovesPosition>>),
    /// Reads the place of a directory other than the root. It recalls no delegation. -> `Place`
    EntryOf(Added<5, Ino>),
    /// Ends a lock delegation. One that the session does not hold is ignored. -> `Done`
    ReturnLocks(Added<6, crate::meta::ReturnedLocks>),
    /// -> `Done`, or `Superseded` if the client has to flush the steps instead
    Deposit(Added<6, crate::meta::Deposit>),
    /// Lists the files that a job has created, regardless of their permissions. It recalls no delegation. -> `JobFiles`
    JobFiles(Added<6, crate::meta::JobFilesRequest>),
}

impl FsRequest {
    /// Whether only protocol 1 had this request, because it bypasses the write lease. The namespace rejects it from a
    /// client, but still applies it from its log.
    pub fn is_retired(&self) -> bool {
        use FsRequest::*;
        match self {
            SetAttr { changes, .. } => changes.size.is_some(),
            Create { exclusive, access, .. } => *access == Access::Write && !exclusive,
            Open { .. } | Close { .. } | CloseAll(_) | ReportWrite { .. } => true,
            StoreInline { .. } | BeginInlineMove { .. } | EndInlineMove { .. } => true,
            TakeAppendLease { .. }
            | ReleaseAppendLease { .. }
            | GetTruncations { .. }
            | RecordHole { .. } => true,
            _ => false,
        }
    }

    /// Whether the request only reads the replicated state, so that a partitioned server can answer it.
    pub fn allows_stale_read(&self) -> bool {
        use FsRequest::*;
        matches!(
            self,
            Lookup { .. }
                | LookupParent { .. }
                | GetAttr { .. }
                | Readlink { .. }
                | ReadDir { .. }
                | GetXattr { .. }
                | ListXattr { .. }
                | StatFs
                | StatFsAt { .. }
                | PoolSpace(_)
                | GetQuota(_)
                | ListQuotas
                | ReadInline { .. }
                | ListTrashes { .. }
                | List(_)
                | GetInline(_)
                | Grant(Added(GrantRequest { write: false, .. }))
                | Lease(LeaseRequest::Layers(_))
                | InSnapshot(_)
        ) || matches!(self, Volume(request) if !request.0.is_mutation())
    }

    /// Whether the request changes the replicated state. It then goes through the log and is applied exactly once.
    /// An open for reading is no mutation: only the leader's memory records it, and the client reports it again to
    /// a new leader.
    pub fn is_mutation(&self) -> bool {
        use FsRequest::*;
        match self {
            Lookup { .. }
            | LookupParent { .. }
            | GetAttr { .. }
            | Readlink { .. }
            | ReadDir { .. }
            | GetXattr { .. }
            | ListXattr { .. }
            | StatFs
            | TestLock(_)
            | AwaitLock { .. }
            | MayDropLocks { .. }
            | ListLocks { .. }
            | Watch { .. }
            | GetQuota(_)
            | ListQuotas
            | StatFsAt { .. }
            | PoolSpace(_)
            | ReadInline { .. }
            | GetTruncations { .. }
            | ListTrashes { .. }
            | AwaitRecall { .. }
            | List(_)
            | GetInline(_)
            | Grant(_)
            | ListDirs(_)
            | InSnapshot(_)
            | ReportOverload(_)
            | AwaitMoves(_)
            | EntryOf(_)
            | JobFiles(_)
            | Deposit(_)
            | TakeAppendLease { .. }
            | ReleaseAppendLease { .. } => false,
            Open { access, .. } | Close { access, .. } => *access == Access::Write,
            Lease(request) => request.is_mutation(),
            Volume(request) => request.0.is_mutation(),
            CloseAll(closes) => closes.iter().any(|(_, access)| *access == Access::Write),
            SetAttr { .. }
            | Create { .. }
            | Mkdir { .. }
            | Mknod { .. }
            | Symlink { .. }
            | Link { .. }
            | Unlink { .. }
            | Rmdir { .. }
            | Rename { .. }
            | SetXattr { .. }
            | RemoveXattr { .. }
            | ReportWrite { .. }
            | Lock(_)
            | Unlock { .. }
            | DropLocks { .. }
            | ReturnLocks(_)
            | BreakLock { .. }
            | CreateUnnamed { .. }
            | SetQuota { .. }
            | StoreInline { .. }
            | BeginInlineMove { .. }
            | EndInlineMove { .. }
            | RecordHole { .. }
            | TakeDelegation { .. }
            | TakeDelegations(_)
            | ReleaseDelegation { .. }
            | LegacyFlushDelegated { .. }
            | FlushDelegated { .. }
            | SetTrash { .. } => true,
        }
    }

    /// Whether a leader without disk space rejects the request. It accepts those that finish earlier work or free space.
    pub fn adds_to_state(&self) -> bool {
        use FsRequest::*;
        matches!(
            self,
            Create { .. }
                | CreateUnnamed { .. }
                | Mkdir { .. }
                | Mknod { .. }
                | Symlink { .. }
                | Link { .. }
                | SetXattr { .. }
                | TakeDelegation { .. }
                | TakeDelegations(_)
        )
    }

    /// The directories whose entries the request changes.
    pub fn changed_dirs(&self) -> impl Iterator<Item = Ino> + use<> {
        use FsRequest::*;
        let (one, other) = match self {
            Create { parent, .. }
            | Mkdir { parent, .. }
            | Mknod { parent, .. }
            | Symlink { parent, .. }
            | Link { parent, .. }
            | Unlink { parent, .. }
            | Rmdir { parent, .. }
            | CreateUnnamed { parent, .. }
            | SetTrash { ino: parent, .. } => (Some(*parent), None),
            Rename { parent, new_parent, .. } => (Some(*parent), Some(*new_parent)),
            _ => (None, None),
        };
        one.into_iter().chain(other)
    }

    /// The inode that the request reads or changes, apart from changes of directory entries.
    pub fn inode(&self) -> Option<Ino> {
        use FsRequest::*;
        match self {
            Lookup { parent: ino, .. }
            | LookupParent { ino }
            | GetAttr { ino }
            | SetAttr { ino, .. }
            | Readlink { ino }
            | Link { ino, .. }
            | ReadDir { ino, .. }
            | GetXattr { ino, .. }
            | SetXattr { ino, .. }
            | ListXattr { ino }
            | RemoveXattr { ino, .. }
            | Unlock { ino, .. }
            | DropLocks { ino, .. }
            | ListLocks { ino }
            | BreakLock { ino, .. }
            | StatFsAt { ino }
            | ReadInline { ino } => Some(*ino),
            Lease(request) => request.inode(),
            Lock(lock) | TestLock(lock) | Self::AwaitLock { lock, .. } => Some(lock.ino),
            ReturnLocks(returned) => Some(returned.0.ino),
            Watch { dir, .. } => Some(*dir),
            Grant(request) => Some(request.0.ino),
            List(list) => Some(list.dir),
            GetQuota(QuotaOf::Dir(ino)) | SetQuota { of: QuotaOf::Dir(ino), .. } => Some(*ino),
            SetQuota { of: QuotaOf::Separate(quota), .. } => Some(quota.0.dir),
            ListTrashes { of } => *of,
            _ => None,
        }
    }
}
