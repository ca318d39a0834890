//! What a process has used, from `/proc`. A process that has ended has used nothing.

use std::path::{Path, PathBuf};

use rustix::process::Pid;

/// The unit of the times in `/proc` and in `cpuacct.stat`, on every architecture that Brickyard runs on.
pub(crate) const TICK_MS: u64 = 10;

/// Empty if the file is gone. The name of a process need not be UTF-8.
pub(crate) fn read(path: &Path) -> String {
    String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
}

/// The number after `key` at the beginning of a line.
pub(crate) fn number(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().next()?.parse().ok())
}

/// The memory of a process, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub struct Memory {
    /// The resident part that is its own.
    pub anonymous: u64,
    /// The resident part of its mapped files.
    pub files: u64,
    /// The resident part of its shared memory.
    pub shared: u64,
    /// The most that these have been together.
    pub peak: u64,
}

/// The CPU time of a process and of the children that it has waited for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CpuTime {
    /// In its own code.
    pub user_ms: u64,
    /// In the kernel.
    pub system_ms: u64,
}

impl CpuTime {
    fn parse(stat: &str) -> CpuTime {
        // The name can hold any character.
        let fields = stat.rsplit_once(')').map_or("", |(_, fields)| fields).split_whitespace();
        // Its own times, and then those of the children.
        let ticks: Vec<u64> = fields.skip(11).take(4).filter_map(|ticks| ticks.parse().ok()).collect();
        let ms = |first: usize| ticks.iter().skip(first).step_by(2).sum::<u64>() * TICK_MS;
        CpuTime { user_ms: ms(0), system_ms: ms(1) }
    }

    /// Both kinds together.
    #[must_use]
    pub fn ms(self) -> u64 {
        self.user_ms + self.system_ms
    }
}

/// Reads the figures of a process or a thread. All but [`Sampler::memory`] can wait for a mount that hangs.
#[derive(Debug)]
pub struct Sampler(PathBuf);

impl Sampler {
    /// For a process.
    #[must_use]
    pub fn of(process: Pid) -> Sampler {
        Sampler(format!("/proc/{}", process.as_raw_nonzero()).into())
    }

    /// For this process.
    #[must_use]
    pub fn own() -> Sampler {
        Sampler("/proc/self".into())
    }

    /// For the calling thread.
    #[must_use]
    pub fn own_thread() -> Sampler {
        Sampler("/proc/thread-self".into())
    }

    /// One for each thread.
    pub fn threads(&self) -> impl Iterator<Item = Sampler> + use<> {
        std::fs::read_dir(self.0.join("task"))
            .into_iter()
            .flatten()
            .flatten()
            .map(|thread| Sampler(thread.path()))
    }

    /// One for each child.
    #[must_use]
    pub fn children(&self) -> Vec<Sampler> {
        let lists: String = self.threads().map(|thread| read(&thread.0.join("children"))).collect();
        lists.split_whitespace().map(|pid| Sampler(Path::new("/proc").join(pid))).collect()
    }

    /// Its memory.
    #[must_use]
    pub fn memory(&self) -> Memory {
        let status = read(&self.0.join("status"));
        let [anonymous, files, shared, peak] = ["RssAnon:", "RssFile:", "RssShmem:", "VmHWM:"]
            .map(|key| number(&status, key).unwrap_or(0) << 10);
        Memory { anonymous, files, shared, peak }
    }

    /// Its CPU time.
    #[must_use]
    pub fn cpu_time(&self) -> CpuTime {
        CpuTime::parse(&read(&self.0.join("stat")))
    }

    /// The bytes that it has read, and those that it has written.
    #[must_use]
    pub fn io(&self) -> [u64; 2] {
        let io = read(&self.0.join("io"));
        ["rchar:", "wchar:"].map(|key| number(&io, key).unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_process_name_changes_the_cpu_time() {
        let time = CpuTime::parse("7 (a) R 9 9 9) S 1 7 7 0 -1 4194304 90 0 0 0 100 20 3 4 20 0 1 0 5");
        assert_eq!(time, CpuTime { user_ms: 1030, system_ms: 240 });
        assert_eq!(CpuTime::parse("").ms(), 0);
    }
}
