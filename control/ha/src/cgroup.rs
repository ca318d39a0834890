//! The memory limit and the counters of a cgroup. Each version has its own files, so those that exist are used.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use crate::sample::{CpuTime, TICK_MS, number, read};

/// One directory in version 2, and one for each controller in version 1.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Cgroup {
    /// The directories.
    pub dirs: Vec<PathBuf>,
}

/// The file by which a process with one thread joins a directory. In version 1, `tasks` spares it a wait for a lock on
/// all processes.
#[must_use]
pub fn entrance(dir: &Path) -> PathBuf {
    Some(dir.join("tasks")).filter(|file| file.exists()).unwrap_or_else(|| dir.join("cgroup.procs"))
}

impl Cgroup {
    /// Limits memory and swap together. The kernel kills the largest process at the limit.
    ///
    /// # Errors
    /// It has no memory controller, or the kernel refuses.
    pub fn limit_memory(&self, bytes: u64) -> io::Result<()> {
        let limit = bytes.to_string();
        let settings = [
            ("memory.max", limit.as_str()),
            ("memory.swap.max", "0"),
            ("memory.limit_in_bytes", &limit),
            ("memory.swappiness", "0"),
            ("memory.memsw.limit_in_bytes", &limit),
        ];
        let mut result = Err(ErrorKind::Unsupported.into());
        for (name, value) in settings {
            if let Some(path) = self.dirs.iter().map(|dir| dir.join(name)).find(|path| path.exists()) {
                result = Ok(fs::write(path, value)?);
            }
        }
        result
    }

    /// The number after `key` in one of its files.
    #[must_use]
    pub fn counter(&self, file: &str, key: &str) -> Option<u64> {
        self.dirs.iter().find_map(|dir| number(&read(&dir.join(file)), key))
    }

    /// The CPU time of all processes that it has had.
    #[must_use]
    pub fn cpu_time(&self) -> CpuTime {
        let ms = |of_v2, of_v1| {
            let ticks = || self.counter("cpuacct.stat", of_v1).unwrap_or(0);
            self.counter("cpu.stat", of_v2).map_or_else(|| ticks() * TICK_MS, |micros| micros / 1000)
        };
        CpuTime { user_ms: ms("user_usec ", "user "), system_ms: ms("system_usec ", "system ") }
    }

    /// The processes that were killed for lack of memory. Version 2 counts those in the cgroups below it too.
    #[must_use]
    pub fn victims(&self) -> u64 {
        ["memory.events", "memory.oom_control"]
            .iter()
            .find_map(|file| self.counter(file, "oom_kill "))
            .unwrap_or(0)
    }

    /// The most memory that it has had. Version 2 records it since Linux 5.19.
    #[must_use]
    pub fn peak_bytes(&self) -> Option<u64> {
        ["memory.peak", "memory.max_usage_in_bytes"].iter().find_map(|file| self.counter(file, ""))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_2_gets_the_limit_without_swap() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let cgroup = Cgroup { dirs: vec![dir.path().to_owned()] };
        assert!(cgroup.limit_memory(1000).is_err());
        let files = ["memory.max", "memory.swap.max"].map(|name| dir.path().join(name));
        files.iter().try_for_each(|file| fs::write(file, "max"))?;
        cgroup.limit_memory(1000)?;
        assert_eq!(files.map(|file| read(&file)), ["1000", "0"]);
        Ok(())
    }
}
