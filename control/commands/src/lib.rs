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
mod failure;
mod find;
mod grid_engine;
mod invocation;
mod job;
pub mod kept;
mod slurm;
mod warnings;

use std::ffi::OsStr;

use files::{Error, Result};

pub use failure::Failure;
use failure::{UNABLE, finish};
pub use find::mount_of_other_cluster;
pub use grid_engine::COMMANDS;
pub use invocation::Main;
use invocation::{Output, run, text_args, unknown_option, value_of};
pub use job::public;
pub use slurm::COMMANDS as SLURM_COMMANDS;
pub use slurm::import::{ImportReport, SlurmFiles, import_slurm};
pub use slurm::report;
use warnings::warn;

/// The command that a program name or a subcommand means, if it means one.
pub fn called(name: &(impl AsRef<OsStr> + ?Sized)) -> Option<Main> {
    let name = std::path::Path::new(name).file_name()?;
    COMMANDS.iter().chain(SLURM_COMMANDS).find(|(known, _)| name == *known).map(|(_, main)| *main)
}

/// The control directory that the commands would use.
///
/// # Errors
/// There is none; the text says what to do.
pub fn control_directory() -> Result<std::path::PathBuf> {
    find::layout().map(|layout| layout.root().to_owned()).map_err(|failure| Error::Config(failure.text))
}
