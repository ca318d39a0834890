//! `qhold` and `qrls`: hold waiting jobs, and release them.

use std::ffi::OsString;
use std::process::ExitCode;

use queue::lists;

use crate::job::change::{Changes, JobList};
use crate::{Failure, Output, run, unknown_option, value_of};

const HOLD_HELP: &str = "\
usage: qhold [-h u|o|s] [-u USER,...] JOB,... [-t TASKS]

Holds waiting jobs: they do not start until qrls releases them. Running tasks continue.
JOB: number, ID.TASKS, name or pattern. -h o and -h s set a hold that only an operator can release.
";

const RELEASE_HELP: &str = "\
usage: qrls [-h u|o|s] [-u USER,...] JOB,... [-t TASKS]

Releases jobs that qhold or qsub -h has held.
JOB: number, ID.TASKS, name or pattern. -h o and -h s release an operator's hold.
";

/// Runs `qhold` with the arguments behind its name.
pub(crate) fn hold(args: Vec<OsString>) -> ExitCode {
    run("qhold", args, HOLD_HELP, |args, out| change("qhold", args, out, str::to_ascii_lowercase))
}

/// Runs `qrls` with the arguments behind its name.
pub(crate) fn release(args: Vec<OsString>) -> ExitCode {
    run("qrls", args, RELEASE_HELP, |args, out| change("qrls", args, out, str::to_ascii_uppercase))
}

/// `case` turns the kinds of holds into the letters of `qalter -h`.
fn change(name: &str, args: Vec<String>, out: &mut Output, case: fn(&str) -> String) -> Result<(), Failure> {
    let (mut list, mut kinds) = (JobList::default(), "u".to_owned());
    let mut args = args.into_iter();
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "-u" => list.users.extend(lists::list(&value_of(&arg, &mut args)?)),
            "-t" => list.add_tasks(&value_of(&arg, &mut args)?)?,
            "-h" => kinds = value_of(&arg, &mut args)?.replace(',', ""),
            other if other.starts_with('-') => return Err(unknown_option(name, other)),
            _ => list.words.push(arg),
        }
    }
    if kinds.is_empty() || !kinds.chars().all(|kind| "uos".contains(kind)) {
        return Err(Failure::new(format!("option -h takes u (user hold), o or s, not {kinds:?}")));
    }
    let (mut changes, jobs) = Changes::of_list(&list)?;
    jobs.iter().for_each(|meant| changes.change_holds(*meant, &case(&kinds)));
    changes.finish(out)
}
