//! Limits and counts the memory and CPU time of a job, its steps included.
//!
//! 1. A kill at a step's own memory limit is no event of the job (`a_steps_memory_limit_marks_no_job`).

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use ha::cgroup::Cgroup;
use rustix::event::EventfdFlags;

use super::hierarchy::LEAF;

/// The cgroups that count a job's memory and CPU time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Dirs {
    V2(PathBuf),
    V1 { memory: PathBuf, cpu: PathBuf },
}

impl Dirs {
    pub fn cgroup(&self) -> Cgroup {
        match self {
            Dirs::V2(dir) => Cgroup { dirs: vec![dir.clone()] },
            Dirs::V1 { memory, cpu } => Cgroup { dirs: vec![memory.clone(), cpu.clone()] },
        }
    }
}

/// Why the kernel has killed a process of the job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::shepherd) enum OutOfMemory {
    OwnLimit,
    /// The whole host had none left, or a cgroup above the job's.
    Host,
}

/// What the job has used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::shepherd) struct Counters {
    pub cpu: Duration,
    pub anonymous_bytes: u64,
    pub out_of_memory: Option<OutOfMemory>,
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

/// The counters of a job that has limits.
#[derive(Debug)]
pub(in crate::shepherd) struct Account {
    dirs: Dirs,
    /// Version 1 kills only one process at the limit. The alarms of the job's cgroup wake the shepherd to kill the others.
    /// They also go off at the limit of a cgroup above, and then those of the parent do too.
    alarms: Option<[Alarm; 2]>,
    /// The most memory in use at any call of [`Account::counters`].
    sampled_peak_bytes: u64,
}

impl Account {
    pub(super) fn new(dirs: Dirs) -> Account {
        let alarms = match &dirs {
            // The parent's comes first, so that it misses none that the job's has.
            Dirs::V1 { memory, .. } => Alarm::new(&memory.join(".."))
                .and_then(|parent| Ok([Alarm::new(memory)?, parent]))
                .inspect_err(|error| eprintln!("shepherd: polling the cgroup: {error}"))
                .ok(),
            Dirs::V2(_) => None,
        };
        Account { dirs, alarms, sampled_peak_bytes: 0 }
    }

    pub fn counters(&mut self) -> Counters {
        let cgroup = self.dirs.cgroup();
        let read = |file: &str, key: &str| cgroup.counter(file, key).unwrap_or(0);
        // The victims of every OOM killer count. The kernel notes the job's own limit before them, so that is read later.
        let victims = cgroup.victims();
        // `has_victim` leaves out the victims in steps.
        let (cpu, anonymous_bytes, has_victim, is_at_limit) = match &self.dirs {
            Dirs::V2(_) => {
                self.sampled_peak_bytes = self.sampled_peak_bytes.max(read("memory.current", ""));
                let own_victims =
                    cgroup.counter(&format!("{LEAF}/memory.events"), "oom_kill ").unwrap_or(victims);
                // Before Linux 5.2 the first file is missing, and the second leaves out the children.
                let times_at_limit = || {
                    cgroup.counter("memory.events.local", "oom ").or(cgroup.counter("memory.events", "oom "))
                };
                let is_at_limit = victims + own_victims > 0 && times_at_limit() > Some(0);
                let cpu = Duration::from_micros(read("cpu.stat", "usage_usec "));
                (cpu, read("memory.stat", "anon "), own_victims > 0, is_at_limit)
            }
            Dirs::V1 { .. } => {
                let is_at_limit = match &mut self.alarms {
                    Some([own, parent]) => own.count() > parent.count(),
                    None => victims > 0 && read("memory.failcnt", "") + read("memory.memsw.failcnt", "") > 0,
                };
                (
                    Duration::from_nanos(read("cpuacct.usage", "")),
                    read("memory.stat", "total_rss "),
                    victims > 0,
                    is_at_limit,
                )
            }
        };
        let out_of_memory =
            is_at_limit.then_some(OutOfMemory::OwnLimit).or(has_victim.then_some(OutOfMemory::Host));
        Counters { cpu, anonymous_bytes, out_of_memory }
    }

    /// The most memory that the job has had, with the page cache. Without the kernel's record, the peak of its
    /// `largest_process` makes up for what the samples have missed.
    pub fn peak_bytes(&self, largest_process: u64) -> u64 {
        self.dirs.cgroup().peak_bytes().unwrap_or(self.sampled_peak_bytes.max(largest_process))
    }

    pub fn alarm(&self) -> Option<BorrowedFd<'_>> {
        self.alarms.as_ref().map(|[own, _]| own.event.as_fd())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn version_2_has_a_peak_on_old_kernels_and_names_the_cause_of_a_kill() {
        let dir = tempfile::tempdir().unwrap();
        let write = |file: &str, text: &str| fs::write(dir.path().join(file), text).unwrap();
        let mut account = Account::new(Dirs::V2(dir.path().to_owned()));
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
            assert_eq!(account.counters(), Counters { cpu, anonymous_bytes: 7, out_of_memory });
        }
        assert_eq!((account.peak_bytes(100), account.peak_bytes(850)), (800, 850));
        write("memory.peak", "900\n");
        assert_eq!(account.peak_bytes(5000), 900);
    }

    #[test]
    fn version_2_distinguishes_the_limits_of_a_step_a_job_and_its_host() {
        let dir = tempfile::tempdir().unwrap();
        let write = |file: &str, text: &str| fs::write(dir.path().join(file), text).unwrap();
        fs::create_dir(dir.path().join(LEAF)).unwrap();
        let mut account = Account::new(Dirs::V2(dir.path().to_owned()));
        write("memory.events", "oom 2\noom_kill 2\n");
        for (local, of_leaf, expected) in [
            ("oom 0\n", "oom_kill 0\n", None),
            ("oom 1\n", "oom_kill 0\n", Some(OutOfMemory::OwnLimit)),
            ("oom 0\n", "oom_kill 1\n", Some(OutOfMemory::Host)),
        ] {
            write("memory.events.local", local);
            write("main/memory.events", of_leaf);
            assert_eq!(account.counters().out_of_memory, expected, "{local} {of_leaf}");
        }
    }
}
