//! Why a brick directory cannot be served or formatted, and what the administrator can do.

use std::io;
use std::path::PathBuf;

use wire::id::{BrickId, ClusterId};

use super::{FORMAT_VERSION, IDENTITY_FILE, NEW_BYTES};
use crate::StoreError;
use crate::index::IndexError;

/// Why a directory is not served, or not formatted. One line each.
#[derive(Debug, thiserror::Error)]
pub enum DirError {
    /// There is no brick in it.
    #[error(
        "{dir} holds no brick (no {IDENTITY_FILE}): check that its disk is mounted; format only a new or replaced \
         disk", dir = dir.display()
    )]
    NoBrick {
        /// The directory.
        dir: PathBuf,
    },
    /// `brick.json` is invalid.
    #[error(
        "{file} is damaged, and there is no good copy of it: {detail}; restore it from a backup, or extract the files \
         with `brickyard salvage`", file = file.display()
    )]
    Damaged {
        /// The file.
        file: PathBuf,
        /// What is wrong.
        detail: String,
    },
    /// Written by a newer version.
    #[error("{dir} has format {found}, this program knows {FORMAT_VERSION}; use a newer brickyard", dir = dir.display())]
    NewerFormat {
        /// The directory.
        dir: PathBuf,
        /// Its format.
        found: u32,
    },
    /// Written by an older version.
    #[error("{dir} has format {found}, this program knows {FORMAT_VERSION} and can't convert it; read it with the brickyard that wrote it, or recreate the brick in an empty directory", dir = dir.display())]
    OlderFormat {
        /// The directory.
        dir: PathBuf,
        /// Its format.
        found: u32,
    },
    /// It belongs to another cluster.
    #[error(
        "{dir} belongs to cluster {found}, this is cluster {ours}; use this cluster's brick, or an empty directory, \
         which is filled from the replicas",
        dir = dir.display()
    )]
    OtherCluster {
        /// The directory.
        dir: PathBuf,
        /// Its cluster.
        found: ClusterId,
        /// The one it was to be used for.
        ours: ClusterId,
    },
    /// It is another brick.
    #[error("{dir} is brick {found}, not brick {wanted}; put each brick into its own directory", dir = dir.display())]
    OtherBrick {
        /// The directory.
        dir: PathBuf,
        /// What it is.
        found: BrickId,
        /// What it was taken for.
        wanted: BrickId,
    },
    /// A part of it is missing.
    #[error(
        "{dir} is incomplete: {part} is missing; restore it, recreate the brick from its replicas (`brickyard brick \
         --replace` in an empty directory), or extract the files with `brickyard salvage`",
        dir = dir.display()
    )]
    Missing {
        /// The directory.
        dir: PathBuf,
        /// Which part.
        part: String,
    },
    /// Its index is on another disk, and is not there.
    #[error(
        "the index of {dir} is missing from {index}: check that its disk is mounted; if the index has moved, correct the \
         link {dir}/index; if that disk is lost, recreate the \
         brick from its replicas (`brickyard brick --replace` in an empty directory), or extract the files with \
         `brickyard salvage`, which needs no index", dir = dir.display(), index = index.display()
    )]
    IndexMissing {
        /// The directory.
        dir: PathBuf,
        /// The target of its link.
        index: PathBuf,
    },
    /// Its index belongs to another brick.
    #[error(
        "{index} is the index of another brick than {dir}: restore its own index, or correct the link {dir}/index",
        dir = dir.display(), index = index.display()
    )]
    OtherIndex {
        /// The directory.
        dir: PathBuf,
        /// The foreign index.
        index: PathBuf,
    },
    /// It is a copy of a brick's directory, and links to the index of the original.
    #[error(
        "{dir} is a copy of a brick whose index is {index}: give it an index of its own with `brickyard brick move-index \
         --dir {dir} --back`", dir = dir.display(), index = index.display()
    )]
    IndexOfOriginal {
        /// The directory.
        dir: PathBuf,
        /// The original's index.
        index: PathBuf,
    },
    /// The index cannot be moved to this place.
    #[error(
        "cannot move the index to {index}: that exists already, or lies inside the brick or its index; choose another \
         directory", index = index.display()
    )]
    IndexDestination {
        /// The place.
        index: PathBuf,
    },
    /// Another process serves it.
    #[error("{dir} is in use by process {holder}; stop that one first", dir = dir.display())]
    InUse {
        /// The directory.
        dir: PathBuf,
        /// The process id from the lock file.
        holder: String,
    },
    /// Its disk is too full for a new brick. Nothing was created.
    #[error(
        "not enough space for a brick in {dir}: {} MiB are free, and a new brick needs {} MiB; free some space or use \
         another disk, and try again", free >> 20, NEW_BYTES >> 20, dir = dir.display()
    )]
    NoSpace {
        /// The directory.
        dir: PathBuf,
        /// Bytes that are free.
        free: u64,
    },
    /// The directory to format is not empty.
    #[error("{dir} can't be formatted: it holds {what}; use an empty or new directory", dir = dir.display())]
    NotEmpty {
        /// The directory.
        dir: PathBuf,
        /// The name of a foreign entry.
        what: String,
    },
    /// An I/O error.
    #[error("{path}: {why}; {}", io_advice(why), path = path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        why: io::Error,
    },
    /// The index can't be opened.
    #[error("{dir}: {why}; {}", index_advice(why), dir = dir.display())]
    Index {
        /// The directory.
        dir: PathBuf,
        /// The cause.
        why: IndexError,
    },
    /// The store can't be opened.
    #[error("{dir}: {why}{}", store_advice(why), dir = dir.display())]
    Store {
        /// The directory.
        dir: PathBuf,
        /// The cause.
        why: StoreError,
    },
}

/// The advice for an index that does not open. The journal has only recent changes, so it cannot rebuild the index.
fn index_advice(why: &IndexError) -> &'static str {
    match why {
        IndexError::NoSpace(_) => "free some space on its disk",
        // RocksDB's errors have only a text.
        IndexError::Failed(text) if text.contains("Read-only file system") => {
            io_advice(&io::ErrorKind::ReadOnlyFilesystem.into())
        }
        IndexError::Failed(text) if text.contains("LOCK: Resource temporarily unavailable") => {
            "another process uses it: stop that one first"
        }
        IndexError::Failed(_) => {
            "a damaged index cannot be rebuilt: recreate the brick from its replicas (`brickyard brick --replace` in \
             an empty directory), or extract the files with `brickyard salvage`, which needs no index"
        }
    }
}

/// The advice for a damaged brick.
const DAMAGE_ADVICE: &str = "if it is damaged, recreate the brick from its replicas (`brickyard brick --replace` in an empty directory), or \
    extract the files with `brickyard salvage`";

/// The advice for an I/O error.
fn io_advice(why: &io::Error) -> &'static str {
    match why.kind() {
        io::ErrorKind::PermissionDenied => "run it as the directory's owner, or as root",
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => "free some space on its disk",
        io::ErrorKind::ReadOnlyFilesystem => {
            "its disk is read-only, by a mount option or after an error: read the kernel's log, check the disk, and \
             mount it again"
        }
        io::ErrorKind::NotFound => "check that its disk is mounted",
        _ => DAMAGE_ADVICE,
    }
}

/// The advice for an error of the store, unless its message has some already.
fn store_advice(why: &StoreError) -> String {
    match why {
        StoreError::NoSpace => "; free some space on its disk".to_owned(),
        StoreError::Failed(text) if text.contains("brickyard salvage") => String::new(),
        _ => format!("; {DAMAGE_ADVICE}"),
    }
}
