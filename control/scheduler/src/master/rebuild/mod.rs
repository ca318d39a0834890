//! Rebuilds the control directory after a [rollback of the namespace](files::rollback), at the start of a term.
//!
//! Agents and commands wait until the master notes the count of rollbacks. That is the last step, and the others can be
//! repeated.
//!
//! 1. No job of the backup starts before a person releases it (`jobs_of_the_backup_do_not_start`).
//! 2. No job number is given out twice, and a repeated rebuild skips no further (`job_numbers_skip_the_lost_ones_once`).
//! 3. A lost file of a daemon stops no daemon (`lost_files_of_daemons_are_rebuilt`).
//! 4. A lost configuration file is named, and no default replaces it (`lost_configuration_is_named`).
//! 5. A VM keeps only a run that its host had begun, and no run number is used twice (`vms_keep_only_begun_runs`).
//! 6. A VM with `ha` starts again even if the records are lost (`lost_records_of_vms_come_from_their_assignments`).

mod jobs;
mod lost_files;
#[cfg(test)]
mod tests;
mod vms;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use files::disk::{self, Disk};
use files::layout::{Layout, make};
use files::progress::Progress;
use files::rollback::{self, Rollbacks};
use files::{At, Error, Result, shown};
use ha::hook::Event;
use plan::config::settings::InForce;
use queue::masters;
use queue::paths::QueuePaths;
use queue::recover::Follower;

use super::Master;
use crate::config::MasterConfig;

/// A VM's supervisor notices within this time that its assignment is gone.
const UNKNOWN_VMS_END_WITHIN: Duration = Duration::from_secs(15);

/// The rollbacks of the control directory, which has a note afterwards if the mount has a count.
fn read_rollbacks(layout: &Layout) -> Result<Rollbacks> {
    let found = Rollbacks::read(layout.root())?;
    let Some(count) = found.count else { return Ok(found) };
    // A higher note has come with a copy of the directory from another cluster.
    let rebuilt = found.rebuilt.map_or(count, |rebuilt| rebuilt.min(count));
    rollback::note_rebuilt(layout.root(), rebuilt)?;
    Ok(Rollbacks { rebuilt: Some(rebuilt), ..found })
}

/// Fails unless a master can work with the configuration. The error is one after which the master tries again.
fn check_configuration(layout: &Layout, lost: &[PathBuf]) -> Result<()> {
    let config = shown(&layout.config());
    let is_needed = |path: &&PathBuf| path.starts_with(&config) && path.extension() == Some("toml".as_ref());
    let names: Vec<String> = lost.iter().filter(is_needed).map(|path| path.display().to_string()).collect();
    let problem = if names.is_empty() {
        crate::init(layout.root())?;
        match InForce::load(layout) {
            Err(error @ (Error::Config(_) | Error::Refused(_))) => error.to_string(),
            other => return other.map(drop),
        }
    } else {
        format!(
            "the rollback of the namespace has lost the data of {}: write each file again, or remove it to get the \
             defaults",
            names.join(", ")
        )
    };
    Err(std::io::Error::other(problem)).at("rebuild", layout.root())
}

impl Master {
    /// Begins a term as [`Master::open`] does, after the rebuild if one is pending. The caller holds the lock.
    pub(super) fn open_or_rebuild(
        config: MasterConfig,
        layout: &Layout,
        follower: Follower,
        progress: &Progress,
    ) -> Result<Master> {
        let rollbacks = read_rollbacks(layout)?;
        let disk = Disk::noting(progress.clone());
        if !rollbacks.is_pending() {
            return Master::open(config, layout.clone(), disk, follower);
        }
        let note_progress = || progress.note();
        let count = rollbacks.latest();
        let dir = layout.root().join(format!("rollback.{count}"));
        make(&disk, &dir, 0o700, false)?;
        let lost = lost_files::sweep(layout, &dir, &note_progress)?;
        check_configuration(layout, &lost)?;
        for path in lost {
            tracing::error!(path = %path.display(), "the rollback has lost the data of a file: write it again");
        }
        let steps = count - rollbacks.rebuilt.unwrap_or(0);
        let first_job = jobs::rebuild(layout, &dir, steps, &note_progress)?;
        vms::rebuild(layout, count)?;
        masters::forget_others(layout, &config.hostname)?;

        let mut master = Master::open(config, layout.clone(), disk, Follower::default())?;
        master.vms.place_after = Instant::now() + master.failover.now.lock_timeout + UNKNOWN_VMS_END_WITHIN;
        master.publish_mailboxes(disk::names(&layout.hosts())?.into_iter().collect())?;
        rollback::note_rebuilt(layout.root(), count)?;
        let message = format!(
            "The namespace was rolled back. Job numbers continue at {first_job}. The jobs in {} are held, because they \
             may have run since the backup: release them with qrls, or delete them.",
            shown(&dir.join(jobs::HELD)).display()
        );
        tracing::warn!("{message}");
        let host = &master.config.hostname;
        master.notify(Event { name: "namespace_rollback", host, from: "", service: "", message: &message });
        Ok(master)
    }
}
