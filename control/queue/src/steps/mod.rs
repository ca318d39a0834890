//! The steps of Slurm jobs. All calls of `srun` in one run share two files in their user's directory.
//!
//! ```text
//! steps/UID/RUN         0644: the log of the run's steps, for the listings
//! steps/UID/RUN.table   0600: the next number, what each live step has, and all locks
//! ```
//!
//! 1. The user can write anything there, so a reader follows no link, takes no lock, reads a bounded number of bytes and
//!    skips what it cannot parse (`a_hostile_log_is_harmless`).
//! 2. No other user can open the table, so none can delay a step.

pub mod host;
mod log;
mod record;

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use files::disk::{self, Disk};
use files::layout::Layout;
use files::user_dir::UserDir;
use files::{At, Error, Result};
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use plan::slurm::State;
use plan::{JobId, RunKey, TaskId};
use serde::{Deserialize, Serialize};

use crate::paths::QueuePaths;
pub use record::{Admitted, Record, TableWatch};

/// How long the log of a run is kept after its last step.
const KEEP_LOG_MS: i64 = 30 * 86_400_000;
/// The same for its table. The sweeper's list of live jobs can be a little old.
const KEEP_TABLE_MS: i64 = 3_600_000;
/// The most names that are read from one user's directory.
const NAMES_MAX: usize = 1_000_000;
/// The most runs of one task whose steps are read. They are the latest.
const RUNS_MAX: usize = 8;
/// The sweeper leaves a user's directory after this time, and goes on with it in its next round.
const SWEEP_USER_WITHIN: Duration = Duration::from_secs(10);
const TABLE_SUFFIX: &str = ".table";
/// A live step locks the byte of the table at this offset plus its number.
const FIRST_STEP_BYTE: i64 = 1 << 60;

/// One call of `srun`. Its texts are the user's, and may hold any character.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepInfo {
    /// The run that it is a part of.
    pub run: RunKey,
    /// `SLURM_STEP_ID`.
    pub number: u32,
    /// `--job-name`, or the name of its program.
    pub name: String,
    /// The hosts of its tasks.
    pub hosts: Vec<String>,
    /// The number of its tasks.
    pub tasks: u32,
    /// Its CPUs on all hosts.
    pub cpus: u32,
    /// Its GPUs on all hosts.
    pub gpus: u32,
    /// Its memory on all hosts; 0 without a limit.
    pub memory_bytes: u64,
    /// `--time`.
    pub time_limit_s: Option<u64>,
    /// When it has got its resources.
    pub started_ms: i64,
    /// What it has used so far.
    #[serde(default)]
    pub usage: StepUsage,
    /// `None` while it runs. Only the owner and root learn at once that `srun` was killed.
    #[serde(default)]
    pub end: Option<StepEnd>,
}

/// What the tasks of a step have used.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StepUsage {
    /// The CPU time of all tasks in user mode.
    pub user_ms: u64,
    /// The CPU time of all tasks in the kernel.
    pub system_ms: u64,
    /// The peak memory of the largest task.
    pub max_rss_bytes: u64,
    /// The host of that task.
    pub max_rss_host: String,
    /// The rank of that task.
    pub max_rss_task: u32,
    /// The sum of the peak memory of each task.
    pub total_rss_bytes: u64,
    /// The bytes that all tasks have read.
    pub read_bytes: u64,
    /// The bytes that all tasks have written.
    pub written_bytes: u64,
}

/// How a step has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepEnd {
    /// When it has ended. If `srun` was killed, this is its last report.
    pub at_ms: i64,
    /// Its state in `sacct`.
    pub state: State,
    /// The largest exit code of a task.
    pub code: i32,
    /// The signal that has ended a task, or 0.
    pub signal: i32,
}

/// Reads the steps of jobs. It lists each user's directory once.
#[derive(Debug)]
pub struct Steps {
    dir: PathBuf,
    /// The runs that have a log, in order.
    runs: BTreeMap<u32, Vec<RunKey>>,
}

/// Turns a failure that the user can have caused into `None`.
fn tolerate<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.may_be_users_fault() || matches!(error, Error::Format { .. }) => Ok(None),
        other => other.map(Some),
    }
}

fn open_dir(steps: &Path, uid: u32) -> Result<UserDir> {
    let path = steps.join(uid.to_string());
    let dir = UserDir::open(&path)?;
    if dir.uid != uid {
        return Err(Error::Format { path, reason: "it belongs to another user".into() });
    }
    Ok(dir)
}

fn names(dir: &UserDir) -> Result<Vec<String>> {
    let path = dir.path();
    let mut names = Vec::new();
    for entry in std::fs::read_dir(&path).at("list", &path)?.take(NAMES_MAX) {
        names.extend(entry.at("list", &path)?.file_name().into_string().ok());
    }
    Ok(names)
}

fn byte(offset: i64, kind: libc::c_int) -> libc::flock {
    libc::flock { l_type: kind as _, l_whence: 0, l_start: offset, l_len: 1, l_pid: 0 }
}

/// The steps among `numbers` whose `srun` is gone. It finds none if this user may not open the table.
fn dead_among(dir: &UserDir, run: RunKey, numbers: Vec<u32>) -> Result<Vec<u32>> {
    if numbers.is_empty() {
        return Ok(numbers);
    }
    let table = match dir.file(&format!("{run}{TABLE_SUFFIX}")) {
        Err(error) if error.is_not_found() => return Ok(numbers),
        opened => tolerate(opened)?,
    };
    let Some(table) = table else { return Ok(Vec::new()) };
    let mut dead = Vec::new();
    for number in numbers {
        let mut conflict = byte(FIRST_STEP_BYTE + i64::from(number), libc::F_RDLCK);
        fcntl(&table, FcntlArg::F_OFD_GETLK(&mut conflict)).at("test a lock in", &dir.path())?;
        dead.extend((libc::c_int::from(conflict.l_type) == libc::F_UNLCK).then_some(number));
    }
    Ok(dead)
}

fn of_run(dir: &UserDir, run: RunKey) -> Result<Vec<StepInfo>> {
    let mut history = log::read(dir, run)?;
    let dead = dead_among(dir, run, history.running())?;
    if !dead.is_empty() {
        // A step that has just ended wrote its last line before it released its lock.
        history = log::read(dir, run)?;
        dead.into_iter().for_each(|number| history.apply(log::Line::Lost(number)));
    }
    Ok(history.into_steps(run))
}

impl Steps {
    /// It does no I/O.
    pub fn new(layout: &Layout) -> Steps {
        Steps { dir: layout.steps(), runs: BTreeMap::new() }
    }

    /// The steps of a task's runs, in the order of runs and numbers. `uid` is the job's owner.
    ///
    /// # Errors
    /// The mount has an outage.
    pub fn of(&mut self, uid: u32, job: JobId, task: TaskId) -> Result<Vec<StepInfo>> {
        if !self.runs.contains_key(&uid) {
            let listed = tolerate(open_dir(&self.dir, uid).and_then(|dir| names(&dir)))?.unwrap_or_default();
            let mut runs: Vec<RunKey> = listed.iter().filter_map(|name| name.parse().ok()).collect();
            runs.sort_unstable();
            self.runs.insert(uid, runs);
        }
        let all = self.runs.get(&uid).map_or(&[][..], Vec::as_slice);
        let first = all.partition_point(|run| (run.job, run.task) < (job, task));
        let end = all.partition_point(|run| (run.job, run.task) <= (job, task));
        let mut steps = Vec::new();
        for run in &all[first.max(end.saturating_sub(RUNS_MAX))..end] {
            let read = open_dir(&self.dir, uid).and_then(|dir| of_run(&dir, *run));
            steps.extend(tolerate(read)?.unwrap_or_default());
        }
        Ok(steps)
    }
}

/// Removes the logs of jobs that are over after 30 days, and their tables after an hour. It also removes each entry of
/// `steps/` that has taken another user's name. `is_live` says whether the queue has a job.
///
/// # Errors
/// The mount has an outage.
pub fn remove_old(layout: &Layout, is_live: impl Fn(JobId) -> bool, now_ms: i64) -> Result<()> {
    let steps = layout.steps();
    for name in disk::optional(disk::names(&steps))?.unwrap_or_default() {
        let path = steps.join(&name);
        let Some(found) = tolerate(path.symlink_metadata().at("stat", &path))? else { continue };
        let swept = if found.is_dir() && name == found.uid().to_string() {
            open_dir(&steps, found.uid()).and_then(|dir| sweep(&dir, &is_live, now_ms))
        } else {
            files::tree::remove_litter(&path, Instant::now() + SWEEP_USER_WITHIN).map(drop)
        };
        tolerate(swept)?;
    }
    Ok(())
}

fn sweep(dir: &UserDir, is_live: &impl Fn(JobId) -> bool, now_ms: i64) -> Result<()> {
    let begun = Instant::now();
    let names = names(dir)?;
    for (suffix, keep_ms) in
        [(TABLE_SUFFIX, KEEP_TABLE_MS), (log::NEW_SUFFIX, KEEP_TABLE_MS), ("", KEEP_LOG_MS)]
    {
        let runs = names.iter().filter_map(|name| name.strip_suffix(suffix)?.parse::<RunKey>().ok());
        let mut runs: Vec<RunKey> = runs.filter(|run| !is_live(run.job)).collect();
        runs.sort_unstable();
        for run in runs.into_iter().take_while(|_| begun.elapsed() < SWEEP_USER_WITHIN) {
            let path = dir.path().join(format!("{run}{suffix}"));
            let Some(found) = disk::optional(path.symlink_metadata().at("stat", &path))? else { continue };
            if now_ms.saturating_sub(found.mtime().saturating_mul(1000)) >= keep_ms {
                tolerate(Disk::default().remove(&path))?;
            } else if suffix.is_empty() {
                // The logs of later jobs are rarely older, and there can be very many.
                break;
            }
        }
    }
    Ok(())
}
