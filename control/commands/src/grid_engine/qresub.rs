//! `qresub`: submits copies of jobs.

use std::ffi::OsString;
use std::process::ExitCode;

use plan::Refusal;

use crate::job::change::Changes;
use crate::job::options::{self, Tool};
use crate::job::submit::{Submitter, announce};
use crate::{Failure, Output, run, warnings};

const HELP: &str = "\
usage: qresub [options] JOB,...

Submits a copy of each of your jobs that is given by number, name or pattern, and that is not over.
ID.TASKS copies only those tasks of an array. The options are those of qalter; -h holds the copy.
";

/// Runs `qresub` with the arguments behind its name.
pub(crate) fn main(args: Vec<OsString>) -> ExitCode {
    run("qresub", args, HELP, qresub)
}

fn qresub(args: Vec<String>, out: &mut Output) -> Result<(), Failure> {
    let (options, words) = options::parse(Tool::Alter, args).map_err(Failure::new)?;
    if options.hold_changes.contains(['o', 's']) {
        return Err(Failure::new("option -h takes only u here: qhold sets an operator's hold"));
    }
    warnings::hold();
    let (mut changes, jobs) = Changes::of_jobs(&words, &options.users)?;
    let submitter = Submitter::find()?;
    for meant in jobs {
        let copy = match changes.view.queue.jobs.get(&meant.job).map(|job| &job.new) {
            None => Err(Refusal::NoSuchJob),
            // The copy would run another user's script under this uid.
            Some(new) if new.uid != submitter.me.uid => Err(Refusal::NotPermitted),
            Some(new) if new.request.interactive => {
                Err(Refusal::Invalid(format!("job {} is interactive", new.id)))
            }
            Some(new) => changes.view.submission(new)?.ok_or(Refusal::NoSuchJob),
        };
        match copy {
            Ok((mut spec, script)) => {
                (spec.hold, spec.array) =
                    (options.hold_changes.contains('u'), spec.array.map(|all| meant.range.unwrap_or(all)));
                if meant.range.is_some() {
                    (spec.omitted, spec.written_last) = Default::default();
                    // They are noted by the places in the old array.
                    spec.waits.conditions.list.iter_mut().for_each(|dependency| dependency.barred = None);
                }
                // A Slurm job has its errors in its output only as long as it names no file for them.
                spec.join &= spec.slurm.is_none() || options.stderr.is_none();
                submitter.complete(&mut spec, &options)?;
                if submitter.validate(&spec, &options)? {
                    submitter.submit(&mut spec, &script)?;
                    warnings::around(options.terse, || announce(&spec, options.terse))?;
                    warnings::hold();
                }
            }
            Err(refusal) => changes.refuse(meant.job, "copy", refusal, ""),
        }
    }
    changes.finish(out)
}
