//! Slurm's commands. They are another view of the same jobs: a partition is a queue, and an account is a project.
//!
//! Clients parse the output and the messages, so both follow Slurm 22.05:
//!
//! 1. Each line of a failure begins with `NAME: error:`. An option that cannot be honoured is refused by name.
//! 2. `sbatch` prints only the job's number on standard output, and any warning after that.

mod accounts;
mod allocation;
mod control;
pub(crate) mod import;
mod job_ref;
mod json;
mod listing;
pub mod report;
mod reservations;
mod sacct;
mod salloc;
mod sbatch;
mod sbcast;
mod scancel;
mod scontrol;
mod seff;
mod signals;
mod sinfo;
mod sprio;
mod squeue;
mod srun;
mod sstat;
pub(crate) mod submit;

use std::ffi::OsString;
use std::io::{BufWriter, Write};
use std::process::ExitCode;

use crate::{Failure, Main, Output, text_args, warnings};

pub(crate) use job_ref::JobRef;

/// The commands by their names.
pub const COMMANDS: &[(&str, Main)] = &[
    // Submission.
    ("sbatch", sbatch::main),
    ("srun", srun::main),
    ("salloc", salloc::main),
    ("sbcast", sbcast::main),
    // Control.
    ("scancel", scancel::main),
    ("scontrol", scontrol::main),
    // Listings.
    ("squeue", squeue::main),
    ("sacct", sacct::main),
    ("sstat", sstat::main),
    ("seff", seff::main),
    ("sinfo", sinfo::main),
    ("sacctmgr", accounts::sacctmgr),
    ("sshare", accounts::sshare),
    ("sprio", sprio::main),
    ("sreport", accounts::sreport),
];

/// The answer to `--version`. Clients choose their options by the number, which is that of the Slurm that they get.
pub(crate) const VERSION: &str = "slurm 22.05.8";
/// The exit code of a command that submits a job, for an option that it cannot read.
pub(crate) const USAGE_ERROR: u8 = 255;

/// Turns the result of a command into its message and exit code.
pub(crate) fn finish(name: &str, result: Result<(), Failure>) -> ExitCode {
    warnings::release();
    let Err(Failure { text, code }) = result else { return ExitCode::SUCCESS };
    // One write keeps the lines of steps that run at once apart.
    let lines: Vec<String> = text.lines().map(|line| format!("{name}: error: {line}\n")).collect();
    // If standard error is closed, the exit code still reports the failure.
    let _told = std::io::stderr().write_all(lines.concat().as_bytes());
    ExitCode::from(code)
}

/// Runs a command that starts no program: converts the arguments to text, answers `--help` and `--version`, and writes the
/// output even if `body` fails.
pub(crate) fn run(
    name: &str,
    args: Vec<OsString>,
    help: &str,
    body: impl FnOnce(Vec<String>, &mut Output) -> Result<(), Failure>,
) -> ExitCode {
    let answer = || {
        let args = text_args(args)?;
        let mut out = BufWriter::with_capacity(64 << 10, std::io::stdout().lock());
        let done = match args
            .iter()
            .map(String::as_str)
            .find(|arg| ["--help", "--usage", "--version"].contains(arg))
        {
            None if args != ["-V"] => body(args, &mut out),
            None | Some("--version") => writeln!(out, "{VERSION}").map_err(Failure::from),
            Some(_) => out.write_all(help.as_bytes()).map_err(Failure::from),
        };
        out.flush()?;
        done
    };
    finish(name, answer())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_finds_every_command() {
        let mut names: Vec<&str> = COMMANDS.iter().map(|(name, _)| *name).collect();
        names.sort_unstable();
        assert_eq!(names, queue::paths::SLURM_COMMANDS);
    }
}
