//! Why a mount has not carried out a request about volumes.

use std::fmt;
use std::io;

use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use wire::meta::volume::VolumeRejection;

use super::access::JOB_PREFIX;
use crate::error::Error;

/// The users who may make a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Allowed {
    /// Only root.
    Root,
    /// Root, and the owner of the volume's root directory.
    Owner,
    /// Root, and the user who has taken the snapshot.
    Taker,
}

impl fmt::Display for Allowed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Allowed::Root => "root",
            Allowed::Owner => "root and the owner of the volume",
            Allowed::Taker => "root and the user who took the snapshot",
        })
    }
}

/// An error of a [`Volume`](super::Volume). Its message does not name the path.
#[derive(Debug, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum VolumeError {
    /// The namespace has rejected the request.
    #[error(transparent)]
    Rejected(#[from] VolumeRejection),
    /// The directory has no control file, or its mount does not know the request.
    #[error("not a live directory of a Brickyard mount")]
    Unsupported,
    /// No mount sends this. It keeps the numbers of the later variants.
    #[error("the cluster has no snapshots")]
    Retired,
    /// The mount shows only a directory below the volume's root.
    #[error("the root of the volume is outside this mount; use a mount that has it")]
    OutsideMount,
    /// The calling user may not make the request.
    #[error("only {0} may do this")]
    NotPermitted(Allowed),
    /// The calling user has the most snapshots for jobs.
    #[error(
        "you have as many snapshots named {JOB_PREFIX}* in the volume as one user may; wait until jobs have ended"
    )]
    TooManyJobSnapshots,
    /// The mount's client has failed.
    #[error("{text}")]
    Failed {
        /// The error number that a system call would give.
        errno: i32,
        /// The client's message.
        text: String,
    },
    /// A system call of the calling program has failed.
    // No message has this variant, so it has to stay the last one.
    #[error(transparent)]
    #[serde(skip)]
    Io(#[from] io::Error),
}

impl From<Error> for VolumeError {
    fn from(error: Error) -> Self {
        VolumeError::Failed { errno: error.errno().raw_os_error(), text: error.to_string() }
    }
}

impl From<Errno> for VolumeError {
    fn from(errno: Errno) -> Self {
        VolumeError::Io(errno.into())
    }
}

impl VolumeError {
    /// The error number of `mkdir` or `rmdir` in `.snapshots`.
    pub(in crate::mount) fn errno(&self) -> Errno {
        use VolumeRejection as R;
        match self {
            Self::Rejected(R::NameTaken) => Errno::EXIST,
            Self::Rejected(R::NameTooLong) => Errno::NAMETOOLONG,
            Self::Rejected(R::NoSnapshot | R::NotVolume) => Errno::NOENT,
            Self::Rejected(R::Held(_)) => Errno::BUSY,
            Self::Rejected(R::Timeout | R::Unresponsive { .. } | R::Backlog) => Errno::AGAIN,
            Self::Rejected(R::TooManySnapshots) | Self::TooManyJobSnapshots => Errno::DQUOT,
            Self::Rejected(R::ScheduledName) | Self::NotPermitted(_) => Errno::PERM,
            Self::Rejected(_) => Errno::INVAL,
            Self::Unsupported | Self::Retired | Self::OutsideMount => Errno::OPNOTSUPP,
            Self::Failed { errno, .. } => Errno::from_raw_os_error(*errno),
            Self::Io(error) => Errno::from_io_error(error).unwrap_or(Errno::IO),
        }
    }
}
