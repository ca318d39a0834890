//! `brickyard vm`.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use files::clock::now_ms;
use files::units;
use vm::Status;

use super::image::with_progress;
use super::options::VmOptions;
use super::{client, copy, set, snapshot};
use crate::connect::control_directory::{ControlOptions, print_done};
use crate::term::show::{Table, plain, print_fields};

/// Options of `brickyard vm`.
#[derive(Debug, Args)]
pub struct Options {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    control: ControlOptions,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a VM from an image, and wait until it runs
    Run {
        /// The image, unless the template names it
        #[arg(required_unless_present = "template")]
        image: Option<String>,
        /// The VM's name, which is also the guest's host name
        #[arg(long)]
        name: String,
        #[command(flatten)]
        vm: Box<VmOptions>,
    },
    /// Show all VMs
    List,
    /// Show one VM
    Show { name: String },
    /// Connect this terminal to a guest's serial console; Ctrl-] disconnects
    Console { name: String },
    /// Print what a guest has written to its console
    Logs {
        name: String,
        /// Keep printing new output
        #[arg(short, long)]
        follow: bool,
    },
    /// Run a command as root in a guest
    ///
    /// One argument is a line for the guest's shell, and several are a program with its arguments. The command gets input
    /// only with -i. The exit code is the command's, or 255 if it could not be run to its end.
    Exec {
        name: String,
        /// Pass standard input to the command
        #[arg(short, long)]
        input: bool,
        /// How long the guest may take to boot
        #[arg(long, value_name = "TIME", default_value = "5m", value_parser = units::parse_nonzero_seconds)]
        timeout: Duration,
        #[arg(required = true, trailing_var_arg = true)]
        command: Vec<String>,
    },
    /// Copy a file or a directory into a guest or out of it
    Cp(copy::Options),
    /// Power VMs off and keep their disks
    Stop {
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Stop them at once, like a power failure
        #[arg(long)]
        force: bool,
    },
    /// Start stopped VMs with the settings in their vm.toml
    Start {
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// If no host fits, wait for one instead of failing
        #[arg(long)]
        wait: bool,
    },
    /// Power VMs off and start them with the settings in their vm.toml
    Restart {
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Stop them at once, like a power failure
        #[arg(long)]
        force: bool,
        /// If no host fits, wait for one instead of failing
        #[arg(long)]
        wait: bool,
    },
    /// Change a VM's settings
    ///
    /// The lifetime and the protection change at once. A guest that runs gets the rest at its next start.
    Set(Box<set::Options>),
    /// Save the state of a VM's disks; a guest that runs pauses for a moment
    Snapshot(snapshot::Options),
    /// Show a VM's snapshots
    Snapshots { name: String },
    /// Replace a VM's disks by those of a snapshot; a guest that runs loses its power and boots from them
    Rollback { name: String, snapshot: String },
    /// Move a running VM to another host without stopping it
    Migrate {
        name: String,
        /// The new host [default: any that fits]
        host: Option<String>,
        /// The same as HOST
        #[arg(long, value_name = "HOST", alias = "host", conflicts_with = "host")]
        to: Option<String>,
    },
    /// Stop VMs at once and delete their disks and snapshots
    Delete {
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
    /// Print the SSH host keys of your VMs as lines for known_hosts
    KnownHosts,
}

/// The exit code of `vm exec` if the command's own is unknown, as with ssh.
const EXEC_FAILED: u8 = 255;

/// # Errors
/// The control directory cannot be used, or the command is rejected.
pub fn run(Options { command, control }: Options) -> Result<ExitCode> {
    let client = client(&control)?;
    let summaries = |vms: Vec<Status>| control.print(&vms, |vms| vms.iter().for_each(summary));
    match command {
        Command::Run { image, name, vm } => {
            let wait = vm.wait;
            summaries(client.run(&name, &vm.template(image)?, wait)?)?;
        }
        Command::List => control.print(&client.list()?, |vms| table(vms))?,
        Command::Show { name } => control.print(&client.show(&name)?, details)?,
        Command::Console { name } => client.console(&name)?,
        Command::Logs { name, follow } => {
            // A signal ends this process, so nothing sets the token.
            client.logs(&name, crate::term::output::Raw, follow.then(files::Stop::new).as_ref())?;
        }
        Command::Exec { name, input, timeout, command } => {
            let code = client
                .exec(&name, command, input, timeout)
                .map_err(|error| crate::term::errors::report(&error.into()));
            return Ok(code.unwrap_or(EXEC_FAILED).into());
        }
        Command::Cp(options) => copy::run(&client, &control, &options)?,
        Command::Stop { names, force } => {
            client.stop(&names, force)?.iter().for_each(|name| report_power_cut(name));
            print_done(&control, "stopped", &names)?;
        }
        Command::Start { names, wait } => {
            client.start(&names, wait)?;
            summaries(client.statuses(&names)?)?;
        }
        Command::Restart { names, force, wait } => {
            client.restart(&names, force, wait, report_power_cut)?;
            summaries(client.statuses(&names)?)?;
        }
        Command::Set(options) => set::run(&client, &control, *options)?,
        Command::Snapshot(options) => snapshot::run(&client, &control, options)?,
        Command::Snapshots { name } => {
            control.print(&client.snapshots(&name)?, |all| snapshot::table(all))?
        }
        Command::Rollback { name, snapshot } => {
            let was_running = with_progress(|progress| client.rollback(&name, &snapshot, progress))?;
            let names = [name];
            if was_running {
                client
                    .start(&names, false)
                    .context("the disks are rolled back, but the VM has not started")?;
            }
            summaries(client.statuses(&names)?)?;
        }
        Command::Migrate { name, host, to } => {
            client.migrate(&name, host.or(to).as_deref())?;
            summaries(client.statuses(&[name])?)?;
        }
        Command::Delete { names } => {
            client.delete(&names)?;
            print_done(&control, "deleted", &names)?;
        }
        Command::KnownHosts => control.print(&client.known_hosts()?, |lines| {
            lines.iter().for_each(|line| println!("{}", plain(line)))
        })?,
    }
    Ok(ExitCode::SUCCESS)
}

fn report_power_cut(name: &str) {
    eprintln!("brickyard: {name}: {}", vm::rules::POWER_CUT);
}

/// The rest of a VM's lifetime, if it has one.
fn time_left(vm: &Status) -> Option<String> {
    let left_ms = vm.expires_ms?.saturating_sub(now_ms());
    Some(u64::try_from(left_ms).map_or("over".into(), |ms| units::duration(ms / 1000)))
}

fn lifetime(vm: &Status) -> String {
    time_left(vm).into_iter().chain(vm.protected.then(|| "protected".into())).collect::<Vec<_>>().join(", ")
}

fn addresses(vm: &Status) -> String {
    vm.interfaces.iter().map(|card| card.address.to_string()).collect::<Vec<_>>().join(",")
}

fn summary(vm: &Status) {
    let host = vm.host.as_ref().map(|host| format!(" on {host}")).unwrap_or_default();
    let address =
        if vm.interfaces.is_empty() { String::new() } else { format!(", address {}", addresses(vm)) };
    println!("{}: {}{host}{address}", vm.name, vm.state);
    if let Some(left) = time_left(vm).filter(|_| !vm.protected) {
        eprintln!("{}: its lifetime ends in {left}, and it is then deleted", vm.name);
    }
}

pub(super) fn table(vms: &[Status]) {
    let mut table =
        Table::new(&["vm", "owner", "state", "host", ">cpus", ">memory", "address", "image", "lifetime"]);
    for vm in vms {
        let (state, cpus, memory) = (vm.state.to_string(), vm.cpus.to_string(), vm.memory.to_string());
        let cells = [
            &vm.name,
            &vm.owner,
            &state,
            vm.host.as_deref().unwrap_or_default(),
            &cpus,
            &memory,
            &addresses(vm),
            &vm.image,
            &lifetime(vm),
        ];
        table.row(cells.map(|cell| if cell.is_empty() { "-".into() } else { plain(cell) }));
    }
    print!("{table}");
    vms.iter()
        .filter(|vm| !vm.note.is_empty())
        .for_each(|vm| println!("{}: {}", plain(&vm.name), plain(&vm.note)));
}

fn details(vm: &Status) {
    let expires = vm.expires_ms.and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    let fields = [
        ("vm", Some(vm.name.clone())),
        ("owner", Some(vm.owner.clone())),
        ("state", Some(vm.state.to_string())),
        ("note", Some(vm.note.clone()).filter(|note| !note.is_empty())),
        ("host", vm.host.clone()),
        ("image", Some(vm.image.clone())),
        ("cpus", Some(vm.cpus.to_string())),
        ("memory", Some(vm.memory.to_string())),
        ("disk", vm.disk.map(|size| size.to_string())),
        ("ha", Some(if vm.ha { "yes" } else { "no" }.to_owned())),
        ("expires", expires.map(|time| format!("{time:.0}"))),
        ("protected", vm.protected.then(|| "yes".to_owned())),
        ("lab", vm.lab.clone()),
        ("cluster", vm.cluster.clone()),
        ("host key", vm.host_key.clone()),
    ];
    let cards = vm
        .interfaces
        .iter()
        .map(|card| ("network", Some(format!("{}, {}, {}", card.network, card.address, card.mac))));
    let disks = vm.data_disks.iter().map(|disk| ("data disk", Some(format!("{}, {}", disk.name, disk.size))));
    print_fields(fields.into_iter().chain(disks).chain(cards));
}
