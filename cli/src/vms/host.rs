//! `brickyard host`.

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
    /// Give a host no new jobs or VMs, and migrate its VMs to other hosts
    ///
    /// Its running jobs go on. `qmod -e '*@HOST'` puts the host back into service.
    Evacuate {
        /// A host, or several such as 'n[01-04]'
        host: String,
    },
}

/// # Errors
/// The caller is no operator, or a VM stays on the host.
pub fn run(Options { command: Command::Evacuate { host }, control }: Options) -> Result<ExitCode> {
    let (mut moved, mut left) = (serde_json::Map::new(), 0usize);
    let hosts = files::host_list::expand_all([&host])?;
    ensure!(!hosts.is_empty(), "no host is named");
    super::client(&control)?.evacuate(&hosts, |vm, outcome| match outcome {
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
    })?;
    Ok(ExitCode::SUCCESS)
}
