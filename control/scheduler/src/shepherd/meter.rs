//! Measures the memory, CPU time and I/O of all processes of a job together.
//!
//! The memory comes from samples. The CPU time and the I/O come from the kernel, which adds those of each ended process to
//! its parent's. While the job runs, the meter keeps the file `usage` in the run's directory up to date.
//!
//! 1. The shepherd's own thread reads neither `stat` nor `io` of a job's process, because both can wait for a mount that hangs.
//! 2. The shepherd's own reads do not count as the job's I/O (`usage_is_shown_and_accounted`).

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use files::disk::Disk;
use files::sealed;
use ha::sample::Sampler;
use plan::Usage;
use plan::accounting::GIB;
use queue::usage::{self, Live};
use rustix::process::Pid;

use super::processes;

const FIRST_REPORT_AFTER: Duration = Duration::from_secs(2);
const REPORT_EVERY: Duration = Duration::from_secs(4);
/// The I/O of the earlier runs of the series, and of the reporting threads that have ended. The kernel counts it together
/// with that of the job's ended processes.
static NOT_THE_JOBS_IO: AtomicU64 = AtomicU64::new(0);

#[derive(Debug)]
pub(super) struct Meter {
    dir: PathBuf,
    begun: Instant,
    sampled: Instant,
    memory_bytes: u64,
    peak_bytes: u64,
    /// The integral of `memory_bytes` over the time from `begun` to `sampled`.
    byte_seconds: f64,
    next_report: Instant,
    reporter: Option<JoinHandle<()>>,
}

impl Meter {
    pub fn new(dir: &Path) -> Meter {
        let now = Instant::now();
        Meter {
            dir: dir.to_owned(),
            begun: now,
            sampled: now,
            memory_bytes: 0,
            peak_bytes: 0,
            byte_seconds: 0.0,
            next_report: now + FIRST_REPORT_AFTER,
            reporter: None,
        }
    }

    /// Takes a sample of the memory of the job's `processes`, and reports the usage if that is due.
    pub fn note(&mut self, memory_bytes: u64, largest_process: u64, processes: Vec<Pid>) {
        let now = Instant::now();
        self.byte_seconds += memory_bytes as f64 * (now - self.sampled).as_secs_f64();
        (self.sampled, self.memory_bytes) = (now, memory_bytes);
        self.peak_bytes = self.peak_bytes.max(memory_bytes).max(largest_process);
        if now < self.next_report || self.reporter.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return;
        }
        self.next_report = now + REPORT_EVERY;
        let (dir, mean_gib) = (self.dir.clone(), self.mean_gib());
        let live = Live { memory_bytes, peak_bytes: self.peak_bytes, ..Live::default() };
        let started = std::thread::Builder::new().spawn(move || report(&dir, live, mean_gib, &processes));
        self.reporter =
            started.inspect_err(|error| eprintln!("shepherd: no report of the usage: {error}")).ok();
    }

    fn mean_gib(&self) -> f64 {
        self.byte_seconds / (self.sampled - self.begun).as_secs_f64().max(f64::EPSILON) / GIB
    }

    /// Adds its figures to those of the kernel, once all processes of the job have ended.
    pub fn complete(&self, usage: &mut Usage) {
        if usage.peak_bytes == 0 {
            usage.peak_bytes = self.peak_bytes.max(u64::try_from(usage.maxrss_kib).unwrap_or(0) * 1024);
        }
        usage.memory_gib_s = self.mean_gib() * (usage.utime_s + usage.stime_s);
        usage.io_bytes = io_of_ended();
        NOT_THE_JOBS_IO.fetch_add(usage.io_bytes, Ordering::Relaxed);
    }
}

fn report(dir: &Path, live: Live, mean_gib: f64, processes: &[Pid]) {
    let ended = processes::usage();
    let samplers = || processes.iter().copied().map(Sampler::of);
    let cpu_ms: u64 = samplers().map(|process| process.cpu_time().ms()).sum();
    let cpu_s = ended.utime_s + ended.stime_s + cpu_ms as f64 / 1000.0;
    let io_bytes = io_of_ended() + samplers().map(io_of).sum::<u64>();
    let live = Live { cpu_s, memory_gib_s: mean_gib * cpu_s, io_bytes, ..live };
    let written = sealed::seal_json(usage::USAGE, &live)
        .and_then(|bytes| Disk::default().publish_unsynced(dir, usage::FILE, &bytes, 0o644));
    if let Err(error) = written {
        tracing::debug!(%error, "the usage is not reported");
    }
    NOT_THE_JOBS_IO.fetch_add(io_of(Sampler::own_thread()), Ordering::Relaxed);
}

fn io_of(process: Sampler) -> u64 {
    process.io().iter().sum()
}

/// The I/O of the children that this process has waited for.
fn io_of_ended() -> u64 {
    let all = io_of(Sampler::own());
    all.saturating_sub(
        Sampler::own().threads().map(io_of).sum::<u64>() + NOT_THE_JOBS_IO.load(Ordering::Relaxed),
    )
}
