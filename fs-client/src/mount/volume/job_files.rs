//! The call that lists the files of a job.
//!
//! 1. A user gets only the paths that `find` would show that user (`tests`: `files_know_their_job`).

use std::collections::HashMap;
use std::path::Path;

use bytes::Bytes;
use wire::id::Ino;
use wire::meta::{ACL_ACCESS, Attr, JobFile, JobFiles, JobFilesRequest, Name};
use wire::status::FsError;
use wire::version::Added;

use super::messages::{Answer, Call, Outcome};
use super::{Dir, VolumeError, invalid_reply};
use crate::client::Client;
use crate::error::Error;
use crate::mount::lookups::Caller;
use crate::mount::permissions::recheck::may_list;

/// The files that a job has created below a directory, as far as the user may list them. Blocks.
///
/// # Errors
/// The directory is on no Brickyard mount, or the namespace fails.
pub fn job_files(dir: &Path, job: u64) -> Result<Vec<JobFile>, VolumeError> {
    let dir = Dir::open(dir)?;
    let mut files = Vec::new();
    let mut next = Some(Ino(0));
    while let Some(after) = next {
        match dir.call(&Call::JobFiles(Added((job, after))))? {
            Answer::JobFiles(Added(page)) => {
                files.extend(page.files);
                next = page.next;
            }
            other => return Err(invalid_reply(other)),
        }
    }
    Ok(files)
}

pub(super) async fn list(client: &Client, caller: Caller, request: JobFilesRequest) -> Outcome {
    let JobFiles { files, next } = client.job_files(request).await?;
    let mut dirs = Listable { client, caller, below: HashMap::new() };
    let top = dirs.admit(client.getattr(request.top).await?).await?;
    let mut shown = Vec::new();
    for file in files {
        let mut dir = top;
        let mut names = file.path.split(|byte| *byte == b'/');
        names.next_back();
        while let Some((parent, name)) = dir.zip(names.next()) {
            dir = dirs.enter(parent, Name::new(name.to_vec()).map_err(Error::from)?).await?;
        }
        shown.extend(dir.map(|_| file));
    }
    Ok(Answer::JobFiles(Added(JobFiles { files: shown, next })))
}

/// Finds the directories that a caller may list.
struct Listable<'a> {
    client: &'a Client,
    caller: Caller,
    below: HashMap<(Ino, Name), Option<Ino>>,
}

impl Listable<'_> {
    /// `None` if the caller may not list the directory, or if it has just been moved.
    async fn enter(&mut self, parent: Ino, name: Name) -> Result<Option<Ino>, Error> {
        let entry = (parent, name);
        if let Some(known) = self.below.get(&entry) {
            return Ok(*known);
        }
        let found = match self.client.lookup(parent, entry.1.clone()).await {
            Err(Error::Fs(FsError::NotFound | FsError::NotDirectory | FsError::Stale)) => None,
            looked_up => self.admit(looked_up?).await?,
        };
        self.below.insert(entry, found);
        Ok(found)
    }

    async fn admit(&self, dir: Attr) -> Result<Option<Ino>, Error> {
        let acl = match self.client.getxattr(dir.ino, Bytes::from_static(ACL_ACCESS)).await {
            Err(Error::Fs(FsError::NoAttribute)) => Bytes::new(),
            acl => acl?,
        };
        Ok(may_list(self.caller, &dir, &acl).then_some(dir.ino))
    }
}
