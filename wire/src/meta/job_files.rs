//! The job that has created a file, and the files of a job.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::id::Ino;

/// The virtual extended attribute with a file's [`Creator`], as `JOB.TASK`. A file that no job has created lacks it.
pub const JOB_XATTR: &[u8] = b"user.brickyard.job";

/// The task of a job in which a regular file was created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Creator {
    /// The job's number.
    pub job: u64,
    /// The task's number, which is 1 unless the job is an array.
    pub task: u64,
}

/// Asks for a page of the files that a job has created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobFilesRequest {
    /// The job's number.
    pub job: u64,
    /// Only the files below this directory are listed.
    pub top: Ino,
    /// The `next` of the previous page, or 0.
    pub after: Ino,
}

/// A file that a job has created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobFile {
    /// See [`Creator::task`].
    pub task: u64,
    /// The path of its newest name, relative to the directory in the request.
    pub path: Bytes,
    /// Its size in bytes.
    pub size: u64,
}

/// A page of a job's files. It can be empty although further pages follow.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobFiles {
    /// The files, in the order of their inode numbers.
    pub files: Vec<JobFile>,
    /// Where the next page begins, unless this is the last.
    pub next: Option<Ino>,
}
