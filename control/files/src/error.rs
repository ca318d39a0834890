//! The error type of all crates of `control`. Each variant is a case that callers handle differently.

use std::io;
use std::path::{Path, PathBuf};

use rustix::io::Errno;

/// Everything that can go wrong in the crates of `control`.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A system call failed: the text says which act on which path.
    #[error("can't {act} {path}: {why}")]
    Io {
        /// What was being done, as a verb ("open", "write", "rename").
        act: &'static str,
        /// The file or directory it was done to.
        path: PathBuf,
        /// The cause. The message includes it, so it is not also the error's `source`.
        why: io::Error,
    },
    /// A file isn't what it should be: damaged, foreign or hostile.
    #[error("{path} is refused: {reason}")]
    Format {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// A file was written by a later release.
    #[error("{path} has format {found}, this release knows up to {known}: use a newer brickyard")]
    Newer {
        /// The file.
        path: PathBuf,
        /// The format version found.
        found: u32,
        /// The latest one this release reads.
        known: u32,
    },
    /// Another process holds the lock.
    #[error("{path} is locked by another process{holder}")]
    Held {
        /// The lock file.
        path: PathBuf,
        /// A description of the holder with a leading space, or empty.
        holder: String,
    },
    /// This master has lost its lock, and the mount rejects all its changes.
    #[error("this master has lost the lock {path} and exits: another master may be active")]
    Fenced {
        /// The lock file.
        path: PathBuf,
    },
    /// The agent's spool belongs to another cluster than the one mounted here.
    #[error(
        "{spool} belongs to cluster {theirs}, but {root} is cluster {ours}: give another spool directory or mount the right cluster"
    )]
    OtherCluster {
        /// The agent's local spool.
        spool: PathBuf,
        /// Cluster id in the spool.
        theirs: String,
        /// The control directory.
        root: PathBuf,
        /// Cluster id of the control directory.
        ours: String,
    },
    /// The journal and the queue disagree: a record can't follow from the state before it.
    #[error(
        "journal record {seq} doesn't follow from the queue before it: {reason}; see `brickyard master recover --help`"
    )]
    InvalidRecord {
        /// Sequence number of the record, 0 when it wasn't journaled yet.
        seq: u64,
        /// What contradicts.
        reason: String,
    },
    /// A setting is wrong; the text says which and what to write.
    #[error("{0}")]
    Config(String),
    /// What a user has asked for cannot be done; the text says why.
    #[error("{0}")]
    Refused(String),
    /// A crash made by a test at a chosen step.
    #[error("simulated crash")]
    Crashed,
}

/// The result of the crates of `control`.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// True when the cause is a system call that found nothing under the name.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        matches!(self, Error::Io { why, .. } if why.kind() == io::ErrorKind::NotFound)
    }

    /// True when the caller lacks a permission.
    #[must_use]
    pub fn is_denied(&self) -> bool {
        matches!(self, Error::Io { why, .. } if why.kind() == io::ErrorKind::PermissionDenied)
    }

    /// True when a quota or the filesystem is full.
    pub fn is_full(&self) -> bool {
        matches!(self, Error::Io { why, .. } if matches!(why.kind(), io::ErrorKind::QuotaExceeded | io::ErrorKind::StorageFull))
    }

    /// True for a failed system call, unless the cause is an outage. A user can make a call on their own entry fail, so
    /// a daemon goes on with the other entries.
    pub fn may_be_users_fault(&self) -> bool {
        matches!(self, Error::Io { .. }) && !self.is_outage()
    }

    /// True when a file's data cannot be read. The cause is an outage, or else the data is lost for good.
    pub fn is_unreadable(&self) -> bool {
        matches!(self, Error::Io { act: "read", why, .. } if why.raw_os_error() == Some(Errno::IO.raw_os_error()))
    }

    /// True when the mount lives but cannot reach its cluster, or has just lost its session.
    pub fn is_outage(&self) -> bool {
        let outage = [Errno::IO, Errno::ROFS, Errno::NOLCK].map(|errno| Some(errno.raw_os_error()));
        matches!(self, Error::Io { why, .. } if outage.contains(&why.raw_os_error()))
    }
}

/// Fails with [`Error::Refused`].
pub fn refuse<T>(reason: String) -> Result<T> {
    Err(Error::Refused(reason))
}

/// A path as people know it. Daemons reach the control directory through `/proc/self/fd/N`.
pub fn shown(path: &Path) -> PathBuf {
    let resolved = || {
        let mut below = path.strip_prefix("/proc/self/fd").ok()?.components();
        let directory = std::fs::read_link(Path::new("/proc/self/fd").join(below.next()?)).ok()?;
        Some(directory.components().chain(below).collect())
    };
    resolved().unwrap_or_else(|| path.to_owned())
}

/// Adds act and path to the error of a system call.
pub trait At<T> {
    /// Names the act and its path.
    fn at(self, act: &'static str, path: &Path) -> Result<T>;
}

impl<T, E: Into<io::Error>> At<T> for std::result::Result<T, E> {
    fn at(self, act: &'static str, path: &Path) -> Result<T> {
        self.map_err(|e| Error::Io { act, path: shown(path), why: e.into() })
    }
}

/// Logs a recurring error of a loop only when it changes.
#[derive(Debug, Default)]
pub struct WarnOnce {
    last: Option<String>,
}

impl WarnOnce {
    /// Logs the error unless it repeats the previous one.
    pub fn warn(&mut self, what: &str, error: &impl std::fmt::Display) {
        let error = error.to_string();
        // Temporary names differ each time.
        let kind: String = error.chars().filter(|char| !char.is_ascii_hexdigit()).collect();
        if self.last.replace(kind.clone()) != Some(kind) {
            tracing::warn!(%error, "{what}");
        }
    }

    /// The error is over.
    pub fn clear(&mut self) {
        self.last = None;
    }
}
