//! `qstat -j`: the details of single jobs, in Grid Engine's forms.

mod text;
mod xml;

use std::io::Write;

use files::users;
use plan::config::settings::Settings;
use plan::{Job, JobId, NewJob, Ranges, Run, RunKey, Share, TaskId, planner};
use queue::local_time;
use queue::rows::number_list;
use queue::submission::Spec;
use queue::usage::{self, Live};
use queue::view::View;

use crate::Failure;
use crate::grid_engine::xml::Xml;
use crate::job::select::{self, Target};

/// Waiting jobs that get their reasons in one call. Each takes a planning pass.
const EXPLAINED_MAX: usize = 100;
const NO_SUCH_JOBS: &str = "Following jobs do not exist: ";

/// What is known of one job.
#[derive(Debug)]
pub(super) struct Details<'a> {
    job: &'a Job,
    /// The owner's primary group, unless the user database lacks the owner.
    gid: Option<u32>,
    /// The submission and the size of its script. Only the owner and root may read them.
    submission: Option<(Spec, usize)>,
    /// The jobs of `-hold_jid` that are not over.
    predecessors: Vec<JobId>,
    successors: Vec<JobId>,
    runs: Vec<(TaskId, &'a Run, Live)>,
    /// False with `-ncb`.
    shows_binding: bool,
    /// Why it waits.
    reasons: Vec<String>,
}

impl Details<'_> {
    fn spec(&self) -> Option<&Spec> {
        self.submission.as_ref().map(|(spec, _)| spec)
    }
}

/// The details of the jobs that exist, and the names of the others.
pub(super) fn gather<'a>(
    view: &'a View,
    targets: &[Target],
    shows_binding: bool,
) -> Result<(Vec<Details<'a>>, Vec<String>), Failure> {
    let (mut jobs, mut missing) =
        (Vec::from_iter(view.queue.jobs.values().filter(|_| targets.is_empty())), Vec::new());
    for target in targets {
        let (found, name): (Vec<JobId>, String) = match target {
            Target::Job(id, _) => (vec![*id], id.to_string()),
            Target::Name(name) => {
                (select::of_name(&view.queue, name).map(|job| job.new.id).collect(), name.clone())
            }
        };
        let before = jobs.len();
        jobs.extend(found.iter().filter_map(|id| view.queue.jobs.get(id)));
        missing.extend((jobs.len() == before).then_some(name));
    }
    let any_waits = jobs.iter().any(|job| !job.waiting.is_empty());
    let (hosts, groups) = if any_waits {
        (view.hosts()?, view.groups_of(view.queue.counts().keys().copied()))
    } else {
        Default::default()
    };
    let (mut all, mut explained, mut usage) = (Vec::new(), 0, usage::Reader::default());
    for job in jobs {
        let mut details = Details { shows_binding, ..of_job(view, job, &mut usage)? };
        if !job.waiting.is_empty() && explained < EXPLAINED_MAX {
            explained += 1;
            details.reasons.extend(planner::explain(view.world(&hosts, &groups), job, local_time::short));
        }
        all.push(details);
    }
    Ok((all, missing))
}

fn of_job<'a>(view: &View, job: &'a Job, usage: &mut usage::Reader) -> Result<Details<'a>, Failure> {
    let (new, mut runs) = (&job.new, Vec::new());
    for (task, run) in &job.runs {
        let live = usage.of_run(&view.layout, RunKey { job: new.id, task: *task, run: run.run }, run)?;
        runs.push((*task, run, live.unwrap_or_default()));
    }
    let successors = view.queue.jobs.values().filter(|other| other.new.waits.jobs.contains(&new.id));
    let is_incoming = view.incoming.contains(&new.id);
    Ok(Details {
        job,
        // The job is shown while the user database is down, too.
        gid: users::by_uid(new.uid).ok().flatten().map(|owner| owner.gid),
        submission: view.submission(new)?.map(|(spec, script)| (spec, script.len())),
        predecessors: new.waits.jobs.iter().copied().filter(|id| view.queue.jobs.contains_key(id)).collect(),
        successors: successors.map(|other| other.new.id).collect(),
        runs,
        shows_binding: true,
        reasons: Vec::from_iter(is_incoming.then(|| "submitted, not yet accepted by a master".to_owned())),
    })
}

pub(super) fn write(
    out: &mut impl Write,
    settings: &Settings,
    jobs: &[Details<'_>],
    missing: &[String],
    as_xml: bool,
) -> Result<(), Failure> {
    let are_all_missing = jobs.is_empty() && !missing.is_empty();
    match (as_xml, are_all_missing) {
        (true, true) => Xml::document(out, "unknown_jobs", |xml| {
            missing.iter().try_for_each(|name| xml.text("ST_name", name))
        })?,
        (true, false) => xml::write(out, settings, jobs)?,
        // Grid Engine fails only if it has nothing to print.
        (false, true) => {
            return Err(Failure::verbatim(&format!("{NO_SUCH_JOBS}\n{}", missing.join(", ")), 1));
        }
        (false, false) => {
            for details in jobs {
                writeln!(out, "{}", "=".repeat(62))?;
                text::write_job(out, settings, details)?;
            }
        }
    }
    Ok(())
}

/// For `-verify`.
pub(crate) fn describe_submission(
    out: &mut impl Write,
    settings: &Settings,
    spec: &Spec,
) -> Result<(), Failure> {
    let new = spec.job(0, Default::default(), String::new());
    Ok(text::write_submission(out, settings, &new, spec)?)
}

/// A line of the text. One without a key continues the line above.
fn line(key: &str, value: &str) -> String {
    let key = if key.is_empty() { String::new() } else { format!("{key}:") };
    format!("{key:<27} {}\n", one_line(value))
}

/// A value must not be able to begin a line of its own.
fn one_line(value: &str) -> String {
    value.replace('\n', "\\n").replace(char::is_control, " ")
}

fn joined<T: ToString>(values: impl IntoIterator<Item = T>) -> String {
    values.into_iter().map(|value| value.to_string()).collect::<Vec<_>>().join(",")
}

/// The entries of `[HOST:]PATH,...`. The host is empty where the entry names none.
fn paths(list: &str) -> Vec<(&str, &str)> {
    if !list.contains(':') {
        return vec![("", list)];
    }
    list.split(',').map(|entry| entry.split_once(':').unwrap_or(("", entry))).collect()
}

/// The addresses of `-M`, or else the owner at the host of the submission.
fn recipients(new: &NewJob, spec: Option<&Spec>) -> Vec<String> {
    let owner = spec.filter(|_| new.notes.mail_to.is_empty() && !new.owner.is_empty());
    owner.map_or(new.notes.mail_to.clone(), |spec| vec![format!("{}@{}", new.owner, spec.origin.host)])
}

/// A job's QOS, unless that is `normal`.
fn special_qos<'a>(settings: &'a Settings, new: &'a NewJob) -> Option<&'a str> {
    Some(settings.qos_name(new)).filter(|name| *name != plan::config::qos::NORMAL)
}

/// The CPUs of a run as `HOST=0-3`, for each host on which it is bound.
fn bound_cpus(run: &Run) -> Option<String> {
    let of_share = |share: &Share| {
        let cpus: Ranges = share.cpus.iter().map(|cpu| u64::from(*cpu)).collect();
        format!("{}={}", share.host, number_list(&cpus))
    };
    let each: Vec<String> =
        run.allocation.shares.iter().filter(|share| !share.cpus.is_empty()).map(of_share).collect();
    (!each.is_empty()).then(|| each.join(" "))
}

/// The most slots of a parallel job. Grid Engine writes an open end as a number.
fn most_slots(parallel: &plan::request::Parallel) -> u32 {
    if parallel.max == plan::config::SLOTS_MAX { 9_999_999 } else { parallel.max }
}
