//! `qalter`: changes jobs.

use std::ffi::OsString;
use std::process::ExitCode;

use files::{users, version};
use plan::request::Overrides;
use plan::{Command, JobId, NewJob, Refusal};

use crate::job::change::{Changes, SelectedJob};
use crate::job::options::{self, Options, Tool, Validation};
use crate::job::{feasible, request, submit, view};
use crate::{Failure, Output, find, run, warn};

const HELP: &str = "\
usage: qalter [options] JOB,... | -u USER,...

Changes jobs: by number, name or pattern. Tasks that run keep their resources and limits.

It takes the options of qsub, except -t, -b, -shell, -C, -V, -now and -sync. An option replaces the job's value whole,
so -l drops the requests that it does not repeat. Only you and root can read the values of -v.

  -ar NONE, -binding none    take a reservation or a binding back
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
    if options.terse {
        warn("-terse has no effect: qalter prints no job number");
    }
    let mut overrides = request::overrides(&options, &find::working_directory()?);
    if !options.variables.is_empty() {
        options.variables.keys().for_each(|name| _ = overrides.environment.entry(name.clone()).or_default());
        overrides.is_whole_environment = true;
    }
    if !overrides.environment.is_empty() {
        version::require(
            changes.view.layout.root(),
            version::SCHEDULER_6,
            "keeping the values of -v private",
        )?;
    }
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
    let Some(mut old) = view.queue.jobs.get(&job).map(|job| job.new.clone()) else {
        changes.refuse(job, "modify", Refusal::NoSuchJob, "");
        return Ok(());
    };
    if let Some(before) = old.overrides.as_mut().filter(|_| !overrides.environment.is_empty()) {
        match queue::altered::load(&view.layout, job, before) {
            Err(error) if error.is_denied() => {
                changes.refuse(job, "modify", Refusal::NotPermitted, "");
                return Ok(());
            }
            loaded => loaded?,
        }
    }
    let mut new = old.clone();
    if *overrides != Overrides::default() {
        new.overrides.get_or_insert_default().add(overrides);
    }
    // A Slurm job has its errors in its output only as long as it names no file for them.
    if new.slurm.is_some() && options.stderr.is_some() && options.join.is_none() {
        new.overrides.get_or_insert_default().join = Some(false);
    }
    // `-l` replaces the requests that these options have made.
    if let Some(slurm) = new.slurm.as_mut().filter(|_| !options.hard.is_empty()) {
        let texts = [&mut slurm.gres, &mut slurm.licenses, &mut slurm.nodelist, &mut slurm.exclude];
        texts.into_iter().for_each(String::clear);
        if new.request.any_of.is_none() {
            slurm.features.clear();
        }
    }
    let mut checked = request::apply(options, new.editable(), &view.settings, Some(&view.queue));
    // A job whose queue has been removed can still be held or renamed.
    let owner = users::by_uid(new.uid)?.filter(|_| checked.is_ok() && new.request != old.request);
    if let Some(owner) = &owner {
        checked = view::admit(&view.layout, &view.settings, &new, owner)?;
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
    if options.mail_at.is_some() || options.mail_to.is_some() {
        view::warn_of_missing_mailer(&view.layout, &view.settings, &new.notes);
    }
    let changed = answers(changes, &new, options);
    if !changed.is_empty() || options.hold_changes.is_empty() {
        let outcome = changes.attempt(Command::Alter(Box::new(new.clone())));
        let waits = changes.view.queue.jobs.get(&job).is_some_and(|job| !job.waiting.is_empty());
        if let Some(owner) = owner.filter(|_| outcome.is_ok() && waits && options.validation.is_none()) {
            feasible::warn_if_impossible(&changes.view.layout, &changes.view.settings, &new, &owner);
        }
        match outcome {
            Ok(()) if changed.is_empty() => changes.say(format!("job {job} is unchanged")),
            Ok(()) => changed.into_iter().for_each(|answer| changes.say(answer)),
            Err(refusal) => changes.refuse(job, "modify", refusal, ""),
        }
    }
    if !options.hold_changes.is_empty() {
        changes.change_holds(SelectedJob { job, range: None }, &options.hold_changes);
    }
    Ok(())
}

/// One answer for each option, whether or not it changes the value.
fn answers(changes: &Changes, new: &NewJob, o: &Options) -> Vec<String> {
    let (job, user) = (new.id, format!("{}@{}", changes.actor.name, files::names::hostname()));
    let given = [
        ("job name", o.name.is_some()),
        ("account", o.account.is_some()),
        ("task concurrency", o.task_limit.is_some()),
        ("restart behaviour", o.rerun.is_some()),
        ("hard resource list", !o.hard.is_empty()),
        ("soft resource list", !o.soft.is_empty()),
        ("hard queue list", o.queues.is_some()),
        ("soft queue list", o.soft_queues.is_some()),
        ("master hard queue list", o.master_queues.is_some()),
        ("parallel environment", o.parallel.is_some()),
        ("slot range", o.parallel.is_some()),
        ("core binding", o.binding.is_some()),
        ("advance reservation", o.reservation.is_some()),
        ("project", o.project.is_some()),
        ("checkpointing", o.checkpoint.is_some() || o.occasions.is_some()),
        ("reservation behaviour", o.reserve.is_some()),
        ("start time", o.start_ms.is_some()),
        ("mail options", o.mail_at.is_some()),
        ("mail list", o.mail_to.is_some()),
        ("context", !o.context.is_empty()),
        ("working directory", o.directory.is_some()),
        ("stdin path list", o.stdin.is_some()),
        ("stdout path list", o.stdout.is_some()),
        ("stderr path list", o.stderr.is_some()),
        ("output merge behaviour", o.join.is_some()),
        ("shell list", o.interpreter.is_some()),
        ("notify behaviour", o.notify.is_some()),
        ("environment", !o.variables.is_empty()),
        ("job id hold list", !o.after.is_empty() || !o.after_arrays.is_empty()),
    ];
    let given = given.into_iter().filter(|(_, is_given)| *is_given);
    let mut answers: Vec<String> = given.map(|(what, _)| format!("modified {what} of job {job}")).collect();
    for (title, is_there) in
        [("blocking jobs:", true), ("exited jobs:", false)].into_iter().filter(|_| !o.after.is_empty())
    {
        let jobs = new.waits.jobs.iter().filter(|id| changes.view.queue.jobs.contains_key(id) == is_there);
        let jobs = jobs.map(JobId::to_string).collect::<Vec<_>>().join(",");
        answers.push(format!("   {title:<14} {}", if jobs.is_empty() { "NONE" } else { &jobs }));
    }
    answers.extend(
        o.priority.map(|priority| format!("{user} sets scheduling priority of job {job} to {priority}")),
    );
    answers.extend(o.job_share.map(|share| format!("{user} sets job share of job {job} to {share}")));
    answers
}
