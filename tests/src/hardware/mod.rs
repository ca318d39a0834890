//! Model hardware: [hard disks](ModelDisk) that seek and hang, and [links](ModelLink) with delay and loss.
//!
//! [`Hardware`] says which of them a cluster of several hosts gets. It is also the options of the long runs and the benchmarks.

mod disk;
mod link;

use std::path::Path;
use std::time::Duration;

use anyhow::Result;

pub use self::disk::{DiskCounts, Fault, ModelDisk, Speed};
pub use self::link::{Impairment, LinkCounts, ModelLink};
use crate::run::Run;

const DEFAULT_DISK_MIB: u64 = 8192;
/// Work on model hardware may take this many times as long.
const DEADLINE_FACTOR: u32 = 3;
/// The nice value of the threads that play the hardware.
const NICE: i32 = -10;

/// The hardware of a cluster. The default is this machine's disk, and links without delay or loss.
#[derive(Debug, Clone, Copy, Default, PartialEq, clap::Args)]
#[command(next_help_heading = "Model hardware")]
pub struct Hardware {
    /// Put each brick on a model hard disk, with seeks of 8 ms and 150 MB/s
    #[arg(long)]
    pub hard_disks: bool,
    /// Put each namespace server on a model hard disk
    #[arg(long)]
    pub namespace_hard_disks: bool,
    /// The size of each disk. A model disk keeps its written blocks in memory
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(256..=1_048_576))]
    pub disk_mib: Option<u64>,
    /// The round trip between any two hosts
    #[arg(long, value_name = "N")]
    pub round_trip_ms: Option<u32>,
    /// The share of the frames that are lost on the way from one host to another
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent)]
    pub loss_percent: Option<f64>,
    /// The seed that decides which frames are lost.
    #[arg(skip)]
    pub loss_seed: u64,
    /// Puts each namespace server on a tmpfs of this size, in place of any other disk.
    #[arg(skip)]
    pub namespace_tmpfs_mib: Option<u64>,
}

fn parse_percent(text: &str) -> Result<f64, String> {
    let percent = text.parse::<f64>().ok().filter(|percent| (0.0..=100.0).contains(percent));
    percent.ok_or_else(|| "expected a number from 0 to 100".to_owned())
}

impl Hardware {
    /// Whether there is any model disk or model link.
    pub fn has_models(&self) -> bool {
        self.hard_disks || self.namespace_hard_disks || self.impairment().is_some()
    }

    /// The deadline on this hardware for work that has the deadline `limit` without models.
    pub fn stretch(&self, limit: Duration) -> Duration {
        if self.has_models() { limit * DEADLINE_FACTOR } else { limit }
    }

    /// The impairment of each host's link, if the hosts have model links. A round trip of 0 gives them links that a test
    /// can impair later.
    pub fn impairment(&self) -> Option<Impairment> {
        let round_trip = Duration::from_millis(self.round_trip_ms.unwrap_or(0).into());
        let has_links = self.round_trip_ms.is_some() || self.loss_percent.is_some();
        has_links.then(|| Impairment::between_hosts(round_trip, self.loss_percent.unwrap_or(0.0)))
    }

    /// Mounts a model disk on the directory of a server of file data, if those get one.
    pub fn mount_data_disk(&self, dir: &Path) -> Result<Option<ModelDisk>> {
        self.hard_disks.then(|| self.mount_disk(dir)).transpose()
    }

    /// Mounts a model disk or a tmpfs on the directory of a namespace server, if those get one. The tmpfs ends with the
    /// workshop.
    pub fn mount_namespace_disk(&self, dir: &Path) -> Result<Option<ModelDisk>> {
        let Some(mib) = self.namespace_tmpfs_mib else {
            return self.namespace_hard_disks.then(|| self.mount_disk(dir)).transpose();
        };
        std::fs::create_dir_all(dir)?;
        let options = format!("size={mib}m,mode=755");
        Run::new("mount").args(["-t", "tmpfs", "-o", options.as_str(), "tmpfs"]).arg(dir).ok()?;
        Ok(None)
    }

    fn mount_disk(&self, dir: &Path) -> Result<ModelDisk> {
        ModelDisk::mount(dir, self.disk_mib.unwrap_or(DEFAULT_DISK_MIB))
    }
}

/// Lets this thread, and the threads that it starts, run before the cluster's. Real hardware waits for no processor.
fn raise_priority() {
    if let Err(error) = rustix::process::setpriority_process(None, NICE) {
        eprintln!("model hardware runs at normal priority, and is slower on a busy machine: {error}");
    }
}
