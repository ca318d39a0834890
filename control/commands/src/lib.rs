//! The scheduler's commands. Each is a `main` that takes the arguments after the command's name and returns the exit code.
//!
//! A command finds the control directory through `BRICKYARD_ROOT`, which names a mount point or the directory itself.
//! Without that variable it uses the cluster of the working directory, or outside all mounts the last one. It contacts
//! no server: a submission is one file in `jobs/ids`, and a query reads the snapshot and the journal's tail.
//!
//! The module `slurm` has Slurm's commands. Scripts parse the output and the exit codes of the others, so both follow Grid
//! Engine:
//!
//! 1. Every error gives exit code 1, including a usage error, because `qsub -sync y` passes on the job's own code. There
//!    are two exceptions: 25 for a user with too many jobs, and 2 if `qstat -j` cannot read the cluster
//!    (`wrong_input_is_refused_in_one_clear_line`).
//! 2. A command that fails prints one line on standard error, which begins with its name. A rejected job gets Grid
//!    Engine's two lines instead: "Unable to run job: ..." and "Exiting.".
//! 3. The result for each job is one line on standard output, even if the job does not exist or belongs to another user.
//!    The command still handles the other jobs (`answers_about_single_jobs_are_grid_engines`).

pub mod drmaa;
mod exported;
mod feasible;
mod find;
mod job_command;
mod options;
mod outcomes;
mod places;
pub mod public;
mod qacct;
mod qalter;
mod qconf;
mod qdel;
mod qhold;
mod qhost;
mod qmod;
mod qquota;
mod qresub;
mod qrsh;
mod qselect;
mod qstat;
mod qsub;
mod request;
mod resources;
mod select;
mod slurm;
mod submit;
mod view;
mod wait;
mod warnings;
mod xml;

use std::ffi::{OsStr, OsString};
use std::io::{BufWriter, StdoutLock, Write};
use std::process::ExitCode;

use files::{Error, Result};

pub use find::mount_of_other_cluster;
pub use slurm::COMMANDS as SLURM_COMMANDS;
pub use slurm::import::{ImportReport, SlurmFiles, import_slurm};
pub use slurm::report;
use warnings::warn;

/// A command's entry point. It takes the arguments behind the command's name.
pub type Main = fn(Vec<OsString>) -> ExitCode;

/// Grid Engine's commands by their names.
pub const COMMANDS: [(&str, Main); 15] = [
    ("qsub", qsub::main),
    ("qstat", qstat::main),
    ("qdel", qdel::main),
    ("qhold", qhold::hold),
    ("qrls", qhold::release),
    ("qmod", qmod::main),
    ("qacct", qacct::main),
    ("qalter", qalter::main),
    ("qresub", qresub::main),
    ("qhost", qhost::main),
    ("qconf", qconf::main),
    ("qquota", qquota::main),
    ("qselect", qselect::main),
    ("qrsh", qrsh::qrsh),
    ("qlogin", qrsh::qlogin),
];

/// The command that a program name or a subcommand means, if it means one.
pub fn called(name: &(impl AsRef<OsStr> + ?Sized)) -> Option<Main> {
    let name = std::path::Path::new(name).file_name()?;
    COMMANDS.iter().chain(SLURM_COMMANDS).find(|(known, _)| name == *known).map(|(_, main)| *main)
}

/// Begins Grid Engine's own message when a job isn't accepted; it is followed by a line "Exiting.".
const UNABLE: &str = "Unable to run job: ";

/// Why a command ends with an exit code that isn't 0.
#[derive(Debug)]
pub struct Failure {
    /// The message: one line, or two for Grid Engine's own. Empty if everything has been printed already.
    pub text: String,
    /// The exit code.
    pub code: u8,
}

impl Failure {
    pub(crate) fn new(text: impl Into<String>) -> Failure {
        Failure { text: text.into(), code: 1 }
    }

    pub(crate) fn silent(code: u8) -> Failure {
        Failure { text: String::new(), code }
    }

    /// Prints a message as it is, without the command's name.
    pub(crate) fn verbatim(text: &str, code: u8) -> Failure {
        warnings::release();
        // If standard error is closed, the exit code still reports the failure.
        let _told = writeln!(std::io::stderr(), "{text}");
        Failure::silent(code)
    }
}

impl From<Error> for Failure {
    fn from(e: Error) -> Self {
        Failure::new(e.to_string())
    }
}

impl From<std::io::Error> for Failure {
    fn from(e: std::io::Error) -> Self {
        // The reader has closed the pipe, as `head` does. That needs no message.
        if e.kind() == std::io::ErrorKind::BrokenPipe {
            return Failure::silent(0);
        }
        Failure::new(format!("can't write the output: {e}"))
    }
}

/// Runs a command's body and turns its result into text and exit code.
pub(crate) fn finish(name: &str, result: std::result::Result<(), Failure>) -> ExitCode {
    warnings::release();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            if !failure.text.is_empty() {
                // If standard error is closed, the exit code still reports the failure.
                let _told = if failure.text.starts_with(UNABLE) {
                    writeln!(std::io::stderr(), "{}.\nExiting.", failure.text)
                } else {
                    writeln!(std::io::stderr(), "{name}: {}", failure.text)
                };
            }
            ExitCode::from(failure.code)
        }
    }
}

/// Where a command's answer goes.
pub(crate) type Output = BufWriter<StdoutLock<'static>>;

/// Runs a command that shows or changes jobs: converts the arguments to text, handles `--help`, and writes the
/// output even if `body` fails.
pub(crate) fn run(
    name: &str,
    args: Vec<OsString>,
    help: &str,
    body: impl FnOnce(Vec<String>, &mut Output) -> std::result::Result<(), Failure>,
) -> ExitCode {
    let answer = || {
        let args = text_args(args)?;
        let mut out = BufWriter::with_capacity(64 << 10, std::io::stdout().lock());
        let done = if wants_help(&args) {
            out.write_all(help.as_bytes()).map_err(Failure::from)
        } else {
            body(args, &mut out)
        };
        out.flush()?;
        done
    };
    finish(name, answer())
}

/// The value behind an option.
pub(crate) fn value_of(
    option: &str,
    args: &mut impl Iterator<Item = String>,
) -> std::result::Result<String, Failure> {
    args.next().ok_or_else(|| Failure::new(format!("option {option} needs a value")))
}

/// The arguments as text; Grid Engine's formats have no place for other bytes.
pub(crate) fn text_args(args: Vec<OsString>) -> std::result::Result<Vec<String>, Failure> {
    args.into_iter()
        .map(|a| a.into_string().map_err(|a| Failure::new(format!("argument {a:?} isn't UTF-8 text"))))
        .collect()
}

/// Does the user ask for help?
fn wants_help(args: &[String]) -> bool {
    args.iter().any(|a| a == "--help" || a == "-help")
}

/// The control directory that the commands would use.
///
/// # Errors
/// There is none; the text says what to do.
pub fn control_directory() -> Result<std::path::PathBuf> {
    find::layout().map(|layout| layout.root().to_owned()).map_err(|failure| Error::Config(failure.text))
}

/// The failure for an option that a command does not have.
pub(crate) fn unknown_option(command: &str, option: &str) -> Failure {
    Failure::new(files::typography::explain(
        format!("unknown option {option:?} ({command} --help lists them)"),
        option,
    ))
}
