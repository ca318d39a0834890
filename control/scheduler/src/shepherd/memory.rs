//! Measures the peak memory of a job's largest process.
//!
//! The kernel's `ru_maxrss` of a reaped process includes the time before `exec`, as the shepherd and its second stage.
//! Those need more memory than many jobs, so the value counts only if it exceeds theirs. Otherwise the shepherd uses
//! samples of each process's high-water mark (`the_memory_accounted_for_is_the_jobs`). A job that ends before its first
//! sample gets the kernel's value.
//!
//! The samples also enforce the memory limit of a Slurm job that has no cgroup. Slurm's `--mem` never counts address space,
//! of which `srun` alone needs more than a small job has (`a_small_memory_limit_leaves_room_for_srun`).

use std::io::Write;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use files::watch::POLL;
use ha::descendants;
use ha::process_tree::signal_all;
use ha::sample::Sampler;
use nix::sys::resource::{UsageWho, getrusage};
use rustix::process::Signal;

use super::cgroup::{Counters, OutOfMemory};
use super::meter::Meter;

/// The first word of the line in which the second stage reports its peak memory before `exec`.
const STAGE: &str = "stage ";
/// What the stage may still take on between telling and becoming the job.
const MARGIN_KIB: i64 = 512;
/// The time before the first sample. It doubles each time, up to a second.
const FIRST_GAP: Duration = Duration::from_millis(100);
/// The same if the samples enforce a limit.
const FIRST_GAP_WITH_LIMIT: Duration = Duration::from_millis(1);

fn kib(bytes: u64) -> i64 {
    (bytes >> 10).cast_signed()
}

fn own() -> i64 {
    getrusage(UsageWho::RUSAGE_SELF).map_or(0, |usage| usage.max_rss())
}

/// Reports this stage's peak memory to the shepherd.
pub(super) fn report_stage(mut to: impl Write) -> std::io::Result<()> {
    to.write_all(format!("{STAGE}{}\n", own()).as_bytes())
}

/// What the second stage says: what it had, and then its end without a word (it has become the job) or a refusal.
#[derive(Debug)]
pub(super) struct Words {
    pipe: OwnedFd,
    heard: Vec<u8>,
    ended: bool,
}

impl Words {
    /// Reads from this end without ever waiting.
    pub fn new(pipe: OwnedFd) -> std::io::Result<Words> {
        rustix::io::ioctl_fionbio(&pipe, true)?;
        Ok(Words { pipe, heard: Vec::new(), ended: false })
    }

    /// What to wait for; `None` when nothing is to come any more.
    pub fn pending(&self) -> Option<BorrowedFd<'_>> {
        (!self.ended).then(|| self.pipe.as_fd())
    }

    /// Takes what was said meanwhile; true once the stage is no more.
    pub fn ended(&mut self) -> bool {
        const MOST: usize = 4096;
        while !self.ended {
            let mut part = [0; 512];
            match rustix::io::read(&self.pipe, &mut part) {
                Ok(0) => self.ended = true,
                Ok(n) => self.heard.extend_from_slice(&part[..n]),
                Err(rustix::io::Errno::INTR) => {}
                Err(rustix::io::Errno::AGAIN) => break,
                Err(error) => {
                    eprintln!("shepherd: cannot read from the first stage: {error}");
                    self.ended = true;
                }
            }
            if self.heard.len() > MOST {
                self.ended = true;
            }
        }
        self.ended
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&self.heard).into_owned()
    }

    /// What the stage had, in KiB.
    fn stage_kib(&self) -> Option<i64> {
        self.text().lines().find_map(|line| line.strip_prefix(STAGE)?.trim().parse().ok())
    }

    /// The rest: why it did not become the job.
    pub fn refusal(&self) -> String {
        self.text().lines().filter(|line| !line.starts_with(STAGE)).collect::<Vec<_>>().join("\n")
    }
}

/// The largest process seen so far.
#[derive(Debug)]
pub(super) struct MemorySampler {
    seen_bytes: u64,
    next: Instant,
    gap: Duration,
    /// A process that has more memory of its own is killed.
    limit_bytes: Option<u64>,
    has_killed: bool,
    /// It gets each sample.
    pub meter: Meter,
}

impl MemorySampler {
    /// Nothing was seen yet. `dir` is the run's directory.
    pub fn new(dir: &Path, limit_bytes: Option<u64>) -> MemorySampler {
        let gap = if limit_bytes.is_some() { FIRST_GAP_WITH_LIMIT } else { FIRST_GAP };
        let meter = Meter::new(dir);
        MemorySampler {
            seen_bytes: 0,
            next: Instant::now() + gap,
            gap,
            limit_bytes,
            has_killed: false,
            meter,
        }
    }

    /// What is known of a job without a cgroup.
    pub fn counters(&self) -> Counters {
        Counters { out_of_memory: self.has_killed.then_some(OutOfMemory::OwnLimit), ..Counters::default() }
    }

    /// The time until the next sample.
    pub fn wait(&self) -> Duration {
        self.next.saturating_duration_since(Instant::now())
    }

    /// Samples all processes of the job, if a sample is due.
    pub fn sample(&mut self) {
        if !self.wait().is_zero() {
            return;
        }
        let processes = descendants::descendants_seen();
        let mut private = 0;
        let mut shared = 0;
        for pid in &processes {
            let memory = Sampler::of(*pid).memory();
            if self.limit_bytes.is_some_and(|limit| memory.anonymous + memory.shared > limit) {
                signal_all(&[*pid], Signal::KILL);
                self.has_killed = true;
            }
            self.seen_bytes = self.seen_bytes.max(memory.peak);
            private += memory.anonymous;
            // The processes of a job mostly map the same files and the same shared memory.
            shared = shared.max(memory.files + memory.shared);
        }
        self.meter.note(private + shared, self.seen_bytes, processes);
        self.next = Instant::now() + self.gap;
        self.gap = (self.gap * 2).min(POLL);
    }

    /// What is accounted for, where the kernel says `kernel_kib` of all that were waited for.
    pub fn verdict(&self, kernel_kib: i64, words: &Words) -> i64 {
        if self.seen_bytes == 0 {
            return kernel_kib;
        }
        judge(kernel_kib, own().max(words.stage_kib().unwrap_or(0)), kib(self.seen_bytes))
    }
}

fn judge(kernel_kib: i64, before_kib: i64, seen_kib: i64) -> i64 {
    if kernel_kib > before_kib + MARGIN_KIB { kernel_kib } else { seen_kib.min(kernel_kib) }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_kernels_number_counts_where_it_is_the_jobs() {
        assert_eq!(judge(70_000, 16_000, 3_000), 70_000);
        assert_eq!(judge(16_300, 16_000, 3_000), 3_000);
        assert_eq!(judge(16_000, 16_000, 0), 0);
        assert!(own() > 0, "the kernel tells no high-water mark");
    }

    #[test]
    fn a_refusal_is_told_from_what_the_stage_had() {
        let (reader, writer) = rustix::pipe::pipe().unwrap();
        let mut words = Words::new(reader).unwrap();
        assert!(!words.ended() && words.pending().is_some());
        let mut writer = std::fs::File::from(writer);
        report_stage(&writer).unwrap();
        assert!(!words.ended());
        writer.write_all(b"refused 27 no such shell\n").unwrap();
        drop(writer);
        assert!(words.ended() && words.pending().is_none());
        assert!(words.stage_kib().unwrap() > 0);
        assert_eq!(words.refusal(), "refused 27 no such shell");
    }
}
