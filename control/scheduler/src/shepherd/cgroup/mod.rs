//! The cgroups of a run. A run gets only those that it needs, and one that needs none stays in the agent's.
//!
//! | a run with | gets | if the host cannot make it |
//! |---|---|---|
//! | a limit of memory or CPU time | an [`Account`] | The first stage sets resource limits. The [sampler](super::memory) limits a Slurm job. |
//! | CPUs | a cpuset | It has only the [affinity](super::binding). |
//! | denied devices | a [list of them](devices) | It does not start. |
//! | Slurm's options | a child cgroup for steps, which its user owns | Its steps have no cgroups. |
//! | the [rule for ssh](super::ssh_rule) on its host | a cgroup that holds its sessions | It admits no session. |
//!
//! 1. The limits are in files of root, above every cgroup that the user owns (`a_steps_memory_limit_marks_no_job`).
//! 2. The shepherd records the cgroups in the run's directory. The stages and the sessions join what that record names.

mod account;
mod devices;
mod hierarchy;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use ha::process_tree::remove_cgroup;
use plan::RunKey;
use plan::record::failed;
use queue::submission::Dialect;
use rustix::process::Pid;

use super::starter::{Refusal, before};
use crate::spool::{self, Membership, User, Work};
use account::Dirs;
pub(super) use account::{Account, Counters, OutOfMemory};
pub(super) use hierarchy::{Controller, Hierarchy};
use hierarchy::{LEAF, enable, make_child};

/// The child cgroup in which the job's user makes those of steps.
const STEPS: &str = "steps";
/// How deep the user may nest cgroups there, in version 2.
const STEPS_DEPTH_MAX: &str = "16";

fn name(work: &Work, run: RunKey) -> String {
    format!("brickyard.{}.{}.{run}", work.cluster, work.host)
}

/// A run's cgroups. Dropping this kills their processes and removes them.
#[derive(Debug, Default)]
pub(super) struct Cgroups {
    made: Vec<PathBuf>,
    /// They count nothing and hold no sessions, so they are the same for all runs of a series.
    is_shared: bool,
    pub membership: Membership,
    pub account: Option<Account>,
}

impl Cgroups {
    /// Makes those that the run in `dir` needs, and records them there.
    pub fn new(dir: &Path, work: &Work) -> Result<Cgroups, Refusal> {
        let grant = &work.grant;
        let has_limits =
            grant.memory_limit().or(grant.limit(&["h_cpu", "s_cpu", "s_vmem", "s_rss"])).is_some();
        let has_steps = matches!(work.spec.dialect, Some(Dialect::Slurm(_)));
        let has_sessions = spool::has_ssh_rule(dir);
        if !has_limits
            && !has_steps
            && !has_sessions
            && grant.cpus.is_empty()
            && grant.denied_devices.is_empty()
        {
            return Ok(Cgroups::default());
        }
        let mut cgroups = Cgroups::default();
        cgroups.is_shared = !has_limits && !has_sessions;
        let name = name(work, spool::first_run(dir).filter(|_| cgroups.is_shared).unwrap_or(work.key));
        let mut maker = Maker { hierarchy: Hierarchy::of_host(), work, name, cgroups };
        if !grant.denied_devices.is_empty() {
            // The fault is the host's, as that of a prolog that fails.
            maker.deny_devices().map_err(|error| {
                Refusal::new(
                    failed::PROLOG,
                    format!("can't deny the GPUs of other jobs (confine_gpus): {error}"),
                )
            })?;
        }
        if !grant.cpus.is_empty() {
            or_log("no cpuset, so the job has only an affinity", maker.bind());
        }
        if has_sessions {
            or_log("no cgroup for sessions of ssh", maker.admit_sessions());
        }
        if (has_limits || has_steps)
            && let Some(dirs) = or_log("no cgroup, so the limits apply to each process", maker.count())
        {
            if has_steps {
                or_log("no cgroup for steps", maker.delegate_steps(&dirs));
            }
            maker.cgroups.membership.has_limits = has_limits;
            maker.cgroups.account = has_limits.then(|| Account::new(dirs));
        }
        maker.cgroups.membership.uid = work.person.uid;
        spool::write_membership(dir, &maker.cgroups.membership).map_err(|error| before(error.to_string()))?;
        Ok(maker.cgroups)
    }

    /// Whether the next run of the series can have them. The user must have left no cgroup among those for steps.
    pub fn can_be_kept(&self) -> bool {
        let is_empty = |dir: &PathBuf| dir.metadata().is_ok_and(|meta| meta.nlink() == 2);
        self.is_shared && self.membership.steps.iter().all(is_empty)
    }
}

impl Drop for Cgroups {
    fn drop(&mut self) {
        for dir in &self.made {
            or_log("the job's cgroup stays", remove_cgroup(dir));
        }
    }
}

fn or_log<T>(consequence: &str, result: io::Result<T>) -> Option<T> {
    result.inspect_err(|error| eprintln!("shepherd: {consequence}: {error}")).ok()
}

fn add_once(dirs: &mut Vec<PathBuf>, dir: &Path) {
    if !dirs.iter().any(|known| known == dir) {
        dirs.push(dir.to_owned());
    }
}

/// Makes a run's cgroups. A cgroup enters the membership only when it is complete.
struct Maker<'a> {
    hierarchy: Hierarchy,
    work: &'a Work,
    name: String,
    cgroups: Cgroups,
}

impl Maker<'_> {
    fn make(&mut self, controller: Controller) -> io::Result<PathBuf> {
        let dir = self.hierarchy.make(controller, &self.name)?;
        add_once(&mut self.cgroups.made, &dir);
        Ok(dir)
    }

    fn add_to_membership(&mut self, dir: &Path) {
        add_once(&mut self.cgroups.membership.dirs, dir);
    }

    fn deny_devices(&mut self) -> io::Result<()> {
        let denied = devices::of_files(&self.work.grant.denied_devices)?;
        let dir = self.make(Controller::Devices)?;
        if self.hierarchy.is_v2() {
            devices::deny_in_v2(&dir, &denied)?;
        } else {
            devices::deny_in_v1(&dir, &denied)?;
        }
        self.add_to_membership(&dir);
        Ok(())
    }

    fn bind(&mut self) -> io::Result<()> {
        let dir = self.make(Controller::Cpuset)?;
        if !self.hierarchy.is_v2() {
            // A new cpuset of version 1 has no memory nodes, and so admits no process.
            fs::write(dir.join("cpuset.mems"), fs::read(dir.join("../cpuset.mems"))?)?;
        }
        fs::write(dir.join("cpuset.cpus"), super::binding::list(&self.work.grant.cpus, ","))?;
        self.add_to_membership(&dir);
        Ok(())
    }

    fn admit_sessions(&mut self) -> io::Result<()> {
        let dir = self.make(Controller::Freezer)?;
        self.add_to_membership(&dir);
        self.cgroups.membership.of_unit = self.hierarchy.of_unit();
        Ok(())
    }

    fn count(&mut self) -> io::Result<Dirs> {
        let memory = self.make(Controller::Memory)?;
        let cpu = self.make(Controller::CpuTime)?;
        let dirs = match self.hierarchy {
            Hierarchy::V2 { .. } => Dirs::V2(memory.clone()),
            Hierarchy::V1 { .. } => Dirs::V1 { memory: memory.clone(), cpu: cpu.clone() },
        };
        if let Some(bytes) = self.work.grant.memory_limit() {
            dirs.cgroup().limit_memory(bytes)?;
        }
        self.add_to_membership(&memory);
        self.add_to_membership(&cpu);
        Ok(dirs)
    }

    /// This comes last, because in version 2 it replaces the cgroup that takes the job's processes.
    fn delegate_steps(&mut self, dirs: &Dirs) -> io::Result<()> {
        let user = &self.work.person;
        let steps = match dirs {
            Dirs::V2(dir) => {
                self.cgroups.membership.dirs = vec![make_child(dir, LEAF)?];
                enable(dir, Controller::Memory)?;
                let steps = make_child(dir, STEPS)?;
                enable(&steps, Controller::Memory)?;
                fs::write(steps.join("cgroup.max.depth"), STEPS_DEPTH_MAX)?;
                // A move between two cgroups needs this file of their common ancestor.
                give(&dir.join("cgroup.procs"), user)?;
                give(&steps.join("cgroup.procs"), user)?;
                vec![steps]
            }
            Dirs::V1 { memory, cpu } => {
                // Before Linux 5.11, a cgroup's limit and counters cover its children only with this.
                fs::write(memory.join("memory.use_hierarchy"), "1")?;
                vec![make_child(memory, STEPS)?, make_child(cpu, STEPS)?]
            }
        };
        steps.iter().try_for_each(|dir| give(dir, user))?;
        self.cgroups.membership.steps = steps;
        Ok(())
    }
}

fn give(path: &Path, user: &User) -> io::Result<()> {
    super::own(path, user).map_err(io::Error::other)
}

/// Moves this process, which has one thread, into a run's cgroups.
pub(super) fn join(membership: &Membership) -> io::Result<()> {
    membership.dirs.iter().try_for_each(|dir| fs::write(ha::cgroup::entrance(dir), "0"))
}

/// Moves a process that the shepherd has not started into a run's cgroups. It leaves its unit of systemd too, which
/// would otherwise take it back at a reload.
pub(super) fn adopt(membership: &Membership, process: Pid) -> io::Result<()> {
    let number = process.as_raw_pid().to_string();
    let mut dirs = membership.of_unit.iter().chain(&membership.dirs);
    dirs.try_for_each(|dir| fs::write(dir.join("cgroup.procs"), &number))
}

/// Removes the cgroups of the run in `dir`, whose shepherd has vanished.
pub(crate) fn remove(dir: &Path, work: &Work) {
    BTreeSet::from_iter(spool::first_run(dir).into_iter().chain([work.key]))
        .into_iter()
        .for_each(|run| remove_named(work, run));
}

fn remove_named(work: &Work, run: RunKey) {
    for hierarchy in [Hierarchy::of_host(), Hierarchy::undelegated()] {
        // A controller that is not mounted has no cgroup.
        for parent in Controller::ALL.into_iter().flat_map(|controller| hierarchy.parent(controller)) {
            let dir = parent.join(name(work, run));
            // On a read-only mount, the removal of a missing cgroup fails too.
            if dir.exists()
                && let Err(error) = remove_cgroup(&dir)
            {
                tracing::warn!(%error, run = %work.key, "its cgroup stays");
            }
        }
    }
}
