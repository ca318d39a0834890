//! `brickyard upgrade`: replaces the programs of a running cluster, and raises its cluster version.

mod finalize;
mod listing;
mod mount;
mod run;
mod status;
mod versions;

use std::process::ExitCode;

use anyhow::Result;
use clap::Subcommand;

use crate::connect::connection;

/// The subcommands of `brickyard upgrade`.
#[derive(Debug, Clone, Subcommand)]
pub enum Command {
    /// List every process with its version, and say what the next step is
    Status(status::Options),
    /// Install this program on the nodes, and replace their processes in a safe order
    ///
    /// The namespace servers restart first, then the bricks, one host at a time. Then the mounts hand over, and the
    /// masters, agents and node daemons restart. The command stops at the first failure, and skips what is done when you run
    /// it again. It refuses a cluster whose version is older than that of the previous release.
    Run(run::Options),
    /// Replace the process of a mount on this host with the installed program
    ///
    /// Programs keep their open files, mappings, locks, guards and watches, and only wait for a moment. The mount runs the
    /// program at the path from which it was started. Only root and the user who mounted it may ask. Exits with 1 if the old
    /// process goes on after a failure, and with 3 if the mount has to be unmounted instead.
    Mount(mount::Options),
    /// Carry out one step of `upgrade run` on this node
    #[command(hide = true)]
    Node { step: String },
    /// Raise the cluster version, which turns on the features of the new release
    ///
    /// It changes nothing while a namespace server, a live brick, a mount or a daemon runs an older program, and names those. There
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
        Command::Mount(options) => return mount::run(&options),
        Command::Run(options) => run::run(&options)?,
        Command::Node { step } => println!("{}", nodes::upgrade::run_step(&step)?),
        Command::Finalize(options) => connection::runtime()?.block_on(finalize::run(&options))?,
    }
    Ok(ExitCode::SUCCESS)
}
