//! `brickyard cluster`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::{Args, Subcommand};
use files::units;
use vm::cluster::{self, Cluster};

use crate::connect::control_directory::{ControlOptions, print_done};

/// Options of `brickyard cluster`.
#[derive(Debug, Args)]
pub struct Options {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    control: ControlOptions,
}

#[derive(Debug, Args)]
struct BootTimeout {
    /// How long the VMs may take to report in
    #[arg(long, value_name = "TIME", default_value = "15m", value_parser = units::parse_nonzero_seconds)]
    timeout: Duration,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create the VMs that a file describes, and wait until all have reported in
    Run {
        /// A TOML file with a [role.NAME] for each kind of VM
        file: PathBuf,
        /// The cluster's name [default: the file's]
        #[arg(long)]
        name: Option<String>,
        #[command(flatten)]
        boot: BootTimeout,
    },
    /// Show the VMs of your clusters
    #[command(alias = "show")]
    List {
        /// Only this cluster
        name: Option<String>,
    },
    /// Boot a cluster's stopped VMs in their order, and wait until all have reported in
    Start {
        name: String,
        #[command(flatten)]
        boot: BootTimeout,
    },
    /// Change the number of VMs in a role, and update the host lists in all VMs
    Scale {
        role: String,
        #[arg(value_name = "N")]
        count: u32,
        /// The cluster, if several of yours have the role
        #[arg(long, value_name = "NAME")]
        cluster: Option<String>,
        #[command(flatten)]
        boot: BootTimeout,
    },
    /// Delete a cluster with its VMs and their disks
    Delete { name: String },
    /// The same as `brickyard node shutdown`
    #[command(hide = true)]
    Shutdown(crate::node_admin::shutdown::Options),
}

/// # Errors
/// The control directory cannot be used, or the command is rejected.
pub fn run(Options { command, control }: Options) -> Result<ExitCode> {
    let client = super::client(&control)?;
    let members = match command {
        Command::Run { file, name, boot } => cluster::run(&client, &file, name.as_deref(), boot.timeout)?,
        Command::List { name } => {
            let mut names = cluster::names(&client)?;
            if let Some(name) = name {
                anyhow::ensure!(names.contains(&name), "you have no cluster called {name}");
                names = vec![name];
            }
            names.iter().map(|name| cluster::members(&client, name)).collect::<Result<Vec<_>, _>>()?.concat()
        }
        Command::Start { name, boot } => Cluster::open(&client, &name)?.start(boot.timeout)?,
        Command::Scale { role, count, cluster, boot } => {
            let name = cluster.map_or_else(|| cluster::with_role(&client, &role), Ok)?;
            Cluster::open(&client, &name)?.scale(&role, count, boot.timeout)?
        }
        Command::Shutdown(options) => return crate::node_admin::shutdown::run(&control, &options),
        Command::Delete { name } => {
            let names = Cluster::open(&client, &name)?.delete()?;
            return print_done(&control, "deleted", &names).map(|()| ExitCode::SUCCESS);
        }
    };
    control.print(&members, |members| super::vm::table(members))?;
    Ok(ExitCode::SUCCESS)
}
