//! The fields of `sacct`.

use plan::slurm::{CLUSTER, QOS, State};

use crate::slurm::listing::forms::{cpu_time, long_duration, moment};
use crate::slurm::listing::jobs::{JobRow, Stage};
use crate::slurm::listing::table::Cell;

/// The name of a job's only step. It stands for all processes of the job, also for those of `srun`.
pub(super) const STEP: &str = "batch";

/// A row of a job, or of its step.
pub(super) struct Line<'a> {
    pub row: &'a JobRow<'a>,
    pub is_step: bool,
}

/// One column that `-o` can name.
#[derive(Clone, Copy)]
pub(super) struct Field {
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

impl Line<'_> {
    /// A value that the step leaves empty.
    fn of_job(&self, text: impl Into<String>) -> Cell {
        if self.is_step { Cell::default() } else { Cell::typed(text) }
    }

    fn id(&self, id: String) -> Cell {
        Cell::text(if self.is_step { format!("{id}.{STEP}") } else { id })
    }

    fn state(&self) -> Cell {
        let row = self.row;
        let by = row.entry.and_then(|entry| entry.slurm.as_ref()?.cancelled_by);
        Cell::text(match (row.stage, by) {
            (Stage::Completing, _) => Stage::Running.name().to_owned(),
            (Stage::Ended(State::OutOfMemory), _) => row.stage.name().to_owned(),
            (Stage::Ended(state), _) if self.is_step && (row.exit().1 != 0 || is_imposed(state)) => {
                State::Cancelled.name().to_owned()
            }
            (Stage::Ended(State::Cancelled), Some(uid)) => format!("CANCELLED by {uid}"),
            (stage, _) => stage.name().to_owned(),
        })
    }

    fn exit_code(&self) -> Cell {
        let (code, signal) = match self.row.stage {
            Stage::Ended(state) if is_imposed(state) && !self.is_step => (0, 0),
            _ => self.row.exit(),
        };
        Cell::text(format!("{code}:{signal}"))
    }

    fn cpu(&self, seconds: fn(f64, f64) -> f64) -> Cell {
        Cell::text(cpu_time(self.row.entry.map_or(0.0, |entry| seconds(entry.user_s, entry.system_s))))
    }

    /// The peak of the resident memory of all its processes. As in Slurm, only the step has it.
    fn memory(&self) -> Cell {
        let entry = self.row.entry.filter(|_| self.is_step);
        let bytes = entry.map(|entry| entry.peak_bytes.max(entry.maxrss_kib.saturating_mul(1024)));
        Cell::text(bytes.map(|bytes| self.row.listing.units.kib(bytes)).unwrap_or_default())
    }

    fn resources(&self) -> String {
        let mut resources = self.row.resources();
        resources.sort();
        resources.join(",")
    }

    fn allocated(&self) -> bool {
        !self.row.hosts.is_empty()
    }

    fn cpu_seconds(&self, seconds: u64) -> u64 {
        seconds.saturating_mul(self.row.cpus.into())
    }
}

/// Whether the scheduler has ended the run. Only the step then shows the signal.
fn is_imposed(state: State) -> bool {
    matches!(state, State::Cancelled | State::Timeout | State::Requeued | State::NodeFail)
}

fn number(value: Option<u32>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

fn start(line: &Line<'_>) -> Cell {
    let missing = if line.row.ended_s.is_some() { "None" } else { "Unknown" };
    Cell::text(moment(line.row.started_s, missing))
}

/// The fields of Slurm 22.05, in its order.
pub(super) const ALL: &[Field] = &[
    field("Account", 10, |line| Cell::typed(line.row.account.unwrap_or_default())),
    blank("AdminComment", 15),
    field("AllocCPUS", 10, |line| Cell::number(line.row.cpus)),
    field("AllocNodes", 10, |line| Cell::number(line.row.hosts.len() as u64)),
    field("AllocTRES", 10, |line| {
        Cell::text(if line.allocated() { line.resources() } else { String::new() })
    }),
    blank("AssocID", 7),
    blank("AveCPU", 10),
    blank("AveCPUFreq", 10),
    blank("AveDiskRead", 14),
    blank("AveDiskWrite", 14),
    blank("AvePages", 10),
    field("AveRSS", 10, |line| line.memory()),
    blank("AveVMSize", 10),
    blank("BlockID", 16),
    field("Cluster", 10, |_| Cell::text(CLUSTER)),
    field("Comment", 14, |line| line.of_job(&line.row.options.comment)),
    field("Constraints", 19, |line| line.of_job(&line.row.options.features)),
    blank("ConsumedEnergy", 14),
    blank("ConsumedEnergyRaw", 17),
    blank("Container", 19),
    field("CPUTime", 10, |line| Cell::text(long_duration(line.cpu_seconds(line.row.elapsed_s())))),
    field("CPUTimeRAW", 10, |line| Cell::number(line.cpu_seconds(line.row.elapsed_s()))),
    blank("DBIndex", -10),
    blank("DerivedExitCode", 15),
    field("Elapsed", 10, |line| Cell::text(long_duration(line.row.elapsed_s()))),
    field("ElapsedRaw", 10, |line| Cell::number(line.row.elapsed_s())),
    field("Eligible", 19, |line| Cell::text(moment(line.row.eligible_s(), "Unknown"))),
    field("End", 19, |line| Cell::text(moment(line.row.ended_s, "Unknown"))),
    field("ExitCode", 8, |line| line.exit_code()),
    blank("Flags", 19),
    field("GID", 6, |line| line.of_job(number(line.row.gid()))),
    field("Group", 9, |line| line.of_job(line.row.group)),
    field("JobID", -12, |line| line.id(line.row.id_text())),
    field("JobIDRaw", -12, |line| line.id(line.row.raw_id().to_string())),
    field("JobName", 10, |line| Cell::typed(if line.is_step { STEP } else { line.row.name })),
    blank("Layout", 9),
    blank("MaxDiskRead", 12),
    blank("MaxDiskReadNode", 15),
    blank("MaxDiskReadTask", 15),
    blank("MaxDiskWrite", 12),
    blank("MaxDiskWriteNode", 16),
    blank("MaxDiskWriteTask", 16),
    blank("MaxPages", 8),
    blank("MaxPagesNode", 12),
    blank("MaxPagesTask", 14),
    field("MaxRSS", 10, |line| line.memory()),
    blank("MaxRSSNode", 10),
    blank("MaxRSSTask", 10),
    blank("MaxVMSize", 10),
    blank("MaxVMSizeNode", 14),
    blank("MaxVMSizeTask", 14),
    blank("McsLabel", 12),
    blank("MinCPU", 10),
    blank("MinCPUNode", 10),
    blank("MinCPUTask", 10),
    field("NCPUS", 10, |line| Cell::number(line.row.cpus)),
    field("NNodes", 8, |line| Cell::number(line.row.nodes)),
    field("NodeList", 15, |line| {
        Cell::text(if line.allocated() { line.row.node_list() } else { "None assigned".into() })
    }),
    field("NTasks", 8, |line| Cell::text(number(line.is_step.then(|| line.row.task_count())))),
    field("Partition", 10, |line| line.of_job(&line.row.partition)),
    field("Priority", 10, |line| line.of_job(line.row.priority.to_string())),
    field("QOS", 10, |line| line.of_job(QOS)),
    blank("QOSRAW", 6),
    field("Reason", 22, |line| {
        line.of_job(if line.row.ended_s.is_some() { "None" } else { line.row.reason })
    }),
    blank("ReqCPUFreq", 10),
    blank("ReqCPUFreqGov", 13),
    blank("ReqCPUFreqMax", 13),
    blank("ReqCPUFreqMin", 13),
    field("ReqCPUS", 8, |line| Cell::number(line.row.cpus)),
    field("ReqMem", 10, |line| line.of_job(line.row.total_memory().unwrap_or_default())),
    field("ReqNodes", 8, |line| Cell::number(line.row.nodes)),
    field("ReqTRES", 10, |line| Cell::text(if line.is_step { String::new() } else { line.resources() })),
    blank("Reservation", 20),
    blank("ReservationId", 8),
    field("Reserved", 10, |line| line.of_job(long_duration(line.row.waited_s()))),
    field("ResvCPU", 10, |line| line.of_job(long_duration(line.cpu_seconds(line.row.waited_s())))),
    field("ResvCPURAW", 10, |line| line.of_job(line.cpu_seconds(line.row.waited_s()).to_string())),
    field("Start", 19, start),
    field("State", 10, |line| line.state()),
    field("Submit", 19, |line| Cell::text(moment(Some(line.row.submitted_s), ""))),
    blank("SubmitLine", 20),
    blank("Suspended", 10),
    field("SystemComment", 15, |line| line.of_job(line.row.remark())),
    field("SystemCPU", 10, |line| line.cpu(|_, system| system)),
    field("Timelimit", 10, |line| {
        line.of_job(line.row.time_limit_s.map_or("UNLIMITED".into(), long_duration))
    }),
    field("TimelimitRaw", 10, |line| {
        line.of_job(line.row.time_limit_s.map_or("UNLIMITED".into(), |limit| limit.div_ceil(60).to_string()))
    }),
    field("TotalCPU", 10, |line| line.cpu(|user, system| user + system)),
    blank("TRESUsageInAve", 14),
    blank("TRESUsageInMax", 14),
    blank("TRESUsageInMaxNode", 18),
    blank("TRESUsageInMaxTask", 18),
    blank("TRESUsageInMin", 14),
    blank("TRESUsageInMinNode", 18),
    blank("TRESUsageInMinTask", 18),
    blank("TRESUsageInTot", 14),
    blank("TRESUsageOutAve", 15),
    blank("TRESUsageOutMax", 15),
    blank("TRESUsageOutMaxNode", 19),
    blank("TRESUsageOutMaxTask", 19),
    blank("TRESUsageOutMin", 15),
    blank("TRESUsageOutMinNode", 19),
    blank("TRESUsageOutMinTask", 19),
    blank("TRESUsageOutTot", 15),
    field("UID", 6, |line| line.of_job(number(line.row.uid()))),
    field("User", 9, |line| line.of_job(line.row.owner)),
    field("UserCPU", 10, |line| line.cpu(|user, _| user)),
    field("WCKey", 10, |line| line.of_job(&line.row.options.wckey)),
    blank("WCKeyID", 10),
    field("WorkDir", 20, |line| line.of_job(line.row.work_dir())),
];
