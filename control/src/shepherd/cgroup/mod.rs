//! The cgroups that limit and count a job's memory and CPU time. A job without such limits has none.
//!
//! Version 2 is used where it has the memory controller, and version 1 otherwise. With neither, the job's first stage
//! sets resource limits for each process instead, and the [sampler](super::memory) limits the memory of a Slurm job.
//!
//! In version 1 a job's cgroups are below the agent's own. In version 2 that would need the memory controller in the agent's
//! `cgroup.subtree_control`. The kernel then admits no process to that cgroup, so systemd could not restart the agent while
//! a job runs. The agent's unit therefore names another delegated cgroup in its slice, in [`PARENT_VARIABLE`].

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use ha::process_tree::remove_cgroup;
use rustix::event::EventfdFlags;
use rustix::io::Errno;

use crate::spool::Work;

const ROOT: &str = "/sys/fs/cgroup";
/// Names the delegated cgroup that holds the jobs' cgroups in version 2, as `/proc/PID/cgroup` would.
const PARENT_VARIABLE: &str = "BRICKYARD_CGROUP";
/// Holds them for an agent to which nothing is delegated, and in release 0.2.0.
const UNDELEGATED: &str = "brickyard.jobs";
/// Takes the processes of the delegated cgroup itself.
const LEAF: &str = "main";

/// Where a run's cgroups are.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Dirs {
    V2(PathBuf),
    V1 { memory: PathBuf, cpu: PathBuf },
}

impl Dirs {
    /// `membership` is the text of `/proc/self/cgroup`. `parent` counts only in version 2.
    fn find(root: &Path, membership: &str, parent: &str, name: &str) -> Option<Dirs> {
        let controllers = fs::read_to_string(root.join("cgroup.controllers")).unwrap_or_default();
        if controllers.split_whitespace().any(|controller| controller == "memory") {
            return Some(Dirs::V2(root.join(parent.trim_start_matches('/')).join(name)));
        }
        let below_own = |controller: &str| {
            let mut lines = membership.lines().filter_map(|line| line.split_once(':')?.1.split_once(":/"));
            let (_, own) = lines.find(|(list, _)| list.split(',').any(|listed| listed == controller))?;
            Some(root.join(controller).join(own).join(name))
        };
        Some(Dirs::V1 { memory: below_own("memory")?, cpu: below_own("cpuacct")? })
    }

    fn of(work: &Work) -> Option<Dirs> {
        Dirs::below(std::env::var(PARENT_VARIABLE).as_deref().unwrap_or(UNDELEGATED), work)
    }

    fn below(parent: &str, work: &Work) -> Option<Dirs> {
        let limits = ["h_cpu", "s_cpu", "s_vmem", "s_rss"];
        work.grant.memory_limit().or(work.grant.limit(&limits))?;
        let name = format!("brickyard.{}.{}.{}", work.cluster, work.host, work.key);
        Dirs::find(Path::new(ROOT), &fs::read_to_string("/proc/self/cgroup").ok()?, parent, &name)
    }

    fn all(&self) -> Vec<&Path> {
        match self {
            Dirs::V2(dir) => vec![dir],
            Dirs::V1 { memory, cpu } => vec![memory, cpu],
        }
    }

    /// With `kills_all`, version 2 kills every process at the limit, and otherwise the largest.
    fn make(&self, limit: Option<u64>, kills_all: bool) -> io::Result<()> {
        if let Dirs::V2(dir) = self {
            enable_memory(dir.parent().unwrap_or(dir))?;
        }
        self.all().into_iter().try_for_each(fs::create_dir_all)?;
        // The swap files are missing where the kernel does not count swap.
        let set_if_there =
            |path: PathBuf, value: &str| if path.exists() { fs::write(path, value) } else { Ok(()) };
        match (self, limit.map(|limit| limit.to_string())) {
            (Dirs::V2(dir), Some(limit)) => {
                fs::write(dir.join("memory.max"), limit)?;
                fs::write(dir.join("memory.oom.group"), if kills_all { "1" } else { "0" })?;
                set_if_there(dir.join("memory.swap.max"), "0")
            }
            (Dirs::V1 { memory, .. }, Some(limit)) => {
                fs::write(memory.join("memory.limit_in_bytes"), &limit)?;
                fs::write(memory.join("memory.swappiness"), "0")?;
                set_if_there(memory.join("memory.memsw.limit_in_bytes"), &limit)
            }
            (_, None) => Ok(()),
        }
    }

    /// The kernel's record of the most memory in use. Version 2 has it since Linux 5.19.
    fn peak_bytes(&self) -> Option<u64> {
        match self {
            Dirs::V2(dir) => number(dir, "memory.peak", ""),
            Dirs::V1 { memory, .. } => number(memory, "memory.max_usage_in_bytes", ""),
        }
    }

    /// Kills what is in the cgroups, and removes them.
    fn remove(&self) -> io::Result<()> {
        self.all().into_iter().try_for_each(remove_cgroup)
    }
}

/// The number after `key` in a file of a cgroup.
fn number(dir: &Path, file: &str, key: &str) -> Option<u64> {
    fs::read_to_string(dir.join(file)).ok()?.lines().find_map(|line| line.strip_prefix(key)?.parse().ok())
}

/// Enables the memory controller for the children of a cgroup of version 2. That cgroup may have no processes then.
fn enable_memory(parent: &Path) -> io::Result<()> {
    let enable = |dir: &Path| fs::write(dir.join("cgroup.subtree_control"), "+memory");
    if let Some(root) = parent.parent().filter(|_| parent.ends_with(UNDELEGATED)) {
        enable(root)?;
        fs::create_dir_all(parent)?;
    } else {
        for pid in fs::read_to_string(parent.join("cgroup.procs"))?.lines() {
            fs::create_dir_all(parent.join(LEAF))?;
            match fs::write(parent.join(LEAF).join("cgroup.procs"), pid) {
                Err(error) if Errno::from_io_error(&error) == Some(Errno::SRCH) => {}
                moved => moved?,
            }
        }
    }
    enable(parent)
}

/// Why the kernel has killed a process of the job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OutOfMemory {
    OwnLimit,
    /// The whole host had none left, or a cgroup above the job's.
    Host,
}

/// What the job has used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Counters {
    pub cpu: Duration,
    pub anonymous_bytes: u64,
    pub out_of_memory: Option<OutOfMemory>,
}

/// A run's cgroups. Dropping this removes them.
#[derive(Debug)]
pub(super) struct Cgroup {
    dirs: Dirs,
    /// Version 1 kills only one process at the limit. The alarms of the job's cgroup wake the shepherd to kill the others.
    /// They also go off at the limit of a cgroup above, and then those of the parent do too.
    alarms: Option<[Alarm; 2]>,
    /// The most memory in use at any call of [`Cgroup::counters`].
    sampled_peak_bytes: u64,
}

/// Counts how often a cgroup of version 1, or one above it, has been out of memory.
#[derive(Debug)]
struct Alarm {
    event: OwnedFd,
    count: u64,
}

impl Alarm {
    fn new(memory: &Path) -> io::Result<Alarm> {
        let event = rustix::event::eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let control = File::open(memory.join("memory.oom_control"))?;
        fs::write(
            memory.join("cgroup.event_control"),
            format!("{} {}", event.as_raw_fd(), control.as_raw_fd()),
        )?;
        Ok(Alarm { event, count: 0 })
    }

    fn count(&mut self) -> u64 {
        let mut new = [0; 8];
        if rustix::io::read(&self.event, &mut new).is_ok() {
            self.count += u64::from_ne_bytes(new);
        }
        self.count
    }
}

impl Cgroup {
    /// `None` if the run needs none, or if this host cannot make one.
    pub fn new(work: &Work) -> Option<Cgroup> {
        let mut cgroup = Cgroup { dirs: Dirs::of(work)?, alarms: None, sampled_peak_bytes: 0 };
        let kills_all = !work.spec.compatibility.memory_limit_kills_one_process;
        if let Err(error) = cgroup.dirs.make(work.grant.memory_limit(), kills_all) {
            eprintln!("shepherd: no cgroup, so the limits apply to each process: {error}");
            return None;
        }
        if let Dirs::V1 { memory, .. } = &cgroup.dirs {
            // The parent's comes first, so that it misses none that the job's has.
            let alarms = Alarm::new(&memory.join("..")).and_then(|parent| Ok([Alarm::new(memory)?, parent]));
            cgroup.alarms =
                alarms.inspect_err(|error| eprintln!("shepherd: polling the cgroup: {error}")).ok();
        }
        Some(cgroup)
    }

    pub fn counters(&mut self) -> Counters {
        let read = |dir: &Path, file: &str, key: &str| number(dir, file, key).unwrap_or(0);
        // `oom_kill` counts the victims of every OOM killer. The kernel notes the job's own limit before that, so it is read later.
        let (cpu, anonymous_bytes, has_victim, is_at_limit) = match &self.dirs {
            Dirs::V2(dir) => {
                self.sampled_peak_bytes = self.sampled_peak_bytes.max(read(dir, "memory.current", ""));
                let has_victim = read(dir, "memory.events", "oom_kill ") > 0;
                let is_at_limit = has_victim && read(dir, "memory.events", "oom ") > 0;
                let cpu = Duration::from_micros(read(dir, "cpu.stat", "usage_usec "));
                (cpu, read(dir, "memory.stat", "anon "), has_victim, is_at_limit)
            }
            Dirs::V1 { memory, cpu } => {
                let has_victim = read(memory, "memory.oom_control", "oom_kill ") > 0;
                let has_reached_limit =
                    || read(memory, "memory.failcnt", "") + read(memory, "memory.memsw.failcnt", "") > 0;
                let is_at_limit = match &mut self.alarms {
                    Some([own, parent]) => own.count() > parent.count(),
                    None => has_victim && has_reached_limit(),
                };
                let cpu = Duration::from_nanos(read(cpu, "cpuacct.usage", ""));
                (cpu, read(memory, "memory.stat", "total_rss "), has_victim, is_at_limit)
            }
        };
        let out_of_memory =
            is_at_limit.then_some(OutOfMemory::OwnLimit).or(has_victim.then_some(OutOfMemory::Host));
        Counters { cpu, anonymous_bytes, out_of_memory }
    }

    /// The most memory that the job has had, with the page cache. Without the kernel's record, the peak of its
    /// `largest_process` makes up for what the samples have missed.
    pub fn peak_bytes(&self, largest_process: u64) -> u64 {
        self.dirs.peak_bytes().unwrap_or(self.sampled_peak_bytes.max(largest_process))
    }

    pub fn alarm(&self) -> Option<BorrowedFd<'_>> {
        self.alarms.as_ref().map(|[own, _]| own.event.as_fd())
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        if let Err(error) = self.dirs.remove() {
            eprintln!("shepherd: the job's cgroup stays: {error}");
        }
    }
}

/// Moves this process into the run's cgroups. False if it has none.
pub(super) fn join(work: &Work) -> io::Result<bool> {
    let Some(dirs) = Dirs::of(work).filter(|dirs| dirs.all().iter().all(|dir| dir.exists())) else {
        return Ok(false);
    };
    dirs.all().iter().try_for_each(|dir| fs::write(dir.join("cgroup.procs"), "0")).map(|()| true)
}

/// Removes the cgroups of a run whose shepherd has vanished.
pub(crate) fn remove(work: &Work) {
    for dirs in [Dirs::of(work), Dirs::below(UNDELEGATED, work)].into_iter().flatten() {
        if let Err(error) = dirs.remove() {
            tracing::warn!(%error, run = %work.key, "its cgroup stays");
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::mem::ManuallyDrop;

    use super::*;

    #[test]
    fn version_2_is_used_only_if_it_has_the_memory_controller() {
        let root = tempfile::tempdir().unwrap();
        let (root, membership) = (root.path(), "4:memory:/a/b\n2:cpu,cpuacct:/\n0::/agent\n");
        let find = |membership| Dirs::find(root, membership, "/unit", "run");
        fs::write(root.join("cgroup.controllers"), "hugetlb\n").unwrap();
        let v1 = Dirs::V1 { memory: root.join("memory/a/b/run"), cpu: root.join("cpuacct/run") };
        assert_eq!((find(membership), find("0::/\n")), (Some(v1), None));
        fs::write(root.join("cgroup.controllers"), "cpu memory pids\n").unwrap();
        assert_eq!(find(membership), Some(Dirs::V2(root.join("unit/run"))));
    }

    #[test]
    fn nothing_is_changed_above_a_delegated_cgroup() {
        let root = tempfile::tempdir().unwrap();
        let (unit, dirs) = (root.path().join("unit"), Dirs::V2(root.path().join("unit/run")));
        assert!(dirs.make(Some(1000), true).is_err() && !unit.exists());
        fs::create_dir_all(unit.join("run")).unwrap();
        fs::write(unit.join("cgroup.procs"), "77\n").unwrap();
        fs::write(unit.join("run/memory.swap.max"), "max").unwrap();
        dirs.make(Some(1000), true).unwrap();
        let files = [
            "main/cgroup.procs",
            "cgroup.subtree_control",
            "run/memory.max",
            "run/memory.oom.group",
            "run/memory.swap.max",
        ];
        assert_eq!(
            files.map(|file| fs::read_to_string(unit.join(file)).unwrap()),
            ["77", "+memory", "1000", "1", "0"]
        );
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
        dirs.make(Some(1000), false).unwrap();
        assert_eq!(fs::read_to_string(unit.join("run/memory.oom.group")).unwrap(), "0");

        Dirs::V2(root.path().join(UNDELEGATED).join("run")).make(None, true).unwrap();
        for dir in ["", UNDELEGATED] {
            assert_eq!(
                fs::read_to_string(root.path().join(dir).join("cgroup.subtree_control")).unwrap(),
                "+memory"
            );
        }
    }

    #[test]
    fn version_2_has_a_peak_on_old_kernels_and_names_the_cause_of_a_kill() {
        let dir = tempfile::tempdir().unwrap();
        let write = |file: &str, text: &str| fs::write(dir.path().join(file), text).unwrap();
        let dirs = Dirs::V2(dir.path().to_owned());
        let mut cgroup = ManuallyDrop::new(Cgroup { dirs, alarms: None, sampled_peak_bytes: 0 });
        write("cpu.stat", "usage_usec 1500000\nuser_usec 9\n");
        write("memory.stat", "anon 7\nanon_thp 0\n");
        for (current, events, out_of_memory) in [
            ("300\n", "oom 1\noom_kill 0\n", None),
            ("800\n", "oom 0\noom_kill 1\noom_group_kill 1\n", Some(OutOfMemory::Host)),
            ("0\n", "oom 3\noom_kill 1\noom_group_kill 1\n", Some(OutOfMemory::OwnLimit)),
        ] {
            write("memory.current", current);
            write("memory.events", events);
            let cpu = Duration::from_millis(1500);
            assert_eq!(cgroup.counters(), Counters { cpu, anonymous_bytes: 7, out_of_memory });
        }
        assert_eq!((cgroup.peak_bytes(100), cgroup.peak_bytes(850)), (800, 850));
        write("memory.peak", "900\n");
        assert_eq!(cgroup.peak_bytes(5000), 900);
    }
}
