//! An accounting line in Slurm's terms, and the field that a Slurm job adds to it.
//!
//! 1. No text of a user adds a field or a line, and each comes back as it was (`the_texts_of_a_job_come_back_unchanged`).
//! 2. A task of a Slurm job ends in one of Slurm's final states (`a_slurm_job_has_slurms_final_states`).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Category, FIELDS, Line, PREEMPTION};
use crate::allocation::{Share, gpu_kinds};
use crate::config::qos::NORMAL;
use crate::config::resources::{Kind, LIMIT_MEMORY, builtin};
use crate::config::settings::Settings;
use crate::fs_usage::{Finding, FsUsage};
use crate::ids::{JobId, TaskId, TaskRange};
use crate::ranges::Ranges;
use crate::record::{Exit, NewJob, Run, TaskEnd, Verdict, failed};
use crate::request::is_default;
use crate::slurm::{NO_ACCOUNT, SlurmJob, State, raw_id};
use crate::task_numbers::TaskNumbers;

/// The exit status of a process that `qdel` has killed.
const KILLED: i32 = 128 + 9;

/// What the line of a Slurm job has beyond Grid Engine's fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Details {
    pub(super) state: State,
    pub(super) is_final: bool,
    /// The owner.
    pub uid: u32,
    /// The uid that has deleted it.
    #[serde(skip_serializing_if = "is_default")]
    pub cancelled_by: Option<u32>,
    /// The earlier runs of its task.
    #[serde(skip_serializing_if = "is_default")]
    pub restarts: u32,
    /// Its limit of wall-clock time.
    #[serde(skip_serializing_if = "is_default")]
    pub time_limit_s: Option<u64>,
    /// The memory that it has asked for.
    #[serde(skip_serializing_if = "is_default")]
    pub memory_bytes: Option<u64>,
    /// Whether that counts for each host, and not for each slot.
    #[serde(skip_serializing_if = "is_default")]
    pub is_memory_per_host: bool,
    /// The GPUs on all its hosts. For tasks that have no run: the fewest that each would have got.
    #[serde(skip_serializing_if = "is_default")]
    pub gpus: u64,
    /// The same by their type, as far as that is known.
    #[serde(skip_serializing_if = "is_default")]
    pub gpu_kinds: BTreeMap<String, u64>,
    /// See [`Usage::gpu_busy`](crate::Usage::gpu_busy).
    #[serde(skip_serializing_if = "is_default")]
    pub gpu_busy: Option<u8>,
    /// See [`Allocation::billing`](crate::Allocation::billing), rounded.
    #[serde(skip_serializing_if = "is_default")]
    pub billing: Option<u64>,
    /// The memory that was reserved on all its hosts.
    #[serde(skip_serializing_if = "is_default")]
    pub reserved_bytes: u64,
    /// For a heterogeneous job: what each component has had.
    #[serde(skip_serializing_if = "is_default")]
    pub components: Vec<Vec<Share>>,
    /// See [`Run::run`]; 0 for tasks that have no run.
    #[serde(skip_serializing_if = "is_default")]
    pub run: u32,
    /// It comes from `srun` or `salloc`.
    #[serde(skip_serializing_if = "is_default")]
    pub is_interactive: bool,
    /// The memory that it has asked for with each GPU.
    #[serde(skip_serializing_if = "is_default")]
    pub bytes_per_gpu: Option<u64>,
    /// Its QOS. Empty for `normal`.
    #[serde(skip_serializing_if = "is_default")]
    pub qos: String,
    /// Its reservation.
    #[serde(skip_serializing_if = "is_default")]
    pub reservation: Option<String>,
    /// The numbers of the tasks of its array. See [`Entry::raw_id`].
    #[serde(skip_serializing_if = "is_default")]
    pub task_numbers: Option<TaskNumbers>,
    /// The number of tasks of the whole job.
    pub task_count: u64,
    /// The number after the `%` of its array; 0 for none.
    #[serde(skip_serializing_if = "is_default")]
    pub task_limit: u32,
    /// Why it has failed or was ended, in words.
    #[serde(skip_serializing_if = "is_default")]
    pub reason: String,
    /// Its options, with its present name and paths.
    pub job: SlurmJob,
    #[serde(skip_serializing_if = "is_default")]
    hosts: Vec<String>,
    /// The array, and the places of the tasks that share the line.
    #[serde(skip_serializing_if = "is_default")]
    shared_by: Option<(TaskRange, Ranges)>,
}

impl Details {
    /// The name of its QOS.
    pub fn qos_name(&self) -> &str {
        if self.qos.is_empty() { NORMAL } else { &self.qos }
    }

    fn new(new: &NewJob, state: State, gpus: u64) -> Option<Details> {
        let mut job = SlurmJob { name: new.full_name().to_owned(), ..SlurmJob::clone(new.slurm.as_ref()?) };
        if let Some(changed) = &new.overrides {
            let fields = [&mut job.work_dir, &mut job.stdin, &mut job.stdout, &mut job.stderr];
            for (own, path) in
                fields.into_iter().zip([&changed.cwd, &changed.stdin, &changed.stdout, &changed.stderr])
            {
                path.iter().for_each(|path| own.clone_from(path));
            }
        }
        let memory = LIMIT_MEMORY.into_iter().find_map(|name| Some((name, new.request.amount(name)?)));
        Some(Details {
            state,
            is_final: true,
            uid: new.uid,
            time_limit_s: new.request.amount("h_rt").filter(|limit| *limit > 0),
            memory_bytes: memory.map(|(_, bytes)| bytes),
            is_memory_per_host: memory.is_some_and(|(name, _)| new.request.per_host.contains(name)),
            gpus,
            gpu_kinds: new
                .request
                .gpus
                .iter()
                .filter_map(|asked| Some((asked.kind.clone()?, gpus)))
                .collect(),
            is_interactive: new.request.interactive,
            bytes_per_gpu: new.request.gpus.as_ref().and_then(|gpus| gpus.bytes_per_gpu),
            task_numbers: new.task_numbers(),
            task_count: new.task_count(),
            task_limit: new.task_limit,
            job,
            ..Details::default()
        })
    }

    /// `None` for a job of `qsub`.
    pub(super) fn of_run(new: &NewJob, run: &Run, exit: &Exit, verdict: &Verdict) -> Option<Details> {
        let state = match State::of_end(&TaskEnd::new(exit, verdict)) {
            State::Failed if exit.reason.contains(Exit::SHUT_DOWN) => State::NodeFail,
            state => state,
        };
        let shares = &run.allocation.shares;
        let details = Details::new(new, state, run.allocation.gpu_count())?;
        let gpu_kinds = Some(gpu_kinds(shares)).filter(|kinds| !kinds.is_empty());
        Some(Details {
            is_final: *verdict != Verdict::Requeued,
            cancelled_by: run.deleted_by,
            gpu_kinds: gpu_kinds.unwrap_or(details.gpu_kinds.clone()),
            gpu_busy: exit.usage.gpu_busy,
            billing: Some(run.allocation.billing().round() as u64),
            reserved_bytes: shares.iter().map(Share::memory_bytes).sum(),
            components: run.allocation.components.clone(),
            restarts: run.restarts(),
            time_limit_s: run.allocation.duration_s.or(details.time_limit_s),
            run: run.run,
            qos: run.allocation.qos.clone().unwrap_or_default(),
            reservation: run.allocation.reservation.clone(),
            reason: exit.reason.clone(),
            hosts: shares.iter().map(|share| share.host.clone()).collect(),
            ..details
        })
    }

    pub(super) fn of_deletion(
        settings: &Settings,
        new: &NewJob,
        places: Ranges,
        uid: Option<u32>,
    ) -> Option<Details> {
        Some(Details {
            qos: Some(settings.qos_name(new)).filter(|name| *name != NORMAL).unwrap_or_default().to_owned(),
            reservation: settings.reservation_name(&new.request).map(str::to_owned),
            cancelled_by: uid,
            reason: if uid.is_none() { "its dependency can never be met".into() } else { String::new() },
            shared_by: new.array.map(|array| (array, places)),
            ..Details::new(new, State::Cancelled, new.request.least_gpus())?
        })
    }

    /// JSON with `=` for each colon. A `=` of its own can only be in a string, and is escaped there.
    pub(super) fn field(&self) -> Option<String> {
        Some(serde_json::to_string(self).ok()?.replace('=', "\\u003d").replace(':', "="))
    }

    fn parse(field: &str) -> Option<Details> {
        serde_json::from_str(&field.replace('=', ":")).ok()
    }
}

/// The end of a run, or of tasks that have waited.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Entry {
    /// The job.
    pub job: JobId,
    /// Task numbers; `None` for a job that is no array.
    pub tasks: Option<Ranges>,
    /// See [`NewJob::full_name`].
    pub name: String,
    /// The owner's name.
    pub owner: String,
    /// The owner's primary group.
    pub group: String,
    /// See [`NewJob::slurm_account`].
    pub account: Option<String>,
    /// The cluster queue.
    pub queue: String,
    /// Its hosts. The line of a job of `qsub` has only the first.
    pub hosts: Vec<String>,
    /// The slots on all hosts.
    pub slots: u32,
    /// See [`NewJob::priority`].
    pub priority: i32,
    /// Seconds since 1970.
    pub submitted_s: i64,
    /// `None` if it has not begun.
    pub started_s: Option<i64>,
    /// Seconds since 1970.
    pub ended_s: i64,
    /// How it has ended. The line of a job of `qsub` does not distinguish `qdel` from another SIGKILL.
    pub state: State,
    /// False if the task has stayed in the queue.
    pub is_final: bool,
    /// The exit status; 0 after a signal.
    pub code: i32,
    /// The signal that has ended it, or 0.
    pub signal: i32,
    /// User CPU time.
    pub user_s: f64,
    /// System CPU time.
    pub system_s: f64,
    /// The run time.
    pub wallclock_s: f64,
    /// All CPU time.
    pub cpu_s: f64,
    /// The largest resident set of one process.
    pub maxrss_kib: u64,
    /// The peak memory of all processes together.
    pub peak_bytes: u64,
    /// What the mounts have counted.
    pub fs: Option<FsUsage>,
    /// The limit that has ended it, such as `h_cpu`.
    pub ended_by: Option<String>,
    /// See [`Category::resources`].
    pub resources: String,
    /// The GPUs on all its hosts.
    pub gpus: u64,
    /// Set for a Slurm job.
    pub slurm: Option<Details>,
}

/// The verdict that a line of a job of `qsub` implies.
fn verdict_of(code: u32, exit_status: i32) -> Verdict {
    match code {
        failed::SIGNALLED if exit_status == KILLED => Verdict::Deleted,
        0 | failed::SIGNALLED | failed::LIMIT | failed::EPILOG => Verdict::Done,
        failed::NO_STATUS => Verdict::Lost,
        failed::PROLOG | failed::MIGRATING | failed::RESCHEDULE => Verdict::Requeued,
        _ => Verdict::Error(String::new()),
    }
}

impl Entry {
    /// The habits of I/O that have slowed the run. See [`FsUsage::findings`].
    pub fn findings(&self) -> Vec<Finding> {
        let wall_s = self.started_s.map_or(0, |started_s| self.ended_s.abs_diff(started_s));
        self.fs.map(|fs| fs.findings(wall_s, self.slots)).unwrap_or_default()
    }

    /// The amount of a count, or of a built-in limit, that the job has asked for.
    pub fn requested(&self, name: &str) -> Option<u64> {
        let text =
            self.resources.split(',').find_map(|request| request.strip_prefix(name)?.strip_prefix('='))?;
        builtin(name).map_or(Kind::Int, |builtin| builtin.kind).parse(text).ok()?.amount()
    }

    /// See [`NewJob::raw_id`].
    pub fn raw_id(&self, task: Option<TaskId>) -> u64 {
        let own = task.and_then(|task| self.slurm.as_ref()?.task_numbers?.of(task));
        own.unwrap_or_else(|| raw_id(self.job, task))
    }

    /// The task of its array that has a short number. The line need not cover that task.
    pub fn task_of_raw_id(&self, id: u64) -> Option<TaskId> {
        self.slurm.as_ref()?.task_numbers?.task(id)
    }

    /// Reads the line of any job, with or without its newline. `None` for other text.
    pub fn parse(text: &str) -> Option<Entry> {
        let line = Line::parse(text)?;
        let field = |number: usize| line.field(number);
        let amount = |number: usize| line.number(number);
        let (code, exit_status): (u32, i32) = (field(12).parse().ok()?, field(13).parse().ok()?);
        let category = Category::parse(field(40));
        let Category { ended_by: cause, fs, .. } = category;
        let is_preempted = cause == Some(PREEMPTION);
        let end = TaskEnd {
            exit_status,
            failed: code,
            verdict: verdict_of(code, exit_status),
            limit: cause.filter(|_| !is_preempted).map(str::to_owned),
            is_preempted,
        };
        let is_signal = exit_status > 128 && !matches!(code, 0 | failed::EPILOG | failed::NO_STATUS);
        let account = [field(32), field(7)].into_iter().find(|name| !["NONE", NO_ACCOUNT].contains(name));
        let mut entry = Entry {
            job: JobId(field(6).parse().ok()?),
            tasks: line.task().map(|task| Ranges::from_iter([task])),
            name: field(5).to_owned(),
            owner: field(4).to_owned(),
            group: field(3).to_owned(),
            account: account.map(str::to_owned),
            queue: field(1).to_owned(),
            hosts: vec![field(2).to_owned()],
            slots: field(35).parse().ok()?,
            priority: field(8).parse().unwrap_or(0),
            submitted_s: field(9).parse().ok()?,
            started_s: field(10).parse().ok().filter(|started_s| *started_s != 0),
            ended_s: field(11).parse().ok()?,
            state: State::of_end(&end),
            is_final: !matches!(end.verdict, Verdict::Requeued | Verdict::Error(_)),
            code: if is_signal { 0 } else { exit_status },
            signal: if is_signal { exit_status - 128 } else { 0 },
            user_s: amount(15),
            system_s: amount(16),
            wallclock_s: amount(14),
            cpu_s: amount(37),
            maxrss_kib: amount(17) as u64,
            peak_bytes: amount(43) as u64,
            fs,
            ended_by: end.limit,
            resources: category.resources().to_owned(),
            gpus: 0,
            slurm: None,
        };
        entry.gpus = category.gpus.or_else(|| entry.requested("gpu")).unwrap_or(0);
        if let Some(mut details) = Details::parse(field(FIELDS + 1)) {
            (entry.state, entry.is_final) = (details.state, details.is_final);
            (entry.name, entry.hosts) = (details.job.name.clone(), std::mem::take(&mut details.hosts));
            entry.tasks =
                details.shared_by.take().map(|(array, places)| array.numbers(&places)).or(entry.tasks);
            entry.gpus = details.gpus;
            entry.slurm = Some(details);
        }
        Some(entry)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::accounting::{deletion_line, line};
    use crate::planner::testing::Bench;
    use crate::slurm::clean_name;
    use crate::{Command, Record};

    fn submit(bench: &mut Bench, job: SlurmJob, array: Option<TaskRange>) -> JobId {
        let (name, slurm) = (clean_name(&job.name), Some(Box::new(job)));
        bench.submit(NewJob { name, slurm, array, rerun: Some(false), ..bench.job(0, "") })
    }

    /// Runs a new job up to `exit`, with a command on the way.
    fn entry_of(job: SlurmJob, command: Option<fn(JobId) -> Command>, exit: Exit) -> Entry {
        let mut bench = Bench::with_hosts(&[], &[("h", 1)]);
        let id = submit(&mut bench, job, None);
        let key = bench.dispatch()[0];
        command.into_iter().for_each(|command| _ = bench.command(1000, &command(id)).unwrap());
        let record = bench.queue.report_ended(key, "h", exit).unwrap();
        let Record::Ended { exit, verdict, .. } = &record else { panic!("{record:?}") };
        let (job, run) = bench.queue.live(key).unwrap();
        let text = line(&bench.settings, &job.new, (key.task, run), exit, verdict).unwrap();
        assert_eq!((text.split(':').count(), text.lines().count()), (FIELDS + 1, 1));
        let entry = Entry::parse(&text).unwrap();
        bench.apply(record);
        assert_eq!(bench.queue.jobs.is_empty(), entry.is_final);
        entry
    }

    fn exited(exit_status: i32, failed: u32, reason: &str) -> Exit {
        Exit {
            started_ms: Some(5000),
            ended_ms: 9000,
            exit_status,
            failed,
            reason: reason.into(),
            ..Exit::default()
        }
    }

    #[test]
    fn the_texts_of_a_job_come_back_unchanged() {
        let text = "a:b=c|d\ne \\= \\u003d \"é\"";
        let job = SlurmJob { name: text.into(), comment: text.into(), ..SlurmJob::default() };
        let entry = entry_of(job.clone(), None, exited(0, 0, ""));
        assert_eq!(
            (entry.name.as_str(), entry.hosts, entry.slurm.unwrap().job),
            (text, vec!["h".to_owned()], job)
        );
    }

    #[test]
    fn a_slurm_job_has_slurms_final_states() {
        let delete: fn(JobId) -> Command = |job| Command::Delete { job, tasks: None, force: false };
        let requeue: fn(JobId) -> Command = |job| Command::Reschedule { job, tasks: None, force: true };
        for (command, exit, expected) in [
            (None, exited(0, 0, ""), "COMPLETED 0:0"),
            (None, exited(99, 0, ""), "FAILED 99:0"),
            (None, exited(100, 0, ""), "FAILED 100:0"),
            (None, exited(137, 0, ""), "FAILED 137:0"),
            (None, exited(137, failed::SIGNALLED, ""), "FAILED 0:9"),
            (None, exited(1, failed::OUTPUT, "can't open it"), "FAILED 1:0"),
            (None, Exit { started_ms: None, ..exited(1, failed::BEFORE_JOB, "no such user") }, "FAILED 1:0"),
            (None, exited(143, failed::LIMIT, &Exit::exceeded("h_rt", "60 s")), "TIMEOUT 0:15"),
            (None, exited(1, 0, &Exit::exceeded("h_vmem", "9 bytes")), "OUT_OF_MEMORY 1:0"),
            (None, exited(143, failed::SIGNALLED, Exit::SHUT_DOWN), "NODE_FAIL 0:15"),
            (None, Exit::lost(None, 0, String::new()), "NODE_FAIL 255:0"),
            (Some(delete), exited(143, failed::SIGNALLED, ""), "CANCELLED 0:15"),
            (Some(requeue), exited(0, 0, ""), "REQUEUED 0:0"),
        ] {
            let entry = entry_of(SlurmJob::default(), command, exit);
            assert_eq!(format!("{} {}:{}", entry.state.name(), entry.code, entry.signal), expected);
            assert_eq!(entry.is_final, entry.state != State::Requeued);
        }
    }

    #[test]
    fn a_preempted_job_waits_again_unless_it_may_not() {
        let exited = Exit { started_ms: Some(0), ..Exit::default() };
        let evicted = Exit { exit_status: 143, failed: failed::RESCHEDULE, ..exited.clone() };
        let users = "[[qos]]\nname = 'high'\npreempt = ['low']\n[[qos]]\nname = 'low'";
        for (asks, rerun, exit, verdict, state) in [
            ("--qos=low", true, evicted.clone(), Verdict::Requeued, State::Preempted),
            ("--qos=low", true, exited.clone(), Verdict::Requeued, State::Preempted),
            ("--qos=low", false, evicted.clone(), Verdict::Deleted, State::Preempted),
            ("qos=low", true, evicted.clone(), Verdict::Requeued, State::Preempted),
            ("qos=low", false, evicted.clone(), Verdict::Deleted, State::Preempted),
            ("qos=low", true, exited, Verdict::Done, State::Completed),
        ] {
            let mut bench = Bench::with_hosts(&[("users.toml", users)], &[("a", 1)]);
            bench.submit(NewJob { rerun: Some(rerun), ..bench.job(0, asks) });
            let key = bench.dispatch()[0];
            bench.ask(1, "qos=high");
            bench.dispatch();
            let Some(Record::Ended { exit, verdict: found, .. }) = bench.queue.report_ended(key, "a", exit)
            else {
                panic!()
            };
            let (job, run) = bench.queue.live(key).unwrap();
            let text = line(&bench.settings, &job.new, (key.task, run), &exit, &found).unwrap();
            let entry = Entry::parse(&text).unwrap();
            assert_eq!(
                (&found, entry.state, entry.is_final),
                (&verdict, state, verdict != Verdict::Requeued)
            );
            assert!(entry.slurm.is_none_or(|details| details.qos_name() == "low"));
        }
    }

    #[test]
    fn tasks_that_are_deleted_while_they_wait_share_a_line() {
        let mut bench = Bench::with_hosts(&[], &[("h", 1)]);
        let (own, other) =
            (submit(&mut bench, SlurmJob::default(), TaskRange::new(0, 6, 2)), bench.ask(0, ""));
        bench.dispatch();
        let line_of =
            |job| deletion_line(&bench.settings, &bench.queue.jobs[&job], (None, false), Some(7), 9000);
        let entry = Entry::parse(&line_of(own).unwrap()).unwrap();
        assert_eq!((entry.tasks, entry.started_s), (Some(Ranges::from_iter([2, 4, 6])), None));
        assert_eq!((entry.state, entry.slurm.unwrap().cancelled_by), (State::Cancelled, Some(7)));
        assert_eq!(line_of(other), None);
    }
}
