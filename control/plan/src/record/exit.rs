//! How a run has ended.

use serde::{Deserialize, Serialize};

use crate::fs_usage::FsUsage;
use crate::request::is_default;

/// What the kernel counted for a run. Names and units are those of the accounting file.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Usage {
    /// User CPU time in seconds.
    pub utime_s: f64,
    /// System CPU time in seconds.
    pub stime_s: f64,
    /// Largest resident set of any one process, in KiB.
    pub maxrss_kib: i64,
    /// Page faults without I/O.
    pub minflt: i64,
    /// Page faults with I/O.
    pub majflt: i64,
    /// Blocks read.
    pub inblock: i64,
    /// Blocks written.
    pub oublock: i64,
    /// Voluntary context switches.
    pub nvcsw: i64,
    /// Involuntary context switches.
    pub nivcsw: i64,
    /// Peak memory of all processes together, in bytes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub peak_bytes: u64,
    /// The mean memory in GiB, multiplied by the CPU time in seconds.
    #[serde(default, skip_serializing_if = "is_default")]
    pub memory_gib_s: f64,
    /// The bytes that its processes have read and written, on files, pipes and sockets.
    #[serde(default, skip_serializing_if = "is_default")]
    pub io_bytes: u64,
    /// What the mounts have counted, if they have counted anything.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fs: Option<Box<FsUsage>>,
    /// The mean utilization of its GPUs on all hosts, in percent. The master sets it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub gpu_busy: Option<u8>,
}

impl Usage {
    /// Adds what the run used on another host.
    pub fn add(&mut self, other: &Usage) {
        self.utime_s += other.utime_s;
        self.stime_s += other.stime_s;
        self.maxrss_kib = self.maxrss_kib.max(other.maxrss_kib);
        self.minflt += other.minflt;
        self.majflt += other.majflt;
        self.inblock += other.inblock;
        self.oublock += other.oublock;
        self.nvcsw += other.nvcsw;
        self.nivcsw += other.nivcsw;
        self.peak_bytes += other.peak_bytes;
        self.memory_gib_s += other.memory_gib_s;
        self.io_bytes += other.io_bytes;
        self.gpu_busy = other.gpu_busy.or(self.gpu_busy);
        if let Some(other) = other.fs.as_deref() {
            let own = self.fs.get_or_insert_default();
            **own = own.merge(*other, u64::saturating_add);
        }
    }
}

/// How a run ended, as its supervisor saw it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Exit {
    /// When the job's process was started, ms since 1970; `None`: it never was.
    pub started_ms: Option<i64>,
    /// When it was over, ms since 1970.
    pub ended_ms: i64,
    /// Grid Engine's code for what went wrong around the job, 0 for nothing (see `failed`).
    pub failed: u32,
    /// Exit status, or 128 + signal.
    pub exit_status: i32,
    /// Why, in words, when `failed` isn't 0.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// The shepherd died without an exit record, so the job's outcome is unknown.
    #[serde(default)]
    pub lost: bool,
    /// Nothing of the job was executed, and not for a fault of its own: the mount was away when it was about to begin. It is to
    /// run again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unbegun: bool,
    /// What it used.
    #[serde(default)]
    pub usage: Usage,
}

/// Comes before the name of a limit in [`Exit::reason`].
const EXCEEDED: &str = "it exceeded its limit ";

impl Exit {
    /// The reason for a run that the shutdown of its host has ended.
    pub const SHUT_DOWN: &str = "its host was shut down";

    /// Begins the reason for a run that has made room for another job.
    pub const PREEMPTED: &str = "it was preempted by job ";

    /// Whether the run has made room for another job.
    pub fn is_preempted(&self) -> bool {
        self.reason.starts_with(Exit::PREEMPTED)
    }

    /// The reason for a run that a limit has ended. `amount` has its unit.
    pub fn exceeded(limit: &str, amount: &str) -> String {
        format!("{EXCEEDED}{limit} of {amount}")
    }

    /// The limit that has ended the run, such as `h_rt`.
    pub fn limit(&self) -> Option<&'static str> {
        let name = self.reason.split_once(EXCEEDED)?.1.split(' ').next()?;
        crate::config::resources::builtin(name).map(|limit| limit.name)
    }

    /// The end of an offered run that goes back to the queue as if it had never been planned.
    #[must_use]
    pub fn returned(ended_ms: i64) -> Exit {
        Exit { ended_ms, unbegun: true, ..Exit::default() }
    }

    /// Whether it is such an end.
    pub fn is_returned(&self) -> bool {
        self.unbegun && self.failed == 0
    }

    /// The end of a run whose outcome is unknown.
    #[must_use]
    pub fn lost(started_ms: Option<i64>, ended_ms: i64, reason: String) -> Exit {
        Exit {
            started_ms,
            ended_ms,
            failed: failed::NO_STATUS,
            exit_status: 255,
            reason,
            lost: true,
            ..Exit::default()
        }
    }
}

/// From this run of a task on, one more that found the mount away puts it in error: then something else is wrong, and trying
/// for ever would hide it.
pub(crate) const UNBEGUN_RUNS_MAX: u32 = 100;

/// Values of [`Exit::failed`] and of the accounting's `failed` field.
pub mod failed {
    /// The agent couldn't begin.
    pub const BEFORE_JOB: u32 = 1;
    /// The prolog or the parallel environment's start command failed.
    pub const PROLOG: u32 = 8;
    /// The epilog or the parallel environment's stop command failed.
    pub const EPILOG: u32 = 15;
    /// The supervisor ended without an exit status.
    pub const NO_STATUS: u32 = 19;
    /// It was ended so that it goes on from its checkpoint.
    pub const MIGRATING: u32 = 24;
    /// Exit status 99, or `qmod -rj`: run again.
    pub const RESCHEDULE: u32 = 25;
    /// An output or input file can't be opened, or the job's files are not stored.
    pub const OUTPUT: u32 = 26;
    /// The interpreter or program can't be executed.
    pub const SHELL: u32 = 27;
    /// The working directory can't be entered.
    pub const CHDIR: u32 = 28;
    /// Exit status 100: the job asks for its error state.
    pub const APPLICATION: u32 = 30;
    /// It was killed at its limit of time or memory.
    pub const LIMIT: u32 = 37;
    /// Killed by a signal after it had begun.
    pub const SIGNALLED: u32 = 100;
}

/// What follows from the end of a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The task is done.
    Done,
    /// The task was deleted.
    Deleted,
    /// The task runs again.
    Requeued,
    /// The task waits in error state until it is cleared.
    Error(String),
    /// The outcome is unknown and the task must not run twice, so it is over.
    Lost,
}
