//! The cost of a step: RPCs of the mounts, and disk flushes, context switches and CPU time of the whole machine.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

/// The unit of the times in `/proc/stat`. Linux fixes it at 100 on x86-64 and ARM.
const TICKS_PER_S: f64 = 100.0;
/// The columns user, nice, system, irq and softirq of the `cpu` line in `/proc/stat`.
const BUSY_COLUMNS: [usize; 5] = [0, 1, 2, 5, 6];
/// The column of completed flush requests in a block device's `stat` file.
const FLUSH_COLUMN: usize = 15;

/// The cost of a step, or of one operation of a step.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Cost {
    /// Only Brickyard counts RPCs.
    pub namespace_rpcs: Option<f64>,
    pub brick_rpcs: Option<f64>,
    /// Flushes are unknown if the data is not on a single block device.
    pub flushes: Option<f64>,
    pub context_switches: f64,
    pub cpu_s: f64,
}

impl Cost {
    /// The share of one of `count` operations.
    pub fn per(self, count: f64) -> Cost {
        Cost {
            namespace_rpcs: self.namespace_rpcs.map(|total| total / count),
            brick_rpcs: self.brick_rpcs.map(|total| total / count),
            flushes: self.flushes.map(|total| total / count),
            context_switches: self.context_switches / count,
            cpu_s: self.cpu_s / count,
        }
    }
}

/// The kernel's counters at one moment.
#[derive(Debug, Clone, Copy)]
pub struct MachineCounters {
    flushes: Option<u64>,
    context_switches: u64,
    busy_ticks: u64,
}

impl MachineCounters {
    /// Reads the counters. The flushes are those of the disk that holds `data_dir`.
    pub fn read(data_dir: &Path) -> Result<MachineCounters> {
        let stat = fs::read_to_string("/proc/stat").context("cannot read /proc/stat")?;
        let line = |prefix: &str| {
            let found = stat.lines().find_map(|line| line.strip_prefix(prefix));
            found.with_context(|| format!("/proc/stat has no line {prefix:?}"))
        };
        let cpu = line("cpu ")?;
        Ok(MachineCounters {
            flushes: flushes(data_dir)?,
            context_switches: column(line("ctxt ")?, 0)?,
            busy_ticks: BUSY_COLUMNS.iter().map(|&index| column(cpu, index)).sum::<Result<u64>>()?,
        })
    }

    /// The cost between an earlier reading and this one, without RPCs.
    pub fn since(self, earlier: MachineCounters) -> Cost {
        let increase = |now: u64, then: u64| now.saturating_sub(then) as f64;
        Cost {
            namespace_rpcs: None,
            brick_rpcs: None,
            flushes: self.flushes.zip(earlier.flushes).map(|(now, then)| increase(now, then)),
            context_switches: increase(self.context_switches, earlier.context_switches),
            cpu_s: increase(self.busy_ticks, earlier.busy_ticks) / TICKS_PER_S,
        }
    }
}

fn flushes(dir: &Path) -> Result<Option<u64>> {
    let device = fs::metadata(dir)?.dev();
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let sysfs = PathBuf::from(format!("/sys/dev/block/{major}:{minor}"));
    if !sysfs.exists() {
        return Ok(None);
    }
    // The kernel counts flushes for whole disks only.
    let stat = sysfs.join(if sysfs.join("partition").exists() { "../stat" } else { "stat" });
    let line = fs::read_to_string(&stat).with_context(|| format!("cannot read {}", stat.display()))?;
    column(&line, FLUSH_COLUMN).map(Some)
}

fn column(line: &str, index: usize) -> Result<u64> {
    let word =
        line.split_whitespace().nth(index).with_context(|| format!("no column {index} in {line:?}"))?;
    word.parse().with_context(|| format!("column {index} of {line:?} is no number"))
}
