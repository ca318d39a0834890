//! Measures the processor time and the memory of this host's QEMUs, for its agent's heartbeat.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Instant;

use files::layout::Layout;
use files::{Result, sealed};
use ha::background::ManagerConfig;
use procfs::process::Process;
use queue::sample::VmUsage;

use super::local_dir;
use super::manager::{runs_in, supervisor_of};
use crate::messages::{ASSIGNMENT, Assignment, RunFiles};

#[derive(Debug)]
struct Measured {
    vm: String,
    /// It stays with this very process, also if the number is used again.
    qemu: Process,
    /// Its clock ticks at the last measurement.
    last: Option<(u64, Instant)>,
}

impl Measured {
    /// `None` if QEMU has ended.
    fn read(&mut self) -> Option<(String, VmUsage)> {
        let (stat, now) = (self.qemu.stat().ok()?, Instant::now());
        let ticks = stat.utime + stat.stime;
        let cores = self.last.replace((ticks, now)).map(|(before, at)| {
            let seconds = ticks.saturating_sub(before) as f64 / procfs::ticks_per_second() as f64;
            (1000.0 * seconds / now.duration_since(at).as_secs_f64().max(0.001)).round() / 1000.0
        });
        Some((self.vm.clone(), VmUsage { cores, memory_bytes: stat.rss * procfs::page_size() }))
    }
}

/// The QEMUs of this host, by the number of the process above their runner.
fn qemus() -> BTreeMap<i32, Process> {
    // A process may end at any moment.
    let with_supervisor = |process: Process| {
        let status = process.status().ok().filter(|status| crate::qemu::is_process_name(&status.name))?;
        Some((Process::new(status.ppid).ok()?.status().ok()?.ppid, process))
    };
    procfs::process::all_processes().into_iter().flatten().flatten().filter_map(with_supervisor).collect()
}

/// Follows the runs in an agent's spool.
#[derive(Debug)]
pub struct Meter {
    layout: Layout,
    local: PathBuf,
    host: String,
    runs: BTreeMap<u64, Measured>,
}

impl Meter {
    /// It reads nothing yet.
    #[must_use]
    pub fn new(config: &ManagerConfig) -> Meter {
        let (layout, local) = (Layout::new(&config.root), local_dir(&config.spool));
        Meter { layout, local, host: config.hostname.clone(), runs: BTreeMap::new() }
    }

    /// By the VM's name. It can wait for a mount that hangs.
    pub fn read(&mut self) -> BTreeMap<String, VmUsage> {
        if let Err(error) = self.follow() {
            tracing::debug!(%error, "new VMs are measured later");
        }
        self.runs.values_mut().filter_map(Measured::read).collect()
    }

    fn follow(&mut self) -> Result<()> {
        let (numbers, mut found) = (runs_in(&self.local)?, None);
        self.runs.retain(|number, _| numbers.contains(number));
        for number in Vec::from_iter(numbers.into_iter().filter(|number| !self.runs.contains_key(number))) {
            let Some(supervisor) = supervisor_of(&self.local, number)? else { continue };
            let qemu = found.get_or_insert_with(qemus).remove(&supervisor.as_raw_nonzero().get());
            let path = RunFiles { layout: &self.layout, number }.assignment(&self.host);
            if let Some((qemu, assignment)) = qemu.zip(sealed::read_json::<Assignment>(ASSIGNMENT, &path)?) {
                self.runs.insert(number, Measured { vm: assignment.vm, qemu, last: None });
            }
        }
        Ok(())
    }
}
