//! The fields of `sacct` and `sstat`.

use plan::slurm::State;

use crate::slurm::listing::forms::{cpu_time, long_duration, moment};
use crate::slurm::listing::jobs::{JobRow, Stage};
use crate::slurm::listing::steps::{StepRow, derived_exit};
use crate::slurm::listing::table::Cell;

/// A row of a job, or of one of its steps.
pub(crate) struct Line<'a> {
    row: &'a JobRow<'a>,
    /// All steps, in the row of a job.
    steps: &'a [StepRow<'a>],
    step: Option<&'a StepRow<'a>>,
    /// The step again, if its usage is shown.
    measured: Option<&'a StepRow<'a>>,
}

/// One column that `-o` can name.
#[derive(Clone, Copy)]
pub(crate) struct Field {
    pub name: &'static str,
    /// Negative for a column that is justified to the left.
    pub width: isize,
    pub cell: fn(&Line<'_>) -> Cell,
}

const fn field(name: &'static str, width: isize, cell: fn(&Line<'_>) -> Cell) -> Field {
    Field { name, width, cell }
}

/// A field for which Brickyard records nothing. Tools ask for all of Slurm's.
const fn blank(name: &'static str, width: isize) -> Field {
    field(name, width, |_| Cell::default())
}

impl<'a> Line<'a> {
    pub fn of_job(row: &'a JobRow<'a>, steps: &'a [StepRow<'a>]) -> Line<'a> {
        Line { row, steps, step: None, measured: None }
    }

    pub fn of_step(step: &'a StepRow<'a>, shows_usage: bool) -> Line<'a> {
        Line { row: step.job, steps: &[], step: Some(step), measured: shows_usage.then_some(step) }
    }

    /// A value that a step leaves empty.
    fn job_only(&self, text: impl Into<String>) -> Cell {
        if self.step.is_some() { Cell::default() } else { Cell::typed(text) }
    }

    /// A measurement. As in Slurm, only a step has it.
    fn usage(&self, text: fn(&StepRow<'_>) -> Option<String>) -> Cell {
        Cell::typed(self.measured.and_then(text).unwrap_or_default())
    }

    /// The least or the most of a task, where only the sum is known.
    fn of_only_task(&self, text: fn(&StepRow<'_>) -> Option<String>) -> Cell {
        if self.step.is_some_and(|step| step.tasks == 1) { self.usage(text) } else { Cell::default() }
    }

    fn id(&self, id: String) -> Cell {
        Cell::text(match self.step {
            Some(step) => format!("{id}.{}", step.suffix()),
            None => id,
        })
    }

    fn state(&self) -> Cell {
        let by = self.row.details().and_then(|details| details.cancelled_by);
        Cell::text(match (self.step, self.row.stage, by) {
            (Some(step), ..) => step.stage.name().to_owned(),
            (None, Stage::Completing, _) => Stage::Running.name().to_owned(),
            (None, Stage::Ended(State::Cancelled), Some(uid)) => format!("CANCELLED by {uid}"),
            (None, stage, _) => stage.name().to_owned(),
        })
    }

    fn exit_code(&self) -> Cell {
        let (code, signal) = match self.step {
            Some(step) => (step.code, step.signal),
            None if self.row.stage.is_imposed() => (0, 0),
            None => self.row.exit(),
        };
        Cell::text(format!("{code}:{signal}"))
    }

    fn cpu(&self, seconds: fn(f64, f64) -> f64) -> Cell {
        let of_step = |step: &StepRow<'_>| seconds(step.usage.user_ms as f64, step.usage.system_ms as f64);
        let ms = match self.step {
            Some(_) => self.measured.map_or(0.0, of_step),
            None => self.row.entry.map_or(0.0, |entry| seconds(entry.user_s, entry.system_s) * 1e3),
        };
        Cell::text(cpu_time(ms as u64))
    }

    fn allocated(&self) -> Cell {
        let units = self.row.listing.units;
        Cell::text(match self.step {
            Some(step) => step.resources.in_accounting(units, false),
            None if self.row.hosts.is_empty() => String::new(),
            None => self.row.resources().in_accounting(units, true),
        })
    }

    fn cpus(&self) -> u32 {
        self.step.map_or(self.row.cpus, |step| step.resources.cpus)
    }

    fn nodes(&self) -> u32 {
        self.step.map_or(self.row.nodes, |step| step.resources.nodes)
    }

    fn node_list(&self) -> Cell {
        Cell::typed(match self.step {
            Some(step) => step.node_list(),
            None if self.row.hosts.is_empty() => "None assigned".into(),
            None => self.row.node_list(),
        })
    }

    fn elapsed_s(&self) -> u64 {
        self.step.map_or_else(|| self.row.elapsed_s(), StepRow::elapsed_s)
    }

    /// A time of a job, for which a step has its start.
    fn time(&self, of_job: Option<i64>, missing: &str) -> Cell {
        Cell::text(moment(self.step.map(|step| step.started_s).or(of_job), missing))
    }

    fn cpu_seconds(&self, seconds: u64) -> u64 {
        seconds.saturating_mul(self.cpus().into())
    }
}

fn number(value: Option<u32>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

fn mean(step: &StepRow<'_>, sum: u64) -> u64 {
    sum / u64::from(step.tasks.max(1))
}

fn mean_cpu(step: &StepRow<'_>) -> Option<String> {
    Some(long_duration(mean(step, step.cpu_ms()) / 1000))
}

fn mean_io(step: &StepRow<'_>, bytes: u64) -> Option<String> {
    step.knows_io().then(|| step.job.listing.units.disk(mean(step, bytes)))
}

/// The usage of all tasks, divided by `count`.
fn usage_in(step: &StepRow<'_>, count: u32) -> Option<String> {
    let count = u64::from(count.max(1));
    let cpu = long_duration(step.cpu_ms() / count / 1000);
    let read =
        if step.knows_io() { format!("fs/disk={},", step.usage.read_bytes / count) } else { String::new() };
    Some(format!("cpu={cpu},{read}mem={}", step.job.listing.units.kib(step.usage.total_rss_bytes / count)))
}

fn usage_out(step: &StepRow<'_>, count: u32) -> Option<String> {
    step.knows_io().then(|| format!("fs/disk={}", step.usage.written_bytes / u64::from(count.max(1))))
}

/// The fields of Slurm 22.05, in its order.
pub(crate) const ALL: &[Field] = &[
    field("Account", 10, |line| Cell::typed(line.row.account.unwrap_or_default())),
    blank("AdminComment", 15),
    field("AllocCPUS", 10, |line| Cell::number(line.cpus())),
    field("AllocNodes", 10, |line| Cell::number(if line.row.hosts.is_empty() { 0 } else { line.nodes() })),
    field("AllocTRES", 10, |line| line.allocated()),
    blank("AssocID", 7),
    field("AveCPU", 10, |line| line.usage(mean_cpu)),
    blank("AveCPUFreq", 10),
    field("AveDiskRead", 14, |line| line.usage(|step| mean_io(step, step.usage.read_bytes))),
    field("AveDiskWrite", 14, |line| line.usage(|step| mean_io(step, step.usage.written_bytes))),
    blank("AvePages", 10),
    field("AveRSS", 10, |line| {
        line.usage(|step| Some(step.job.listing.units.kib(mean(step, step.usage.total_rss_bytes))))
    }),
    blank("AveVMSize", 10),
    blank("BlockID", 16),
    field("Cluster", 10, |line| Cell::text(line.row.listing.view.settings.cluster_name())),
    field("Comment", 14, |line| line.job_only(&line.row.options.comment)),
    field("Constraints", 19, |line| line.job_only(&line.row.options.features)),
    blank("ConsumedEnergy", 14),
    blank("ConsumedEnergyRaw", 17),
    blank("Container", 19),
    field("CPUTime", 10, |line| Cell::text(long_duration(line.cpu_seconds(line.elapsed_s())))),
    field("CPUTimeRAW", 10, |line| Cell::number(line.cpu_seconds(line.elapsed_s()))),
    blank("DBIndex", -10),
    field("DerivedExitCode", 15, |line| line.job_only(derived_exit(line.steps))),
    field("Elapsed", 10, |line| Cell::text(long_duration(line.elapsed_s()))),
    field("ElapsedRaw", 10, |line| Cell::number(line.elapsed_s())),
    field("Eligible", 19, |line| line.time(line.row.eligible_s(), "Unknown")),
    field("End", 19, |line| {
        Cell::text(moment(line.step.map_or(line.row.ended_s, |step| step.ended_s), "Unknown"))
    }),
    field("ExitCode", 8, |line| line.exit_code()),
    blank("Flags", 19),
    field("GID", 6, |line| line.job_only(number(line.row.gid()))),
    field("Group", 9, |line| line.job_only(line.row.group)),
    field("JobID", -12, |line| line.id(line.row.id_text())),
    field("JobIDRaw", -12, |line| line.id(line.row.raw_id().to_string())),
    field("JobName", 10, |line| Cell::typed(line.step.map_or(line.row.name, |step| step.name.as_str()))),
    blank("Layout", 9),
    field("MaxDiskRead", 12, |line| line.of_only_task(|step| mean_io(step, step.usage.read_bytes))),
    blank("MaxDiskReadNode", 15),
    blank("MaxDiskReadTask", 15),
    field("MaxDiskWrite", 12, |line| line.of_only_task(|step| mean_io(step, step.usage.written_bytes))),
    blank("MaxDiskWriteNode", 16),
    blank("MaxDiskWriteTask", 16),
    blank("MaxPages", 8),
    blank("MaxPagesNode", 12),
    blank("MaxPagesTask", 14),
    field("MaxRSS", 10, |line| line.usage(|step| Some(step.job.listing.units.kib(step.usage.max_rss_bytes)))),
    field("MaxRSSNode", 10, |line| line.usage(|step| Some(step.usage.max_rss_host.clone()))),
    field("MaxRSSTask", 10, |line| line.usage(|step| Some(step.usage.max_rss_task.to_string()))),
    blank("MaxVMSize", 10),
    blank("MaxVMSizeNode", 14),
    blank("MaxVMSizeTask", 14),
    blank("McsLabel", 12),
    field("MinCPU", 10, |line| line.of_only_task(mean_cpu)),
    blank("MinCPUNode", 10),
    blank("MinCPUTask", 10),
    field("NCPUS", 10, |line| Cell::number(line.cpus())),
    field("NNodes", 8, |line| Cell::number(line.nodes())),
    field("NodeList", 15, |line| line.node_list()),
    field("NTasks", 8, |line| Cell::text(number(line.step.map(|step| step.tasks)))),
    field("Partition", 10, |line| line.job_only(&line.row.partition)),
    field("Priority", 10, |line| line.job_only(line.row.priority.to_string())),
    field("QOS", 10, |line| line.job_only(line.row.qos())),
    blank("QOSRAW", 6),
    field("Reason", 22, |line| {
        line.job_only(if line.row.ended_s.is_some() { "None" } else { line.row.reason })
    }),
    blank("ReqCPUFreq", 10),
    blank("ReqCPUFreqGov", 13),
    blank("ReqCPUFreqMax", 13),
    blank("ReqCPUFreqMin", 13),
    field("ReqCPUS", 8, |line| Cell::number(line.cpus())),
    field("ReqMem", 10, |line| {
        line.job_only(
            line.row.total_memory_bytes().map(|bytes| line.row.listing.units.mib(bytes)).unwrap_or_default(),
        )
    }),
    field("ReqNodes", 8, |line| Cell::number(line.nodes())),
    field("ReqTRES", 10, |line| {
        line.job_only(line.row.resources().in_accounting(line.row.listing.units, true))
    }),
    field("Reservation", 20, |line| line.job_only(line.row.reservation().unwrap_or_default())),
    blank("ReservationId", 8),
    field("Reserved", 10, |line| line.job_only(long_duration(line.row.waited_s()))),
    field("ResvCPU", 10, |line| line.job_only(long_duration(line.cpu_seconds(line.row.waited_s())))),
    field("ResvCPURAW", 10, |line| line.job_only(line.cpu_seconds(line.row.waited_s()).to_string())),
    field("Start", 19, |line| {
        line.time(line.row.started_s, if line.row.ended_s.is_some() { "None" } else { "Unknown" })
    }),
    field("State", 10, |line| line.state()),
    field("Submit", 19, |line| line.time(Some(line.row.submitted_s), "")),
    field("SubmitLine", 20, |line| line.job_only(&line.row.options.submit_line)),
    blank("Suspended", 10),
    field("SystemComment", 15, |line| line.job_only(line.row.remark())),
    field("SystemCPU", 10, |line| line.cpu(|_, system| system)),
    field("Timelimit", 10, |line| {
        line.job_only(line.row.time_limit_s.map_or("UNLIMITED".into(), long_duration))
    }),
    field("TimelimitRaw", 10, |line| {
        line.job_only(
            line.row.time_limit_s.map_or("UNLIMITED".into(), |limit| limit.div_ceil(60).to_string()),
        )
    }),
    field("TotalCPU", 10, |line| line.cpu(|user, system| user + system)),
    field("TRESUsageInAve", 14, |line| line.usage(|step| usage_in(step, step.tasks))),
    field("TRESUsageInMax", 14, |line| line.of_only_task(|step| usage_in(step, 1))),
    blank("TRESUsageInMaxNode", 18),
    blank("TRESUsageInMaxTask", 18),
    blank("TRESUsageInMin", 14),
    blank("TRESUsageInMinNode", 18),
    blank("TRESUsageInMinTask", 18),
    field("TRESUsageInTot", 14, |line| line.usage(|step| usage_in(step, 1))),
    field("TRESUsageOutAve", 15, |line| line.usage(|step| usage_out(step, step.tasks))),
    field("TRESUsageOutMax", 15, |line| line.of_only_task(|step| usage_out(step, 1))),
    blank("TRESUsageOutMaxNode", 19),
    blank("TRESUsageOutMaxTask", 19),
    blank("TRESUsageOutMin", 15),
    blank("TRESUsageOutMinNode", 19),
    blank("TRESUsageOutMinTask", 19),
    field("TRESUsageOutTot", 15, |line| line.usage(|step| usage_out(step, 1))),
    field("UID", 6, |line| line.job_only(number(line.row.uid()))),
    field("User", 9, |line| line.job_only(line.row.owner)),
    field("UserCPU", 10, |line| line.cpu(|user, _| user)),
    field("WCKey", 10, |line| line.job_only(&line.row.options.wckey)),
    blank("WCKeyID", 10),
    field("WorkDir", 20, |line| line.job_only(line.row.work_dir())),
];
