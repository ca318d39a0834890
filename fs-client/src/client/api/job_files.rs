//! The job that has created a file, and the files of a job.

use bytes::Bytes;
use wire::id::Ino;
use wire::meta::{FsReply, FsRequest, JOB_XATTR, JobFiles, JobFilesRequest};
use wire::version::{Added, JOB_FILES};

use super::Client;
use crate::error::Error;

impl Client {
    /// The value of [`JOB_XATTR`]. No cache has it, because it does not count among a file's attributes.
    pub(crate) async fn creator_of(&self, ino: Ino) -> Result<Bytes, Error> {
        let request = FsRequest::GetXattr { ino, name: Bytes::from_static(JOB_XATTR) };
        match self.run("getxattr", ino, self.namespace().fs(request)).await? {
            FsReply::Value(value) => Ok(value),
            _ => Err(Error::unexpected("the namespace", "a value")),
        }
    }

    /// A page of a job's files. It checks no user.
    pub(crate) async fn job_files(&self, request: JobFilesRequest) -> Result<JobFiles, Error> {
        if self.map().version() < JOB_FILES {
            return Ok(JobFiles::default());
        }
        let work = async {
            self.namespace().until_all_known().await?;
            self.namespace().fs(FsRequest::JobFiles(Added(request))).await
        };
        match self.run("job-files", request.top, work).await? {
            FsReply::JobFiles(Added(page)) => Ok(page),
            _ => Err(Error::unexpected("the namespace", "the files of a job")),
        }
    }
}
