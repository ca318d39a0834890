//! `qalter`: changes jobs.

use std::ffi::OsString;
use std::process::ExitCode;

use files::users;
use plan::request::Overrides;
use plan::{Command, JobId, NewJob, Refusal};

use crate::job_command::{Changes, SelectedJob};
use crate::options::{self, Options, Tool, Validation};
use crate::{Failure, Output, find, request, run, submit, view};

const HELP: &str = "\
usage: qalter [options] JOB,... | -u USER,...

Changes jobs: by number, name or pattern. Tasks that run keep their resources and limits.

It takes the options of qsub, except -t, -b, -shell, -C, -V, -now and -sync. An option replaces the job's value whole,
so -l drops the requests that it does not repeat. -v adds variables, whose values all users can read.

  -h u|o|s        set a hold, as qhold does
  -h U|O|S        release it
  -w v|p          only say whether the job could start in an idle cluster, or now
  --help          this text
";

/// Runs `qalter` with the arguments behind its name.
pub(crate) fn main(args: Vec<OsString>) -> ExitCode {
    run("qalter", args, HELP, qalter)
}

fn qalter(args: Vec<String>, out: &mut Output) -> Result<(), Failure> {
    let (options, words) = options::parse(Tool::Alter, args).map_err(Failure::new)?;
    let (mut changes, jobs) = Changes::of_jobs(&words, &options.users)?;
    request::warn_of_pitfalls(&options, &changes.view.settings);
    let overrides = request::overrides(&options, &find::working_directory()?);
    for meant in jobs {
        match meant.range {
            Some(_) => changes.fail(format!("denied: single tasks of job {} cannot be changed", meant.job)),
            None => alter(&mut changes, meant.job, &options, &overrides)?,
        }
    }
    changes.finish(out)
}

fn alter(changes: &mut Changes, job: JobId, options: &Options, overrides: &Overrides) -> Result<(), Failure> {
    let view = &changes.view;
    let Some(old) = view.queue.jobs.get(&job).map(|job| job.new.clone()) else {
        changes.refuse(job, "modify", Refusal::NoSuchJob, "");
        return Ok(());
    };
    let mut new = old.clone();
    if *overrides != Overrides::default() {
        new.overrides.get_or_insert_default().add(overrides);
    }
    let mut checked = request::apply(options, &mut new, &view.settings, Some(&view.queue));
    // A job whose queue has been removed can still be held or renamed.
    if let Some(owner) = users::by_uid(new.uid)?.filter(|_| checked.is_ok() && new.request != old.request) {
        checked = view::admit(&view.layout, &view.settings, &new, &owner)?;
    }
    if let Err(rejection) = checked {
        changes.fail(format!("denied: job {job}: {}", rejection.text));
        return Ok(());
    }
    if !options
        .validation
        .filter(|how| *how != Validation::None)
        .map_or(Ok(true), |how| submit::validate(view, &new, how))?
    {
        return Ok(());
    }
    let changed = differences(&old, &new);
    if !changed.is_empty() || options.hold_changes.is_empty() {
        match changes.attempt(Command::Alter(Box::new(new))) {
            Ok(()) if changed.is_empty() => changes.say(format!("job {job} is unchanged")),
            Ok(()) => changed.iter().for_each(|what| changes.say(format!("modified {what} of job {job}"))),
            Err(refusal) => changes.refuse(job, "modify", refusal, ""),
        }
    }
    if !options.hold_changes.is_empty() {
        changes.change_holds(SelectedJob { job, range: None }, &options.hold_changes);
    }
    Ok(())
}

fn differences(old: &NewJob, new: &NewJob) -> Vec<&'static str> {
    let (before, after) = (&old.request, &new.request);
    let queues = |request: &plan::Request| {
        [&request.queues, &request.soft_queues, &request.master_queues].map(Clone::clone)
    };
    let all = [
        ("job name", old.name != new.name),
        ("account", old.account != new.account),
        ("scheduling priority", old.priority != new.priority),
        ("task concurrency", old.task_limit != new.task_limit),
        ("rerun option", old.rerun != new.rerun),
        ("hard resource list", (&before.hard, &before.per_host) != (&after.hard, &after.per_host)),
        ("soft resource list", before.soft != after.soft),
        ("queue list", queues(before) != queues(after)),
        ("parallel environment", before.parallel != after.parallel),
        ("project", before.project != after.project),
        ("checkpointing", before.checkpoint != after.checkpoint),
        ("reservation behaviour", before.no_reservation != after.no_reservation),
        ("job id hold list", (&old.waits.jobs, &old.waits.arrays) != (&new.waits.jobs, &new.waits.arrays)),
        ("start time", old.waits.until_ms != new.waits.until_ms),
        (
            "mail options",
            (&old.notes.mail_at, &old.notes.mail_to) != (&new.notes.mail_at, &new.notes.mail_to),
        ),
        ("context", old.notes.context != new.notes.context),
        ("files or environment", old.overrides != new.overrides),
    ];
    all.into_iter().filter(|(_, differs)| *differs).map(|(what, _)| what).collect()
}
