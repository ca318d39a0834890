//! The snapshots of `qsub -snapshot`. A mount takes a snapshot at `mkdir` in a volume's `.snapshots`, and deletes it at
//! `rmdir`.
//!
//! The name `job-ID-RANDOM` ties a snapshot to its job. The submitter takes it after the claim of the number. Every
//! claimed number ends as a finished job or is abandoned, so the master can delete every such snapshot in the end.
//!
//! 1. Only the snapshots of jobs that are over are deleted (`only_snapshots_of_ended_jobs_are_deleted`).

use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};

use files::{At, Result, disk, refuse};
use plan::JobId;
use plan::ids::plain_number;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

/// The directory in a volume's root that shows its snapshots.
const SNAPSHOTS: &str = ".snapshots";
/// Only that directory has this extended attribute, and not one that a user has named so.
const MARKER: &str = "user.brickyard.snapshots";
/// A mount lets every user take snapshots whose names begin with this.
const PREFIX: &str = "job-";
/// The random digits keep other users from taking the name of a future job.
const RANDOM_DIGITS: usize = 8;

/// A directory that a job gets as it was at the submission.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSnapshot {
    /// The live directory, as the user has named it.
    pub directory: String,
    /// Its path in the snapshot. It is empty until the job has its number.
    pub path: String,
}

impl JobSnapshot {
    /// Prepares a snapshot of a directory.
    ///
    /// # Errors
    /// The directory is in no volume.
    pub fn of(directory: &str) -> Result<JobSnapshot> {
        locate(Path::new(directory))?;
        Ok(JobSnapshot { directory: directory.to_owned(), path: String::new() })
    }

    /// Takes the snapshot for a job whose number the caller has claimed.
    ///
    /// # Errors
    /// The mount refuses it.
    pub fn take(&mut self, job: JobId) -> Result<()> {
        let (snapshots, below) = locate(Path::new(&self.directory))?;
        let random = RandomState::new().hash_one(job.0) as u32;
        let snapshot = snapshots.join(format!("{PREFIX}{job}-{random:0RANDOM_DIGITS$x}"));
        let Ok(path) = snapshot.iter().chain(&below).collect::<PathBuf>().into_os_string().into_string()
        else {
            return refuse(format!("the real path of {} isn't UTF-8 text", self.directory));
        };
        match rustix::fs::mkdir(&snapshot, rustix::fs::Mode::RWXU) {
            Err(Errno::DQUOT) => {
                return refuse(
                    "you or the volume have too many snapshots; wait until jobs with -snapshot have ended"
                        .into(),
                );
            }
            Err(Errno::AGAIN) => {
                return refuse(
                    "the volume cannot take a snapshot now, because a mount is slow or down; try again"
                        .into(),
                );
            }
            taken => taken.at("take the snapshot", &snapshot)?,
        }
        self.path = path;
        Ok(())
    }
}

/// The [`SNAPSHOTS`] of the volume that contains a directory, and the directory's path in that volume.
fn locate(directory: &Path) -> Result<(PathBuf, PathBuf)> {
    let real = directory.canonicalize().at("find", directory)?;
    let is_volume =
        |root: &&Path| rustix::fs::lgetxattr(root.join(SNAPSHOTS), MARKER, &mut [0_u8; 32][..]).is_ok();
    let found = real.ancestors().find(is_volume).and_then(|root| Some((root, real.strip_prefix(root).ok()?)));
    match found {
        Some((root, below)) if !below.starts_with(SNAPSHOTS) => Ok((root.join(SNAPSHOTS), below.to_owned())),
        _ => refuse(format!(
            "-snapshot needs a working directory in a volume, and {} is in none; root makes one with `brickyard volume \
             create`",
            directory.display()
        )),
    }
}

/// The job that the snapshot with this name was taken for.
fn job_of(name: &str) -> Option<JobId> {
    let (number, random) = name.strip_prefix(PREFIX)?.split_once('-')?;
    let is_random = random.len() == RANDOM_DIGITS && random.bytes().all(|byte| byte.is_ascii_hexdigit());
    plain_number(number).filter(|_| is_random).map(JobId)
}

/// Deletes the snapshots of a volume whose jobs are over. One with a hold stays.
///
/// # Errors
/// The snapshots cannot be listed, or one cannot be deleted.
pub fn delete_ended(volume: &Path, is_over: impl Fn(JobId) -> bool) -> Result<()> {
    let snapshots = volume.join(SNAPSHOTS);
    for name in disk::names(&snapshots)?.into_iter().filter(|name| job_of(name).is_some_and(&is_over)) {
        let snapshot = snapshots.join(name);
        match rustix::fs::rmdir(&snapshot) {
            Err(Errno::NOENT | Errno::BUSY) => {}
            deleted => deleted.at("delete the snapshot", &snapshot)?,
        }
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_snapshots_of_ended_jobs_are_deleted() {
        let volume = tempfile::tempdir().unwrap();
        let (snapshots, work) =
            (volume.path().canonicalize().unwrap().join(SNAPSHOTS), volume.path().join("a/b"));
        [&snapshots, &work, &work.join(SNAPSHOTS)].into_iter().try_for_each(std::fs::create_dir_all).unwrap();
        let of_work = || JobSnapshot::of(work.to_str().unwrap());
        assert!(of_work().unwrap_err().to_string().contains("is in none"));

        rustix::fs::setxattr(&snapshots, MARKER, b"7", rustix::fs::XattrFlags::empty()).unwrap();
        let [ended, running] = [7, 8].map(|job| {
            let mut snapshot = of_work().unwrap();
            snapshot.take(JobId(job)).unwrap();
            PathBuf::from(snapshot.path.strip_suffix("/a/b").unwrap())
        });
        let manual = snapshots.join("job-7-before");
        std::fs::create_dir(&manual).unwrap();
        delete_ended(volume.path(), |job| job == JobId(7)).unwrap();
        assert_eq!([ended, running, manual].map(|path| path.exists()), [false, true, true]);
    }
}
