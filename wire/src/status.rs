//! The errors that a service returns in place of a reply.
//!
//! A status travels as a number, and its [`Advice`] says how the caller reacts. The receiver produces the text. The
//! position of a variant is its number, so a new variant goes at the end.

use serde::{Deserialize, Serialize};

use crate::endpoint::Endpoint;
use crate::id::{ChainEpoch, ChunkVersion, MapEpoch};
use crate::version::Added;

/// What the caller should do about a [`Status`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Advice {
    /// The request had no effect. The same request may succeed shortly.
    Retry,
    /// The caller's map is outdated. Fetch a newer one, at least of the epoch in the status, and retry.
    RefreshMap,
    /// The caller's session has ended. Open a new one.
    NewSession,
    /// The error is final. Report it to the user.
    GiveUp,
    /// This copy of the data is unreadable. Ask another replica.
    TryOtherCopy,
}

/// Why a request failed. Two causes are separate variants if a caller treats them differently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Status {
    /// The request violates a rule of the filesystem.
    #[error("{0}")]
    Fs(FsError),
    /// The service cannot serve right now (starting, recovering, overloaded).
    #[error("busy")]
    Busy,
    /// The caller used an older chain or map than this service knows.
    #[error("the caller's map is older than epoch {0}")]
    OldMap(MapEpoch),
    /// The brick's map is older than the caller's. The brick has requested a newer one.
    #[error("the brick's map is older than the caller's")]
    MapBehind,
    /// The chain's epoch differs from the caller's. This is the current one.
    #[error("the chain is at epoch {0}")]
    ChainChanged(ChainEpoch),
    /// The brick has the wrong role in the chain for this request: it is not the head, or it is not serving.
    #[error("wrong replica of the chain")]
    WrongMember,
    /// The session is unknown, expired or blocked.
    #[error("the session is gone")]
    SessionGone,
    /// This copy fails its checksum, and no other replica could repair it.
    #[error("checksum mismatch")]
    Corrupt,
    /// The receiver of a forwarded write lacks the base version. It has this version.
    #[error("the copy is at version {0}")]
    Behind(ChunkVersion),
    /// The brick's disk failed (read or write error, read-only, directory gone).
    #[error("disk failure")]
    DiskFailed,
    /// The request could not be decoded, or is invalid.
    #[error("malformed request")]
    Malformed,
    /// The caller's role may not do this.
    #[error("not permitted for this role")]
    Forbidden,
    /// An exclusive mount exists, or the caller asked for one while other mounts exist.
    #[error(
        "an exclusive mount cannot coexist with other mounts; unmount the others, or start 'brickyard up' with --shared"
    )]
    NotAlone,
    /// This namespace server is not the leader, and did nothing. The field is the leader's address, if the server knows
    /// it.
    #[error("this namespace server is not the leader")]
    NotLeader(Option<Endpoint>),
    /// This namespace server was the leader and has lost its quorum. No mutation succeeds until the quorum is back.
    #[error("most namespace servers cannot be reached: nothing can be changed until they are back")]
    NoMajority,
    /// A process at another address sends heartbeats as this brick. The caller's directory may be a copy of that
    /// process's directory.
    #[error("another process is running as this brick: stop it, or remove this directory if it is a copy")]
    Rival,
    /// The cluster has another disk under this brick number. This disk was replaced, or belongs to another brick.
    #[error(
        "the cluster has another disk under this brick number: this disk was replaced, or belongs to another brick. \
         Extract its files with `brickyard salvage`, or empty it and join again"
    )]
    OtherDisk,
    /// The brick's disk was rolled back: it lacks the brick's last incarnation, or journal records that it once had.
    #[error(
        "this disk was rolled back by a snapshot, an image or an old copy, or has lost its last writes, so it lacks \
         acknowledged data. Extract its files with `brickyard salvage`. To use it as a brick again, empty the \
         directory and prepare it with --replace, which resyncs it"
    )]
    SetBack,
    /// This disk would replace the only complete replica of some chain, and the administrator has not accepted the loss.
    #[error(
        "the disk that this one replaces is the only complete replica of some chains: bring that disk back. To \
         discard its data instead, empty this directory and prepare it again with --replace and --lose-data \
         ('brickyard up': start it with --replace)"
    )]
    OnlyDisk,
    /// The namespace was rolled back: bricks have seen a newer state. It serves nothing until it has learned from them
    /// what happened since.
    #[error(
        "the namespace's state is older than what bricks have seen: it was rolled back, and waits for the bricks to \
         report; `brickyard status` lists them and says what to do"
    )]
    NamespaceBehind,
    /// The namespace cannot reach the brick at its advertised address, so clients probably cannot either.
    #[error(
        "the namespace can't reach it at its advertised address: check --listen, and the firewalls and MTUs on the \
         path; the brick is admitted as soon as it is reachable"
    )]
    Unreached,
    /// The administrator has revoked the caller's credential.
    #[error("the credential was revoked; remove it, and join again with a new token")]
    Revoked,
    /// The restrictions of the caller's credential do not allow this.
    #[error("the credential is restricted and does not allow this")]
    Denied,
    /// The request lacks an access grant, or its grant has expired. The client fetches a new one.
    #[error("the request has no current access grant")]
    NeedsGrant(Added<4, ()>),
    /// The chunk has lost bytes that lie before the write. They would become a hole.
    #[error("the chunk has lost data before this write")]
    DataLost(Added<5, ()>),
    /// The service makes progress, but its queue is too long for new work. The request had no effect. The caller retries
    /// for as long as it gets this answer.
    #[error("overloaded")]
    Overloaded(Added<5, ()>),
}

impl Status {
    /// The answer of an overloaded service.
    pub const OVERLOADED: Status = Status::Overloaded(Added(()));

    /// How the caller should react.
    pub fn advice(self) -> Advice {
        match self {
            Status::Busy
            | Status::MapBehind
            | Status::Behind(_)
            | Status::NotLeader(_)
            | Status::NoMajority
            | Status::Rival
            | Status::OnlyDisk
            | Status::Unreached
            | Status::NeedsGrant(_)
            | Status::Overloaded(_)
            | Status::NamespaceBehind => Advice::Retry,
            Status::OldMap(_) | Status::ChainChanged(_) | Status::WrongMember => Advice::RefreshMap,
            Status::SessionGone => Advice::NewSession,
            Status::Corrupt | Status::DiskFailed => Advice::TryOtherCopy,
            Status::Fs(_)
            | Status::Malformed
            | Status::Forbidden
            | Status::Revoked
            | Status::Denied
            | Status::NotAlone
            | Status::OtherDisk
            | Status::DataLost(_)
            | Status::SetBack => Advice::GiveUp,
        }
    }
}

/// The errors of a POSIX filesystem, independent of the operating system. Only the client maps them to errno values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum FsError {
    /// No such entry.
    #[error("no such entry")]
    NotFound,
    /// The entry exists.
    #[error("entry exists")]
    Exists,
    /// A directory is needed.
    #[error("not a directory")]
    NotDirectory,
    /// A directory is not allowed here.
    #[error("is a directory")]
    IsDirectory,
    /// The directory has entries.
    #[error("directory not empty")]
    NotEmpty,
    /// The inode has been deleted.
    #[error("stale inode")]
    Stale,
    /// An argument is invalid, such as a bad mode or a rename of a directory into itself.
    #[error("invalid argument")]
    Invalid,
    /// A name is longer than 255 bytes.
    #[error("name too long")]
    NameTooLong,
    /// Too many hard links.
    #[error("too many links")]
    TooManyLinks,
    /// The bricks of the chain have no free space.
    #[error("no space left")]
    NoSpace,
    /// The file would exceed the maximum file size.
    #[error("file too large")]
    TooLarge,
    /// The operation is not permitted (link of a directory, immutable).
    #[error("not permitted")]
    NotPermitted,
    /// No such extended attribute.
    #[error("no such attribute")]
    NoAttribute,
    /// The extended attribute's value or the list of names is too large.
    #[error("attribute too large")]
    AttributeTooLarge,
    /// Not supported by this filesystem.
    #[error("not supported")]
    NotSupported,
    /// The filesystem is currently read-only.
    #[error("read-only")]
    ReadOnly,
    /// The file has the maximum number of locks.
    #[error("too many locks")]
    NoLocks,
    /// The holder of the lock is waiting for the requester.
    #[error("waiting would deadlock")]
    Deadlock,
    /// The quota of a directory or of a user is exhausted.
    #[error("quota exceeded")]
    QuotaExceeded,
    /// Another client is executing the file.
    #[error("text file busy")]
    TextBusy,
    /// The inode lacks the [`Ownership`](crate::meta::Ownership) that the request names. The client checks its caller
    /// again.
    #[error("the owner, the group or a special mode bit has changed")]
    OwnershipChanged(Added<4, ()>),
    /// A rename or a link would cross the edge of a volume.
    #[error("cannot rename or link across the edge of a volume")]
    CrossesVolume(Added<4, ()>),
}

impl From<FsError> for Status {
    fn from(error: FsError) -> Self {
        Status::Fs(error)
    }
}
