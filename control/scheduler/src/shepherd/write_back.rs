//! Has this host's mounts write back what a run has changed, before the run counts as a success.
//!
//! 1. The shepherd waits through an outage of the bricks or the namespace. Only a loss fails the run
//!    (`tests`: `a_job_succeeds_only_when_its_files_are_stored`).
//! 2. A mount that has ended during the run may have lost data, so the run fails (`tests`:
//!    `a_job_whose_mount_has_crashed_is_no_success`).

use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::fs_usage::{Mounts, get};
use crate::spool::Work;

/// Reading this attribute, with `.JOB.TASK` behind it, writes back a task's changes. Its value says why they are lost.
const SYNC_ATTRIBUTE: &str = "system.brickyard.sync";

/// The write-back of one run.
#[derive(Debug)]
pub(super) struct WriteBack<'a> {
    work: &'a Work,
    /// The mount that had the control directory when the run began.
    control: Option<(PathBuf, OwnedFd)>,
    /// The cluster's further mounts at that time. They stay free to be unmounted, which writes them back.
    others: Vec<PathBuf>,
}

impl<'a> WriteBack<'a> {
    /// Call this before the job starts. On a host with one mount, it makes no request.
    pub fn prepare(work: &'a Work) -> io::Result<WriteBack<'a>> {
        let pin = |path: PathBuf| {
            rustix::fs::open(&path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).map(|mount| (path, mount))
        };
        let mounts = Mounts::read(work)?;
        Ok(WriteBack { work, others: mounts.others(), control: mounts.control.map(pin).transpose()? })
    }

    /// Returns when the run's changes are durable. `waits` says after each timeout whether to go on.
    ///
    /// # Errors
    /// The reason why they are not.
    pub fn finish(&self, mut waits: impl FnMut() -> bool) -> Result<(), String> {
        let mut sync = |shown: &Path, path: &Path| {
            let failed = |why: String| format!("its files on {} are not stored: {why}", shown.display());
            self.sync(path, &mut waits).map_err(failed)
        };
        if let Some((path, mount)) = &self.control {
            sync(path, Path::new(&format!("/proc/self/fd/{}", mount.as_raw_fd())))?;
        }
        let mounts = Mounts::read(self.work).map_err(|error| error.to_string())?;
        let others: BTreeSet<PathBuf> = mounts.others().into_iter().chain(self.others.clone()).collect();
        others.iter().try_for_each(|path| sync(path, path))
    }

    fn sync(&self, mount: &Path, waits: &mut impl FnMut() -> bool) -> Result<(), String> {
        let name = format!("{SYNC_ATTRIBUTE}.{}.{}", self.work.key.job, self.work.key.task);
        loop {
            let error = match get(mount, &name) {
                Ok(Some(loss)) if !loss.is_empty() => return Err(String::from_utf8_lossy(&loss).into_owned()),
                Ok(_) => return Ok(()),
                Err(error) => error,
            };
            match Errno::from_io_error(&error) {
                Some(Errno::AGAIN | Errno::INTR) if waits() => {}
                Some(Errno::AGAIN | Errno::INTR) => return Err("the cluster does not answer".into()),
                Some(Errno::NOTCONN | Errno::CONNABORTED) => return Err("the mount has ended".into()),
                Some(Errno::NOENT) => return Ok(()),
                _ => return Err(error.to_string()),
            }
        }
    }
}
