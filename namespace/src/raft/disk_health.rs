//! Watches the disk of this server: whether it hangs, and how much space it has.
//!
//! 1. A server whose disk hangs sends no heartbeat and asks for no vote, so another one leads
//!    (`leader_with_a_hung_disk_is_replaced`). A slow disk does not hang: each completed step counts as progress.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use wire::meta::ServerDisk;

use crate::config::ServerId;
use crate::disk::Disk;
use crate::store::db::current_dir;

/// A disk hangs when one step has taken this long.
pub(super) const HUNG_AFTER: Duration = Duration::from_secs(3);
/// The interval at which the space is measured.
const MEASURE_EVERY: Duration = Duration::from_secs(1);

/// A sequence of steps on the disk. It holds the start of the current one.
#[derive(Debug, Default)]
pub struct Activity(Mutex<Option<Instant>>);

/// Work in progress. It ends when this is dropped.
pub struct Busy<'a>(&'a Activity);

impl Activity {
    /// Begins the first step of some work.
    pub fn begin(&self) -> Busy<'_> {
        let busy = Busy(self);
        busy.next_step();
        busy
    }

    fn step_age(&self) -> Duration {
        self.0.lock().map_or(Duration::ZERO, |begun| begun.elapsed())
    }
}

impl Busy<'_> {
    /// Records that a step has completed.
    pub fn next_step(&self) {
        *self.0.0.lock() = Some(Instant::now());
    }
}

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        *self.0.0.lock() = None;
    }
}

/// What this server knows of its own disk, and as the leader of the others.
#[derive(Debug, Default)]
pub struct DiskHealth {
    /// The steps of the state machine.
    pub state: Arc<Activity>,
    log: Activity,
    measured: Mutex<Option<ServerDisk>>,
    others: Mutex<BTreeMap<ServerId, ServerDisk>>,
}

impl DiskHealth {
    /// How long the disk has hung, if it does.
    pub fn hung_for(&self) -> Option<Duration> {
        Some(self.state.step_age().max(self.log.step_age())).filter(|age| *age >= HUNG_AFTER)
    }

    /// This server's disk, once it has been measured.
    pub fn own(&self) -> Option<ServerDisk> {
        let hung_ms = self.hung_for().map_or(0, |age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
        self.measured.lock().map(|disk| ServerDisk { hung_ms, ..disk })
    }

    /// The disk of another server, as it has last reported it.
    pub fn of_other(&self, server: ServerId) -> Option<ServerDisk> {
        self.others.lock().get(&server).copied()
    }

    /// Replaces the reports of the other servers.
    pub fn set_others(&self, disks: BTreeMap<ServerId, ServerDisk>) {
        *self.others.lock() = disks;
    }

    /// Measures the space of a namespace directory until the task is aborted.
    pub async fn keep_measuring(self: Arc<Self>, dir: PathBuf) {
        loop {
            let dir = dir.clone();
            match tokio::task::spawn_blocking(move || measure(&dir)).await.unwrap_or_else(|e| Err(e.into())) {
                Ok(disk) => *self.measured.lock() = Some(disk),
                Err(error) => tracing::debug!(%error, "could not measure the namespace's disk"),
            }
            tokio::time::sleep(MEASURE_EVERY).await;
        }
    }
}

fn measure(dir: &Path) -> io::Result<ServerDisk> {
    let space = rustix::fs::statvfs(dir)?;
    let mut state_bytes = 0;
    for entry in fs::read_dir(current_dir(dir).map_err(io::Error::other)?)? {
        // A compaction may have removed the file.
        state_bytes += entry?.metadata().map_or(0, |file| file.len());
    }
    // Root can use the blocks that ext4 keeps from users and their jobs.
    let free_blocks = if rustix::process::geteuid().is_root() { space.f_bfree } else { space.f_bavail };
    Ok(ServerDisk {
        total_bytes: space.f_blocks.saturating_mul(space.f_frsize),
        free_bytes: free_blocks.saturating_mul(space.f_frsize),
        state_bytes,
        hung_ms: 0,
    })
}

/// The disk of the log, with each operation as a step.
pub struct WatchedDisk {
    /// The disk.
    pub disk: Arc<dyn Disk>,
    /// Where the steps are recorded.
    pub health: Arc<DiskHealth>,
}

impl Disk for WatchedDisk {
    fn write(&self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        let _busy = self.health.log.begin();
        self.disk.write(file, bytes, offset)
    }

    fn sync(&self, file: &File) -> io::Result<()> {
        let _busy = self.health.log.begin();
        self.disk.sync(file)
    }
}
