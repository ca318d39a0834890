//! `qdel`: deletes jobs, waiting or running.

use std::ffi::OsString;
use std::process::ExitCode;

use plan::Command;
use queue::lists;

use crate::job::change::{Changes, JobList, SelectedJob};
use crate::{Failure, Output, run, unknown_option, value_of};

const HELP: &str = "\
usage: qdel [options] [JOB,...]...

Deletes jobs: by number, ID.TASK, name or pattern.

  -u USER,...     all jobs of these users; '*' for all
  -t N[-M[:S]]    only these tasks of the array job before it
  -f              operators: forget running jobs at once, even if their host is dead
  --help          this text
";

/// Runs `qdel` with the arguments behind its name.
pub(crate) fn main(args: Vec<OsString>) -> ExitCode {
    run("qdel", args, HELP, qdel)
}

fn qdel(args: Vec<String>, out: &mut Output) -> Result<(), Failure> {
    let (mut list, mut force) = (JobList::default(), false);
    let mut args = args.into_iter();
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "-u" => list.users.extend(lists::list(&value_of(&arg, &mut args)?)),
            "-t" => list.add_tasks(&value_of(&arg, &mut args)?)?,
            "-f" => force = true,
            other if other.starts_with('-') => return Err(unknown_option("qdel", other)),
            _ => list.words.push(arg),
        }
    }
    let (mut changes, doomed) = Changes::of_list(&list)?;
    for meant in doomed {
        delete(&mut changes, meant, force);
    }
    changes.finish(out)
}

fn delete(changes: &mut Changes, meant: SelectedJob, force: bool) {
    let (job, tasks, user) = (meant.job, meant.tasks(), changes.actor.name.clone());
    let found = changes.view.queue.jobs.get(&job);
    let running: Vec<_> =
        found.into_iter().flat_map(|job| job.runs_among(tasks.as_ref())).map(|(key, _)| key.task).collect();
    let is_running = !running.is_empty();
    let names_tasks = found.is_some_and(|job| job.new.array.is_some());
    let has_waiting = found.is_some_and(|job| !job.waiting.is_empty() || !job.errors.is_empty());
    let (what, already) = match meant.range {
        None => (format!("job {job}"), format!("job {job} is already in deletion")),
        Some(range) => (
            if range.count() == 1 {
                format!("job-array task {job}.{}", range.first)
            } else {
                format!("job-array tasks {range} of job {job}")
            },
            if range.count() == 1 && !is_running {
                format!("job \"{job}\" task \"{}\" does not exist", range.first)
            } else {
                format!("denied: job-array tasks {job}.{range} do not exist or are in deletion")
            },
        ),
    };
    match changes.attempt(Command::Delete { job, tasks, force }) {
        Ok(()) if !is_running => changes.say(format!("{user} has deleted {what}")),
        Ok(()) if force && changes.actor.is_operator => {
            changes.say(format!("{user} has forced the deletion of {what}"))
        }
        Ok(()) if names_tasks => {
            for task in running {
                changes.say(format!("{user} has registered the job-array task {job}.{task} for deletion"));
            }
            if has_waiting && meant.range.is_none() {
                changes.say(format!("{user} has deleted {what}"));
            }
        }
        Ok(()) => changes.say(format!("{user} has registered the {what} for deletion")),
        Err(refusal) => changes.refuse(job, "delete", refusal, &already),
    }
}
