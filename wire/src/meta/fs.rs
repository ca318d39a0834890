//! The verbs of a POSIX filesystem.

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::id::{
    BootId, DirCookie, Ino, JournalIndex, LockGeneration, LockHandle, LockOwner, MapEpoch, SessionId,
};
use crate::layout::FileLayout;
use crate::meta::{
    Attr, Changes, FileKind, FileState, InlineData, LeaseRequest, Limits, List, LockHeld, LockKind,
    LockPlace, LockRange, LockWish, Name, Page, Quota, QuotaOf, SetTime, Step, Timestamp, TrashRule,
    TrashSetting,
};
use crate::status::FsError;

/// What a handle is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Access {
    /// Reading: keeps the inode alive while it is open.
    Read,
    /// Writing too.
    Write,
    /// Executing: no other session gets the write lease.
    Execute,
}

/// How `rename` treats an existing target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum RenameMode {
    /// Replace it.
    Replace,
    /// Fail with [`crate::status::FsError::Exists`].
    NoReplace,
    /// Swap the two.
    Exchange,
    /// Replace it, and leave a whiteout in the old place: a character device of number 0, which an overlay takes for "removed".
    Whiteout,
    /// Fail as `NoReplace` does, and otherwise leave a whiteout as `Whiteout` does.
    NoReplaceWhiteout,
}

/// How `setxattr` treats an existing attribute.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum XattrMode {
    /// Create or replace.
    Any,
    /// Fail if it exists.
    Create,
    /// Fail if it does not.
    Replace,
}

/// What a new inode starts with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewInode {
    /// Permission bits asked for.
    pub mode: u16,
    /// Permission bits that are taken away, unless the directory has a default access control list.
    pub umask: u16,
    /// Owner.
    pub uid: u32,
    /// Group the creator acts with; a set-group-id parent overrides it.
    pub gid: u32,
}

/// What `setattr` changes; `None` leaves as is. `ctime` always becomes now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AttrChanges {
    /// Permission bits.
    pub mode: Option<u16>,
    /// Owner.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
    /// Bytes of a file. Shrinking frees the rest on the bricks before the call returns.
    pub size: Option<u64>,
    /// Last access.
    pub atime: Option<SetTime>,
    /// Last change.
    pub mtime: Option<SetTime>,
}

/// The attribute flush of protocol 1, see [`FsRequest::is_retired`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteReport {
    /// End of the furthest byte written; the size becomes the larger of this and itself.
    pub end: u64,
    /// Time of the last write.
    pub mtime: Timestamp,
    /// Change of the bytes allocated, for one copy.
    pub allocated_delta_bytes: i64,
    /// The file's `ctime` as it was known where it was written, when the first of these writes went to the bricks.
    pub knew: Timestamp,
}

impl WriteReport {
    /// Nothing was written.
    pub const NOTHING: WriteReport = WriteReport {
        end: 0,
        mtime: Timestamp { secs: i64::MIN, nanos: 0 },
        allocated_delta_bytes: 0,
        knew: Timestamp { secs: i64::MAX, nanos: 0 },
    };
}

/// A `setattr` that is told together with the writes before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LateChanges {
    /// What it changes.
    pub changes: AttrChanges,
    /// When it was made: `ctime` becomes this.
    pub at: Timestamp,
}

/// An entry of a listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirEntry {
    /// The name.
    pub name: Name,
    /// The inode.
    pub ino: Ino,
    /// What it is.
    pub kind: FileKind,
    /// Listing goes on after this.
    pub cookie: DirCookie,
    /// Attributes, if they were asked for.
    pub attr: Option<Attr>,
}

/// Space and inodes of the whole filesystem; space of one copy (raw space by replicas). Bricks of one process that share a disk
/// count it once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StatFs {
    /// Size of the filesystem in bytes.
    pub total_bytes: u64,
    /// Bytes left where data can go.
    pub free_bytes: u64,
    /// Inodes in use.
    pub inodes: u64,
}

/// Calls on names and inodes. Owners and modes are taken as given: whether the caller may do
/// it is decided by the kernel that asks (`default_permissions`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum FsRequest {
    /// The inode of a name. -> `Attr`
    Lookup {
        /// Directory.
        parent: Ino,
        /// Name in it.
        name: Name,
    },
    /// The parent of a directory (`..`). -> `Attr`
    LookupParent {
        /// A directory.
        ino: Ino,
    },
    /// -> `Attr`
    GetAttr {
        /// The inode.
        ino: Ino,
    },
    /// Changes attributes other than the size, which needs a [`Flush`](crate::meta::Flush). -> `Attr` after the change
    SetAttr {
        /// The inode.
        ino: Ino,
        /// What to change.
        changes: AttrChanges,
    },
    /// Makes a regular file and opens it in this session. With [`Access::Write`] the session gets the write lease, under
    /// data version 0, and `exclusive` must be set. Without `exclusive`, an existing regular file is opened. -> `Created`
    Create {
        /// Directory.
        parent: Ino,
        /// Name in it.
        name: Name,
        /// Attributes if it is new.
        new: NewInode,
        /// O_EXCL.
        exclusive: bool,
        /// What the handle is for.
        access: Access,
    },
    /// -> `Attr` of the new directory
    Mkdir {
        /// Directory.
        parent: Ino,
        /// Name in it.
        name: Name,
        /// Attributes.
        new: NewInode,
    },
    /// A regular file (not opened), pipe, socket or device. -> `Attr`
    Mknod {
        /// Directory.
        parent: Ino,
        /// Name in it.
        name: Name,
        /// Attributes.
        new: NewInode,
        /// Which; not a directory and not a link.
        kind: FileKind,
        /// Device number of devices.
        rdev: u32,
    },
    /// -> `Attr` of the link
    Symlink {
        /// Directory.
        parent: Ino,
        /// Name in it.
        name: Name,
        /// Where it points; bytes.
        target: Bytes,
        /// Attributes (mode is ignored: 0777).
        new: NewInode,
    },
    /// -> `Target`
    Readlink {
        /// A symbolic link.
        ino: Ino,
    },
    /// One more name for an inode. -> `Attr`
    Link {
        /// The inode; not a directory.
        ino: Ino,
        /// Directory of the new name.
        parent: Ino,
        /// New name.
        name: Name,
    },
    /// Removes a name that is not a directory's. An inode without names lives on
    /// while a session has it open. -> `Done`
    Unlink {
        /// Directory.
        parent: Ino,
        /// Name in it.
        name: Name,
    },
    /// Removes an empty directory. -> `Done`
    Rmdir {
        /// Directory.
        parent: Ino,
        /// Name in it.
        name: Name,
    },
    /// -> `Done`
    Rename {
        /// Directory the name is in.
        parent: Ino,
        /// The name.
        name: Name,
        /// Directory it goes to.
        new_parent: Ino,
        /// Name there.
        new_name: Name,
        /// What if that exists.
        mode: RenameMode,
    },
    /// Entries after `after` in stable order (cookie 0: from the start), without `.` and `..`,
    /// whose cookies are the reader's. -> `Entries`
    ReadDir {
        /// The directory.
        ino: Ino,
        /// Cookie of the last entry seen.
        after: DirCookie,
        /// Most entries wanted; at most [`crate::meta::MAX_DIR_ENTRIES`] are given.
        max: u32,
        /// Attributes of each too.
        with_attrs: bool,
    },
    /// -> `Value`
    GetXattr {
        /// The inode.
        ino: Ino,
        /// Full name with its prefix.
        name: Bytes,
    },
    /// -> `Done`
    SetXattr {
        /// The inode.
        ino: Ino,
        /// Full name with its prefix.
        name: Bytes,
        /// Value.
        value: Bytes,
        /// What if it exists or does not.
        mode: XattrMode,
    },
    /// -> `Names`
    ListXattr {
        /// The inode.
        ino: Ino,
    },
    /// -> `Done`
    RemoveXattr {
        /// The inode.
        ino: Ino,
        /// Full name with its prefix.
        name: Bytes,
    },
    /// -> `StatFs`
    StatFs,
    /// Retired.
    #[allow(missing_docs)]
    Open { ino: Ino, access: Access },
    /// Retired.
    #[allow(missing_docs)]
    Close { ino: Ino, access: Access },
    /// Retired.
    #[allow(missing_docs)]
    ReportWrite { ino: Ino, report: WriteReport, then: Option<LateChanges>, closes: bool },
    /// Takes a lock, if no other owner's is in the way; what the owner held there becomes this. Of `flock` what the owner
    /// held goes first, and is gone if another one's is in the way. -> `Locked` or `LockedBy`
    Lock(LockWish),
    /// Gives up what an owner holds of a range. -> `Done`
    Unlock {
        /// The file.
        ino: Ino,
        /// Which kind.
        kind: LockKind,
        /// Whose.
        owner: LockOwner,
        /// Which bytes.
        range: LockRange,
    },
    /// Gives up all locks that were taken through an open file. -> `Done`
    DropLocks {
        /// The file.
        ino: Ino,
        /// The open file.
        handle: LockHandle,
    },
    /// A lock that is in the way of this one. -> `LockedBy`
    TestLock(LockWish),
    /// Waits until a lock could be taken, or for so long: `Lock` may succeed then, unless others were faster. An owner
    /// that waits for another one that waits for it is told [`FsError::Deadlock`].
    /// -> `LockedBy`
    AwaitLock {
        /// The lock.
        wish: LockWish,
        /// How long, in milliseconds; at most 30,000. 0: it waits no more, and leaves the line.
        wait_ms: u32,
    },
    /// All locks on a file. -> `Locks`
    ListLocks {
        /// The file.
        ino: Ino,
    },
    /// Makes a regular file without a name and opens it for writing in this session; `Link` gives it one. -> `Created`
    CreateUnnamed {
        /// The directory it is made as if in.
        parent: Ino,
        /// Attributes.
        new: NewInode,
    },
    /// What changed in a directory: entries of the journal after an index, once there are some or time is over.
    /// -> `Changes`
    Watch {
        /// The directory.
        dir: Ino,
        /// The last one that was told, in this or in any directory; `None`: only where the journal ends now is told, at once.
        after: Option<JournalIndex>,
        /// Most entries wanted; the namespace may give fewer.
        most: u32,
        /// How long to wait for the first one, in milliseconds; at most 30,000.
        wait_ms: u32,
    },
    /// Breaks a lock: the open file that it was taken through gives up all its locks on the file, whether its program wants to
    /// or not, and is lost to it; answered once it has. A mount that does not do so in time loses its session.
    /// [`FsError::NoAttribute`] if no lock has this generation. -> `Done`
    BreakLock {
        /// The file.
        ino: Ino,
        /// Which lock.
        generation: LockGeneration,
    },
    /// Says what becomes of files that lose their last name in a directory and below it. [`FsError::Exists`] if
    /// something else has the name of its trash. -> `Done`
    SetTrash {
        /// The directory.
        ino: Ino,
        /// What becomes of them.
        rule: TrashRule,
    },
    /// Directories that say something of that. -> `Trashes`
    ListTrashes {
        /// Only this one.
        of: Option<Ino>,
    },
    /// What a directory holds in all or a user has, and what it may be. -> `Quotas` with one
    GetQuota(QuotaOf),
    /// Sets how much that may be. What is there already stays. -> `Done`
    SetQuota {
        /// Whose.
        of: QuotaOf,
        /// How much.
        limits: Limits,
    },
    /// All directories that have limits, and all users who have something or have limits. -> `Quotas`, [`crate::meta::MAX_QUOTAS`] at most
    ListQuotas,
    /// As `StatFs`, of what there is for an inode: where a directory that it is in has a limit, that is the size. -> `StatFs`
    Room {
        /// The inode.
        ino: Ino,
    },
    /// Retired.
    #[allow(missing_docs)]
    KeepContent {
        ino: Ino,
        content: Bytes,
        of: Timestamp,
        mtime: Timestamp,
        then: Option<LateChanges>,
        closes: bool,
    },
    /// The content of a file that the namespace keeps. -> `Content`, or `Attr` if bricks have it
    GetContent {
        /// The file.
        ino: Ino,
    },
    /// Retired.
    #[allow(missing_docs)]
    TakeContent { ino: Ino },
    /// Retired.
    #[allow(missing_docs)]
    DropContent { ino: Ino, of: Timestamp },
    /// Waits until a lease of this session is recalled, or for so long. -> `Recalled`
    AwaitRecall {
        /// Of the last answer; 0: nothing was recalled yet.
        reign: u64,
        /// What was recalled up to this number is forgotten.
        done: u64,
        /// How long, in milliseconds; at most 5,000.
        wait_ms: u32,
    },
    /// Retired.
    CloseAll(Vec<(Ino, Access)>),
    /// Retired.
    #[allow(missing_docs)]
    TakeEnd { ino: Ino, appended_in: Option<SessionId> },
    /// Retired.
    #[allow(missing_docs)]
    GiveEnd { ino: Ino, turn: u64 },
    /// Asks for a directory: from then on nobody but this session changes or sees anything there, nor in what is made in it, until it gives it up.
    /// -> `Estate`, or `Attr`: it can't have it now
    TakeEstate {
        /// The directory.
        dir: Ino,
        /// Who is about to make something there.
        uid: u32,
        /// How many numbers for new inodes are wanted, at most [`crate::meta::MAX_NUMBERS`].
        numbers: u32,
    },
    /// A directory is everybody's again: all that was done there was told. -> `Done`
    GiveEstate {
        /// The directory.
        dir: Ino,
    },
    /// As `FollowOnce`, without numbers of steps, which is what earlier versions said. -> `Followed`
    Follow {
        /// What it has done.
        steps: Vec<Step>,
        /// How many numbers for new inodes are wanted, at most [`crate::meta::MAX_NUMBERS`].
        numbers: u32,
    },
    /// What this mount has done in its estates, in order; at most [`crate::meta::MAX_STEPS`]. What was taken already, in whatever session, is not
    /// taken again. -> `Followed`
    FollowOnce {
        /// The mount's life: its steps are numbered from 1.
        life: BootId,
        /// The number of the first of these.
        first: u64,
        /// What it has done.
        steps: Vec<Step>,
        /// How many numbers for new inodes are wanted, at most [`crate::meta::MAX_NUMBERS`].
        numbers: u32,
    },
    /// A descriptor of an open file with locks is closed, perhaps the last one: who meets them in the next
    /// [moment](crate::timing::RELEASED_WITHIN) is answered when that is known. -> `Done`
    MayDropLocks {
        /// The open file.
        handle: LockHandle,
    },
    /// Retired.
    #[allow(missing_docs)]
    GetCuts { ino: Ino },
    /// Retired.
    #[allow(missing_docs)]
    NoteHole { ino: Ino, bytes: Range<u64>, knew: Timestamp },
    /// Opens, write leases and attribute flushes.
    Lease(LeaseRequest),
    /// A listing for a client that caches it. -> `Page`
    List(List),
    /// The data of those files that have inline data, for at most [`crate::meta::MAX_INLINE_BATCH`] files. -> `Inline`
    GetInline(Vec<Ino>),
}

/// Numbers for inodes that are to be made, in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Numbers {
    /// The first one.
    pub first: Ino,
    /// How many.
    pub count: u32,
}

/// Answers to [`FsRequest`]. The namespace stores the answers to changes, so those keep their shapes and positions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FsReply {
    /// Nothing to tell.
    Done,
    /// Attributes.
    Attr(Attr),
    /// Attributes of a file made or found by `Create`.
    Created {
        /// Attributes.
        attr: Attr,
        /// It is new.
        new: bool,
    },
    /// Where a link points.
    Target(Bytes),
    /// A part of a listing.
    Entries {
        /// In order.
        entries: Vec<DirEntry>,
        /// Nothing comes after the last one.
        end: bool,
    },
    /// Value of an extended attribute.
    Value(Bytes),
    /// Names of extended attributes.
    Names(Vec<Bytes>),
    /// Space.
    StatFs(StatFs),
    /// A lock was taken.
    Locked {
        /// Its generation.
        generation: LockGeneration,
        /// By this map whoever lost it before is blocked: what is asked of bricks under the lock has to be asked by this one or
        /// a later one.
        map: MapEpoch,
    },
    /// One that is in the way, or none.
    LockedBy(Option<LockHeld>),
    /// All locks on a file.
    Locks {
        /// By kind and in order of their first bytes.
        locks: Vec<(LockKind, LockHeld)>,
        /// Those who hold them.
        places: Vec<LockPlace>,
    },
    /// What changed in a directory.
    Changes(Changes),
    /// The answer to a retired request.
    #[allow(missing_docs)]
    BeenCut { attr: Attr, size: u64 },
    /// Directories that say what becomes of files.
    Trashes(Vec<TrashSetting>),
    /// The answer to a retired request.
    Full(Attr),
    /// Usage and limits.
    Quotas(Vec<Quota>),
    /// Content that the namespace keeps.
    Content {
        /// Attributes.
        attr: Attr,
        /// What the file begins with; zeros follow up to its size.
        content: Bytes,
        /// Who puts it on bricks.
        taken_by: Option<SessionId>,
        /// By this map whoever had taken it before is blocked.
        map: MapEpoch,
    },
    /// Nothing was done: the content is for bricks. Attributes as they are.
    NotKept(Attr),
    /// What this session may know no longer.
    Recalled {
        /// Who leads: numbers are its own.
        reign: u64,
        /// To be said when it is forgotten.
        number: u64,
        /// Inodes, and names in them.
        inodes: Vec<Ino>,
    },
    /// The state of a regular file.
    File(Box<FileState>),
    /// A directory belongs to this session from now on.
    Estate {
        /// Its attributes.
        attr: Attr,
        /// The namespace's clock.
        at: Timestamp,
        /// For what is made there.
        numbers: Numbers,
        /// Nobody else may make anything there without asking: there are limits for users.
        only_for: Option<u32>,
    },
    /// The namespace knows what was done in estates.
    Followed {
        /// Its clock.
        at: Timestamp,
        /// For what is made next.
        numbers: Numbers,
        /// Where the bytes of the files go that were made and are open.
        layouts: Vec<(Ino, FileLayout)>,
        /// Steps that could not be taken, since the session was over in between and others were there.
        failures: Vec<(u32, FsError)>,
        /// Somebody who made something is near a limit: from now on it is to be asked each time.
        is_scarce: bool,
    },
    /// The grant in the request is not the session's any more. Nothing was done.
    Superseded,
    /// The answer to a retired request.
    Noted(MapEpoch),
    /// A page of a listing.
    Page(Box<Page>),
    /// The inline data of several files.
    Inline(Vec<InlineData>),
}

impl FsReply {
    /// The attributes of the one inode that the answer is about.
    pub fn attr(&self) -> Option<&Attr> {
        match self {
            FsReply::Attr(attr) | FsReply::Created { attr, .. } => Some(attr),
            FsReply::File(file) => Some(&file.attr),
            _ => None,
        }
    }
}

impl FsRequest {
    /// Whether only protocol 1 had it, because it bypasses the write lease. The namespace refuses such a request from a
    /// client. It still applies one that it finds in its log.
    pub fn is_retired(&self) -> bool {
        use FsRequest::*;
        match self {
            SetAttr { changes, .. } => changes.size.is_some(),
            Create { exclusive, access, .. } => *access == Access::Write && !exclusive,
            Open { .. } | Close { .. } | CloseAll(_) | ReportWrite { .. } => true,
            KeepContent { .. } | TakeContent { .. } | DropContent { .. } => true,
            TakeEnd { .. } | GiveEnd { .. } | GetCuts { .. } | NoteHole { .. } => true,
            _ => false,
        }
    }

    /// Whether it only asks for what is in the namespace's state: also a member that hears no other one can say what that was.
    pub fn looks_back(&self) -> bool {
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
                | Room { .. }
                | GetQuota(_)
                | ListQuotas
                | GetContent { .. }
                | ListTrashes { .. }
                | List(_)
                | GetInline(_)
        )
    }

    /// Whether it changes the state (and so goes through the log and is done exactly once).
    /// Opening for reading is remembered in memory only and told again by the session.
    pub fn is_change(&self) -> bool {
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
            | Room { .. }
            | GetContent { .. }
            | GetCuts { .. }
            | ListTrashes { .. }
            | AwaitRecall { .. }
            | List(_)
            | GetInline(_)
            | TakeEnd { .. }
            | GiveEnd { .. } => false,
            Open { access, .. } | Close { access, .. } => *access == Access::Write,
            Lease(request) => request.is_change(),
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
            | BreakLock { .. }
            | CreateUnnamed { .. }
            | SetQuota { .. }
            | KeepContent { .. }
            | TakeContent { .. }
            | DropContent { .. }
            | NoteHole { .. }
            | TakeEstate { .. }
            | GiveEstate { .. }
            | Follow { .. }
            | FollowOnce { .. }
            | SetTrash { .. } => true,
        }
    }

    /// Directories in which it changes names.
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

    /// The inode that it looks at or changes, beside names.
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
            | Room { ino }
            | GetContent { ino } => Some(*ino),
            Lease(request) => request.inode(),
            Lock(wish) | TestLock(wish) | AwaitLock { wish, .. } => Some(wish.ino),
            Watch { dir, .. } => Some(*dir),
            List(list) => Some(list.dir),
            GetQuota(QuotaOf::Dir(ino)) | SetQuota { of: QuotaOf::Dir(ino), .. } => Some(*ino),
            ListTrashes { of } => *of,
            _ => None,
        }
    }
}
