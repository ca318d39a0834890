//! `brickyard host`: the commands for one host with all its roles, which run on another.

mod maintenance;
mod parts;
mod remove;

use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};

use crate::connect::control_directory::ControlOptions;
use crate::term::show::counted;

/// Options of `brickyard host`.
#[derive(Debug, Args)]
pub struct Options {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    control: ControlOptions,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Prepare a host for being switched off, or put it back into service
    ///
    /// Its bricks are not replaced while they are down, it gets no new work, and its VMs move to other hosts. The command then
    /// waits for its running jobs. It refuses if data or the namespace would be unavailable without the host.
    Maintenance(maintenance::Options),
    /// Remove a dead host, with its bricks, namespace server, credentials, queues and node
    ///
    /// A host that still runs leaves with `brickyard leave`.
    Remove(remove::Options),
    /// Give a host no new jobs or VMs, and migrate its VMs to other hosts
    ///
    /// Its running jobs go on. `qmod -e '*@HOST'` puts the host back into service.
    Evacuate {
        /// A host, or several such as 'n[01-04]'
        host: String,
    },
}

/// # Errors
/// The caller lacks the permission, or the cluster cannot do without the host.
pub fn run(Options { command, control }: Options) -> Result<ExitCode> {
    ensure!(
        !control.is_json() || matches!(command, Command::Evacuate { .. }),
        "only `host evacuate` prints JSON"
    );
    match command {
        Command::Maintenance(options) => maintenance::run(&options, &control),
        Command::Remove(options) => remove::run(&options, &control),
        Command::Evacuate { host } => evacuate(&host, &control),
    }?;
    Ok(ExitCode::SUCCESS)
}

fn evacuate(host: &str, control: &ControlOptions) -> Result<()> {
    let mut moved = serde_json::Map::new();
    let mut left = 0usize;
    let hosts = files::host_list::expand_all([host])?;
    ensure!(!hosts.is_empty(), "no host is named");
    crate::vms::client(control)?.evacuate(&hosts, |vm, outcome| match outcome {
        Ok(to) => {
            eprintln!("{vm}: moved to {to}");
            moved.insert(vm.to_owned(), to.into());
        }
        Err(error) => {
            crate::term::errors::report(&error.into());
            left += 1;
        }
    })?;
    ensure!(left == 0, "{host} is disabled, but {} could not be moved", counted(left, "VM", "VMs"));
    control.print(&moved, |_| {
        hosts
            .iter()
            .for_each(|host| println!("{host} has no VMs and gets no new work until: qmod -e '*@{host}'"))
    })
}
