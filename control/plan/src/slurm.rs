//! What the queue knows of a job of `sbatch`, `srun` or `salloc`, and Slurm's names for the ends of all jobs.
//!
//! 1. Each task of an array has a number of its own, which is no job's number (`a_raw_id_names_one_task`).
//! 2. Any text is a name for Slurm's commands, and Grid Engine's get a valid one (`any_name_has_a_valid_form`).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::config::resources::LIMIT_MEMORY;
use crate::config::{ENTRIES_MAX, ENTRY_MAX};
use crate::ids::{JobId, TaskId};
use crate::request::{NAME_MAX, is_default, is_forbidden_in_name, name_fault};

/// The name of a cluster without `cluster_name`. `Settings::cluster_name` gives the real one.
pub const CLUSTER: &str = crate::config::policy::CLUSTER_NAME;
/// The quality of service that every cluster has. `Settings::qos_name` gives that of a job.
pub const QOS: &str = crate::config::qos::NORMAL;
/// The account string of a job that has named none.
pub const NO_ACCOUNT: &str = "sge";
/// How long `squeue` and `scontrol` show a task after its end.
pub const MIN_JOB_AGE_S: i64 = 300;
/// The time between SIGTERM and SIGKILL when a Slurm job is ended.
pub const KILL_WAIT_S: u64 = 30;
/// The largest task number of a Slurm job.
pub const TASK_NUMBER_MAX: u64 = 99_999;
/// The longest path or command line that the queue keeps, in bytes.
pub const PATH_MAX: usize = 4_096;
/// Job numbers stay below this, and the numbers of array tasks begin here.
const FIRST_TASK_ID: u64 = 100_000_000_000;
/// The short numbers of tasks.
pub const TASK_NUMBERS: std::ops::Range<u64> = 1 << 30..1 << 31;
/// The signals of a run that the queue remembers until its hosts have read them.
const SIGNALS_MAX: usize = 16;

/// The number of a job, or the number of twelve digits that every task of an array has. Most tasks also have a
/// [shorter one](crate::NewJob::raw_id), which Slurm's commands and `SLURM_JOB_ID` then show.
pub fn raw_id(job: JobId, task: Option<TaskId>) -> u64 {
    // Only an array of `qsub` can have larger task numbers.
    let task = task.filter(|task| task.0 <= TASK_NUMBER_MAX);
    let own = |task: TaskId| job.0.checked_mul(TASK_NUMBER_MAX + 1)?.checked_add(FIRST_TASK_ID + task.0);
    task.and_then(own).unwrap_or(job.0)
}

/// Whether a number is among the [short ones](crate::NewJob::raw_id) of tasks.
pub fn is_task_number(id: u64) -> bool {
    TASK_NUMBERS.contains(&id)
}

/// The reverse of [`raw_id`].
pub fn split_raw_id(id: u64) -> (JobId, Option<TaskId>) {
    match id.checked_sub(FIRST_TASK_ID) {
        Some(rest) => (JobId(rest / (TASK_NUMBER_MAX + 1)), Some(TaskId(rest % (TASK_NUMBER_MAX + 1)))),
        None => (JobId(id), None),
    }
}

/// The name that Grid Engine's commands show for a Slurm job.
pub fn clean_name(name: &str) -> String {
    let mut clean = String::new();
    for char in name.chars().map(|char| if is_forbidden_in_name(char) { '_' } else { char }) {
        if clean.len() + char.len_utf8() >= NAME_MAX {
            break;
        }
        clean.push(char);
    }
    if name_fault(&clean).is_some() { format!("_{clean}") } else { clean }
}

/// The options of a Slurm job as they were written. All users can read them. An empty text was not given.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SlurmJob {
    /// `--job-name`. See [`SlurmJob::full_name`].
    #[serde(skip_serializing_if = "is_default")]
    pub name: String,
    /// `--comment`.
    #[serde(skip_serializing_if = "is_default")]
    pub comment: String,
    /// `--wckey`.
    #[serde(skip_serializing_if = "is_default")]
    pub wckey: String,
    /// The absolute path of its working directory.
    #[serde(skip_serializing_if = "is_default")]
    pub work_dir: String,
    /// The script's absolute path with its arguments.
    #[serde(skip_serializing_if = "is_default")]
    pub command: String,
    /// The host on which it was submitted.
    #[serde(skip_serializing_if = "is_default")]
    pub submit_host: String,
    /// The pattern of `--input`.
    #[serde(skip_serializing_if = "is_default")]
    pub stdin: String,
    /// The pattern of `--output`.
    #[serde(skip_serializing_if = "is_default")]
    pub stdout: String,
    /// The pattern of `--error`.
    #[serde(skip_serializing_if = "is_default")]
    pub stderr: String,
    /// `--constraint`.
    #[serde(skip_serializing_if = "is_default")]
    pub features: String,
    /// `--gres`.
    #[serde(skip_serializing_if = "is_default")]
    pub gres: String,
    /// `--licenses`.
    #[serde(skip_serializing_if = "is_default")]
    pub licenses: String,
    /// `--nodelist`.
    #[serde(skip_serializing_if = "is_default")]
    pub nodelist: String,
    /// `--exclude`.
    #[serde(skip_serializing_if = "is_default")]
    pub exclude: String,
    /// The least number of `--nodes`.
    #[serde(skip_serializing_if = "is_default")]
    pub nodes: Option<u32>,
    /// `--ntasks`.
    #[serde(skip_serializing_if = "is_default")]
    pub tasks: Option<u32>,
    /// `--ntasks-per-node`.
    #[serde(skip_serializing_if = "is_default")]
    pub tasks_per_node: Option<u32>,
    /// `--cpus-per-task`.
    #[serde(skip_serializing_if = "is_default")]
    pub cpus_per_task: Option<u32>,
    /// `--mail-type=ARRAY_TASKS`. Without it, mail is about an array as a whole.
    #[serde(skip_serializing_if = "is_default")]
    pub mails_each_task: bool,
    /// Further options by their long names, such as `gpus-per-task` with `a100:1`.
    #[serde(skip_serializing_if = "is_default")]
    pub options: BTreeMap<String, String>,
    /// The command line that has submitted it, of at most [`PATH_MAX`] bytes.
    #[serde(skip_serializing_if = "is_default")]
    pub submit_line: String,
    /// The options of the further components of a heterogeneous job.
    #[serde(skip_serializing_if = "is_default")]
    pub components: Vec<SlurmJob>,
}

impl SlurmJob {
    /// The exact name of a job whose name for Grid Engine's commands is `name`. `qalter -N` changes only that one.
    pub fn full_name<'a>(&'a self, name: &'a str) -> &'a str {
        if self.name == name || clean_name(&self.name) == name { &self.name } else { name }
    }

    /// These options, and those of the further components of a heterogeneous job.
    pub fn each_component(&self) -> impl Iterator<Item = &SlurmJob> {
        [self].into_iter().chain(&self.components)
    }

    /// Describes a limit that it exceeds.
    pub fn fault(&self) -> Option<String> {
        self.own_fault().or_else(|| self.components.iter().find_map(SlurmJob::own_fault))
    }

    fn own_fault(&self) -> Option<String> {
        let texts = [
            ("--job-name", &self.name, ENTRY_MAX),
            ("--comment", &self.comment, ENTRY_MAX),
            ("--wckey", &self.wckey, ENTRY_MAX),
            ("--chdir", &self.work_dir, PATH_MAX),
            ("the command", &self.command, PATH_MAX),
            ("the name of this host", &self.submit_host, ENTRY_MAX),
            ("--input", &self.stdin, PATH_MAX),
            ("--output", &self.stdout, PATH_MAX),
            ("--error", &self.stderr, PATH_MAX),
            ("--constraint", &self.features, ENTRY_MAX),
            ("--gres", &self.gres, ENTRY_MAX),
            ("--licenses", &self.licenses, ENTRY_MAX),
            ("--nodelist", &self.nodelist, ENTRY_MAX),
            ("--exclude", &self.exclude, ENTRY_MAX),
            ("the command line", &self.submit_line, PATH_MAX),
        ];
        if self.options.len() > ENTRIES_MAX {
            return Some(format!("a job may have {ENTRIES_MAX} options"));
        }
        let options = self.options.iter().flat_map(|(name, value)| [name, value]);
        let mut texts = texts.into_iter().chain(options.map(|text| ("an option", text, ENTRY_MAX)));
        let (what, _, most) = texts.find(|(_, text, most)| text.len() > *most || text.contains('\0'))?;
        Some(format!("{what} may have {most} bytes, and no NUL"))
    }
}

/// How a run or a task has ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// It has exited with status 0.
    #[default]
    Completed,
    /// It has another status, has died of a signal, or could not start.
    Failed,
    /// It was deleted.
    Cancelled,
    /// It has reached its time limit.
    Timeout,
    /// It has reached its memory limit.
    OutOfMemory,
    /// Its host was lost or shut down.
    NodeFail,
    /// The run was ended so that the task runs again.
    Requeued,
    /// The run was ended for a job of another QOS. The task runs again if it may be requeued.
    Preempted,
}

impl State {
    /// The state of a run that a limit has ended.
    pub(crate) fn at_limit(limit: &str) -> State {
        match limit {
            "h_rt" | "s_rt" => State::Timeout,
            _ if LIMIT_MEMORY.contains(&limit) => State::OutOfMemory,
            _ => State::Failed,
        }
    }

    /// As in `sacct`.
    pub fn name(self) -> &'static str {
        match self {
            State::Completed => "COMPLETED",
            State::Failed => "FAILED",
            State::Cancelled => "CANCELLED",
            State::Timeout => "TIMEOUT",
            State::OutOfMemory => "OUT_OF_MEMORY",
            State::NodeFail => "NODE_FAIL",
            State::Requeued => "REQUEUED",
            State::Preempted => "PREEMPTED",
        }
    }

    /// As in `squeue`.
    pub fn code(self) -> &'static str {
        match self {
            State::Completed => "CD",
            State::Failed => "F",
            State::Cancelled => "CA",
            State::Timeout => "TO",
            State::OutOfMemory => "OOM",
            State::NodeFail => "NF",
            State::Requeued => "RQ",
            State::Preempted => "PR",
        }
    }
}

/// The processes of a run that get a signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reach {
    /// All that `srun` has started.
    Steps,
    /// Those of one call of `srun`.
    Step(u32),
    /// The script's own process.
    Script,
    /// All of them.
    All,
    /// None of them: the shepherd starts the run's task server, for `srun --jobid`.
    TaskServer,
}

/// A signal of `scancel`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signal {
    /// Its number.
    pub number: i32,
    /// Its recipients.
    pub reach: Reach,
}

/// The signals that were sent to a run. A reader remembers the count, so it delivers each one once.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signals {
    /// How many there have been.
    pub count: u64,
    /// The last ones, oldest first.
    last: Vec<Signal>,
}

impl Signals {
    /// Adds the next one.
    pub fn push(&mut self, signal: Signal) {
        self.count += 1;
        self.last.push(signal);
        self.last.drain(..self.last.len().saturating_sub(SIGNALS_MAX));
    }

    /// Those that follow the first `count`.
    pub fn after(&self, count: u64) -> &[Signal] {
        let new = usize::try_from(self.count.saturating_sub(count)).unwrap_or(usize::MAX);
        &self.last[self.last.len().saturating_sub(new)..]
    }
}

/// What has changed about a run since it was offered. Its hosts get all of it with each change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Amendments {
    /// Those of `scancel`.
    #[serde(skip_serializing_if = "is_default")]
    pub signals: Signals,
    /// Replaces its `h_rt`; 0 means no limit.
    #[serde(skip_serializing_if = "is_default")]
    pub time_limit_s: Option<u64>,
    /// Set with the eviction of a preempted run: the time between its warning and its end.
    #[serde(skip_serializing_if = "is_default")]
    pub preemption_grace_s: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_raw_id_names_one_task() {
        for task in [None, Some(TaskId(0)), Some(TaskId(3)), Some(TaskId(TASK_NUMBER_MAX))] {
            for job in [JobId(1), JobId(12), JobId(4_000_000_000)] {
                assert_eq!(split_raw_id(raw_id(job, task)), (job, task));
            }
        }
        assert_eq!(raw_id(JobId(12), Some(TaskId(3))), 100_001_200_003);
    }

    #[test]
    fn any_name_has_a_valid_form() {
        for name in ["plain name", "a/b:c", "two\nlines", "12", "7.1", "", &"é".repeat(512), &"1".repeat(600)]
        {
            let (clean, job) = (clean_name(name), SlurmJob { name: name.to_owned(), ..SlurmJob::default() });
            assert_eq!((name_fault(&clean), job.full_name(&clean)), (None, name));
            assert_eq!(job.full_name("renamed"), "renamed");
        }
        assert_eq!(clean_name("plain name"), "plain name");
    }

    #[test]
    fn a_reader_gets_each_signal_once() {
        let (mut signals, numbered) = (Signals::default(), |number| Signal { number, reach: Reach::All });
        (1..=20).for_each(|number| signals.push(numbered(number)));
        assert_eq!(signals.after(18), [numbered(19), numbered(20)]);
        assert_eq!((signals.after(20).len(), signals.after(0).len()), (0, SIGNALS_MAX));
    }
}
