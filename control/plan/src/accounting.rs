//! One line of the accounting file: 45 fields, separated by colons, as Grid Engine's accounting(5).
//!
//! The line of a Slurm job has one more field, with its [`Details`]. Each of its tasks gets a last line, even if it has never
//! run. The tasks that one command deletes while they wait share a line.

mod entry;
mod line;

pub use entry::{Details, Entry};
pub use line::{Head, Line};

use crate::allocation::{Allocation, Share};
use crate::config::settings::Settings;
use crate::fs_usage::FsUsage;
use crate::ids::TaskId;
use crate::ranges::Ranges;
use crate::record::{Exit, Job, NewJob, Run, Verdict};

/// How many fields a line has.
pub const FIELDS: usize = 45;

/// So many runs of a task in a row have different lines, even within one second: each has one more zero in the field `iow`.
/// The master's recovery and the readers recognise a line by its text (`two_runs_in_one_second_have_different_lines`).
const DISTINCT_RUNS: usize = 16;

fn clean(text: &str) -> String {
    text.chars().map(|c| if c == ':' || c.is_control() { '_' } else { c }).collect()
}

/// Ends the category of an array that begins with 0, because the task number 0 otherwise means "no array".
pub const FROM_ZERO: &str = "-t 0";

/// In the category, comes before the limit that has ended the run. Grid Engine's line has no field for that.
const ENDED_BY: &str = "-ended_by ";
/// Stands in the place of that limit for a run that has made room for another job.
const PREEMPTION: &str = "preemption";
/// In the category, comes after that limit and before the counters of the mounts.
const FS_USAGE: &str = "-fs_usage ";
/// In the category of a job of `qsub`, comes after those counters and before the number of GPUs on all hosts.
const GPUS: &str = "-gpus ";
/// The unit of the fields `mem` and `io`.
pub const GIB: f64 = (1u64 << 30) as f64;

/// The parts of a line's category.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Category<'a> {
    /// The limit that has ended the run.
    pub ended_by: Option<&'a str>,
    /// What the mounts have counted.
    pub fs: Option<FsUsage>,
    /// The GPUs on all hosts, for a job of `qsub` that has had some.
    pub gpus: Option<u64>,
    /// The job's requests, as options of `qsub`, or `NONE`.
    pub requests: &'a str,
}

impl<'a> Category<'a> {
    /// Splits the field.
    pub fn parse(mut field: &'a str) -> Category<'a> {
        let mut take = |option: &str| -> Option<&'a str> {
            let rest = field.strip_prefix(option)?;
            let (value, rest) = rest.split_once(' ').unwrap_or((rest, "NONE"));
            field = rest;
            Some(value)
        };
        let ended_by = take(ENDED_BY);
        let fs = take(FS_USAGE).and_then(FsUsage::from_word);
        let gpus = take(GPUS).and_then(|count| count.parse().ok());
        Category { ended_by, fs, gpus, requests: field }
    }

    /// The resources that the job has asked for, such as `h_cpu=2,h_rt=60`.
    pub fn resources(&self) -> &'a str {
        self.requests.split(' ').skip_while(|word| *word != "-l").nth(1).unwrap_or_default()
    }
}

/// The text of a [`Category`].
fn category(settings: &Settings, new: &NewJob, allocation: &Allocation, exit: &Exit) -> String {
    let request = &new.request;
    let gpus: u64 = allocation.shares.iter().map(Share::gpu_count).sum();
    let options = [
        exit.limit().or(exit.is_preempted().then_some(PREEMPTION)).map(|cause| format!("{ENDED_BY}{cause}")),
        exit.usage.fs.as_deref().map(|fs| format!("{FS_USAGE}{}", fs.to_word())),
        (gpus > 0 && new.slurm.is_none()).then(|| format!("{GPUS}{gpus}")),
        (!request.queues.is_empty()).then(|| format!("-q {}", request.queues.join(","))),
        (!request.hard.is_empty()).then(|| format!("-l {}", settings.show_requests(&request.hard))),
        request.parallel.as_ref().map(|pe| format!("-pe {} {}", pe.name, pe.range())),
        request.project.as_ref().map(|project| format!("-P {project}")),
        (new.tasks().first == 0).then(|| FROM_ZERO.to_owned()),
    ];
    let options: Vec<String> = options.into_iter().flatten().collect();
    if options.is_empty() { "NONE".into() } else { options.join(" ") }
}

/// The line of a run, with its newline. `None` if the run has not begun, unless it is the last run of a Slurm job's task.
#[must_use]
pub fn line(
    settings: &Settings,
    new: &NewJob,
    (task, run): (TaskId, &Run),
    exit: &Exit,
    verdict: &Verdict,
) -> Option<String> {
    let details = Details::of_run(new, run, exit, verdict);
    let is_last = details.as_ref().is_some_and(|details| details.is_final);
    (exit.started_ms.is_some() || exit.lost || is_last)
        .then(|| fields(settings, new, task, Some(run), exit, details))
}

/// The line of the tasks of a Slurm job that a deletion is about to end at once. `uid` is `None` for the master.
#[must_use]
pub fn deletion_line(
    settings: &Settings,
    job: &Job,
    (tasks, force): (Option<&Ranges>, bool),
    uid: Option<u32>,
    ended_ms: i64,
) -> Option<String> {
    let (new, dropped) = (&job.new, job.new.slurm.as_ref().map(|_| job.dropped_by_deletion(tasks, force))?);
    let places = dropped.iter().filter_map(|task| new.tasks().index(*task)).collect();
    let (details, exit) =
        (Details::of_deletion(settings, new, places, uid), Exit { ended_ms, ..Exit::default() });
    Some(fields(settings, new, *dropped.first()?, None, &exit, details))
}

/// Times are whole seconds since 1970, memory is in bytes, CPU in seconds. As in Grid Engine, a task that has not begun has
/// the start time 0.
fn fields(
    settings: &Settings,
    new: &NewJob,
    task: TaskId,
    run: Option<&Run>,
    exit: &Exit,
    details: Option<Details>,
) -> String {
    let nowhere = Allocation::default();
    let allocation = run.map_or(&nowhere, |run| &run.allocation);
    let earlier_runs = run.map_or(0, |run| run.run.saturating_sub(1)) as usize;
    let started_s =
        exit.started_ms.or(exit.lost.then_some(exit.ended_ms)).map(|started_ms| started_ms / 1000);
    let (first, ended_s) = (allocation.shares.first(), exit.ended_ms / 1000);
    let asked = new.request.queues.first().filter(|_| first.is_none());
    let or_none = |name: &Option<String>| clean(name.as_deref().unwrap_or("NONE"));
    let usage = &exit.usage;
    let wait_s = usage.fs.as_deref().map_or(0.0, FsUsage::wait_s);
    let task = if new.array.is_some() { task.0 } else { 0 };
    let mut out = [
        clean(asked.map_or(settings.queue_name(allocation.queue()), String::as_str)),
        clean(first.map_or("UNKNOWN", |share| &share.host)),
        clean(&new.group),
        clean(&new.owner),
        clean(&new.name),
        new.id.to_string(),
        clean(&new.account),
        new.priority.to_string(),
        (new.submitted_ms / 1000).to_string(),
        started_s.unwrap_or(0).to_string(),
        ended_s.to_string(),
        exit.failed.to_string(),
        exit.exit_status.to_string(),
        (ended_s - started_s.unwrap_or(ended_s)).max(0).to_string(),
        format!("{:.6}", usage.utime_s),
        format!("{:.6}", usage.stime_s),
        format!("{:.6}", usage.maxrss_kib as f64),
        "0".into(), // ru_ixrss
        "0".into(), // ru_ismrss
        "0".into(), // ru_idrss
        "0".into(), // ru_isrss
        usage.minflt.to_string(),
        usage.majflt.to_string(),
        "0".into(), // ru_nswap
        format!("{:.6}", usage.inblock as f64),
        usage.oublock.to_string(),
        "0".into(), // ru_msgsnd
        "0".into(), // ru_msgrcv
        "0".into(), // ru_nsignals
        usage.nvcsw.to_string(),
        usage.nivcsw.to_string(),
        or_none(&new.request.project),
        "defaultdepartment".into(),
        or_none(&allocation.parallel),
        first.map_or(new.request.slots().0, |_| allocation.cpu_count()).to_string(),
        task.to_string(),
        format!("{:.6}", usage.utime_s + usage.stime_s),
        format!("{:.6}", usage.memory_gib_s),
        format!("{:.6}", usage.io_bytes as f64 / GIB),
        clean(&category(settings, new, allocation, exit)),
        format!("{wait_s:.6}{}", "0".repeat(earlier_runs % DISTINCT_RUNS)), // iow
        "NONE".into(),                                                      // pe_taskid
        format!("{:.6}", usage.peak_bytes as f64),
        "0".into(), // ar_number
        "0".into(), // ar_submission_time
    ]
    .join(":");
    out.extend(details.and_then(|details| details.field()).map(|field| format!(":{field}")));
    out.push('\n');
    out
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::Usage;
    use crate::planner::testing::{Bench, new_job};

    #[test]
    fn two_runs_in_one_second_have_different_lines() {
        let mut bench = Bench::with_hosts(&[], &[("node1", 1)]);
        bench.submit(new_job(1, None));
        let key = bench.dispatch()[0];
        let (job, first) = bench.queue.live(key).unwrap();
        let mut second = first.clone();
        second.run += 1;
        let exit = Exit { started_ms: Some(1_000), ended_ms: 1_000, ..Exit::default() };
        let lines = [first, &second]
            .map(|run| line(&bench.settings, &job.new, (key.task, run), &exit, &Verdict::Requeued).unwrap());
        assert_ne!(lines[0], lines[1]);
        assert_eq!(lines.map(|line| line.split(':').nth(40).unwrap().parse::<f64>().unwrap()), [0.0; 2]);
    }

    #[test]
    fn the_line_is_grid_engines_and_hostile_names_add_no_field() {
        let mut new = new_job(2054, None);
        new.name = "job.sh".into();
        (new.owner, new.group) = ("lab".into(), "lab".into());
        new.submitted_ms = 1_795_334_857_000;
        let mut bench = Bench::with_hosts(&[], &[("node1", 1)]);
        bench.submit(new.clone());
        let key = bench.dispatch()[0];
        let run = bench.queue.live(key).unwrap().1;
        let exit = Exit {
            started_ms: Some(1_795_334_867_000),
            ended_ms: 1_795_334_867_500,
            usage: Usage {
                utime_s: 0.00197,
                stime_s: 0.010_242,
                maxrss_kib: 4680,
                minflt: 509,
                majflt: 2,
                inblock: 1128,
                oublock: 16,
                nvcsw: 14,
                nivcsw: 5,
                ..Usage::default()
            },
            ..Exit::default()
        };
        assert_eq!(
            line(&bench.settings, &new, (TaskId(1), run), &exit, &Verdict::Done).unwrap(),
            "all.q:node1:lab:lab:job.sh:2054:sge:0:1795334857:1795334867:1795334867:0:0:0:0.001970:0.010242:4680.000000:0:0:0:0:509:2:0:\
             1128.000000:16:0:0:0:14:5:NONE:defaultdepartment:NONE:1:0:0.012212:0.000000:0.000000:NONE:0.000000:NONE:0.000000:0:0\n"
        );
        let on_host = FsUsage { flushes: 2, wait_us: 1_250_000, ..FsUsage::default() };
        let mut usage = Usage { memory_gib_s: 1.5, io_bytes: 1 << 29, ..Usage::default() };
        for fs in [Some(on_host), None, Some(on_host)] {
            usage.add(&Usage { fs: fs.map(Box::new), ..Usage::default() });
        }
        let killed =
            Exit { reason: format!("on n2: {}", Exit::exceeded("h_rt", "2 s")), usage, ..exit.clone() };
        let killed = line(&bench.settings, &new, (TaskId(1), run), &killed, &Verdict::Done).unwrap();
        let fields: Vec<&str> = killed.split(':').collect();
        let category = "-ended_by h_rt -fs_usage 0,0,0,0,0,0,0,4,2500000";
        assert_eq!(fields[37..41], ["1.500000", "0.500000", category, "2.500000"]);
        let fs = Some(FsUsage { flushes: 4, wait_us: 2_500_000, ..FsUsage::default() });
        assert_eq!(
            Category::parse(category),
            Category { ended_by: Some("h_rt"), fs, gpus: None, requests: "NONE" }
        );
        assert_eq!(Entry::parse(&killed).unwrap().fs, fs);
        assert_eq!(
            Category::parse("-q a"),
            Category { ended_by: None, fs: None, gpus: None, requests: "-q a" }
        );
        let with_gpus = Category::parse("-gpus 4 -q a -l gpu=2,h_rt=60 -pe mpi 2");
        assert_eq!((with_gpus.gpus, with_gpus.resources()), (Some(4), "gpu=2,h_rt=60"));
        new.name = "a:b\nc".into();
        let hostile = line(&bench.settings, &new, (TaskId(1), run), &exit, &Verdict::Done).unwrap();
        assert_eq!(hostile.trim_end().split(':').count(), FIELDS);
        assert_eq!(hostile.matches('\n').count(), 1);
    }
}
