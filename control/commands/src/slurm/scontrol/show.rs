//! `scontrol show`: jobs, nodes, partitions and the configuration as records of `KEY=VALUE` words.
//!
//! 1. No text of a user adds a line or a key (`a_users_text_adds_no_key`).

use std::io::Write;

use files::clock::now_ms;
use files::host_list;
use plan::config::ARRAY_TASKS_MAX;
use plan::slurm::{CLUSTER, KILL_WAIT_S, MIN_JOB_AGE_S, QOS};
use queue::accounting::Wanted;
use queue::masters;
use queue::view::View;

use crate::slurm::VERSION;
use crate::slurm::listing::forms::{Units, long_duration, moment, or_null};
use crate::slurm::listing::jobs::{JobRow, Listing, Selection};
use crate::slurm::listing::nodes::{self, Node};
use crate::slurm::listing::table::Cell;
use crate::slurm::squeue::unknown_job;
use crate::slurm::submit::default_partition;
use crate::{Failure, Output, find, view};

/// The lines of one record.
type Record = Vec<String>;

/// A user's text as a value. It is [`or_null`], and no word in it looks like a key.
fn typed(text: &str) -> String {
    let (text, mut value) =
        (Cell::typed(or_null(text)).guarded(|char| char != ' ' && char.is_whitespace()), String::new());
    for (place, word) in text.split(' ').enumerate() {
        let is_key = word.starts_with(|char: char| char.is_ascii_uppercase()) && word.contains('=');
        value.extend((place > 0).then_some(if is_key { '_' } else { ' ' }));
        value += word;
    }
    value
}

fn write(out: &mut Output, is_one_line: bool, record: &[String]) -> Result<(), Failure> {
    Ok(if is_one_line {
        writeln!(out, "{}", record.join(" "))
    } else {
        writeln!(out, "{}\n", record.join("\n   "))
    }?)
}

fn limit(seconds: Option<u64>) -> String {
    seconds.map_or_else(|| "UNLIMITED".into(), long_duration)
}

fn job_record(row: &JobRow<'_>) -> Record {
    let (options, time) = (row.options, |seconds: Option<i64>| moment(seconds, "Unknown"));
    let number = |number: Option<u32>| number.map_or_else(|| "N/A".into(), |number| number.to_string());
    let given = |key: &str, text: &str| (!text.is_empty()).then(|| format!("{key}={}", typed(text)));
    let mut first = format!("JobId={}", row.raw_id());
    first.extend(row.task_text().map(|tasks| format!(" ArrayJobId={} ArrayTaskId={tasks}", row.id)));
    first.extend(
        (row.tasks.is_some() && row.task_limit > 0).then(|| format!(" ArrayTaskThrottle={}", row.task_limit)),
    );
    let ((code, signal), [stdin, stdout, stderr]) = (row.exit(), row.paths());
    let memory_key = if row.memory.is_some_and(|(_, is_per_host)| !is_per_host) { "CPU" } else { "Node" };
    let mut lines = vec![
        format!("{first} JobName={}", typed(row.name)),
        format!(
            "UserId={}({}) GroupId={}({}) MCS_label=N/A",
            row.owner,
            number(row.uid()),
            row.group,
            number(row.gid())
        ),
        format!(
            "Priority={} Nice={} Account={} QOS={QOS}",
            row.priority,
            row.nice,
            typed(row.account.unwrap_or_default())
        ),
        format!(
            "JobState={} Reason={} Dependency={}",
            row.stage.name(),
            row.reason,
            or_null(&row.dependencies())
        ),
        format!(
            "Requeue={} Restarts={} BatchFlag={} Reboot=0 ExitCode={code}:{signal}",
            u8::from(row.may_be_requeued()),
            row.restarts,
            u8::from(row.is_batch())
        ),
        format!(
            "RunTime={} TimeLimit={} TimeMin=N/A",
            long_duration(row.elapsed_s()),
            limit(row.time_limit_s)
        ),
        format!("SubmitTime={} EligibleTime={}", time(Some(row.submitted_s)), time(row.eligible_s())),
        format!(
            "StartTime={} EndTime={} Deadline=N/A",
            time(row.expected_start_s()),
            time(row.expected_end_s())
        ),
        format!("Partition={} AllocNode:Sid={}:0", row.partition, typed(&options.submit_host)),
        format!("ReqNodeList={} ExcNodeList={}", typed(&options.nodelist), typed(&options.exclude)),
        format!("NodeList={}", row.node_list()),
    ];
    lines.extend(row.hosts.first().map(|host| format!("BatchHost={host}")));
    lines.extend([
        format!(
            "NumNodes={} NumCPUs={} NumTasks={} CPUs/Task={}",
            row.nodes,
            row.cpus,
            row.task_count(),
            row.cpus_per_task()
        ),
        format!("TRES={}", row.resources().join(",")),
        format!(
            "MinCPUsNode={} MinMemory{memory_key}={} MinTmpDiskNode=0",
            row.min_cpus_per_node(),
            row.min_memory()
        ),
        format!("Features={}", typed(&options.features)),
        format!("OverSubscribe={} Contiguous=0 Licenses={}", row.sharing(), typed(&options.licenses)),
        format!("Command={}", typed(&options.command)),
        format!("WorkDir={}", typed(row.work_dir())),
    ]);
    let optional = [
        ("SystemComment", row.remark()),
        ("Comment", options.comment.as_str()),
        ("WCKey", options.wckey.as_str()),
        ("StdErr", stderr.as_str()),
        ("StdIn", stdin.as_str()),
        ("StdOut", stdout.as_str()),
    ];
    lines.extend(optional.into_iter().filter_map(|(key, text)| given(key, text)));
    lines.extend(row.resources_per_node().and_then(|text| given("TresPerNode", &text)));
    lines
}

/// Shows the jobs of a list, or all.
pub(super) fn jobs(out: &mut Output, is_one_line: bool, list: Option<&str>) -> Result<(), Failure> {
    let jobs = Selection::parse(list.as_slice()).map_err(|_| unknown_job())?;
    let wanted =
        Wanted { since_s: now_ms() / 1000 - MIN_JOB_AGE_S, jobs: jobs.ids().collect(), ..Wanted::default() };
    let listing = Listing::new(view::load(find::layout()?)?, Some(&wanted), Units::Fitting)?;
    match &listing.rows(&jobs, false)[..] {
        [] if jobs.count > 0 => Err(unknown_job()),
        [] => Ok(writeln!(out, "No jobs in the system")?),
        rows => rows.iter().try_for_each(|row| write(out, is_one_line, &job_record(row))),
    }
}

fn node_record(view: &View, node: &Node) -> Record {
    let Node { name, cpus, used_cpus, status, state, .. } = node;
    let ((sockets, cores, threads), features) = (node.topology(), or_null(&node.features));
    let arch = match status.arch.as_str() {
        "lx-amd64" => "x86_64",
        "lx-arm64" => "aarch64",
        other => or_null(other),
    };
    let address = status.address.map_or(name.clone(), |address| address.to_string());
    let [all, used, free] =
        [node.memory_bytes, node.used_memory_bytes, status.mem_available_bytes].map(|bytes| bytes >> 20);
    let partitions: Vec<&str> =
        node.partitions.keys().map(|place| view.settings.queues[*place].name.as_str()).collect();
    let mut offered = vec![format!("cpu={cpus},mem={},billing={cpus}", Units::Fitting.mib(all << 20))];
    let mut taken = Vec::from_iter((*used_cpus > 0).then(|| format!("cpu={used_cpus}")));
    taken.extend((used > 0).then(|| format!("mem={}", Units::Fitting.mib(used << 20))));
    for (name, all, used) in &node.gres {
        offered.push(format!("gres/{name}={all}"));
        taken.extend((*used > 0).then(|| format!("gres/{name}={used}")));
    }
    let mut lines = vec![
        format!("NodeName={name} Arch={arch} CoresPerSocket={cores}"),
        format!("CPUAlloc={used_cpus} CPUEfctv={cpus} CPUTot={cpus} CPULoad={:.2}", status.load_avg),
        format!("AvailableFeatures={features}"),
        format!("ActiveFeatures={features}"),
        format!("Gres={}", or_null(&node.gres_text(false))),
        format!("NodeAddr={address} NodeHostName={name}"),
        format!("RealMemory={all} AllocMem={used} FreeMem={free} Sockets={sockets} Boards=1"),
        format!("State={} ThreadsPerCore={threads} TmpDisk=0 Weight=1", state.complete()),
        format!("Partitions={}", partitions.join(",")),
        format!("CfgTRES={}", offered.join(",")),
        format!("AllocTRES={}", taken.join(",")),
    ];
    lines.extend(state.cause.as_ref().map(|cause| match cause.by.as_str() {
        "" => format!("Reason={}", typed(&cause.reason)),
        by => format!("Reason={} [{by}@{}]", typed(&cause.reason), moment(Some(cause.at_ms / 1000), "")),
    }));
    lines
}

/// Shows the nodes of a host list, or all.
pub(super) fn nodes(out: &mut Output, is_one_line: bool, list: Option<&str>) -> Result<(), Failure> {
    let (names, view) = (host_list::expand_all(list)?, view::load(find::layout()?)?);
    let nodes = nodes::load(&view)?;
    if names.is_empty() {
        return nodes.iter().try_for_each(|node| write(out, is_one_line, &node_record(&view, node)));
    }
    for name in names {
        let Some(node) = nodes::find(&nodes, &name)? else { return not_found(out, "Node", &name) };
        write(out, is_one_line, &node_record(&view, node))?;
    }
    Ok(())
}

/// Slurm prints this on standard output.
fn not_found(out: &mut Output, kind: &str, name: &str) -> Result<(), Failure> {
    writeln!(out, "{kind} {name} not found")?;
    Err(Failure::silent(1))
}

fn partition_record(view: &View, place: usize, is_default: bool, nodes: &[Node]) -> Record {
    let queue = &view.settings.queues[place];
    let own: Vec<&Node> = nodes.iter().filter(|node| node.partitions.contains_key(&place)).collect();
    let (count, cpus) = (own.len(), own.iter().map(|node| u64::from(node.cpus)).sum::<u64>());
    let memory = Units::Fitting.mib(own.iter().map(|node| node.memory_bytes >> 20 << 20).sum());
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
        format!("State={state} TotalCPUs={cpus} TotalNodes={count} SelectTypeParameters=NONE"),
        "DefMemPerNode=UNLIMITED MaxMemPerNode=UNLIMITED".into(),
        format!("TRES=cpu={cpus},mem={memory},node={count},billing={cpus}"),
    ]
}

/// Shows one partition, or all.
pub(super) fn partitions(out: &mut Output, is_one_line: bool, name: Option<&str>) -> Result<(), Failure> {
    let view = view::load(find::layout()?)?;
    let (nodes, queues) = (nodes::load(&view)?, &view.settings.queues);
    if let Some(name) = name.filter(|name| queues.iter().all(|queue| queue.name != *name)) {
        return not_found(out, "Partition", name);
    }
    let mut meant = queues.iter().enumerate().filter(|(_, queue)| name.is_none_or(|name| queue.name == name));
    let default = default_partition(&view.layout, &view.settings);
    meant.try_for_each(|(place, _)| {
        write(out, is_one_line, &partition_record(&view, place, place == default, &nodes))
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

/// Shows those of Slurm's settings that have a meaning here.
pub(super) fn config(out: &mut Output) -> Result<(), Failure> {
    let settings = view::settings(&find::layout()?)?;
    let counted =
        settings.resources.values().filter(|resource| resource.per.is_some() && resource.total.is_none());
    let gres: Vec<&str> = counted.map(|resource| resource.name.as_str()).collect();
    let values = [
        // Tools conclude from this that `sacct` works.
        ("AccountingStorageType", "accounting_storage/slurmdbd".to_owned()),
        ("ClusterName", CLUSTER.to_owned()),
        ("DefMemPerNode", "UNLIMITED".to_owned()),
        ("GresTypes", or_null(&gres.join(",")).to_owned()),
        ("KillWait", format!("{KILL_WAIT_S} sec")),
        ("MaxArraySize", ARRAY_TASKS_MAX.to_string()),
        ("MaxMemPerNode", "UNLIMITED".to_owned()),
        ("MinJobAge", format!("{MIN_JOB_AGE_S} sec")),
        ("MpiDefault", "none".to_owned()),
        ("SchedulerType", "sched/backfill".to_owned()),
        ("SelectType", "select/cons_tres".to_owned()),
        ("SelectTypeParameters", "CR_CPU_MEMORY".to_owned()),
        ("SLURM_VERSION", VERSION.trim_start_matches("slurm ").to_owned()),
    ];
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
