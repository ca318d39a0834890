//! The fields of `squeue --steps`.

use super::fields::{NOT_AVAILABLE, duration, id, time};
use crate::slurm::listing::forms::NULL;
use crate::slurm::listing::steps::StepRow;
use crate::slurm::listing::table::{Cell, Field, NO_LETTER};

/// It sorts by job, task and step, with `batch` last.
fn step_id(step: &StepRow<'_>) -> Cell {
    let task = step.job.task().map_or(0, |task| task.0);
    let of_task = (i128::from(step.job.id.0) << 32) + i128::from(task);
    Cell::ordered((of_task << 32) + i128::from(step.number.unwrap_or(u32::MAX)), step.id_text())
}

fn gpus(count: u64) -> Cell {
    Cell::ordered(count, if count == 0 { NOT_AVAILABLE.into() } else { format!("gres:gpu:{count}") })
}

fn per_node(step: &StepRow<'_>) -> Cell {
    gpus(step.resources.gpus / u64::from(step.resources.nodes.max(1)))
}

/// Every field.
pub(super) fn all<'a>() -> Vec<Field<StepRow<'a>>> {
    let field = Field::<StepRow<'a>>::new;
    vec![
        field('i', "StepID", "STEPID", step_id),
        field(NO_LETTER, "JobID", "JOB_ID", |step| Cell::number(step.job.raw_id())),
        field(NO_LETTER, "ArrayJobID", "ARRAY_JOB_ID", |step| Cell::number(step.job.id.0)),
        field(NO_LETTER, "ArrayTaskID", "ARRAY_TASK_ID", |step| {
            step.job.task().map_or_else(|| Cell::text(NOT_AVAILABLE), |task| Cell::number(task.0))
        }),
        field('j', "StepName", "NAME", |step| Cell::typed(step.name.as_str())),
        field(NO_LETTER, "StepState", "STATE", |step| Cell::text(step.stage.name())),
        field('u', "UserName", "USER", |step| Cell::typed(step.job.owner)),
        field('U', "UserID", "UID", |step| id(step.job.uid())),
        field('P', "Partition", "PARTITION", |step| Cell::text(step.job.partition.as_str())),
        field(NO_LETTER, "Cluster", "CLUSTER", |step| {
            Cell::text(step.job.listing.view.settings.cluster_name())
        }),
        field('S', "StartTime", "START_TIME", |step| time(Some(step.started_s))),
        field('M', "TimeUsed", "TIME", |step| duration(Some(step.elapsed_s()))),
        field('l', "TimeLimit", "TIME_LIMIT", |step| duration(step.time_limit_s)),
        field('N', "Nodes", "NODELIST", |step| Cell::typed(step.node_list())),
        field('A', "NumTasks", "TASKS", |step| Cell::number(step.tasks)),
        field(NO_LETTER, "NumCPUs", "NUM_CPUS", |step| Cell::number(step.resources.cpus)),
        field('b', "tres-per-node", "TRES_PER_NODE", per_node),
        field(NO_LETTER, "gres", "TRES_PER_NODE", per_node),
        field(NO_LETTER, "tres-per-step", "TRES_PER_STEP", |step| gpus(step.resources.gpus)),
        field(NO_LETTER, "Network", "NETWORK", |_| Cell::text(NULL)),
        field(NO_LETTER, "ResvPorts", "RESERVED_PORTS", |_| Cell::text(NULL)),
    ]
}
