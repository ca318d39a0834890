//! `scontrol show`: nodes, partitions and the configuration as records of `KEY=VALUE` words.
//!
//! 1. No text of a user adds a line or a key (`a_users_text_adds_no_key`).

use std::io::Write;

use files::clock::now_ms;
use files::host_list;
use plan::config::ARRAY_TASKS_MAX;
use plan::slurm::{KILL_WAIT_S, MIN_JOB_AGE_S};
use queue::masters;
use queue::view::View;

use crate::job::view;
use crate::slurm::listing::forms::{long_duration, moment, or_null};
use crate::slurm::listing::nodes::{self, Node, offered_tres, used_tres};
use crate::slurm::listing::table::Cell;
use crate::slurm::submit::default_partition;
use crate::slurm::{VERSION, json};
use crate::{Failure, Output, find};

/// The lines of one record.
pub(super) type Record = Vec<String>;

/// A user's text as a value. It is [`or_null`], and no word in it looks like a key.
pub(super) fn typed(text: &str) -> String {
    let (text, mut value) =
        (Cell::typed(or_null(text)).guarded(|char| char != ' ' && char.is_whitespace()), String::new());
    for (place, word) in text.split(' ').enumerate() {
        let is_key = word.starts_with(|char: char| char.is_ascii_uppercase()) && word.contains('=');
        value.extend((place > 0).then_some(if is_key { '_' } else { ' ' }));
        value += word;
    }
    value
}

/// The options that change how records are printed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Style {
    pub is_one_line: bool,
    pub has_details: bool,
    pub is_quiet: bool,
    pub is_json: bool,
}

impl Style {
    pub fn write(self, out: &mut Output, record: &[String]) -> Result<(), Failure> {
        Ok(if self.is_one_line {
            writeln!(out, "{}", record.join(" "))
        } else {
            writeln!(out, "{}\n", record.join("\n   "))
        }?)
    }

    /// Says that there is no record. Slurm prints this on standard output.
    pub fn remark(self, out: &mut Output, text: &str) -> Result<(), Failure> {
        match self {
            Style { is_quiet: true, .. } => Ok(()),
            Style { is_json: true, .. } => Err(Failure::new(text)),
            _ => Ok(writeln!(out, "{text}")?),
        }
    }

    pub fn not_found(self, out: &mut Output, kind: &str, name: &str) -> Result<(), Failure> {
        self.remark(out, &format!("{kind} {name} not found"))?;
        Err(Failure::silent(1))
    }
}

pub(super) fn limit(seconds: Option<u64>) -> String {
    seconds.map_or_else(|| "UNLIMITED".into(), long_duration)
}

fn node_record(view: &View, node: &Node, style: Style) -> Record {
    let Node { name, cpus, used_cpus, status, state, .. } = node;
    let ((sockets, cores, threads), features) = (node.topology(), or_null(&node.features));
    let arch = or_null(node.architecture());
    let address = node.address();
    let [all, used, free] =
        [node.memory_bytes, node.used_memory_bytes, status.mem_available_bytes].map(|bytes| bytes >> 20);
    let partitions: Vec<&str> =
        node.partitions.keys().map(|place| view.settings.queues[*place].name.as_str()).collect();
    let tmp_mib = status.hardware.tmp_bytes >> 20;
    let mut lines = vec![
        format!("NodeName={name} Arch={arch} CoresPerSocket={cores}"),
        format!("CPUAlloc={used_cpus} CPUEfctv={cpus} CPUTot={cpus} CPULoad={:.2}", status.load_avg),
        format!("AvailableFeatures={features}"),
        format!("ActiveFeatures={features}"),
        format!("Gres={}", or_null(&node.gres_text(false))),
    ];
    lines.extend(style.has_details.then(|| format!("GresUsed={}", or_null(&node.gres_text(true)))));
    lines.extend([
        format!("NodeAddr={address} NodeHostName={name}"),
        format!("RealMemory={all} AllocMem={used} FreeMem={free} Sockets={sockets} Boards=1"),
        format!("State={} ThreadsPerCore={threads} TmpDisk={tmp_mib} Weight=1", state.complete()),
        format!("Partitions={}", partitions.join(",")),
        format!("CfgTRES={}", offered_tres(&[node], &view.settings.policy.billing, false)),
        format!("AllocTRES={}", used_tres(node)),
    ]);
    lines.extend(state.cause.as_ref().map(|cause| match cause.by.as_str() {
        "" => format!("Reason={}", typed(&cause.reason)),
        by => format!("Reason={} [{by}@{}]", typed(&cause.reason), moment(Some(cause.at_ms / 1000), "")),
    }));
    lines
}

/// Shows the nodes of a host list, or all.
pub(super) fn nodes(out: &mut Output, style: Style, list: Option<&str>) -> Result<(), Failure> {
    let (names, view) = (host_list::expand_all(list)?, view::load(find::layout()?)?);
    let nodes = nodes::load(&view)?;
    let mut meant = Vec::from_iter(nodes.iter().filter(|_| names.is_empty()));
    let mut missing = None;
    for name in &names {
        match nodes::find(&nodes, name)? {
            Some(node) => meant.push(node),
            None => {
                missing = Some(name);
                break;
            }
        }
    }
    if style.is_json {
        json::write(
            out,
            &view.settings,
            "nodes",
            meant.iter().map(|node| Ok(json::nodes::node(&view, node))),
        )?;
    } else {
        meant.iter().try_for_each(|node| style.write(out, &node_record(&view, node, style)))?;
    }
    missing.map_or(Ok(()), |name| style.not_found(out, "Node", name))
}

/// Shows one reservation as JSON, or all that are not over.
pub(super) fn reservations(out: &mut Output, name: Option<&str>) -> Result<(), Failure> {
    let view = view::load(find::layout()?)?;
    let nodes = nodes::load(&view)?;
    let meant = view
        .settings
        .reservations
        .iter()
        .filter(|own| own.end.ms > now_ms() && name.is_none_or(|name| own.name == name));
    json::write(
        out,
        &view.settings,
        "reservations",
        meant.map(|booking| Ok(json::nodes::reservation(&view, booking, &nodes))),
    )
}

fn partition_record(view: &View, place: usize, is_default: bool, nodes: &[Node]) -> Record {
    let queue = &view.settings.queues[place];
    let own: Vec<&Node> = nodes.iter().filter(|node| node.partitions.contains_key(&place)).collect();
    let (count, cpus) = (own.len(), own.iter().map(|node| u64::from(node.cpus)).sum::<u64>());
    let or_all = |list: &[String]| if list.is_empty() { "ALL".to_owned() } else { list.join(",") };
    let mut access =
        format!("AllowGroups={} AllowAccounts={}", or_all(&queue.user_lists), or_all(&queue.projects));
    access.extend(
        (!queue.xprojects.is_empty()).then(|| format!(" DenyAccounts={}", queue.xprojects.join(","))),
    );
    let state = if nodes::is_down(view, queue) { "DOWN" } else { "UP" };
    vec![
        format!("PartitionName={}", queue.name),
        format!("{access} AllowQos=ALL"),
        format!("AllocNodes=ALL Default={} QoS=N/A", if is_default { "YES" } else { "NO" }),
        "DefaultTime=NONE DisableRootJobs=NO ExclusiveUser=NO GraceTime=0 Hidden=NO".into(),
        format!(
            "MaxNodes=UNLIMITED MaxTime={} MinNodes=0 LLN=NO MaxCPUsPerNode=UNLIMITED",
            limit(nodes::time_limit_s(queue))
        ),
        format!("Nodes={}", or_null(&host_list::compress(own.iter().map(|node| &node.name)))),
        "PriorityJobFactor=1 PriorityTier=1 RootOnly=NO ReqResv=NO OverSubscribe=NO".into(),
        format!("OverTimeLimit=NONE PreemptMode={}", nodes::preempt_mode(&view.settings)),
        format!("State={state} TotalCPUs={cpus} TotalNodes={count} SelectTypeParameters=NONE"),
        "DefMemPerNode=UNLIMITED MaxMemPerNode=UNLIMITED".into(),
        format!("TRES={}", offered_tres(&own, view.settings.policy.billing_in(&queue.name), true)),
    ]
}

/// Shows one partition, or all.
pub(super) fn partitions(out: &mut Output, style: Style, name: Option<&str>) -> Result<(), Failure> {
    let view = view::load(find::layout()?)?;
    let (nodes, queues) = (nodes::load(&view)?, &view.settings.queues);
    if let Some(name) = name.filter(|name| queues.iter().all(|queue| queue.name != *name)) {
        return style.not_found(out, "Partition", name);
    }
    let mut meant = queues.iter().enumerate().filter(|(_, queue)| name.is_none_or(|name| queue.name == name));
    if style.is_json {
        return json::write(
            out,
            &view.settings,
            "partitions",
            meant.map(|(place, _)| Ok(json::nodes::partition(&view, place, &nodes))),
        );
    }
    let default = default_partition(&view.layout, &view.settings);
    meant.try_for_each(|(place, _)| {
        style.write(out, &partition_record(&view, place, place == default, &nodes))
    })
}

/// Prints whether a master is active, and returns that.
pub(super) fn ping(out: &mut Output) -> Result<bool, Failure> {
    let active = masters::status(find::layout()?.root())?.active;
    let (host, state) =
        active.as_ref().map_or(("(null)", "DOWN"), |active| (active.process.host.as_str(), "UP"));
    writeln!(out, "Slurmctld(primary) at {host} is {state}")?;
    Ok(active.is_some())
}

/// Shows those of Slurm's settings that have a meaning here, or only one of them.
pub(super) fn config(out: &mut Output, style: Style, name: Option<&str>) -> Result<(), Failure> {
    let settings = view::settings(&find::layout()?)?;
    let counted =
        settings.resources.values().filter(|resource| resource.per.is_some() && resource.total.is_none());
    let gres: Vec<&str> = counted.map(|resource| resource.name.as_str()).collect();
    let preempt_mode = nodes::preempt_mode(&settings);
    let values = [
        // Tools conclude from this that `sacct` works.
        ("AccountingStorageType", "accounting_storage/slurmdbd".to_owned()),
        ("ClusterName", settings.cluster_name().to_owned()),
        ("DefMemPerNode", "UNLIMITED".to_owned()),
        ("GresTypes", or_null(&gres.join(",")).to_owned()),
        ("KillWait", format!("{KILL_WAIT_S} sec")),
        ("MaxArraySize", ARRAY_TASKS_MAX.to_string()),
        ("MaxMemPerNode", "UNLIMITED".to_owned()),
        ("MinJobAge", format!("{MIN_JOB_AGE_S} sec")),
        ("MpiDefault", "pmi2,pmix".to_owned()),
        ("PreemptMode", preempt_mode.to_owned()),
        ("PreemptType", if preempt_mode == "OFF" { "preempt/none" } else { "preempt/qos" }.to_owned()),
        ("SchedulerType", "sched/backfill".to_owned()),
        ("SelectType", "select/cons_tres".to_owned()),
        ("SelectTypeParameters", "CR_CPU_MEMORY".to_owned()),
        ("SLURM_VERSION", VERSION.trim_start_matches("slurm ").to_owned()),
        (
            "TaskPlugin",
            if settings.policy.bind_cores { "task/affinity,task/cgroup" } else { "task/none" }.to_owned(),
        ),
    ];
    if let Some(name) = name {
        return match values.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)) {
            Some((key, value)) => Ok(writeln!(out, "{key:<23} = {value}")?),
            None => style.not_found(out, "Parameter", name),
        };
    }
    writeln!(out, "Configuration data as of {}", moment(Some(now_ms() / 1000), ""))?;
    values.iter().try_for_each(|(key, value)| writeln!(out, "{key:<23} = {value}"))?;
    writeln!(out)?;
    ping(out).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_users_text_adds_no_key() {
        assert_eq!(typed("/bin/a b --x=1"), "/bin/a b --x=1");
        assert_eq!(typed("x JobState=FAILED\nJobId=7\u{a0}A=1"), "x_JobState=FAILED_JobId=7_A=1");
        assert_eq!(typed(""), "(null)");
    }
}
