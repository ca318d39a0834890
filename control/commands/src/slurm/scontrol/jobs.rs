//! `scontrol show job` and `scontrol show step`.

use std::collections::BTreeMap;

use files::clock::now_ms;
use files::host_list;
use plan::slurm::MIN_JOB_AGE_S;
use plan::{Ranges, Share, hardware};
use queue::accounting::Wanted;
use queue::rows::number_list;
use queue::view::Hosts;

use super::show::{Record, Style, limit, typed};
use crate::job::view;
use crate::slurm::json;
use crate::slurm::listing::forms::{Units, long_duration, moment, or_null};
use crate::slurm::listing::jobs::{JobRow, Listing, Selection};
use crate::slurm::listing::nodes::{Gres, gpus_by_kind};
use crate::slurm::listing::steps::{StepReader, StepRow, derived_exit};
use crate::slurm::squeue::unknown_job;
use crate::{Failure, Output, find};

/// What `--details` adds to a job.
#[derive(Debug, Default)]
struct Details {
    exit: Option<String>,
    shares: Vec<String>,
}

/// The GPUs of a share by their types.
fn gpus_in(row: &JobRow<'_>, share: &Share, hosts: &Hosts) -> Vec<Gres> {
    let settings = &row.listing.view.settings;
    let found = hosts.get(&share.host).map(|host| host.hardware.clone()).unwrap_or_default();
    let mut gpus = hardware::gpus_of(settings.host(&share.host), &found, &settings.policy);
    // The settings may have changed since the job has started.
    let needed = share.gpus().iter().max().map_or(0, |last| *last as usize + 1);
    gpus.resize(gpus.len().max(needed), hardware::Gpu::default());
    gpus_by_kind(&gpus, share.gpus()).into_iter().filter(|kind| kind.used > 0).collect()
}

/// The GPUs of a run, and a line for each row of hosts on which it has the same.
fn share_lines(row: &JobRow<'_>, shares: &[Share], hosts: &Hosts) -> Vec<String> {
    let mut totals: BTreeMap<String, u64> = BTreeMap::new();
    let mut texts = Vec::new();
    for share in shares {
        let gpus = gpus_in(row, share, hosts);
        gpus.iter().for_each(|kind| *totals.entry(kind.name.clone()).or_default() += kind.used);
        // Programs count these numbers, so a job that is not bound has the first ones.
        let cpus: Ranges = match share.cpus.is_empty() {
            true => (0..u64::from(share.cpu_count())).collect(),
            false => share.cpus.iter().map(|cpu| u64::from(*cpu)).collect(),
        };
        let gres = gpus.iter().map(Gres::used_text).collect::<Vec<_>>().join(",");
        let text = format!("CPU_IDs={} Mem={} GRES={gres}", number_list(&cpus), share.memory_bytes() >> 20);
        texts.push((share.host.as_str(), text));
    }
    let totals: Vec<String> = totals.iter().map(|(name, count)| format!("{name}:{count}")).collect();
    let mut lines = vec![format!("JOB_GRES={}", or_null(&totals.join(",")))];
    for same in texts.chunk_by(|(_, one), (_, other)| one == other) {
        lines.push(format!(
            "  Nodes={} {}",
            host_list::compress(same.iter().map(|(host, _)| host)),
            same[0].1
        ));
    }
    lines
}

fn job_record(row: &JobRow<'_>, details: Details) -> Record {
    let options = row.options;
    let time = |seconds: Option<i64>| moment(seconds, "Unknown");
    let number = |number: Option<u32>| number.map_or_else(|| "N/A".into(), |number| number.to_string());
    let given = |key: &str, text: &str| (!text.is_empty()).then(|| format!("{key}={}", typed(text)));
    let mut first = format!("JobId={}", row.raw_id());
    first.extend(row.component.map(|number| format!(" HetJobId={} HetJobOffset={number}", row.id)));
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
            "Priority={} Nice={} Account={} QOS={}",
            row.priority,
            row.nice,
            typed(row.account.unwrap_or_default()),
            row.qos()
        ),
        format!(
            "JobState={} Reason={} Dependency={}",
            row.stage.name(),
            row.reason.replace(' ', "_"),
            or_null(&row.dependencies())
        ),
        format!(
            "Requeue={} Restarts={} BatchFlag={} Reboot=0 ExitCode={code}:{signal}",
            u8::from(row.may_be_requeued()),
            row.restarts,
            u8::from(row.is_batch())
        ),
    ];
    lines.extend(details.exit);
    let planned = (!row.planned_hosts.is_empty()).then(|| host_list::compress(&row.planned_hosts));
    let planned = planned.map(|hosts| format!(" SchedNodeList={hosts}")).unwrap_or_default();
    lines.extend([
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
        format!("NodeList={}{planned}", row.node_list()),
    ]);
    let [sockets, cores, threads] = row.topology().map(|count| typed(&count));
    let most_tasks = |name: &str| row.option(name).map_or_else(|| "*".into(), |count| typed(&count));
    lines.extend(row.hosts.first().map(|host| format!("BatchHost={host}")));
    lines.extend([
        format!(
            "NumNodes={} NumCPUs={} NumTasks={} CPUs/Task={} ReqB:S:C:T=0:0:{cores}:{threads}",
            row.nodes,
            row.cpus,
            row.task_count(),
            row.cpus_per_task()
        ),
        format!("TRES={}", row.resources().in_queue(Units::Fitting, true)),
        format!(
            "Socks/Node={sockets} NtasksPerN:B:S:C={}:0:{}:{} CoreSpec=*",
            options.tasks_per_node.unwrap_or(0),
            most_tasks("ntasks-per-socket"),
            most_tasks("ntasks-per-core")
        ),
    ]);
    lines.extend(details.shares);
    lines.extend([
        format!(
            "MinCPUsNode={} MinMemory{memory_key}={} MinTmpDiskNode={}",
            row.min_cpus_per_node(),
            row.min_memory(),
            Units::Fitting.mib(row.tmp_bytes())
        ),
        format!("Features={}", typed(&options.features)),
    ]);
    lines.extend(row.reservation().and_then(|name| given("Reservation", name)));
    lines.extend([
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
    let of_gpus = [
        ("CpusPerTres", row.gpu_option("cpus-per-gpu")),
        ("MemPerTres", row.memory_per_gpu()),
        ("TresBind", row.option("gpu-bind").map(|rule| format!("gpu:{rule}"))),
        ("TresPerJob", row.gpu_option("gpus")),
        ("TresPerNode", row.resources_per_node()),
        ("TresPerSocket", row.gpu_option("gpus-per-socket")),
        ("TresPerTask", row.gpu_option("gpus-per-task")),
        ("NtasksPerTRES", row.option("ntasks-per-gpu")),
    ];
    lines.extend(of_gpus.into_iter().filter_map(|(key, text)| given(key, &text?)));
    lines
}

/// Shows the jobs of a list, or all.
pub(super) fn jobs(out: &mut Output, style: Style, list: Option<&str>) -> Result<(), Failure> {
    let words = Selection::words(list.as_slice()).map_err(|_| unknown_job())?;
    let view = view::load(find::layout()?)?;
    let since_s = now_ms() / 1000 - MIN_JOB_AGE_S;
    let jobs = Selection::new(&words, &view, since_s)?;
    let wanted = Wanted { since_s, jobs: jobs.ids().collect(), ..Wanted::default() };
    let listing = Listing::new(view, Some(&wanted), Units::Fitting)?;
    let mut rows = listing.rows(&jobs, false);
    if rows.is_empty() && (jobs.count > 0 || !style.is_json) {
        return if jobs.count > 0 { Err(unknown_job()) } else { style.remark(out, "No jobs in the system") };
    }
    listing.forecast(&mut rows)?;
    let rows = Vec::from_iter(rows.into_iter().flat_map(JobRow::each_component));
    if style.is_json {
        return json::write(
            out,
            &listing.view.settings,
            "jobs",
            rows.iter().map(|row| Ok(json::jobs::job(row))),
        );
    }
    let shows_gpus = style.has_details && rows.iter().any(|row| row.run.is_some() && row.gpus > 0);
    let hosts = if shows_gpus { listing.view.hosts()? } else { Hosts::new() };
    let mut reader = StepReader::new(&listing);
    for row in &rows {
        let mut details = Details::default();
        if style.has_details {
            details.exit = Some(format!("DerivedExitCode={}", derived_exit(&reader.of(row)?)));
            details.shares = row.run.map(|_| share_lines(row, row.shares, &hosts)).unwrap_or_default();
        }
        style.write(out, &job_record(row, details))?;
    }
    Ok(())
}

fn step_record(step: &StepRow<'_>) -> Record {
    let uid = step.job.uid().map_or_else(|| "N/A".into(), |uid| uid.to_string());
    let resources = &step.resources;
    vec![
        format!(
            "StepId={} UserId={uid} StartTime={} TimeLimit={}",
            step.id_text(),
            moment(Some(step.started_s), ""),
            limit(step.time_limit_s)
        ),
        format!(
            "State={} Partition={} NodeList={}",
            step.stage.name(),
            step.job.partition,
            typed(&step.node_list())
        ),
        format!(
            "Nodes={} CPUs={} Tasks={} Name={} Network=(null)",
            resources.nodes,
            resources.cpus,
            step.tasks,
            typed(&step.name)
        ),
        format!("TRES={}", resources.in_queue(Units::Fitting, false)),
        "ResvPorts=(null)".into(),
    ]
}

/// Shows the steps that run: all, or those of a list of jobs and steps.
pub(super) fn steps(out: &mut Output, style: Style, list: Option<&str>) -> Result<(), Failure> {
    let words = Selection::words(list.as_slice())?;
    let view = view::load(find::layout()?)?;
    let jobs = Selection::new(&words, &view, now_ms() / 1000)?;
    let listing = Listing::new(view, None, Units::Fitting)?;
    let rows = listing.rows(&jobs, false);
    let mut steps = StepReader::new(&listing).running(&rows)?;
    steps.retain(|step| jobs.names_whole(step.job) || jobs.names_step(step.job, &step.suffix()));
    match list {
        _ if style.is_json => json::write(
            out,
            &listing.view.settings,
            "steps",
            steps.iter().map(|step| Ok(json::jobs::step(step))),
        ),
        Some(list) if steps.is_empty() => style.not_found(out, "Job step", list),
        None if steps.is_empty() => style.remark(out, "No job steps in the system"),
        _ => steps.iter().try_for_each(|step| style.write(out, &step_record(step))),
    }
}
