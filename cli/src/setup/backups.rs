//! The hourly backup that an installed namespace server makes onto a data disk of its host.
//!
//! 1. That disk alone brings the tree back (`tests`: `the_data_disk_alone_brings_the_tree_back`).
//! 2. A child process writes the backup, so that a data disk that hangs meanwhile does not keep the server from stopping.
//! 3. [`BACKUP_STAMP`] is empty until the first backup, and then names the last one's directory. The agent reports its
//!    age (`tests`: `backups_are_bounded_and_a_late_one_is_reported`).
//! 4. A backup has the cluster's private key. A disk gets one only while its brick is in service, and loses its backups
//!    when the brick is removed.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use monitor::catalog::BACKUP_STAMP;
use wire::id::ClusterId;
use wire::net::Credential;

use super::present::{self, NAMESPACE_DIR, SERVER_CREDENTIAL};
use super::step;
use crate::connect::connection::{self, Admin};
use crate::dirs;
use crate::term::errors::one_line;

/// The directory of the backups, in that of a brick.
pub(super) const DIR: &str = "namespace-backups";
const KEEP: &str = "3";
const PERIOD: Duration = Duration::from_secs(3600);
/// The pause between two looks for a due backup, or for a first disk.
const POLL_PAUSE: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_secs(300);

/// Makes backups until the process ends, if `dir` is the directory of the namespace server's unit.
///
/// # Errors
/// The thread cannot be started.
pub fn schedule(dir: &Path, cluster: ClusterId) -> Result<()> {
    if dir != Path::new(NAMESPACE_DIR) {
        return Ok(());
    }
    let work = move || {
        loop {
            std::thread::sleep(POLL_PAUSE);
            if is_due(Path::new(BACKUP_STAMP))
                && let Err(error) = back_up(cluster)
            {
                tracing::warn!("the namespace has no new backup: {}", one_line(&error));
                std::thread::sleep(RETRY_PAUSE);
            }
        }
    };
    std::thread::Builder::new().name("backups".to_owned()).spawn(work).context("cannot start a thread")?;
    Ok(())
}

/// A stamp from the future is due too, because the clock was set back.
fn is_due(stamp: &Path) -> bool {
    let made = stamp.metadata().ok().filter(|meta| meta.len() > 0).and_then(|meta| meta.modified().ok());
    made.and_then(|made| made.elapsed().ok()).is_none_or(|age| age >= PERIOD)
}

/// Uses the first disk that works. It prefers those that do not hold the namespace itself.
fn back_up(cluster: ClusterId) -> Result<()> {
    let device = |dir: &Path| dir.metadata().ok().map(|meta| meta.dev());
    let mut disks: Vec<PathBuf> = present::data_dirs()?;
    disks.retain(|dir| brick_server::identify(dir).is_ok_and(|brick| brick.cluster == cluster));
    if !disks.is_empty() {
        let credential = Credential::load(Path::new(SERVER_CREDENTIAL))?;
        // Without a leader there is nothing to back up, and the stamp's age is reported.
        let Ok(map) = connection::runtime()?.block_on(async { Admin::new(&credential, None)?.map().await })
        else {
            return Ok(());
        };
        let is_in_service = |own: store::dir::Identity| {
            map.bricks.get(&own.brick).is_some_and(|known| known.store == own.store)
        };
        disks.retain(|dir| brick_server::identify(dir).is_ok_and(is_in_service));
    }
    disks.sort_by_key(|dir| device(dir) == device(Path::new(NAMESPACE_DIR)));
    let mut failures = Vec::new();
    for disk in disks {
        // A first backup that never succeeds is reported by the age of the empty stamp.
        File::options().append(true).create(true).open(BACKUP_STAMP).context(BACKUP_STAMP)?;
        let dest = disk.join(DIR);
        match write(&dest) {
            Ok(()) => {
                return dirs::publish(Path::new(BACKUP_STAMP), format!("{}\n", dest.display()).as_bytes());
            }
            Err(error) => failures.push(format!("{}: {}", dest.display(), one_line(&error))),
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("; "));
    Ok(())
}

/// Deletes the backups in the directory of a brick.
///
/// # Errors
/// They cannot be deleted.
pub fn delete(disk: &Path) -> Result<()> {
    let dir = disk.join(DIR);
    if dir.exists() {
        fs::remove_dir_all(&dir).with_context(|| format!("cannot delete {}", dir.display()))?;
    }
    Ok(())
}

fn write(dest: &Path) -> Result<()> {
    dirs::create_durably(dest)?;
    let mut largest = 0;
    for entry in fs::read_dir(dest)? {
        largest = largest.max(entry?.metadata()?.len());
    }
    // The brick needs its disk too.
    ensure!(store::disk::file::space_at(dest)?.available_bytes > 2 * largest, "the disk is nearly full");
    // An upgrade may have replaced the program's file.
    let words =
        ["/proc/self/exe", "namespace", "backup", "--data", NAMESPACE_DIR, "--keep", KEEP].map(Path::new);
    let printed = step::output(words.into_iter().chain([dest]))?;
    tracing::info!("backed up to {}", printed.lines().next().unwrap_or_default());
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn only_a_backup_of_the_last_hour_puts_off_the_next() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let stamp = dir.path().join("stamp");
        assert!(is_due(&stamp));
        let file = File::create(&stamp)?;
        assert!(is_due(&stamp));
        file.set_len(1)?;
        let now = SystemTime::now();
        for (made, expected) in [(now - PERIOD / 2, false), (now - PERIOD, true), (now + PERIOD, true)] {
            file.set_modified(made)?;
            assert_eq!(is_due(&stamp), expected);
        }
        Ok(())
    }
}
