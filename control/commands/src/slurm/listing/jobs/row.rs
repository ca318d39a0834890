//! One row of a listing of jobs, and the values that several commands derive from it.

use std::path::Path;

use files::host_list;
use files::names::HostNames;
use plan::accounting::{Details, Entry};
use plan::config::qos::NORMAL;

use plan::slurm::{SlurmJob, State};
use plan::{Job, JobId, NewJob, Ranges, Request, Run, Share, TaskId};
use queue::slurm::{FileNames, default_output, file_name};

use super::{Listing, NO_OPTIONS, Stage, partitions};
use crate::slurm::listing::forms::task_list;

/// One task, or several of one array.
#[derive(Debug, Clone)]
pub(crate) struct JobRow<'a> {
    pub listing: &'a Listing,
    pub id: JobId,
    /// Task numbers; `None` for a job that is no array.
    pub tasks: Option<Ranges>,
    /// Its tasks are written in brackets.
    pub is_group: bool,
    /// Its number in a heterogeneous job.
    pub component: Option<usize>,
    pub state: queue::listing::State,
    /// The state as Slurm has it.
    pub stage: Stage,
    pub reason: &'static str,
    pub name: &'a str,
    pub owner: &'a str,
    pub group: &'a str,
    pub account: Option<&'a str>,
    /// Several for a job that waits for any of them.
    pub partition: String,
    pub hosts: Vec<&'a str>,
    pub cpus: u32,
    pub nodes: u32,
    /// On all its hosts.
    pub gpus: u64,
    /// Bytes, and whether they count for each host and not for each CPU.
    pub memory: Option<(u64, bool)>,
    pub time_limit_s: Option<u64>,
    pub priority: u32,
    pub nice: i32,
    pub restarts: u32,
    /// The number after the `%` of its array; 0 for none.
    pub task_limit: u32,
    pub submitted_s: i64,
    pub started_s: Option<i64>,
    pub ended_s: Option<i64>,
    /// When and where the planner expects it to start. Only [`Listing::forecast`] sets them.
    pub planned_start_s: Option<i64>,
    pub planned_hosts: Vec<String>,
    pub options: &'a SlurmJob,
    /// Set unless the row comes from the accounting.
    pub new: Option<&'a NewJob>,
    /// The same, of its component.
    pub request: Option<&'a Request>,
    /// What it has on each host, if that is known.
    pub shares: &'a [Share],
    /// Set until the task has ended.
    pub job: Option<&'a Job>,
    pub run: Option<&'a Run>,
    pub entry: Option<&'a Entry>,
}

impl<'a> JobRow<'a> {
    /// A row for each of its tasks.
    pub fn each_task(mut self) -> Vec<JobRow<'a>> {
        let Some(tasks) = self.tasks.take() else { return vec![self] };
        let single =
            |task| JobRow { tasks: Some(Ranges::from_iter([task])), is_group: false, ..self.clone() };
        tasks.iter().map(single).collect()
    }

    /// Its only task, unless it is a group or no array.
    pub fn task(&self) -> Option<TaskId> {
        self.tasks.as_ref().filter(|_| !self.is_group)?.first().map(TaskId)
    }

    /// `3`, or `1-9%2` for a group.
    pub fn task_text(&self) -> Option<String> {
        self.tasks.as_ref().map(|tasks| task_list(tasks, if self.is_group { self.task_limit } else { 0 }))
    }

    /// `12`, `12+1`, `12_3` or `12_[1-9%2]`.
    pub fn id_text(&self) -> String {
        match self.task_text() {
            Some(tasks) if self.is_group => format!("{}_[{tasks}]", self.id),
            Some(task) => format!("{}_{task}", self.id),
            None => {
                self.component.map_or_else(|| self.id.to_string(), |number| format!("{}+{number}", self.id))
            }
        }
    }

    pub fn raw_id(&self) -> u64 {
        let of_entry = || self.entry.map(|entry| entry.raw_id(self.task()));
        self.new.map(|new| new.raw_id(self.task())).or_else(of_entry).unwrap_or(self.id.0)
    }

    /// What the accounting has of a Slurm job.
    pub fn details(&self) -> Option<&'a Details> {
        self.entry?.slurm.as_ref()
    }

    /// Whether `sbatch`, `srun` or `salloc` has submitted it.
    pub fn is_slurm(&self) -> bool {
        self.new.is_some_and(|new| new.slurm.is_some()) || self.details().is_some()
    }

    /// See [`Run::run`].
    pub fn run_number(&self) -> Option<u32> {
        self.run.map(|run| run.run).or_else(|| self.details().map(|details| details.run))
    }

    pub fn qos(&self) -> &'a str {
        match (self.run, self.new) {
            (Some(run), _) => run.allocation.qos_name(),
            (None, Some(new)) => self.listing.view.settings.qos_name(new),
            (None, None) => self.details().map_or(NORMAL, Details::qos_name),
        }
    }

    pub fn reservation(&self) -> Option<&'a str> {
        match (self.run, self.new) {
            (Some(run), _) => run.allocation.reservation.as_deref(),
            (None, Some(new)) => self.listing.view.settings.reservation_name(&new.request),
            (None, None) => self.details()?.reservation.as_deref(),
        }
    }

    pub fn uid(&self) -> Option<u32> {
        let known = self.new.map(|new| new.uid).or_else(|| Some(self.entry?.slurm.as_ref()?.uid));
        known.or_else(|| self.listing.number(false, self.owner))
    }

    pub fn gid(&self) -> Option<u32> {
        self.listing.number(true, self.group).or_else(|| self.group.parse().ok())
    }

    pub fn node_list(&self) -> String {
        host_list::compress(&self.hosts)
    }

    /// Whether it has a host that one of the names can mean. Without names, every row has.
    pub fn is_on(&self, hosts: &HostNames) -> bool {
        hosts.iter().next().is_none() || self.hosts.iter().any(|host| hosts.contains(host))
    }

    pub fn is_in(&self, partitions: &[&str]) -> bool {
        partitions.is_empty() || self.partition.split(',').any(|own| partitions.contains(&own))
    }

    pub fn elapsed_s(&self) -> u64 {
        let until_s = self.ended_s.unwrap_or(self.listing.now_s);
        self.started_s.map_or(0, |started_s| until_s.saturating_sub(started_s).max(0).unsigned_abs())
    }

    /// From its submission until its start.
    pub fn waited_s(&self) -> u64 {
        let until_s = self.started_s.or(self.ended_s).unwrap_or(self.listing.now_s);
        until_s.saturating_sub(self.submitted_s).max(0).unsigned_abs()
    }

    /// The time of `--begin`, while it is to come.
    fn begin_s(&self) -> Option<i64> {
        Some(self.job?.new.waits.until_ms? / 1000).filter(|begin_s| *begin_s > self.listing.now_s)
    }

    /// Since when it may start. `None` while a hold or another job keeps it.
    pub fn eligible_s(&self) -> Option<i64> {
        (!self.state.is_kept()).then(|| self.begin_s().unwrap_or(self.submitted_s))
    }

    /// Its start, or the earliest that is known. A task that has ended without running starts at its end.
    pub fn expected_start_s(&self) -> Option<i64> {
        self.started_s.or(self.ended_s).or(self.planned_start_s).or_else(|| self.begin_s())
    }

    /// Its end, or the end of its time limit.
    pub fn expected_end_s(&self) -> Option<i64> {
        self.ended_s
            .or_else(|| self.started_s.or(self.planned_start_s)?.checked_add_unsigned(self.time_limit_s?))
    }

    /// The exit status and the signal.
    pub fn exit(&self) -> (i32, i32) {
        match self.entry {
            // Slurm has this number in the place of the signal.
            Some(entry) if entry.state == State::OutOfMemory => (0, 125),
            Some(entry) => (entry.code, entry.signal),
            None => (0, 0),
        }
    }

    /// Why it has failed or is in error state, in words.
    pub fn remark(&self) -> &'a str {
        let first = TaskId(self.tasks.as_ref().and_then(Ranges::first).unwrap_or(1));
        let error = self.job.and_then(|job| job.errors.get(&first));
        error.or_else(|| Some(&self.entry?.slurm.as_ref()?.reason)).map_or("", String::as_str)
    }

    pub fn dependencies(&self) -> String {
        let waiting = self.job.filter(|_| self.stage == Stage::Pending);
        waiting.map(|job| self.listing.view.queue.open_dependencies(job)).unwrap_or_default()
    }

    pub fn cpus_per_task(&self) -> u32 {
        self.options.cpus_per_task.unwrap_or(1).max(1)
    }

    pub fn task_count(&self) -> u32 {
        let spread = || self.options.tasks_per_node.unwrap_or(1).saturating_mul(self.nodes);
        if *self.options == *NO_OPTIONS { self.cpus } else { self.options.tasks.unwrap_or_else(spread) }
    }

    pub fn min_cpus_per_node(&self) -> u32 {
        let tasks = self.options.tasks_per_node.filter(|_| self.option("overcommit").is_none());
        let least = self.option("mincpus").and_then(|count| count.parse().ok());
        self.cpus_per_task().saturating_mul(tasks.unwrap_or(1)).max(least.unwrap_or(1))
    }

    pub fn is_batch(&self) -> bool {
        self.new.is_none_or(|new| !new.request.interactive)
            && self.details().is_none_or(|details| !details.is_interactive)
    }

    pub fn may_be_requeued(&self) -> bool {
        let asked = |new: &NewJob| {
            new.rerun.unwrap_or_else(|| partitions(&self.listing.view, new).any(|queue| queue.rerun))
        };
        self.run.map_or_else(|| self.new.is_some_and(asked), |run| run.allocation.rerun)
    }

    pub fn sharing(&self) -> &'static str {
        match self.request {
            Some(request) if request.is_exclusive() => "NO",
            Some(request) if request.excludes_other_users => "USER",
            _ => "OK",
        }
    }

    /// Empty for a job of `qsub`, whose directory only its owner may read.
    pub fn work_dir(&self) -> &'a str {
        let changed = self.new.and_then(|new| new.overrides.as_ref()?.cwd.as_deref());
        changed.unwrap_or(&self.options.work_dir)
    }

    /// The paths of its standard input, output and error. They are empty where its directory is.
    pub fn paths(&self) -> [String; 3] {
        let options = self.options;
        let or = |own: &'a str, default: &'a str| if own.is_empty() { default } else { own };
        let stdout = or(&options.stdout, default_output(self.tasks.is_some()));
        let recorded = (or(&options.stdin, "/dev/null"), stdout, or(&options.stderr, stdout));
        let (stdin, stdout, stderr) = self.new.map_or(recorded, queue::slurm::output);
        let names = FileNames {
            id: self.raw_id(),
            job: self.id,
            task: self.task(),
            name: self.name,
            user: self.owner,
            host: self.hosts.first().copied().unwrap_or("%N"),
            step: None,
            node: 0,
            rank: 0,
        };
        [stdin, stdout, stderr].map(|pattern| match options.work_dir.is_empty() || !self.is_batch() {
            true => String::new(),
            false => Path::new(self.work_dir()).join(file_name(pattern, &names)).display().to_string(),
        })
    }
}
