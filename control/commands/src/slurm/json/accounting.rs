//! The jobs and steps of `sacct`.

use serde_json::{Value, json};

use super::{exit_code, joined, limit, number, time};
use crate::slurm::listing::jobs::{JobRow, Resources, Stage};
use crate::slurm::listing::steps::StepRow;

/// The numbers that Slurm gives to the first types of resources. The others have the site's own.
const TYPES: [&str; 5] = ["cpu", "mem", "energy", "node", "billing"];
const FIRST_OF_SITE: usize = 1001;

fn amount(kind: &str, name: &str, count: u64) -> Value {
    let id = TYPES.iter().position(|known| *known == kind).map_or(FIRST_OF_SITE, |place| place + 1);
    json!({ "type": kind, "name": name, "id": id, "count": count })
}

fn tres(resources: &Resources) -> Vec<Value> {
    let plain = [
        ("cpu", "", resources.cpus.into()),
        ("mem", "", resources.memory_bytes.unwrap_or(0) >> 20),
        ("node", "", resources.nodes.into()),
        ("billing", "", resources.billing),
        ("gres", "gpu", resources.gpus),
    ];
    let typed =
        resources.gpu_kinds.iter().map(|(kind, count)| amount("gres", &format!("gpu:{kind}"), *count));
    plain
        .into_iter()
        .filter(|(.., count)| *count > 0)
        .map(|(kind, name, count)| amount(kind, name, count))
        .chain(typed)
        .collect()
}

fn cpu_times(user_ms: u64, system_ms: u64) -> Value {
    let split = |ms: u64| json!({ "seconds": ms / 1000, "microseconds": ms % 1000 * 1000 });
    json!({ "user": split(user_ms), "system": split(system_ms), "total": split(user_ms + system_ms) })
}

fn step(step: &StepRow<'_>) -> Value {
    let usage = &step.usage;
    let times = json!({ "elapsed": step.elapsed_s(), "start": time(Some(step.started_s)), "end": time(step.ended_s) });
    json!({
        "step": { "id": step.id_text(), "name": step.name },
        "state": [step.stage.name()],
        "exit_code": exit_code((step.code, step.signal), step.ended_s.is_some()),
        "time": joined([times, cpu_times(usage.user_ms, usage.system_ms)]),
        "nodes": { "count": step.hosts.len(), "range": step.node_list(), "list": step.hosts },
        "tasks": { "count": step.tasks },
        "tres": {
            "allocated": tres(&step.resources),
            // Slurm has what a step has used under this name.
            "requested": {
                "max": [amount("mem", "", usage.max_rss_bytes)],
                "total": [amount("cpu", "", step.cpu_ms()), amount("mem", "", usage.total_rss_bytes)],
            },
        },
    })
}

fn times(row: &JobRow<'_>) -> Value {
    let [user_ms, system_ms] = row
        .entry
        .map_or([0; 2], |entry| [entry.user_s, entry.system_s].map(|seconds| (seconds * 1e3) as u64));
    let moments = json!({
        "submission": row.submitted_s,
        "eligible": row.eligible_s().unwrap_or(0),
        "start": row.started_s.unwrap_or(0),
        "end": row.ended_s.unwrap_or(0),
        "elapsed": row.elapsed_s(),
        "limit": limit(row.time_limit_s),
    });
    joined([moments, cpu_times(user_ms, system_ms)])
}

pub(crate) fn job(row: &JobRow<'_>, steps: &[StepRow<'_>]) -> Value {
    let resources = tres(&row.resources());
    let stage = if row.stage == Stage::Completing { Stage::Running } else { row.stage };
    let memory = |for_host: bool| {
        number(row.memory.filter(|(_, is_per_host)| *is_per_host == for_host).map(|(bytes, _)| bytes >> 20))
    };
    let identity = json!({
        "job_id": row.raw_id(),
        "name": row.name,
        "cluster": row.listing.view.settings.cluster_name(),
        "array": {
            "job_id": if row.tasks.is_some() { row.id.0 } else { 0 },
            "task_id": number(row.task().map(|task| task.0)),
            "task": row.task_text().filter(|_| row.is_group).unwrap_or_default(),
        },
        "het": { "job_id": row.component.map_or(0, |_| row.id.0), "job_offset": number(row.component) },
        "user": row.owner,
        "group": row.group,
        "account": row.account.unwrap_or_default(),
        "partition": row.partition,
        "qos": row.qos(),
        "reservation": { "name": row.reservation().unwrap_or_default() },
        "comment": { "job": row.options.comment, "system": row.remark() },
        "wckey": { "wckey": row.options.wckey },
        "submit_line": row.options.submit_line,
        "working_directory": row.work_dir(),
    });
    let outcome = json!({
        "state": { "current": [stage.name()], "reason": if row.ended_s.is_some() { "None" } else { row.reason } },
        "exit_code": exit_code(if stage.is_imposed() { (0, 0) } else { row.exit() }, row.ended_s.is_some()),
        "priority": number(Some(row.priority)),
        "constraints": row.options.features,
        "required": { "CPUs": row.cpus, "memory_per_cpu": memory(false), "memory_per_node": memory(true) },
        "nodes": if row.hosts.is_empty() { "None assigned".into() } else { row.node_list() },
        "allocation_nodes": row.hosts.len(),
        "tres": { "requested": resources, "allocated": if row.hosts.is_empty() { &[] } else { &resources[..] } },
        "time": times(row),
        "steps": Vec::from_iter(steps.iter().map(step)),
    });
    joined([identity, outcome])
}
