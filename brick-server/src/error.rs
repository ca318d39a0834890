//! The crate's error, and the conversions to a wire status.

use std::path::PathBuf;

use store::StoreError;
use store::dir::DirError;
use wire::id::BrickId;
use wire::net::{CallError, NetError};
use wire::status::{FsError, Status};

use crate::config::SILENT_FOR;

/// Why a brick could not start, or could not stop cleanly. Each message is one line.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The brick directory is unusable.
    #[error(transparent)]
    Dir(#[from] DirError),
    /// The server could not listen.
    #[error(transparent)]
    Net(#[from] NetError),
    /// A thread could not be started.
    #[error("can't start a thread: {0}")]
    Thread(std::io::Error),
    /// No brick was given, or the bricks cannot share a server.
    #[error("the bricks of one server must belong to one cluster and listen at one endpoint")]
    Config,
    /// The server has this brick in another directory too.
    #[error(
        "{dir} is brick {brick}, which this server has in another directory: one of them is a copy; remove its --dir",
        dir = dir.display()
    )]
    Twice {
        /// The brick.
        brick: BrickId,
        /// The directory that is not served.
        dir: PathBuf,
    },
    /// The brick takes long to open.
    #[error(
        "{dir} is not open after {} s: its disk is slow or hung; check the disk and its cable; the server keeps \
         waiting",
        SILENT_FOR.as_secs(), dir = dir.display()
    )]
    Slow {
        /// Its directory.
        dir: PathBuf,
    },
    /// The final commit failed, so acknowledged writes may not be durable.
    #[error("the last commit failed: {0}")]
    Commit(StoreError),
    /// An abandoned request still runs. The directory is released when it ends.
    #[error("brick {0} is still in use by a request that does not finish")]
    Lingering(BrickId),
}

impl Error {
    /// Whether a retry cannot help, whatever happens to the disk or to other processes.
    pub fn lasts(&self) -> bool {
        use DirError as D;
        let dir = |error: &D| {
            matches!(
                error,
                D::NewerFormat { .. } | D::OlderFormat { .. } | D::OtherCluster { .. } | D::OtherBrick { .. }
            )
        };
        match self {
            Error::Dir(error) => dir(error),
            Error::Twice { .. } | Error::Config => true,
            Error::Net(_)
            | Error::Slow { .. }
            | Error::Thread(_)
            | Error::Commit(_)
            | Error::Lingering(_) => false,
        }
    }
}

/// The status for an error of the store.
pub fn status_of(error: &StoreError) -> Status {
    match error {
        StoreError::NoSpace => Status::Fs(FsError::NoSpace),
        StoreError::ReserveBusy => Status::Busy,
        StoreError::Corrupt { .. } => Status::Corrupt,
        StoreError::Version(version) => Status::Behind(*version),
        StoreError::Range => Status::Malformed,
        StoreError::Failed(_) => Status::DiskFailed,
    }
}

/// The status for a failed request to another replica. Only filesystem errors are final.
pub fn status_of_call(error: &CallError) -> Status {
    match error {
        CallError::Status(Status::Fs(fs)) => Status::Fs(*fs),
        _ => Status::Busy,
    }
}
