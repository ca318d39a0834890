//! The jobs and steps of `squeue` and `scontrol`.

use files::host_list;
use plan::Share;
use serde_json::{Value, json};

use super::{exit_code, joined, limit, number, time};
use crate::slurm::listing::forms::Units;
use crate::slurm::listing::jobs::{JobRow, Stage};
use crate::slurm::listing::steps::StepRow;

fn identity(row: &JobRow<'_>) -> Value {
    json!({
        "job_id": row.raw_id(),
        "name": row.name,
        "cluster": row.listing.view.settings.cluster_name(),
        "array_job_id": number(Some(if row.tasks.is_some() { row.id.0 } else { 0 })),
        "array_task_id": number(row.task().map(|task| task.0)),
        "array_task_string": row.task_text().filter(|_| row.is_group).unwrap_or_default(),
        "array_max_tasks": number(Some(row.task_limit)),
        "het_job_id": number(Some(row.component.map_or(0, |_| row.id.0))),
        "het_job_offset": number(Some(row.component.unwrap_or(0))),
        "user_id": row.uid(),
        "user_name": row.owner,
        "group_id": row.gid(),
        "group_name": row.group,
        "account": row.account.unwrap_or_default(),
        "partition": row.partition,
        "qos": row.qos(),
        "resv_name": row.reservation().unwrap_or_default(),
        "comment": row.options.comment,
        "wckey": row.options.wckey,
    })
}

fn progress(row: &JobRow<'_>) -> Value {
    let states = match row.stage {
        Stage::Completing => vec![Stage::Running.name(), row.stage.name()],
        stage => vec![stage.name()],
    };
    json!({
        "job_state": states,
        "state_reason": row.reason,
        "state_description": row.remark(),
        "hold": row.state.is_held(),
        "dependency": row.dependencies(),
        "priority": number(Some(row.priority)),
        "nice": row.nice,
        "requeue": row.may_be_requeued(),
        "restart_cnt": row.restarts,
        "exit_code": exit_code(row.exit(), row.ended_s.is_some()),
        "submit_time": time(Some(row.submitted_s)),
        "eligible_time": time(row.eligible_s()),
        "accrue_time": time(row.eligible_s()),
        "start_time": time(row.expected_start_s()),
        "end_time": time(row.expected_end_s()),
        "time_limit": limit(row.time_limit_s),
    })
}

fn request(row: &JobRow<'_>) -> Value {
    let memory = |for_host: bool| {
        number(row.memory.filter(|(_, is_per_host)| *is_per_host == for_host).map(|(bytes, _)| bytes >> 20))
    };
    let [stdin, stdout, stderr] = row.paths();
    json!({
        "batch_flag": row.is_batch(),
        "command": row.options.command,
        "current_working_directory": row.work_dir(),
        "allocating_node": row.options.submit_host,
        "standard_input": stdin,
        "standard_output": stdout,
        "standard_error": stderr,
        "cpus": number(Some(row.cpus)),
        "node_count": number(Some(row.nodes)),
        "tasks": number(Some(row.task_count())),
        "cpus_per_task": number(Some(row.cpus_per_task())),
        "tasks_per_node": number(Some(row.options.tasks_per_node.unwrap_or(0))),
        "minimum_cpus_per_node": number(Some(row.min_cpus_per_node())),
        "memory_per_cpu": memory(false),
        "memory_per_node": memory(true),
        "memory_per_tres": row.memory_per_gpu().unwrap_or_default(),
        "features": row.options.features,
        "licenses": row.options.licenses,
        "required_nodes": row.options.nodelist,
        "excluded_nodes": row.options.exclude,
    })
}

fn allocation(row: &JobRow<'_>) -> Value {
    let tres = row.resources().in_queue(Units::Fitting, true);
    // Slurm 24.05 writes a slash where 22.05 has a colon.
    let gres = |text: Option<String>| text.unwrap_or_default().replace("gres:", "gres/");
    let on_host = |(index, share): (usize, &Share)| {
        let mib = share.memory_bytes() >> 20;
        json!({
            "index": index,
            "name": share.host,
            "cpus": { "count": share.cpu_count(), "used": share.cpu_count() },
            "memory": { "used": mib, "allocated": mib },
        })
    };
    let mut nodes = json!({ "count": row.nodes, "list": row.node_list() });
    if !row.shares.is_empty() {
        nodes["allocation"] = row.shares.iter().enumerate().map(on_host).collect();
    }
    json!({
        "nodes": row.node_list(),
        "batch_host": row.hosts.first().copied().unwrap_or_default(),
        "scheduled_nodes": host_list::compress(&row.planned_hosts),
        "job_resources": if row.hosts.is_empty() { json!({}) } else { json!({ "cpus": row.cpus, "nodes": nodes }) },
        "tres_req_str": tres,
        "tres_alloc_str": if row.hosts.is_empty() { "" } else { tres.as_str() },
        "tres_per_job": gres(row.gpu_option("gpus")),
        "tres_per_node": gres(row.resources_per_node()),
        "tres_per_task": gres(row.gpu_option("gpus-per-task")),
    })
}

pub(crate) fn job(row: &JobRow<'_>) -> Value {
    joined([identity(row), progress(row), request(row), allocation(row)])
}

pub(crate) fn step(step: &StepRow<'_>) -> Value {
    json!({
        "id": step.id_text(),
        "name": step.name,
        "user": step.job.owner,
        "partition": step.job.partition,
        "state": [step.stage.name()],
        "nodes": step.node_list(),
        "number_cpus": step.resources.cpus,
        "number_tasks": step.tasks,
        "start_time": time(Some(step.started_s)),
        "time_limit": limit(step.time_limit_s),
        "tres": { "allocation": step.resources.in_queue(Units::Fitting, false) },
    })
}
