//! Measures what the tasks of a step use on one host, from samples of their processes and from the kernel's sums.
//!
//! A read in `/proc` can wait for a mount that hangs, so no other thread waits for the one that samples.

use std::collections::BTreeMap;
use std::io;

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::libc;
use parking_lot::Mutex;
use rustix::process::Pid;

use super::Running;
use super::cgroup::StepCgroup;
use ha::cgroup::Cgroup;
use ha::sample::{CpuTime, Sampler};
use ha::stream::{Frame, Step, Usage};

/// The time before the first sample. It doubles up to `SAMPLE_EVERY`.
const FIRST_SAMPLE_AFTER: Duration = Duration::from_millis(30);
const SAMPLE_EVERY: Duration = Duration::from_secs(1);
/// The least and the most time between two reports. Between them it is a tenth of the step's age.
const REPORT_AT_MOST_EVERY: Duration = Duration::from_secs(3);
const REPORT_AT_LEAST_EVERY: Duration = Duration::from_secs(30);
/// The figures of a task with its descendants.
#[derive(Debug, Clone, Copy, Default)]
struct Figures {
    user_ms: u64,
    system_ms: u64,
    rss_bytes: u64,
    /// The part of that memory which no file backs.
    anonymous_bytes: u64,
    read_bytes: u64,
    written_bytes: u64,
}

impl Figures {
    fn merge(&mut self, other: Figures, combine: fn(u64, u64) -> u64) {
        self.user_ms = combine(self.user_ms, other.user_ms);
        self.system_ms = combine(self.system_ms, other.system_ms);
        self.rss_bytes = combine(self.rss_bytes, other.rss_bytes);
        self.anonymous_bytes = combine(self.anonymous_bytes, other.anonymous_bytes);
        self.read_bytes = combine(self.read_bytes, other.read_bytes);
        self.written_bytes = combine(self.written_bytes, other.written_bytes);
    }
}

/// The present figures of a process and its descendants.
fn sample(task: Pid) -> Figures {
    let mut sum = Figures::default();
    let mut open = vec![Sampler::of(task)];
    while let Some(process) = open.pop() {
        let CpuTime { user_ms, system_ms } = process.cpu_time();
        let [read_bytes, written_bytes] = process.io();
        let memory = process.memory();
        let anonymous_bytes = memory.anonymous + memory.shared;
        let own = Figures {
            user_ms,
            system_ms,
            rss_bytes: anonymous_bytes + memory.files,
            anonymous_bytes,
            read_bytes,
            written_bytes,
        };
        sum.merge(own, u64::saturating_add);
        open.extend(process.children());
    }
    sum
}

#[derive(Debug, Default)]
struct State {
    /// The largest figures of each rank.
    peaks: BTreeMap<u32, Figures>,
    is_over_limit: bool,
    /// The last report is sent.
    is_over: bool,
}

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    /// It has no directory on a host without cgroups.
    cgroup: Cgroup,
    /// `None` for a client that wants no usage.
    reports: Option<SyncSender<Frame>>,
}

impl Shared {
    fn state(&self) -> parking_lot::MutexGuard<'_, State> {
        self.state.lock()
    }

    fn note(&self, rank: u32, figures: Figures) {
        self.state().peaks.entry(rank).or_default().merge(figures, u64::max);
    }

    fn has_victim(&self) -> bool {
        self.cgroup.victims() > 0
    }

    /// Sends the usage, unless the last report is sent.
    fn report(&self, is_last: bool) {
        let mut state = self.state();
        let Some(reports) = self.reports.as_ref().filter(|_| !state.is_over) else { return };
        state.is_over = is_last;
        let mut sum = Figures::default();
        state.peaks.values().for_each(|peak| sum.merge(*peak, u64::saturating_add));
        // A cgroup also counts the processes that have left their parents.
        let CpuTime { user_ms, system_ms } = self.cgroup.cpu_time();
        if user_ms + system_ms > sum.user_ms + sum.system_ms {
            sum = Figures { user_ms, system_ms, ..sum };
        }
        let largest = state.peaks.iter().rev().max_by_key(|(_, peak)| peak.rss_bytes);
        let _client_is_gone = reports.send(Frame::Usage(Usage {
            user_ms: sum.user_ms,
            system_ms: sum.system_ms,
            max_rss_bytes: largest.map_or(0, |(_, peak)| peak.rss_bytes),
            max_rss_task: largest.map_or(0, |(rank, _)| *rank),
            total_rss_bytes: sum.rss_bytes,
            read_bytes: sum.read_bytes,
            written_bytes: sum.written_bytes,
            is_out_of_memory: state.is_over_limit || self.has_victim(),
        }));
    }

    /// Samples the `tasks` until `stop` is closed. `limit` is one that no cgroup enforces.
    fn watch(&self, tasks: &BTreeMap<u32, Pid>, limit: Option<u64>, stop: &mpsc::Receiver<()>) {
        let begun = Instant::now();
        let mut gap = FIRST_SAMPLE_AFTER;
        let mut due = begun + SAMPLE_EVERY;
        let mut was_short = false;
        while stop.recv_timeout(gap) == Err(RecvTimeoutError::Timeout) {
            gap = SAMPLE_EVERY.min(gap * 2);
            let mut anonymous_bytes = 0;
            for (rank, pid) in tasks {
                let figures = sample(*pid);
                anonymous_bytes += figures.anonymous_bytes;
                self.note(*rank, figures);
            }
            let is_over_limit = limit.is_some_and(|limit| anonymous_bytes > limit);
            self.state().is_over_limit |= is_over_limit;
            let is_news = !was_short && (is_over_limit || self.has_victim());
            was_short |= is_news;
            if is_news || Instant::now() >= due {
                due = Instant::now()
                    + (begun.elapsed() / 10).clamp(REPORT_AT_MOST_EVERY, REPORT_AT_LEAST_EVERY);
                self.report(false);
            }
        }
    }
}

pub(super) struct Meter {
    shared: Arc<Shared>,
    /// The memory of this process when it started the tasks. The kernel counts it into their peaks.
    own_bytes: u64,
    _stop: mpsc::Sender<()>,
}

impl Meter {
    pub fn start(
        step: &Step,
        tasks: &[Running],
        cgroup: Option<&StepCgroup>,
        reports: &SyncSender<Frame>,
    ) -> Meter {
        let shared = Arc::new(Shared {
            state: Mutex::default(),
            cgroup: cgroup.map(|own| own.cgroup.clone()).unwrap_or_default(),
            reports: step.reports_usage.then(|| reports.clone()),
        });
        let (stop, stopped) = mpsc::channel();
        let pids = tasks.iter().map(|task| (task.rank, task.pid)).collect();
        let limit = Some(step.memory_bytes).filter(|bytes| *bytes > 0 && cgroup.is_none());
        let sampler = shared.clone();
        if let Err(error) = std::thread::Builder::new().spawn(move || sampler.watch(&pids, limit, &stopped)) {
            tracing::debug!(%error, "the step's usage is known only at its end");
        }
        Meter { shared, own_bytes: Sampler::own().memory().peak, _stop: stop }
    }

    /// Waits for a task without collecting it, notes its usage, and returns the frame of its end.
    #[allow(unsafe_code)]
    pub fn wait_for(&self, rank: u32, task: Pid) -> io::Result<Frame> {
        // SAFETY: both are structures of integers, for which zeros are valid.
        let (mut end, mut used) = unsafe { std::mem::zeroed::<(libc::siginfo_t, libc::rusage)>() };
        let options = libc::WEXITED | libc::WNOWAIT;
        loop {
            // SAFETY: the pointers are valid for the call. Only the system call itself gives the usage with `WNOWAIT`.
            let result = unsafe {
                libc::syscall(
                    libc::SYS_waitid,
                    libc::P_PID,
                    task.as_raw_pid(),
                    &raw mut end,
                    options,
                    &raw mut used,
                )
            };
            match Errno::result(result) {
                Err(Errno::EINTR) => {}
                Err(error) => return Err(error.into()),
                Ok(_) => break,
            }
        }
        let count = |number: libc::c_long| u64::try_from(number).unwrap_or(0);
        let ms = |time: libc::timeval| count(time.tv_sec) * 1000 + count(time.tv_usec) / 1000;
        let peak_bytes = count(used.ru_maxrss) << 10;
        let figures = Figures {
            user_ms: ms(used.ru_utime),
            system_ms: ms(used.ru_stime),
            rss_bytes: if peak_bytes > self.own_bytes { peak_bytes } else { 0 },
            anonymous_bytes: 0,
            read_bytes: count(used.ru_inblock) * 512,
            written_bytes: count(used.ru_oublock) * 512,
        };
        self.shared.note(rank, figures);
        // SAFETY: the kernel has filled in the fields of a child's end.
        let status = unsafe { end.si_status() };
        if end.si_code == libc::CLD_EXITED {
            return Ok(Frame::Exit(status));
        }
        // The client must know the cause before it sees the end.
        if self.shared.has_victim() {
            self.shared.report(false);
        }
        Ok(Frame::Killed(status))
    }

    pub fn report_last(&self) {
        self.shared.report(true);
    }
}
