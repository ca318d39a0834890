//! Why the metadata service cannot do its work, and what of it a caller hears.

use std::io::{self, ErrorKind};
use std::path::PathBuf;

use wire::id::ClusterId;
use wire::net::NetError;
use wire::status::Status;

/// What to do about a journal that lacks something.
pub const JOURNAL_ADVICE: &str = "remove this member and have an empty directory join in its place; where it is the only one, put its backup back, or go \
                      on with what is left: `brickyard namespace recover`";

/// A failure of the service itself; what a rule of the filesystem forbids is a [`Status`].
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The directory belongs to another cluster.
    #[error("{} holds the namespace of cluster {found}, not of cluster {expected}", dir.display())]
    OtherCluster {
        /// The directory.
        dir: PathBuf,
        /// Its cluster.
        found: ClusterId,
        /// The cluster of this program's credential.
        expected: ClusterId,
    },
    /// The directory was written by a later program.
    #[error("{} is of format {found}, and this program knows formats up to {known}; use a newer one", dir.display())]
    NewerFormat {
        /// The directory.
        dir: PathBuf,
        /// Its format.
        found: u32,
        /// The latest format known here.
        known: u32,
    },
    /// The directory is something else.
    #[error("{} is not a namespace directory: {detail}", dir.display())]
    NotNamespace {
        /// The directory.
        dir: PathBuf,
        /// Why.
        detail: String,
    },
    /// The state lacks what was durable in it.
    #[error(
        "the end of the namespace's state is lost: it ends with change {last}, and had {had}; put its backup back, or, to go on with what \
         is left, remove {}",
        note.display()
    )]
    LostEnd {
        /// Where it is noted.
        note: PathBuf,
        /// The number of the last change that is there.
        last: u64,
        /// The number of the last one that was.
        had: u64,
    },
    /// Another process has the directory.
    #[error("{} is in use by another process", dir.display())]
    InUse {
        /// The directory.
        dir: PathBuf,
    },
    /// A file could not be read or written.
    #[error("{}: {source}", path.display())]
    Io {
        /// Which.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// The database failed.
    #[error("database: {0}")]
    Db(#[from] rocksdb::Error),
    /// A record is not what it must be.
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
        /// Why.
        detail: String,
    },
    /// The thread that applies commands could not be started.
    #[error("starting a thread: {0}")]
    Thread(std::io::Error),
    /// The directory is that of one of several members.
    #[error("{} is that of a member of several: its state is not whole without the others", dir.display())]
    NeedsMembers {
        /// The directory.
        dir: PathBuf,
    },
    /// The log of several members could not be started.
    #[error("the namespace's log: {0}")]
    Log(String),
    /// The log on this disk cannot be used.
    #[error("the namespace's log: {0}")]
    Journal(#[from] JournalError),
    /// Nobody waits for the result of a long read any more.
    #[error("the check was abandoned")]
    Abandoned,
    /// The service cannot listen.
    #[error(transparent)]
    Net(#[from] NetError),
}

/// Where the state is damaged.
const MEND: &str = "if it is damaged, put its backup back; one of several members is removed instead, and an empty directory joins in its place";
/// Where its disk is full.
const MAKE_ROOM: &str = "make room on its disk";

/// What to do about a file that can't be read or written.
fn about_file(why: &io::Error) -> &'static str {
    match why.kind() {
        ErrorKind::PermissionDenied => "run it as the user whom the directory belongs to, or as root",
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => MAKE_ROOM,
        ErrorKind::ReadOnlyFilesystem => {
            "the kernel has turned its disk read-only, or it was mounted so: look at the kernel's log, check the disk, and mount it again"
        }
        _ => MEND,
    }
}

impl Error {
    /// What is to be done where a directory can't be opened, if the message does not say so itself
    /// (`every_refusal_of_a_directory_says_what_to_do`).
    pub fn advice(&self) -> Option<&'static str> {
        match self {
            Error::Db(_) | Error::Log(_) if self.to_string().contains("No space left") => Some(MAKE_ROOM),
            Error::Db(_) | Error::Corrupt { .. } | Error::Log(_) => Some(MEND),
            Error::Io { source, .. } | Error::Journal(JournalError::Io { source, .. }) => {
                Some(about_file(source))
            }
            Error::Journal(JournalError::Refused { detail, .. }) => {
                (!detail.contains(JOURNAL_ADVICE)).then_some(MEND)
            }
            // Of a member whose log is gone it says more.
            Error::NotNamespace { detail, .. } if detail.contains("backup") => None,
            Error::NotNamespace { .. } => {
                Some("give the directory that `brickyard init` made, or put its backup back")
            }
            Error::OtherCluster { .. } => {
                Some("put this cluster's directory there, or look whether the right disk is mounted")
            }
            Error::InUse { .. } => Some("stop that one first"),
            Error::NeedsMembers { .. } => Some(
                "start it with `brickyard namespace --dir`, or have it go on alone with `brickyard namespace recover`",
            ),
            Error::Thread(_) => {
                Some("the system gives no more threads: raise the limit (TasksMax, ulimit -u)")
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
    /// What a caller hears: it is this disk that failed, and the caller can't mend it.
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
        /// File or directory.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// It is somebody else's, or damaged. It is left as it is.
    #[error("{}: {detail}", path.display())]
    Refused {
        /// File.
        path: PathBuf,
        /// What is wrong.
        detail: String,
    },
}
