//! The errors of the client and the mount. [`crate::errno`] maps them to error numbers.

use std::path::PathBuf;

use wire::chunk::ChunkKey;
use wire::net::typed::CallError;
use wire::status::{FsError, Status};

/// An error of the client. It is cheap to clone, because every handle of a file gets its write-behind errors.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// A filesystem error.
    #[error(transparent)]
    Fs(#[from] FsError),
    /// A server has rejected the request, and a retry cannot help.
    #[error("{who} rejected the request: {status}")]
    Refused {
        /// The server.
        who: String,
        /// Its reply.
        status: Status,
    },
    /// The cluster's last upgrade is not finalized.
    #[error(transparent)]
    TooOld(#[from] wire::version::TooOld),
    /// A network error that a retry cannot fix.
    #[error(transparent)]
    Net(CallError),
    /// The retries have timed out.
    #[error("timed out after {waited_ms} ms waiting for {what}: {last}")]
    Deadline {
        /// The event that the operation waited for.
        what: String,
        /// The time waited, in milliseconds.
        waited_ms: u64,
        /// The last failure.
        last: String,
    },
    /// The client ended before everything was written.
    #[error("{bytes} bytes of {files} file(s) and {changes} metadata operation(s) are not written: {why}")]
    Unwritten {
        /// Bytes that are not known to be durable.
        bytes: u64,
        /// Files they belong to.
        files: usize,
        /// The number of metadata operations that the namespace may not have received.
        changes: usize,
        /// The last cause of delay.
        why: String,
    },
    /// Every replica of a chunk fails its checksum.
    #[error("every replica of chunk {key} is corrupt")]
    Corrupt {
        /// The chunk.
        key: ChunkKey,
    },
    /// The only disk that had a chunk is gone, or a stripe has fewer than k fragments left.
    #[error("chunk {key} is lost, and nothing is left from which to restore it")]
    Lost {
        /// The chunk.
        key: ChunkKey,
    },
    /// A server has sent an invalid reply.
    #[error("{who} sent an invalid reply: {detail}")]
    Protocol {
        /// The server.
        who: String,
        /// The defect of the reply.
        detail: String,
    },
    /// The handle is not open for this kind of access.
    #[error("the handle is not open for {0}")]
    BadHandle(&'static str),
    /// There is no data (or hole) at or after the offset.
    #[error("no data from this offset on")]
    NoData,
    /// Another owner holds a conflicting lock, and the request does not wait.
    #[error("another owner holds a conflicting lock")]
    Locked,
    /// A lock of the handle was lost with its session. Another client may hold it now, so the handle rejects all I/O.
    #[error("a lock was lost while the namespace could not be reached; open the file and take it again")]
    LockLost,
    /// The session ended before a request could be sent in it. The client reconsiders the request in the next session.
    #[error("the session with the namespace has ended")]
    SessionOver,
    /// No operation returns this any more.
    #[error("the chain has changed since the namespace was asked")]
    ChainChanged,
    /// The file's list of layers is out of date. The client renews it and repeats the request.
    #[error("the layers of the file have changed")]
    LayersChanged,
    /// Another client has written to the file, so this client has discarded writes that it could not make in order.
    #[error("another host has changed the file, and data written here was discarded; verify the file")]
    Overtaken,
    /// An operation got no reply and may have been applied. The client does not retry it, because that could undo later
    /// changes by other clients.
    #[error(
        "the namespace did not confirm the operation, which may or may not have been applied; check the result"
    )]
    InDoubt,
    /// A path has too many symbolic links.
    #[error("too many levels of symbolic links")]
    Loop,
    /// The client is shutting down.
    #[error("the client is shutting down")]
    Stopping,
    /// The mount point can't be used.
    #[error("{}: {problem}", path.display())]
    MountPoint {
        /// The mount point.
        path: PathBuf,
        /// What is wrong, and what to do.
        problem: MountProblem,
    },
}

/// Why a mount fails.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MountProblem {
    /// It does not exist.
    #[error("the mount point does not exist; create it with mkdir")]
    Missing,
    /// It is not a directory.
    #[error("the mount point is not a directory; choose an empty directory")]
    NotDirectory,
    /// It has entries.
    #[error("the mount point is not empty; choose an empty directory")]
    NotEmpty,
    /// A live mount is there.
    #[error("Brickyard is already mounted here; unmount it first with umount")]
    AlreadyMounted,
    /// No Brickyard filesystem is mounted there.
    #[error("no Brickyard is mounted here; omit 'remount' to mount it")]
    NotMounted,
    /// Files there are open for writing.
    #[error("files are open for writing here; close them, and try again")]
    Busy,
    /// The filesystem that is mounted there does not answer.
    #[error("the filesystem mounted here does not answer ({0}); unmount it first with umount -l")]
    DeadForeign(String),
    /// The directory of the filesystem that was to be mounted does not exist.
    #[error("there is no such directory in the filesystem; mount the whole filesystem, and create it there")]
    RootMissing,
    /// The path to mount is not a directory.
    #[error("this is not a directory in the filesystem; mount its parent")]
    RootNotDirectory,
    /// There is no FUSE.
    #[error(
        "/dev/fuse is missing; load it with modprobe fuse, or start the container with --device /dev/fuse --cap-add \
         SYS_ADMIN"
    )]
    NoFuse,
    /// The caller is not root, and `fusermount3` is not installed.
    #[error("mounting needs root or fusermount3; install the package fuse3, or run this with sudo")]
    NotRoot,
    /// Another error of the operating system.
    #[error("can't mount: {0}")]
    System(String),
}

impl Error {
    /// Whether the inode or the directory entry no longer exists.
    pub fn is_gone(&self) -> bool {
        matches!(self, Error::Fs(FsError::NotFound | FsError::Stale))
    }

    /// Converts the error of a request that must not be retried.
    pub(crate) fn of_call(who: impl Into<String>, error: CallError) -> Error {
        match error {
            CallError::Status(Status::Fs(rule)) => Error::Fs(rule),
            CallError::Status(status) => Error::Refused { who: who.into(), status },
            error => Error::Net(error),
        }
    }

    /// The error for fragments that do not fit together.
    pub(crate) fn of_codec(error: erasure::Error) -> Error {
        Error::Protocol { who: "the bricks of a stripe".to_owned(), detail: error.to_string() }
    }

    /// The error for a reply of the wrong kind.
    pub(crate) fn unexpected(who: impl Into<String>, wanted: &str) -> Error {
        Error::Protocol { who: who.into(), detail: format!("expected {wanted}") }
    }
}
