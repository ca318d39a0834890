//! The snapshots named `job-*`, which every user may take for `qsub -snapshot`.
//!
//! The scheduler's master deletes such a snapshot when its job is over. The leader knows nothing of jobs, and limits
//! what a user can keep under such a name without a job, or without a master.
//!
//! 1. One without a hold ends after [`JOB_SNAPSHOT_AGE_S`] (`snapshots_for_jobs_expire`), or when space is low in a
//!    volume that allows it (`low_space_deletes_scheduled_snapshots_and_those_for_jobs`).

use wire::id::Ino;
use wire::meta::Timestamp;
use wire::meta::volume::{MAX_VOLUMES, SnapshotInfo, SnapshotRef};

use crate::config::JOB_SNAPSHOT_AGE_S;
use crate::error::Error;
use crate::store::Read;
use crate::store::volumes::{all_visible, volumes};

/// Whether a snapshot has the name of one for a job.
pub fn is_for_job(info: &SnapshotInfo) -> bool {
    info.name.as_bytes().starts_with(b"job-")
}

/// The snapshots of all volumes that have reached their age, and have no hold.
///
/// # Errors
/// The state cannot be read.
pub fn expired(state: &dyn Read, now: Timestamp) -> Result<Vec<SnapshotRef>, Error> {
    let mut expired = Vec::new();
    for (volume, _) in volumes(state, Ino(0), MAX_VOLUMES)? {
        for info in all_visible(state, volume)? {
            let is_old = now.secs.saturating_sub(info.at.secs) >= JOB_SNAPSHOT_AGE_S;
            if is_old && is_for_job(&info) && info.holds.is_empty() {
                expired.push(SnapshotRef { volume, id: info.id });
            }
        }
    }
    Ok(expired)
}
