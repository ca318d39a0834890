//! The errors of a namespace server, the advice for each, and the status that a client receives.

use std::io::{self, ErrorKind};
use std::path::PathBuf;

use wire::id::ClusterId;
use wire::net::NetError;
use wire::status::Status;

/// The advice for a journal that has lost records.
pub const JOURNAL_ADVICE: &str = "remove this server and add a new one with an empty directory; if it is the only server, \
    restore its backup, or continue with the rest of the log: `brickyard namespace recover`";

/// A failure of the server itself. A request that breaks a rule of the filesystem gets a [`Status`] instead.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The directory belongs to another cluster.
    #[error("{} holds the namespace of cluster {found}, not of cluster {expected}", dir.display())]
    OtherCluster {
        /// The directory.
        dir: PathBuf,
        /// The cluster that it belongs to.
        found: ClusterId,
        /// The cluster of this program's credential.
        expected: ClusterId,
    },
    /// A newer version wrote the directory.
    #[error("{} has format {found}, and this program reads formats up to {known}; use a newer one", dir.display())]
    NewerFormat {
        /// The directory.
        dir: PathBuf,
        /// Its format.
        found: u32,
        /// The newest format that this program reads.
        known: u32,
    },
    /// The directory does not hold a complete namespace.
    #[error("{} is not a namespace directory: {detail}", dir.display())]
    NotNamespace {
        /// The directory.
        dir: PathBuf,
        /// The reason.
        detail: String,
    },
    /// The database has lost changes that were durable.
    #[error(
        "the namespace's state has lost its end: it ends with change {last}, but change {durable} was durable; restore its \
         backup, or, to continue with the remaining state, remove {}",
        mark.display()
    )]
    LostEnd {
        /// The file that holds the high-water mark.
        mark: PathBuf,
        /// The number of the last change in the database.
        last: u64,
        /// The number of the last change that was durable.
        durable: u64,
    },
    /// Another process has the directory open.
    #[error("{} is in use by another process", dir.display())]
    InUse {
        /// The directory.
        dir: PathBuf,
    },
    /// A file could not be read or written.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// The database failed.
    #[error("database: {0}")]
    Db(#[from] rocksdb::Error),
    /// A record is missing or invalid.
    #[error("record {key}: {detail}")]
    Corrupt {
        /// Its key.
        key: String,
        /// What is wrong.
        detail: String,
    },
    /// A record could not be encoded.
    #[error("encoding a record: {detail}")]
    Encode {
        /// The cause.
        detail: String,
    },
    /// The thread that applies commands could not be started.
    #[error("starting a thread: {0}")]
    Thread(std::io::Error),
    /// The directory has a Raft log, but the settings have no Raft identity.
    #[error("{} belongs to a replicated namespace: its state is incomplete without the other servers", dir.display())]
    NeedsRaft {
        /// The directory.
        dir: PathBuf,
    },
    /// The replicated log could not be started.
    #[error("the namespace's log: {0}")]
    Log(String),
    /// The log on this disk cannot be used.
    #[error("the namespace's log: {0}")]
    Journal(#[from] JournalError),
    /// No client waits for the result of the check any more.
    #[error("the check was abandoned")]
    Abandoned,
    /// The service cannot listen.
    #[error(transparent)]
    Net(#[from] NetError),
}

/// The advice for a damaged state.
const RESTORE: &str = "if it is damaged, restore its backup; if there are other servers, remove this one instead and add \
    a new one with an empty directory";
/// The advice for a full disk.
const FREE_SPACE: &str = "free space on its disk";

/// The advice for a file that cannot be read or written.
fn io_advice(error: &io::Error) -> &'static str {
    match error.kind() {
        ErrorKind::PermissionDenied => "run it as the owner of the directory, or as root",
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => FREE_SPACE,
        ErrorKind::ReadOnlyFilesystem => {
            "its disk is mounted read-only, perhaps after an error: read the kernel's log, check the disk, and mount it again"
        }
        _ => RESTORE,
    }
}

impl Error {
    /// The advice for a directory that cannot be opened, unless the message includes it
    /// (`every_data_directory_error_gives_advice`).
    pub fn advice(&self) -> Option<&'static str> {
        match self {
            Error::Db(_) | Error::Log(_) if self.to_string().contains("No space left") => Some(FREE_SPACE),
            Error::Db(_) | Error::Corrupt { .. } | Error::Log(_) => Some(RESTORE),
            Error::Io { source, .. } | Error::Journal(JournalError::Io { source, .. }) => {
                Some(io_advice(source))
            }
            Error::Journal(JournalError::Rejected { detail, .. }) => {
                (!detail.contains(JOURNAL_ADVICE)).then_some(RESTORE)
            }
            // The message for a missing log includes its own advice.
            Error::NotNamespace { detail, .. } if detail.contains("backup") => None,
            Error::NotNamespace { .. } => {
                Some("give the directory that `brickyard init` created, or restore its backup")
            }
            Error::OtherCluster { .. } => {
                Some("put this cluster's directory there, or check that the right disk is mounted")
            }
            Error::InUse { .. } => Some("stop that one first"),
            Error::NeedsRaft { .. } => Some(
                "start it with `brickyard namespace --dir`, or make it the only server with `brickyard namespace recover`",
            ),
            Error::Thread(_) => {
                Some("the system allows no more threads: raise the limit (TasksMax, ulimit -u)")
            }
            Error::NewerFormat { .. }
            | Error::LostEnd { .. }
            | Error::Encode { .. }
            | Error::Abandoned
            | Error::Net(_) => None,
        }
    }
}

impl From<&Error> for Status {
    /// A client cannot repair any of these errors, so it sees them all as a failure of the server's disk.
    fn from(_: &Error) -> Status {
        Status::DiskFailed
    }
}

/// Why a journal cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// The disk failed.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The journal is damaged, or belongs to another server. It is left unchanged.
    #[error("{}: {detail}", path.display())]
    Rejected {
        /// The file or directory.
        path: PathBuf,
        /// What is wrong.
        detail: String,
    },
}
