//! What the running jobs have used so far.
//!
//! Each agent publishes `hosts/HOST/usage` while its host has runs that have lasted a few seconds. Only commands read the
//! file. So usage causes no journal record, and an idle host or a short job causes no write.

use std::collections::BTreeMap;

use crate::message::HostStatus;
use files::layout::Layout;
use files::sealed::{self, Kind};
use files::{Error, Result};
use plan::accounting::GIB;
use plan::config::settings::Settings;
use plan::hardware::known_gpus;
use plan::{Run, RunKey};
use serde::{Deserialize, Serialize};

use crate::paths::QueuePaths;

/// The file's name in a host's directory, and in a run's directory in the agent's spool.
pub const FILE: &str = "usage";
/// The format of [`OfHost`].
pub const USAGE: Kind = Kind { name: "usage", version: 1 };

/// The usage of each run of a host, by the run's name. It may still have runs that are over.
pub type OfHost = BTreeMap<String, Live>;

/// What a run has used so far.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Live {
    /// User and system CPU time.
    pub cpu_s: f64,
    /// See [`plan::Usage::memory_gib_s`].
    pub memory_gib_s: f64,
    /// See [`plan::Usage::io_bytes`].
    pub io_bytes: u64,
    /// The resident memory of all its processes.
    pub memory_bytes: u64,
    /// The most that `memory_bytes` has been.
    pub peak_bytes: u64,
}

impl Live {
    fn plus(self, other: Live) -> Live {
        Live {
            cpu_s: self.cpu_s + other.cpu_s,
            memory_gib_s: self.memory_gib_s + other.memory_gib_s,
            io_bytes: self.io_bytes.saturating_add(other.io_bytes),
            memory_bytes: self.memory_bytes.saturating_add(other.memory_bytes),
            peak_bytes: self.peak_bytes.saturating_add(other.peak_bytes),
        }
    }

    /// The input and output in GiB.
    pub fn io_gib(&self) -> f64 {
        self.io_bytes as f64 / GIB
    }

    /// The CPU time as days, and the rest as `hh:mm:ss`.
    pub fn cpu_time(&self) -> (u64, String) {
        let seconds = self.cpu_s as u64;
        (seconds / 86_400, format!("{:02}:{:02}:{:02}", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60))
    }
}

/// Bytes as Grid Engine prints them, such as `3.109M`.
pub fn show_bytes(bytes: u64) -> String {
    let unit = [(40, 'T'), (30, 'G'), (20, 'M'), (10, 'K')].into_iter().find(|(shift, _)| bytes >> shift > 0);
    unit.map_or(format!("{bytes}.000"), |(shift, unit)| {
        format!("{:.3}{unit}", bytes as f64 / (1u64 << shift) as f64)
    })
}

impl std::fmt::Display for Live {
    /// The line of `qstat -j`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ((days, time), size) =
            (self.cpu_time(), |bytes| if bytes == 0 { "N/A".to_owned() } else { show_bytes(bytes) });
        let days = if days > 0 { format!("{days}:") } else { String::new() };
        write!(f, "cpu={days}{time}, mem={:.5} GB s, io={:.5} GB, ", self.memory_gib_s, self.io_gib())?;
        write!(f, "vmem={}, maxvmem={}", size(self.memory_bytes), size(self.peak_bytes))
    }
}

/// Reads the file of each host at most once.
#[derive(Debug, Default)]
pub struct Reader(BTreeMap<String, OfHost>);

impl Reader {
    /// The usage of a run on all its hosts together. `None` until one of them has reported it.
    pub fn of_run(&mut self, layout: &Layout, key: RunKey, run: &Run) -> Result<Option<Live>> {
        let mut parts = Vec::new();
        for host in run.hosts() {
            if !self.0.contains_key(host) {
                let read = match sealed::read_json(USAGE, &layout.host(host).join(FILE)) {
                    // The file is not synced, so a crash can damage it. The agent replaces it soon.
                    Err(Error::Format { .. } | Error::Newer { .. }) => None,
                    other => other?,
                };
                self.0.insert(host.to_owned(), read.unwrap_or_default());
            }
            parts.extend(self.0[host].get(&key.to_string()).copied());
        }
        Ok(parts.into_iter().reduce(Live::plus))
    }
}

/// The present utilization of a run's GPUs, in percent. `None` unless its hosts measure some. A MIG instance has no figure.
pub fn gpu_busy<'a>(
    settings: &Settings,
    run: &Run,
    status_of: impl Fn(&str) -> Option<&'a HostStatus>,
) -> Option<f64> {
    let mut figures = Vec::new();
    for share in run.allocation.shares.iter().filter(|share| share.gpu_count() > 0) {
        let Some(status) = status_of(&share.host) else { continue };
        let found = &status.hardware.gpus;
        let known = known_gpus(settings.host(&share.host), &status.hardware);
        let figure = |place: u32| {
            let number = known.get(place as usize).and_then(|gpu| gpu.place_among(found)).unwrap_or(place);
            let has_mig = found.iter().any(|gpu| !gpu.uuid.is_empty());
            status.details.gpus.iter().find(|gpu| gpu.index == number && !has_mig)?.used
        };
        figures.extend(share.gpus_among(known).into_iter().filter_map(figure));
    }
    (!figures.is_empty()).then(|| figures.iter().sum::<f64>() / figures.len() as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_is_grid_engines() {
        assert_eq!(
            Live::default().to_string(),
            "cpu=00:00:00, mem=0.00000 GB s, io=0.00000 GB, vmem=N/A, maxvmem=N/A"
        );
        let live = Live {
            cpu_s: 90_061.0,
            memory_gib_s: 0.5,
            io_bytes: 1 << 28,
            memory_bytes: 3 << 19,
            peak_bytes: 2 << 30,
        };
        assert_eq!(
            live.to_string(),
            "cpu=1:01:01:01, mem=0.50000 GB s, io=0.25000 GB, vmem=1.500M, maxvmem=2.000G"
        );
    }
}
