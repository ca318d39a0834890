//! Lists the files that a job has created.
//!
//! 1. A file is listed under its present name, until it has none (`a_jobs_files_follow_their_names`).
//! 2. The scheduler's own records are no files of a job (the same test).

use std::collections::BTreeMap;

use bytes::Bytes;
use wire::id::Ino;
use wire::meta::{JobFile, JobFiles, JobFilesRequest, Name};
use wire::status::Status;

use crate::config::{CLUSTER_DIR, PATHS_BYTES};
use crate::store::records::{Entry, Inode, load};
use crate::store::{Read, keys};
use crate::tree::replicated::queries;
use crate::txn::TxnResult;

/// The most files that one page examines.
const PAGE_FILES: usize = 2048;

/// A page of a job's files. `state` must not change meanwhile.
pub fn page(state: &dyn Read, JobFilesRequest { job, top, after }: JobFilesRequest) -> TxnResult<JobFiles> {
    // The search for a path fails if it reaches one of these directories before `top`.
    let mut dirs = BTreeMap::from([(Ino::ROOT, None)]);
    let name = Name::new(CLUSTER_DIR).map_err(|_| Status::Malformed)?;
    dirs.extend(load::<Entry>(state, &keys::entry(Ino::ROOT, &name))?.map(|entry| (entry.ino, None)));
    dirs.insert(top, Some(Vec::new()));

    let from = keys::successor(&keys::job_file(job, after));
    let records = state.page(&from, &keys::after(&keys::job_files(job)), PAGE_FILES)?;
    let inodes = Vec::from_iter(records.iter().filter_map(|(key, _)| keys::second(key)).map(Ino));
    let next = inodes.last().copied().filter(|_| inodes.len() == PAGE_FILES);
    let mut files = Vec::new();
    let mut bytes = 0;
    for ino in inodes {
        let Some(path) = queries::path(state, ino, &mut dirs)? else { continue };
        let Some(inode) = load::<Inode>(state, &keys::inode(ino))? else { continue };
        bytes += path.len();
        let path = Bytes::from(path).slice(1..);
        files.extend(inode.creator.map(|creator| JobFile { task: creator.task, path, size: inode.size }));
        if bytes > PATHS_BYTES {
            return Ok(JobFiles { files, next: Some(ino) });
        }
    }
    Ok(JobFiles { files, next })
}
