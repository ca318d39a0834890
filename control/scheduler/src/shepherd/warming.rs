//! The parent of the process that reads a waiting job's data set.

use std::ffi::OsString;
use std::process::{ExitCode, Stdio};

use ha::stage::{self, Launch};

/// The argument of `brickyard shepherd` that runs [`main`].
pub(crate) const WARM: &str = "--warm";

/// Runs a command as a user, under the label of a job that is being warmed. `args` are the job, the user and the command.
pub(super) fn main(args: &[OsString]) -> ExitCode {
    let [job, user, words @ ..] = args else { return ExitCode::FAILURE };
    let run = || {
        rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
        ha::label::set_warming(&job.to_string_lossy());
        let user = Some(user.to_string_lossy().into_owned());
        let launch = Launch { words: words.to_vec(), user, ..Launch::default() };
        stage::command(&launch, None, None).map_err(std::io::Error::other)?.stdin(Stdio::null()).status()
    };
    if run().is_ok_and(|status| status.success()) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
