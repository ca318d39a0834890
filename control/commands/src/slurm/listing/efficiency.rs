//! How much of its CPUs and its memory a task has used. `seff` and the dashboard show these figures.

use plan::accounting::Entry;
use plan::fs_usage::{Finding, FsUsage};

use super::jobs::JobRow;
use super::steps::StepReader;
use crate::Failure;

/// The usage of a task that has started, beside what it was given.
#[derive(Debug, Clone)]
pub struct Efficiency {
    /// User and system CPU time.
    pub cpu_s: u64,
    /// Its run time multiplied by its CPUs.
    pub core_s: u64,
    /// Its peak memory.
    pub memory_bytes: u64,
    /// Whether `memory_bytes` is an estimate, because its largest step has several processes or is unknown.
    pub is_memory_estimated: bool,
    /// The memory that it has asked for, or 0.
    pub requested_bytes: u64,
    /// The mean utilization of its GPUs in percent, as far as its hosts have measured it.
    pub gpu_busy: Option<u8>,
    /// What the mounts have counted. It is known after the task's end.
    pub fs: Option<FsUsage>,
    /// The habits of I/O that have slowed it.
    pub findings: Vec<Finding>,
}

impl Efficiency {
    pub(crate) fn of(row: &JobRow<'_>, reader: &mut StepReader) -> Result<Efficiency, Failure> {
        let usage = reader.usage_of(row)?;
        let steps = reader.of(row)?;
        // While a job runs, the reports of its steps can be newer than those of its hosts.
        let of_steps_ms = steps.iter().map(|step| step.cpu_ms()).fold(0, u64::saturating_add);
        let cpu_ms = usage.user_ms.saturating_add(usage.system_ms).max(of_steps_ms);
        let largest = steps.iter().max_by_key(|step| step.usage.total_rss_bytes);
        Ok(Efficiency {
            cpu_s: cpu_ms.saturating_add(500) / 1000,
            core_s: row.elapsed_s().saturating_mul(row.cpus.into()),
            memory_bytes: usage.total_rss_bytes.max(largest.map_or(0, |step| step.usage.max_rss_bytes)),
            is_memory_estimated: largest.is_none_or(|step| step.tasks != 1),
            requested_bytes: row.total_memory_bytes().unwrap_or(0),
            gpu_busy: row.details().and_then(|details| details.gpu_busy),
            fs: row.entry.and_then(|entry| entry.fs),
            findings: row.entry.map(Entry::findings).unwrap_or_default(),
        })
    }
}
