//! The snapshots of `qsub -snapshot`. A mount takes a snapshot at `mkdir` in a volume's `.snapshots`, and deletes it at
//! `rmdir`.
//!
//! The name `job-ID-RANDOM` ties a snapshot to its job. The submitter takes it after the claim of the number. Every
//! claimed number ends as a finished job or is abandoned, so the master can delete every such snapshot in the end.
//!
//! 1. A snapshot named `job-*` is deleted only if its job is over, or if its name can be that of no job
//!    (`only_snapshots_without_a_job_are_deleted`). One with a number that nobody has claimed is left to the namespace,
//!    which limits the age of all these snapshots. The [kept submissions](crate::kept) decide about those of frozen
//!    directories.

use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};

use files::{At, Result, disk, refuse};
use plan::JobId;
use plan::ids::plain_number;
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

/// The name of a snapshot with frozen directories begins with this. The uid of its taker follows.
pub(crate) const FROZEN_PREFIX: &str = "job-frozen-";
/// The directory that shows the snapshots, in every directory of a volume.
pub const SNAPSHOTS: &str = ".snapshots";
/// Only that directory has this extended attribute, and not one that a user has named so.
const MARKER: &str = "user.brickyard.snapshots";
/// A mount lets every user take snapshots whose names begin with this.
pub const PREFIX: &str = "job-";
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
        locate(Path::new(directory), "-snapshot")?;
        Ok(JobSnapshot { directory: directory.to_owned(), path: String::new() })
    }

    /// Takes the snapshot for a job whose number the caller has claimed.
    ///
    /// # Errors
    /// The mount refuses it.
    pub fn take(&mut self, job: JobId) -> Result<()> {
        let (top, below) = locate(Path::new(&self.directory), "-snapshot")?;
        let snapshot = top.join(SNAPSHOTS).join(format!("{PREFIX}{job}-{}", random_digits()));
        let Ok(path) = snapshot.iter().chain(&below).collect::<PathBuf>().into_os_string().into_string()
        else {
            return refuse(format!("the real path of {} isn't UTF-8 text", self.directory));
        };
        take(&snapshot)?;
        self.path = path;
        Ok(())
    }
}

pub(crate) fn random_digits() -> String {
    format!("{:0RANDOM_DIGITS$x}", RandomState::new().hash_one(()) as u32)
}

/// Takes the snapshot that is to have this path.
pub(crate) fn take(snapshot: &Path) -> Result<()> {
    match rustix::fs::mkdir(snapshot, rustix::fs::Mode::RWXU) {
        Err(Errno::DQUOT) => refuse(
            "you or the volume have too many snapshots. That of a job is freed a few minutes after its end, unless it is retained \
             (see `brickyard job list`). Frozen jobs share one if their output, also that of -o, goes to a live directory"
                .into(),
        ),
        Err(Errno::AGAIN) => {
            refuse("the volume cannot take a snapshot now, because a mount is slow or down; try again".into())
        }
        taken => taken.at("take the snapshot", snapshot),
    }
}

/// Whether a path is that of a mount's [`SNAPSHOTS`], and of no stored directory.
pub fn is_snapshot_dir(path: &Path) -> bool {
    rustix::fs::lgetxattr(path, MARKER, &mut [0_u8; 32][..]).is_ok()
}

/// Whether the parent of a directory is on another mount. Linux marks the root of a bind mount since 5.8.
fn is_mount_root(dir: &Path) -> bool {
    let stat = |path: &Path| rustix::fs::statx(CWD, path, AtFlags::empty(), StatxFlags::empty());
    let (Ok(own), Ok(parent)) = (stat(dir), stat(dir.parent().unwrap_or(dir))) else { return true };
    own.stx_attributes.contains(StatxAttributes::MOUNT_ROOT)
        || (own.stx_dev_major, own.stx_dev_minor) != (parent.stx_dev_major, parent.stx_dev_minor)
}

/// The highest directory with [`SNAPSHOTS`] at or above a directory on its mount, and the directory's path below it. `option`
/// is the subject of the refusal.
pub(crate) fn locate(directory: &Path, option: &str) -> Result<(PathBuf, PathBuf)> {
    let real = directory.canonicalize().at("find", directory)?;
    let mut top = None;
    for dir in real.ancestors() {
        if is_snapshot_dir(&dir.join(SNAPSHOTS)) {
            top = Some(dir);
        }
        if is_mount_root(dir) {
            break;
        }
    }
    match top.and_then(|top| Some((top, real.strip_prefix(top).ok()?))) {
        Some((top, below)) if !real.ancestors().any(is_snapshot_dir) => {
            Ok((top.to_owned(), below.to_owned()))
        }
        _ => refuse(format!(
            "{option} needs a directory in a volume, and {} is in none, or this mount does not show the \
             volume's snapshots; root makes a volume with `brickyard volume create`",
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

/// Deletes the snapshots named `job-*` of a volume that no job needs. One with a hold stays. `is_unused` gets the path of
/// each that has frozen directories, and says whether to delete it.
///
/// # Errors
/// The snapshots cannot be listed, or one cannot be deleted.
pub fn delete_ended(
    volume: &Path,
    is_over: impl Fn(JobId) -> bool,
    mut is_unused: impl FnMut(&Path) -> bool,
) -> Result<()> {
    let snapshots = volume.join(SNAPSHOTS);
    for snapshot in disk::paths(&snapshots)? {
        let name = snapshot.file_name().unwrap_or_default().to_string_lossy();
        let has_ended = match name.starts_with(FROZEN_PREFIX) {
            true => is_unused(&snapshot),
            false => name.starts_with(PREFIX) && job_of(&name).is_none_or(&is_over),
        };
        if !has_ended {
            continue;
        }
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
    fn only_snapshots_without_a_job_are_deleted() {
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
        let (stray, manual) = (snapshots.join("job-8"), snapshots.join("before-job-7"));
        [&stray, &manual].into_iter().try_for_each(std::fs::create_dir).unwrap();
        delete_ended(volume.path(), |job| job == JobId(7), |_| true).unwrap();
        assert_eq!([ended, running, stray, manual].map(|path| path.exists()), [false, true, false, true]);
    }
}
