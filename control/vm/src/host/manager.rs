//! The agent's thread that starts a supervisor for each VM of its host.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use files::disk::{self, Disk};
use files::layout::Layout;
use files::watch::{Changes, Interest, POLL, Watch};
use files::{At, Result, Stop, WarnOnce};
use ha::Children;
use ha::background::{Background, ManagerConfig};
use queue::paths::QueuePaths;
use rustix::process::{Pid, Signal};

use super::{PID, local_dir, supervisor};
use crate::messages::RunFiles;
use crate::network::{self, bridge, nat, tap};
use crate::paths::VmPaths;

/// How often a host with a gateway looks whether its rules still exist.
const REPAIR_NAT_EVERY: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Dir {
    Assignments,
    Machines,
}

/// Starts the thread. Dropping the result leaves the VMs running.
pub fn manage(config: &ManagerConfig) -> Result<Background> {
    let local = local_dir(&std::path::absolute(&config.spool).at("find", &config.spool)?);
    Disk::default().make_dir(&local, 0o700)?;
    let (assigned, over, children) = (BTreeSet::new(), BTreeSet::new(), Children::new(POLL));
    let layout = Layout::new(&std::path::absolute(&config.root).at("find", &config.root)?);
    let mut supervisors = Supervisors { config: config.clone(), layout, local, assigned, over, children };
    Background::start("vms", move |done| supervisors.run(done)).at("start a thread for", &config.root)
}

struct Supervisors {
    config: ManagerConfig,
    /// Not pinned: this thread only reads, and it outlasts a restart of the mount.
    layout: Layout,
    local: PathBuf,
    assigned: BTreeSet<u64>,
    /// The assigned runs whose end is reported.
    over: BTreeSet<u64>,
    children: Children<u64>,
}

pub(super) fn runs_in(dir: &Path) -> Result<BTreeSet<u64>> {
    Ok(disk::optional(disk::names(dir))?.iter().flatten().filter_map(|name| name.parse().ok()).collect())
}

/// The process of a run's supervisor, if that lives.
pub(super) fn supervisor_of(local: &Path, run: u64) -> Result<Option<Pid>> {
    let path = local.join(run.to_string()).join(PID);
    let Some(file) = disk::optional(File::open(&path).at("open", &path))? else { return Ok(None) };
    if file.try_lock_shared().is_ok() {
        return Ok(None);
    }
    Ok(std::io::read_to_string(file).at("read", &path)?.parse().ok().and_then(Pid::from_raw))
}

impl Supervisors {
    fn run(&mut self, done: &Stop) {
        let (host, mut watch) = (self.config.hostname.clone(), Watch::new(done.clone()).resting_when_quiet());
        watch.add(&self.layout.vm_assignments(&host), Dir::Assignments, Interest::Everything);
        watch.add(&self.layout.machines(), Dir::Machines, Interest::Arrivals);
        let (mut changes, mut warnings) = (Changes::everything(), <[WarnOnce; 3]>::default());
        if let Err(error) = bridge::adopt(&self.local, &host) {
            tracing::warn!(%error, "the filters of the VMs' bridges were not renewed");
        }
        let (mut repaired, mut nat_warning) = (Instant::now(), WarnOnce::default());
        while !done.is_set() {
            if repaired.elapsed() >= REPAIR_NAT_EVERY {
                repaired = Instant::now();
                match nat::repair(&self.local, &host) {
                    Ok(()) => nat_warning.clear(),
                    Err(error) => nat_warning.warn("the guests may have no way out", &error),
                }
            }
            let mut results = vec![self.adjust(&changes), tap::sweep(&self.local)];
            if changes.touches_name(&Dir::Machines, |name| name == network::FILE)
                && rustix::process::geteuid().is_root()
            {
                // Without its mount the plan would look empty.
                results.push(
                    self.layout.cluster_id().and_then(|_| bridge::follow(&self.layout, &self.local, &host)),
                );
            }
            let has_failed = results.iter().any(Result::is_err);
            for (result, warn_once) in results.into_iter().zip(&mut warnings) {
                match result {
                    // The agent itself reports a mount that is away.
                    Err(error) if self.layout.cluster_id().is_ok() => {
                        warn_once.warn("the VMs are tried again", &error)
                    }
                    _ => warn_once.clear(),
                }
            }
            changes = watch.wait(POLL, &[]);
            changes.scan |= has_failed;
        }
    }

    fn adjust(&mut self, changes: &Changes<Dir>) -> Result<()> {
        self.children.reap();
        if changes.touches(&Dir::Assignments) || !self.assigned.is_empty() {
            files::rollback::check_rebuilt(self.layout.root())?;
        }
        if changes.touches(&Dir::Assignments) {
            self.assigned = runs_in(&self.layout.vm_assignments(&self.config.hostname))?;
            self.over.retain(|run| self.assigned.contains(run));
        }
        for run in &runs_in(&self.local)? | &self.assigned {
            if self.over.contains(&run)
                || self.children.contains(&run)
                || supervisor_of(&self.local, run)?.is_some()
            {
                continue;
            }
            if !self.assigned.contains(&run) {
                Disk::default().remove_tree(&self.local.join(run.to_string()))?;
            } else if (RunFiles { layout: &self.layout, number: run })
                .report()?
                .is_some_and(|report| report.end.is_some())
            {
                self.over.insert(run);
            } else {
                self.start(run)?;
            }
        }
        Ok(())
    }

    fn start(&mut self, run: u64) -> Result<()> {
        let dir = self.local.join(run.to_string());
        Disk::default().make_dir(&dir, 0o700)?;
        let log =
            File::options().append(true).create(true).open(dir.join("log")).at("open the log in", &dir)?;
        let mut command = self.config.supervisor(supervisor::NAME, &run.to_string())?;
        self.children.start(run, command.current_dir("/").stderr(log)).at("start a supervisor in", &dir)
    }
}

/// Whether the spool has a run of a VM.
pub fn has_runs(spool: &Path) -> Result<bool> {
    Ok(!runs_in(&local_dir(spool))?.is_empty())
}

/// Powers off this host's VMs and removes its network devices. The agent must have ended. The VMs start again later.
///
/// # Errors
/// A supervisor does not end, or a device cannot be removed.
pub fn shut_down(spool: &Path, host: &str) -> Result<()> {
    let (local, begun) = (local_dir(spool), Instant::now());
    loop {
        let mut last = None;
        // A supervisor that the agent has just started appears only in a later round.
        for run in runs_in(&local)? {
            if let Some(pid) = supervisor_of(&local, run)? {
                ha::process_tree::signal_all(&[pid], Signal::TERM);
                last = Some(run);
            }
        }
        let Some(run) = last else { return bridge::leave(&local, host) };
        if begun.elapsed() > 2 * supervisor::POWER_OFF_AT_SIGNAL {
            return Err(std::io::ErrorKind::TimedOut)
                .at("end the supervisor in", &local.join(run.to_string()));
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}
