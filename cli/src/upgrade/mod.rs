//! `brickyard upgrade`: replaces the programs of a running cluster, and raises its cluster version.

mod finalize;
mod status;
mod versions;

use std::process::ExitCode;

use anyhow::Result;
use clap::Subcommand;

use crate::connect::connection::{self, ClusterOptions};

/// The subcommands of `brickyard upgrade`.
#[derive(Debug, Clone, Subcommand)]
pub enum Command {
    /// List every process with its version, and say what the next step is
    Status(ClusterOptions),
    /// Raise the cluster version, which turns on the features of the new release
    ///
    /// It changes nothing while a namespace server, a live brick or a mount runs an older program, and names those. There
    /// is no downgrade afterwards, and the servers refuse older programs.
    Finalize(finalize::Options),
}

/// Runs a subcommand.
///
/// # Errors
/// The namespace does not answer, or a step of the upgrade fails.
pub fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Status(options) => connection::runtime()?.block_on(status::run(&options))?,
        Command::Finalize(options) => connection::runtime()?.block_on(finalize::run(&options))?,
    }
    Ok(ExitCode::SUCCESS)
}
