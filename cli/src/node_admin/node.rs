//! `brickyard node`.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::{Args, Subcommand};
use nodes::daemon::{Daemon, Machine};
use nodes::values::{Label, List};

use super::{group, inventory, own_host, running, shutdown, site, unknown};
use crate::connect::control_directory::ControlOptions;
use crate::process::notify;
use crate::process::signals::stop_on_signal;
use crate::term::logging::{self, LogOptions};
use crate::term::output;

/// Options of `brickyard node`.
#[derive(Debug, Args)]
pub struct Options {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    control: ControlOptions,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Add nodes, with their DHCP, DNS and /etc/hosts entries, their host group and their queue
    Add(inventory::AddOptions),
    /// Add or change the nodes of a CSV file
    ///
    /// A new node needs the columns name, mac, address, group and role. The others are image, disk, domain, bmc and
    /// wipe. Nothing is changed if a line is wrong.
    Import { file: PathBuf },
    /// Print the nodes' settings as a CSV file for `node import`
    Export {
        /// Groups, nodes and ranges such as 'n[01-64]', with commas between them [default: all]
        nodes: Option<String>,
    },
    /// Show the nodes and their states
    List {
        /// Groups, nodes and ranges such as 'n[01-64]', with commas between them [default: all]
        nodes: Option<String>,
    },
    /// Show the hosts that have asked a boot server for an address, and are no nodes
    ///
    /// They are in the order of their first requests. The client is bios or uefi if the host has tried to boot.
    Unknown {
        /// Empty the list
        #[arg(long)]
        forget: bool,
    },
    /// Show the settings and states of nodes
    Show {
        /// Groups, nodes and ranges such as 'n[01-64]', with commas between them; or all
        nodes: String,
    },
    /// Change nodes; most settings apply at their next network boot
    ///
    /// Nothing is changed if one of the nodes cannot be.
    Set(inventory::SetOptions),
    /// Remove nodes from the lists, without changing the nodes or their disks
    Remove {
        /// Nodes and ranges such as 'n[01-64]', with commas between them
        nodes: List<Label>,
    },
    /// Show or change what the nodes of a group have in common, such as their image
    Group(group::Options),
    /// Reboot nodes into their assigned images while the cluster works
    ///
    /// A compute node reboots when its jobs have ended. Disk servers reboot one failure domain at a time, and only while
    /// the filesystem is healthy.
    Update(running::UpdateOptions),
    /// Run a command as root on many nodes at once
    ///
    /// Nodes with the same output are shown together. Exit code 0: it succeeded everywhere; 1: a node failed or did not
    /// answer.
    Exec(running::ExecOptions),
    /// Switch nodes on or off
    Power(running::PowerOptions),
    /// Power off all nodes in a safe order
    ///
    /// Running jobs end first. Then the compute nodes stop, then the disk servers, and then the masters.
    Shutdown(shutdown::Options),
    /// Keep this node's accounts and /etc/hosts up to date, and carry out exec, update and power
    Daemon(DaemonOptions),
    #[command(hide = true)]
    Installer,
}

#[derive(Debug, Args)]
struct DaemonOptions {
    /// This node's name in the cluster [default: its host name]
    #[arg(long, value_name = "NAME")]
    host: Option<Label>,
    /// The root directory whose accounts and hosts file it changes
    #[arg(long, value_name = "DIR", default_value = "/")]
    sysroot: PathBuf,
    /// The program that it calls with stop, reboot and poweroff
    #[arg(long, value_name = "FILE", default_value = "systemctl")]
    systemctl: PathBuf,
}

fn daemon(control: &ControlOptions, DaemonOptions { host, sysroot, systemctl }: DaemonOptions) -> Result<()> {
    let host = host.map_or_else(own_host, |host| host.to_string());
    let machine = Machine { host: host.clone(), sysroot: std::path::absolute(sysroot)?, systemctl };
    ha::oom::protect();
    let daemon = Daemon::start(site(control)?, machine, stop_on_signal()?)?;
    notify::ready(&format!("node {host}"));
    output::announce(format_args!("ready: node {host}\n"));
    daemon.run();
    Ok(())
}

/// # Errors
/// The control directory cannot be used, or the command is rejected.
pub fn run(Options { command, control }: Options, log: &LogOptions) -> Result<ExitCode> {
    match command {
        Command::Add(options) => inventory::add(&control, options)?,
        Command::Import { file } => inventory::import(&control, &file)?,
        Command::List { nodes } => inventory::list(&control, nodes.as_deref())?,
        Command::Export { nodes } => inventory::export(&control, nodes.as_deref())?,
        Command::Unknown { forget } => unknown::run(&control, forget)?,
        Command::Show { nodes } => inventory::show(&control, &nodes)?,
        Command::Set(options) => inventory::set(&control, &options)?,
        Command::Remove { nodes } => inventory::remove(&control, nodes)?,
        Command::Group(options) => group::run(&control, &options)?,
        Command::Update(options) => running::update(&control, &options)?,
        Command::Exec(options) => running::exec(&control, options)?,
        Command::Power(options) => running::power(&control, &options)?,
        Command::Shutdown(options) => return shutdown::run(&control, &options),
        Command::Daemon(options) => logging::start(log).and_then(|()| daemon(&control, options))?,
        Command::Installer => println!("{}", nodes::installer::run()?.display()),
    }
    Ok(ExitCode::SUCCESS)
}
