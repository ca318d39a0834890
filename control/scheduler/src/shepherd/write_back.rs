//! Has this host's mounts write back what a run has changed, before the run counts as a success.
//!
//! 1. The shepherd waits through an outage of the bricks or the namespace. Only a loss fails the run
//!    (`tests`: `a_job_succeeds_only_when_its_files_are_stored`).
//! 2. A mount that has ended during the run may have lost data, so the run fails (`tests`:
//!    `a_job_whose_mount_has_crashed_is_no_success`).

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use plan::RunKey;
use plan::fs_usage::FsUsage;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::fs_usage::{self, Mounts, get};
use crate::spool::Work;

/// Reading this attribute, with `.JOB.TASK` behind it, writes back a task's changes. Its value says why they are lost.
const SYNC_ATTRIBUTE: &str = "system.brickyard.sync";

/// The write-back of the runs of one shepherd.
#[derive(Debug)]
pub(super) struct WriteBack {
    /// The mount that had the control directory when the first run began.
    control: Option<(PathBuf, OwnedFd)>,
    /// The cluster's further mounts since then. They stay free to be unmounted, which writes them back.
    others: BTreeSet<PathBuf>,
    /// The mount table, which polls as changed after each mount and unmount.
    table: File,
}

impl WriteBack {
    /// Call this before the job starts. On a host with one mount, it makes no request.
    pub fn prepare(work: &Work) -> io::Result<WriteBack> {
        let pin = |path: PathBuf| {
            rustix::fs::open(&path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).map(|mount| (path, mount))
        };
        let table = File::open(files::mounts::TABLE)?;
        let mounts = Mounts::read(work)?;
        let others = mounts.others().into_iter().collect();
        Ok(WriteBack { others, control: mounts.control.map(pin).transpose()?, table })
    }

    /// Each mount as users know it, and the path that leads there.
    fn mounts(&self) -> impl Iterator<Item = (&Path, PathBuf)> {
        let control = self.control.iter();
        let control =
            control.map(|(path, mount)| (&**path, format!("/proc/self/fd/{}", mount.as_raw_fd()).into()));
        control.chain(self.others.iter().map(|path| (&**path, path.clone())))
    }

    /// Returns when a run's changes are durable. `waits` says after each timeout whether to go on.
    ///
    /// # Errors
    /// The reason why they are not.
    pub fn finish(&mut self, work: &Work, mut waits: impl FnMut() -> bool) -> Result<(), String> {
        let mut changed = [PollFd::new(&self.table, PollFlags::PRI)];
        if rustix::event::poll(&mut changed, Some(&Timespec::default())) != Ok(0) {
            self.others.extend(Mounts::read(work).map_err(|error| error.to_string())?.others());
        }
        self.mounts().try_for_each(|(shown, path)| {
            let failed = |why: String| format!("its files on {} are not stored: {why}", shown.display());
            WriteBack::sync(&path, work.key, &mut waits).map_err(failed)
        })
    }

    /// Takes a run's counts from the mounts, which must just have answered [`WriteBack::finish`].
    pub fn take_usage(&self, key: RunKey) -> Option<Box<FsUsage>> {
        let take = |(shown, path): (&Path, PathBuf)| {
            fs_usage::take(&path, key).inspect_err(fs_usage::tell(shown)).ok()
        };
        fs_usage::total(self.mounts().filter_map(take))
    }

    fn sync(mount: &Path, key: RunKey, waits: &mut impl FnMut() -> bool) -> Result<(), String> {
        let name = format!("{SYNC_ATTRIBUTE}.{}.{}", key.job, key.task);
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
