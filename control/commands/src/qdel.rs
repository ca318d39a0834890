//! `qdel`: deletes jobs, waiting or running.

use std::ffi::OsString;
use std::process::ExitCode;

use plan::Command;
use queue::lists;

use crate::job_command::{Changes, SelectedJob};
use crate::{Failure, Output, run, unknown_option, value_of};

const HELP: &str = "\
usage: qdel [options] [JOB,...]...

Deletes jobs: by number, ID.TASK, name or pattern.

  -u USER,...     all jobs of these users; '*' for all
  -t N[-M[:S]]    only these tasks of the array jobs given
  -f              operators: forget running jobs at once, even if their host is dead
  --help          this text
";

/// Runs `qdel` with the arguments behind its name.
pub(crate) fn main(args: Vec<OsString>) -> ExitCode {
    run("qdel", args, HELP, qdel)
}

fn qdel(args: Vec<String>, out: &mut Output) -> Result<(), Failure> {
    let (mut words, mut users, mut only, mut force) = (Vec::new(), Vec::new(), None, false);
    let mut args = args.into_iter();
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "-u" => users.extend(lists::list(&value_of(&arg, &mut args)?)),
            "-t" => only = Some(lists::tasks(&value_of(&arg, &mut args)?, 0).map_err(Failure::new)?),
            "-f" => force = true,
            other if other.starts_with('-') => return Err(unknown_option("qdel", other)),
            _ => words.push(arg),
        }
    }
    let (mut changes, doomed) = Changes::of_jobs(&words, &users)?;
    for meant in doomed {
        delete(&mut changes, SelectedJob { range: meant.range.or(only), ..meant }, force);
    }
    changes.finish(out)
}

fn delete(changes: &mut Changes, meant: SelectedJob, force: bool) {
    let (job, tasks, user) = (meant.job, meant.tasks(), changes.actor.name.clone());
    let is_running =
        changes.view.queue.jobs.get(&job).is_some_and(|job| job.runs_among(tasks.as_ref()).next().is_some());
    let (what, already) = match meant.range {
        None => (format!("job {job}"), format!("job {job} is already in deletion")),
        Some(range) => (
            if range.count() == 1 {
                format!("job-array task {job}.{}", range.first)
            } else {
                format!("job-array tasks {job}.{range}")
            },
            format!("denied: job-array tasks {job}.{range} do not exist or are in deletion"),
        ),
    };
    match changes.attempt(Command::Delete { job, tasks, force }) {
        Ok(()) if !is_running => changes.say(format!("{user} has deleted {what}")),
        Ok(()) if force && changes.actor.is_operator => {
            changes.say(format!("{user} has forced the deletion of {what}"))
        }
        Ok(()) => changes.say(format!("{user} has registered the {what} for deletion")),
        Err(refusal) => changes.refuse(job, "delete", refusal, &already),
    }
}
