//! The cgroups that limit and count a job's memory and CPU time. A job without such limits has none.
//!
//! Version 2 is used where it has the memory controller, and version 1 otherwise. With neither, the job's first stage
//! sets resource limits for each process instead.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use ha::process_tree::remove_cgroup;
use rustix::event::EventfdFlags;

use crate::spool::Work;

const ROOT: &str = "/sys/fs/cgroup";
/// Holds the jobs' cgroups in version 2. The agent's own cgroup has processes, so it cannot have limited children.
const PARENT: &str = "brickyard.jobs";

/// Where a run's cgroups are.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Dirs {
    V2(PathBuf),
    V1 { memory: PathBuf, cpu: PathBuf },
}

impl Dirs {
    /// `membership` is the text of `/proc/self/cgroup`.
    fn find(root: &Path, membership: &str, name: &str) -> Option<Dirs> {
        let controllers = fs::read_to_string(root.join("cgroup.controllers")).unwrap_or_default();
        if controllers.split_whitespace().any(|controller| controller == "memory") {
            return Some(Dirs::V2(root.join(PARENT).join(name)));
        }
        let below_own = |controller: &str| {
            let mut lines = membership.lines().filter_map(|line| line.split_once(':')?.1.split_once(":/"));
            let (_, own) = lines.find(|(list, _)| list.split(',').any(|listed| listed == controller))?;
            Some(root.join(controller).join(own).join(name))
        };
        Some(Dirs::V1 { memory: below_own("memory")?, cpu: below_own("cpuacct")? })
    }

    fn of(work: &Work) -> Option<Dirs> {
        let limits = ["h_cpu", "s_cpu", "s_vmem", "s_rss"];
        work.grant.memory_limit().or(work.grant.limit(&limits))?;
        let name = format!("brickyard.{}.{}.{}", work.cluster, work.host, work.key);
        Dirs::find(Path::new(ROOT), &fs::read_to_string("/proc/self/cgroup").ok()?, &name)
    }

    fn all(&self) -> Vec<&Path> {
        match self {
            Dirs::V2(dir) => vec![dir],
            Dirs::V1 { memory, cpu } => vec![memory, cpu],
        }
    }

    fn make(&self, limit: Option<u64>) -> io::Result<()> {
        self.all().into_iter().try_for_each(fs::create_dir_all)?;
        // The swap files are missing where the kernel does not count swap.
        let set_if_there =
            |path: PathBuf, value: &str| if path.exists() { fs::write(path, value) } else { Ok(()) };
        match (self, limit.map(|limit| limit.to_string())) {
            (Dirs::V2(dir), limit) => {
                let parents: Vec<&Path> = dir.ancestors().skip(1).take(2).collect();
                parents
                    .iter()
                    .rev()
                    .try_for_each(|parent| fs::write(parent.join("cgroup.subtree_control"), "+memory"))?;
                let Some(limit) = limit else { return Ok(()) };
                fs::write(dir.join("memory.max"), limit)?;
                fs::write(dir.join("memory.oom.group"), "1")?;
                set_if_there(dir.join("memory.swap.max"), "0")
            }
            (Dirs::V1 { memory, .. }, Some(limit)) => {
                fs::write(memory.join("memory.limit_in_bytes"), &limit)?;
                fs::write(memory.join("memory.swappiness"), "0")?;
                set_if_there(memory.join("memory.memsw.limit_in_bytes"), &limit)
            }
            (Dirs::V1 { .. }, None) => Ok(()),
        }
    }

    fn counters(&self) -> Counters {
        let read = |dir: &Path, file: &str, key: &str| -> u64 {
            let text = fs::read_to_string(dir.join(file)).unwrap_or_default();
            text.lines().find_map(|line| line.strip_prefix(key)?.parse().ok()).unwrap_or(0)
        };
        match self {
            Dirs::V2(dir) => Counters {
                cpu: Duration::from_micros(read(dir, "cpu.stat", "usage_usec ")),
                anonymous_bytes: read(dir, "memory.stat", "anon "),
                peak_bytes: read(dir, "memory.peak", ""),
                is_out_of_memory: read(dir, "memory.events", "oom_kill ") > 0,
            },
            Dirs::V1 { memory, cpu } => Counters {
                cpu: Duration::from_nanos(read(cpu, "cpuacct.usage", "")),
                anonymous_bytes: read(memory, "memory.stat", "total_rss "),
                peak_bytes: read(memory, "memory.max_usage_in_bytes", ""),
                is_out_of_memory: read(memory, "memory.oom_control", "oom_kill ") > 0,
            },
        }
    }

    /// Kills what is in the cgroups, and removes them.
    fn remove(&self) -> io::Result<()> {
        self.all().into_iter().try_for_each(remove_cgroup)
    }
}

/// What the job has used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Counters {
    pub cpu: Duration,
    pub anonymous_bytes: u64,
    /// With the page cache.
    pub peak_bytes: u64,
    /// The kernel has killed one of its processes for lack of memory.
    pub is_out_of_memory: bool,
}

/// A run's cgroups. Dropping this removes them.
#[derive(Debug)]
pub(super) struct Cgroup {
    dirs: Dirs,
    /// Version 1 kills only one process at the limit. This wakes the shepherd to kill the others.
    alarm: Option<OwnedFd>,
}

impl Cgroup {
    /// `None` if the run needs none, or if this host cannot make one.
    pub fn new(work: &Work) -> Option<Cgroup> {
        let mut cgroup = Cgroup { dirs: Dirs::of(work)?, alarm: None };
        if let Err(error) = cgroup.dirs.make(work.grant.memory_limit()) {
            eprintln!("shepherd: no cgroup, so the limits apply to each process: {error}");
            return None;
        }
        if let Dirs::V1 { memory, .. } = &cgroup.dirs {
            let alarm = alarm(memory).inspect_err(|error| eprintln!("shepherd: polling the cgroup: {error}"));
            cgroup.alarm = alarm.ok();
        }
        Some(cgroup)
    }

    pub fn counters(&self) -> Counters {
        self.dirs.counters()
    }

    pub fn alarm(&self) -> Option<BorrowedFd<'_>> {
        self.alarm.as_ref().map(AsFd::as_fd)
    }

    /// Whether the alarm has gone off since the last call.
    pub fn take_alarm(&self) -> bool {
        self.alarm.as_ref().is_some_and(|alarm| rustix::io::read(alarm, &mut [0; 8]).is_ok())
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        if let Err(error) = self.dirs.remove() {
            eprintln!("shepherd: the job's cgroup stays: {error}");
        }
    }
}

fn alarm(memory: &Path) -> io::Result<OwnedFd> {
    let event = rustix::event::eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
    let control = File::open(memory.join("memory.oom_control"))?;
    fs::write(memory.join("cgroup.event_control"), format!("{} {}", event.as_raw_fd(), control.as_raw_fd()))?;
    Ok(event)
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
    if let Some(Err(error)) = Dirs::of(work).map(|dirs| dirs.remove()) {
        tracing::warn!(%error, run = %work.key, "its cgroup stays");
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn version_2_is_used_only_if_it_has_the_memory_controller() {
        let root = tempfile::tempdir().unwrap();
        let (root, membership) = (root.path(), "4:memory:/a/b\n2:cpu,cpuacct:/\n0::/agent\n");
        fs::write(root.join("cgroup.controllers"), "hugetlb\n").unwrap();
        let v1 = Dirs::V1 { memory: root.join("memory/a/b/run"), cpu: root.join("cpuacct/run") };
        assert_eq!(
            (Dirs::find(root, membership, "run"), Dirs::find(root, "0::/\n", "run")),
            (Some(v1), None)
        );

        fs::write(root.join("cgroup.controllers"), "cpu memory pids\n").unwrap();
        let (dirs, dir) = (Dirs::find(root, membership, "run").unwrap(), root.join("brickyard.jobs/run"));
        fs::create_dir_all(&dir).unwrap();
        for (file, text) in [
            ("memory.swap.max", "max"),
            ("cpu.stat", "usage_usec 1500000\nuser_usec 9\n"),
            ("memory.stat", "anon 7\nanon_thp 0\n"),
            ("memory.peak", "900\n"),
            ("memory.events", "oom 3\noom_kill 1\noom_group_kill 1\n"),
        ] {
            fs::write(dir.join(file), text).unwrap();
        }
        dirs.make(Some(1000)).unwrap();
        let files = [
            "../../cgroup.subtree_control",
            "../cgroup.subtree_control",
            "memory.max",
            "memory.oom.group",
            "memory.swap.max",
        ];
        assert_eq!(
            files.map(|file| fs::read_to_string(dir.join(file)).unwrap()),
            ["+memory", "+memory", "1000", "1", "0"]
        );
        let counters = Counters {
            cpu: Duration::from_millis(1500),
            anonymous_bytes: 7,
            peak_bytes: 900,
            is_out_of_memory: true,
        };
        assert_eq!(dirs.counters(), counters);
    }
}
