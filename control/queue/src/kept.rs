//! The kept submissions of the jobs that have [frozen directories](crate::frozen).
//!
//! The submitter stores a copy of the submission as `kept.JOB.UNTIL.SNAPSHOT`, beside the user's [key](files::user_key). Only
//! that user and root can enter this directory. The name has all that the master needs, so it only lists these files, and a
//! change of master loses nothing.
//!
//! 1. A copy stays while its job is not over, and until its time. So do its snapshots (`a_copy_ends_with_its_job_and_its_time`).
//! 2. A user's copy keeps only that user's snapshots (the same test).

use std::collections::BTreeSet;
use std::path::PathBuf;

use files::disk::{self, Disk};
use files::layout::Layout;
use files::user_dir::UserDir;
use files::user_key::UserKey;
use files::{Error, Result};
use plan::JobId;

use crate::frozen::{self, Frozen};
use crate::limits::SUBMISSION_MAX;
use crate::paths::QueuePaths;
use crate::submission::{self, Spec};

/// The kept submission of a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Kept {
    /// The job.
    pub job: JobId,
    /// The job's owner.
    pub uid: u32,
    /// Until when it is kept although the job is over, in seconds since 1970.
    pub until_s: i64,
    /// The name of its snapshots.
    pub snapshot: String,
    dir: PathBuf,
}

impl Kept {
    fn parse(dir: PathBuf, uid: u32, name: &str) -> Option<Kept> {
        let ["kept", job, until_s, snapshot] = name.split('.').collect::<Vec<_>>()[..] else { return None };
        let job = JobId(job.parse().ok()?);
        let kept = Kept { job, uid, until_s: until_s.parse().ok()?, snapshot: snapshot.to_owned(), dir };
        Some(kept).filter(|kept| kept.name() == name && frozen::is_of(snapshot, uid))
    }

    fn name(&self) -> String {
        format!("kept.{}.{}.{}", self.job, self.until_s, self.snapshot)
    }

    /// Stores the caller's encoded submission.
    pub fn store(layout: &Layout, key: &UserKey, job: JobId, frozen: &Frozen, bytes: &[u8]) -> Result<()> {
        let kept = Kept {
            job,
            uid: rustix::process::geteuid().as_raw(),
            until_s: frozen.until_s(),
            snapshot: frozen.snapshot.clone(),
            dir: layout.keys().join(&key.name),
        };
        Disk::default().publish(&kept.dir, &kept.name(), bytes, 0o600)
    }

    /// The submission and its script.
    pub fn read(&self) -> Result<(Spec, Vec<u8>)> {
        let path = self.dir.join(self.name());
        submission::decode(&disk::read_bounded(&path, SUBMISSION_MAX)?.bytes, &path)
    }

    /// Keeps it only until its job is over.
    pub fn forget(&self) -> Result<()> {
        let dir = UserDir::open(&self.dir)?;
        let shortened = Kept { until_s: 0, ..self.clone() };
        Disk::default().rename(&dir.path().join(self.name()), &dir.path().join(shortened.name()))
    }
}

/// The kept submissions of one user or of all, by their jobs.
pub fn list(layout: &Layout, of: Option<u32>) -> Result<Vec<Kept>> {
    let mut all = Vec::new();
    for key in disk::names(&layout.keys())? {
        let Some(uid) = UserKey::uid_in(&key).filter(|uid| of.is_none_or(|of| of == *uid)) else { continue };
        let path = layout.keys().join(key);
        let names = |dir: UserDir| if dir.uid == uid { disk::names(&dir.path()) } else { Ok(Vec::new()) };
        match UserDir::open(&path).and_then(names) {
            Ok(names) => all.extend(names.iter().filter_map(|name| Kept::parse(path.clone(), uid, name))),
            // Any user can put anything into this directory.
            Err(Error::Format { .. }) => {}
            Err(error) if error.is_not_found() => {}
            Err(error) => return Err(error),
        }
    }
    all.sort_by_key(|kept| kept.job);
    Ok(all)
}

/// Removes the submissions whose time has come. Returns the names of the snapshots that the others need.
pub fn sweep(layout: &Layout, is_over: impl Fn(JobId) -> bool, now_s: i64) -> Result<BTreeSet<String>> {
    let mut needed = BTreeSet::new();
    for kept in list(layout, None)? {
        if now_s < kept.until_s || !is_over(kept.job) {
            needed.insert(kept.snapshot);
            continue;
        }
        let remove = |dir: UserDir| Disk::default().remove(&dir.path().join(kept.name()));
        if let Err(error) = UserDir::open(&kept.dir).and_then(remove) {
            tracing::debug!(%error, "a kept submission stays until the next search");
        }
    }
    Ok(needed)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const WEEK_S: i64 = 7 * 86_400;

    #[test]
    fn a_copy_ends_with_its_job_and_its_time() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path());
        std::fs::create_dir_all(layout.keys()).unwrap();
        let key = UserKey::own(&layout.keys()).unwrap();
        let me = rustix::process::geteuid().as_raw();
        let name = |uid: u32, job: u64| format!("{}{uid}-{job}", crate::job_snapshots::FROZEN_PREFIX);
        for (job, uid, retain_s) in [(1, me, 0), (2, me, WEEK_S), (3, me, WEEK_S), (4, me + 1, WEEK_S)] {
            let frozen = Frozen { snapshot: name(uid, job), retain_s: retain_s as u64, ..Frozen::default() };
            Kept::store(&layout, &key, JobId(job), &frozen, b"").unwrap();
        }
        std::fs::write(layout.keys().join("77"), "").unwrap();
        let needed =
            |running: u64, now_s| Vec::from_iter(sweep(&layout, |job| job.0 != running, now_s).unwrap());
        assert_eq!(needed(1, 5), [1, 2, 3].map(|job| name(me, job)));
        list(&layout, Some(me)).unwrap()[2].forget().unwrap();
        assert_eq!(needed(0, WEEK_S - 1), [name(me, 2)]);
        assert_eq!(needed(2, WEEK_S), [name(me, 2)]);
        assert!(needed(0, WEEK_S).is_empty() && list(&layout, None).unwrap().is_empty());
    }
}
