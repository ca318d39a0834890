//! The fields of `squeue`.

use files::host_list;
use plan::slurm::State;

use crate::slurm::listing::forms::{NULL, moment, or_null, short_duration};
use crate::slurm::listing::jobs::{JobRow, Stage};
use crate::slurm::listing::table::{Cell, Field, NO_LETTER};

pub(super) const NOT_AVAILABLE: &str = "N/A";
/// The fields that need the planner's forecast.
pub(super) const OF_FORECAST: [&str; 5] = ["Reason", "ReasonList", "StartTime", "EndTime", "SchedNodes"];

fn given(text: &str) -> Cell {
    Cell::typed(or_null(text))
}

pub(super) fn time(seconds: Option<i64>) -> Cell {
    Cell::ordered(seconds.unwrap_or(i64::MAX), moment(seconds, NOT_AVAILABLE))
}

pub(super) fn duration(seconds: Option<u64>) -> Cell {
    Cell::ordered(seconds.unwrap_or(u64::MAX), seconds.map_or_else(|| "UNLIMITED".into(), short_duration))
}

pub(super) fn id(number: Option<u32>) -> Cell {
    Cell::ordered(number.unwrap_or(u32::MAX), number.map_or_else(|| NOT_AVAILABLE.into(), |n| n.to_string()))
}

/// A text that sorts by job and then by task.
fn by_task(row: &JobRow<'_>, text: String) -> Cell {
    let task = row.tasks.as_ref().and_then(|tasks| tasks.first()).unwrap_or(0);
    Cell::ordered((i128::from(row.id.0) << 32) + i128::from(task), text)
}

fn hosts_or_reason(row: &JobRow<'_>) -> Cell {
    match row.stage {
        Stage::Pending | Stage::Ended(State::Failed | State::Timeout | State::OutOfMemory) => {
            Cell::typed(format!("({})", row.reason))
        }
        _ => Cell::text(row.node_list()),
    }
}

fn if_any(text: Option<String>) -> Cell {
    Cell::typed(text.unwrap_or_else(|| NOT_AVAILABLE.into()))
}

fn per_node(row: &JobRow<'_>) -> Cell {
    if_any(row.resources_per_node())
}

fn allocated(row: &JobRow<'_>) -> Cell {
    Cell::text(row.resources().in_queue(row.listing.units, true))
}

/// Every field. Those of features that Brickyard lacks have the value of a job that does not use the feature.
pub(super) fn all<'a>() -> Vec<Field<JobRow<'a>>> {
    let field = Field::<JobRow<'a>>::new;
    vec![
        field('i', "JobArrayID", "JOBID", |row| by_task(row, row.id_text())),
        field('A', "JobID", "JOBID", |row| by_task(row, row.raw_id().to_string())),
        field('F', "ArrayJobID", "ARRAY_JOB_ID", |row| Cell::number(row.id.0)),
        field('K', "ArrayTaskID", "ARRAY_TASK_ID", |row| {
            by_task(row, row.task_text().unwrap_or_else(|| NOT_AVAILABLE.into()))
        }),
        field('j', "Name", "NAME", |row| Cell::typed(row.name)),
        field(NO_LETTER, "HetJobID", "HET_JOB_ID", |row| if_any(row.component.map(|_| row.id.to_string()))),
        field(NO_LETTER, "HetJobOffset", "HET_JOB_OFFSET", |row| {
            if_any(row.component.map(|number| number.to_string()))
        }),
        field('k', "Comment", "COMMENT", |row| given(&row.options.comment)),
        field('w', "WCKey", "WCKEY", |row| given(&row.options.wckey)),
        field('u', "UserName", "USER", |row| Cell::typed(row.owner)),
        field('U', "UserID", "UID", |row| id(row.uid())),
        field('g', "GroupName", "GROUP", |row| Cell::typed(row.group)),
        field('G', "GroupID", "GROUP", |row| id(row.gid())),
        field('a', "Account", "ACCOUNT", |row| given(row.account.unwrap_or_default())),
        field('P', "Partition", "PARTITION", |row| Cell::text(row.partition.as_str())),
        field('q', "QOS", "QOS", |row| Cell::text(row.qos())),
        field(NO_LETTER, "Cluster", "CLUSTER", |row| Cell::text(row.listing.view.settings.cluster_name())),
        field('t', "StateCompact", "ST", |row| Cell::text(row.stage.code())),
        field('T', "State", "STATE", |row| Cell::text(row.stage.name())),
        field('r', "Reason", "REASON", |row| Cell::typed(row.reason)),
        field('R', "ReasonList", "NODELIST(REASON)", hosts_or_reason),
        field(NO_LETTER, "system_comment", "SYSTEM_COMMENT", |row| given(row.remark())),
        field('E', "Dependency", "DEPENDENCY", |row| Cell::text(or_null(&row.dependencies()))),
        field('Q', "PriorityLong", "PRIORITY", |row| Cell::number(row.priority)),
        field('p', "Priority", "PRIORITY", |row| {
            Cell::ordered(row.priority, format!("{:.14}", f64::from(row.priority) / f64::from(u32::MAX)))
        }),
        field('y', "Nice", "NICE", |row| Cell::number(row.nice)),
        field('V', "SubmitTime", "SUBMIT_TIME", |row| time(Some(row.submitted_s))),
        field(NO_LETTER, "EligibleTime", "ELIGIBLE_TIME", |row| time(row.eligible_s())),
        field(NO_LETTER, "AccrueTime", "ACCRUE_TIME", |row| time(row.eligible_s())),
        field('S', "StartTime", "START_TIME", |row| time(row.expected_start_s())),
        field('e', "EndTime", "END_TIME", |row| time(row.expected_end_s())),
        field(NO_LETTER, "PendingTime", "PENDING_TIME", |row| Cell::number(row.waited_s())),
        field('M', "TimeUsed", "TIME", |row| duration(Some(row.elapsed_s()))),
        field('l', "TimeLimit", "TIME_LIMIT", |row| duration(row.time_limit_s)),
        field('L', "TimeLeft", "TIME_LEFT", |row| {
            duration(row.time_limit_s.map(|limit| limit.saturating_sub(row.elapsed_s())))
        }),
        field('N', "NodeList", "NODELIST", |row| Cell::text(row.node_list())),
        field('B', "BatchHost", "EXEC_HOST", |row| Cell::text(row.hosts.first().copied().unwrap_or("n/a"))),
        field('n', "ReqNodes", "REQ_NODES", |row| Cell::typed(row.options.nodelist.as_str())),
        field('x', "ExcNodes", "EXC_NODES", |row| Cell::typed(row.options.exclude.as_str())),
        field(NO_LETTER, "AllocNodes", "ALLOC_NODES", |row| given(&row.options.submit_host)),
        field('D', "NumNodes", "NODES", |row| Cell::number(row.nodes)),
        field(NO_LETTER, "MaxNodes", "MAX_NODES", |row| Cell::number(row.nodes)),
        field('C', "NumCPUs", "CPUS", |row| Cell::number(row.cpus)),
        field(NO_LETTER, "MaxCPUs", "MAX_CPUS", |row| Cell::number(row.cpus)),
        field('c', "MinCpus", "MIN_CPUS", |row| Cell::number(row.min_cpus_per_node())),
        field(NO_LETTER, "NumTasks", "TASKS", |row| Cell::number(row.task_count())),
        field(NO_LETTER, "cpus-per-task", "CPUS_PER_TASK", |row| Cell::number(row.cpus_per_task())),
        field(NO_LETTER, "NTPerNode", "NTASKS_PER_NODE", |row| {
            Cell::number(row.options.tasks_per_node.unwrap_or(0))
        }),
        field('m', "MinMemory", "MIN_MEMORY", |row| {
            Cell::ordered(row.memory.map_or(0, |(bytes, _)| bytes), row.min_memory())
        }),
        field(NO_LETTER, "tres-alloc", "TRES_ALLOC", allocated),
        field(NO_LETTER, "tres", "TRES_ALLOC", allocated),
        field('b', "tres-per-node", "TRES_PER_NODE", per_node),
        field(NO_LETTER, "gres", "TRES_PER_NODE", per_node),
        field('f', "Feature", "FEATURES", |row| given(&row.options.features)),
        field('W', "Licenses", "LICENSES", |row| given(&row.options.licenses)),
        field('h', "OverSubscribe", "OVER_SUBSCRIBE", |row| Cell::text(row.sharing())),
        field('o', "Command", "COMMAND", |row| given(&row.options.command)),
        field('Z', "WorkDir", "WORK_DIR", |row| given(row.work_dir())),
        field(NO_LETTER, "STDIN", "STDIN", |row| given(&row.paths()[0])),
        field(NO_LETTER, "STDOUT", "STDOUT", |row| given(&row.paths()[1])),
        field(NO_LETTER, "STDERR", "STDERR", |row| given(&row.paths()[2])),
        field(NO_LETTER, "BatchFlag", "BATCH_FLAG", |row| Cell::number(row.is_batch())),
        field(NO_LETTER, "Requeue", "REQUEUE", |row| Cell::number(row.may_be_requeued())),
        field(NO_LETTER, "RestartCnt", "RESTART_COUNT", |row| Cell::number(row.restarts)),
        // As `wait` returns it.
        field(NO_LETTER, "exit_code", "EXIT_CODE", |row| {
            Cell::number(i64::from(row.exit().0) * 256 + i64::from(row.exit().1))
        }),
        field('d', "MinTmpDisk", "MIN_TMP_DISK", |row| {
            Cell::ordered(row.tmp_bytes(), row.listing.units.mib(row.tmp_bytes()))
        }),
        field('H', "Sockets", "SOCKETS_PER_NODE", |row| Cell::typed(&row.topology()[0])),
        field('I', "Cores", "CORES_PER_SOCKET", |row| Cell::typed(&row.topology()[1])),
        field('J', "Threads", "THREADS_PER_CORE", |row| Cell::typed(&row.topology()[2])),
        field('z', "SCT", "S:C:T", |row| Cell::text(row.topology().join(":"))),
        field(NO_LETTER, "NTPerSocket", "NTASKS_PER_SOCKET", |row| if_any(row.option("ntasks-per-socket"))),
        field(NO_LETTER, "NTPerCore", "NTASKS_PER_CORE", |row| if_any(row.option("ntasks-per-core"))),
        field('O', "Contiguous", "CONTIGUOUS", |_| Cell::text("0")),
        field('v', "Reservation", "RESERVATION", |row| given(row.reservation().unwrap_or_default())),
        field('X', "CoreSpec", "CORE_SPEC", |_| Cell::text(NOT_AVAILABLE)),
        field('Y', "SchedNodes", "SCHEDNODES", |row| {
            Cell::text(or_null(&host_list::compress(&row.planned_hosts)))
        }),
        field(NO_LETTER, "admin_comment", "ADMIN_COMMENT", |_| Cell::text(NULL)),
        field(NO_LETTER, "Deadline", "DEADLINE", |_| Cell::text(NOT_AVAILABLE)),
        field(NO_LETTER, "MinTime", "TIME_MIN", |_| Cell::text("0:00")),
        field(NO_LETTER, "tres-per-job", "TRES_PER_JOB", |row| if_any(row.gpu_option("gpus"))),
        field(NO_LETTER, "tres-per-task", "TRES_PER_TASK", |row| if_any(row.gpu_option("gpus-per-task"))),
        field(NO_LETTER, "tres-per-socket", "TRES_PER_SOCKET", |row| {
            if_any(row.gpu_option("gpus-per-socket"))
        }),
        field(NO_LETTER, "cpus-per-tres", "CPUS_PER_TRES", |row| if_any(row.gpu_option("cpus-per-gpu"))),
        field(NO_LETTER, "mem-per-tres", "MEM_PER_TRES", |row| if_any(row.memory_per_gpu())),
    ]
}
