//! `brickyard vm`.

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::{Args, Subcommand};
use files::clock::now_ms;
use files::units;
use vm::Status;
use vm::image::Cd;

use super::image::with_progress;
use super::options::VmOptions;
use super::{client, copy, set, snapshot};
use crate::connect::control_directory::{ControlOptions, print_done};
use crate::term::guest_text::GuestText;
use crate::term::output::Raw;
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
    /// Create a VM from an image or an ISO, and wait until it runs
    Run {
        /// The image, unless the template names it or the VM is installed from --cdrom
        #[arg(required_unless_present_any = ["template", "cdrom"])]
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
    /// Offer a guest's screen by VNC on this host's loopback, until Ctrl-C
    ///
    /// Only your own processes can connect, and they need no password. From another host, forward the port with ssh -L.
    Display {
        name: String,
        /// The TCP port [default: the first free one from 5900]
        #[arg(long)]
        port: Option<u16>,
    },
    /// Print what a guest and its firmware have written to the console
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
    /// Power VMs off and start them with the settings in their vm.toml; one that would find no host keeps running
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
    /// The lifetime, the protection and --autostart change at once. A guest that runs gets the rest at its next start.
    Set(Box<set::Options>),
    /// Save the state of a VM's disks; a guest that runs pauses for a moment
    Snapshot(snapshot::Options),
    /// Make a stopped VM with the settings and disks of another; a guest that runs pauses for a moment
    Clone {
        name: String,
        /// The new VM's name, which is also its guest's host name
        new: String,
        /// Take the disks of this snapshot
        #[arg(long)]
        snapshot: Option<String>,
    },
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
    let summaries = |vms: Vec<Status>| {
        control.print(&vms, |vms| {
            vms.iter().for_each(summary);
            fallbacks(vms).iter().for_each(|line| eprintln!("brickyard: {line}"));
        })
    };
    match command {
        Command::Run { image, name, vm } => {
            let (wait, mut template, root) = (vm.wait, vm.template(image)?, control.root()?);
            let load =
                |given: &std::path::PathBuf| with_progress(|progress| Cd::load(&root, given, progress));
            let cds = template.cdroms.iter().flatten().map(load).collect::<Result<Vec<_>>>()?;
            template.cdroms = Some(cds.iter().map(Cd::path).collect());
            summaries(client.run(&name, &template, wait)?)?;
        }
        Command::List => control.print(&client.list()?, |vms| table(vms))?,
        Command::Show { name } => control.print(&client.show(&name)?, details)?,
        Command::Console { name } => {
            let ended = client.console(&name);
            if std::io::stdout().is_terminal() {
                // SeaBIOS turns off the wrapping of lines.
                print!("\x1b[?7h");
            }
            ended?
        }
        Command::Display { name, port } => {
            let display = client.display(&name, port)?;
            let (address, port) = (display.address.ip(), display.address.port());
            control.print(&serde_json::json!({ "vm": name, "address": address, "port": port }), |_| {
                println!(
                    "{name}: VNC on {address}:{port} until Ctrl-C; for example: vncviewer {address}::{port}"
                )
            })?;
            display.serve(|error| eprintln!("brickyard: {}", plain(&error.to_string())))?;
            eprintln!("{name} has stopped");
        }
        Command::Logs { name, follow } => {
            // A signal ends this process, so nothing sets the token.
            let follow = follow.then(files::Stop::new);
            match std::io::stdout().is_terminal() {
                true => client.logs(&name, GuestText::new(Raw), follow.as_ref())?,
                false => client.logs(&name, Raw, follow.as_ref())?,
            }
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
        Command::Clone { name, new, snapshot } => {
            with_progress(|progress| client.clone_vm(&name, snapshot.as_deref(), &new, progress))?;
            summaries(client.statuses(&[new])?)?;
        }
        Command::Snapshots { name } => {
            control.print(&client.snapshots(&name)?, |all| snapshot::table(all))?
        }
        Command::Rollback { name, snapshot } => {
            with_progress(|progress| client.rollback(&name, &snapshot, progress))?;
            summaries(client.statuses(&[name])?)?;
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

/// One line for each host and reason of a fallback to emulation.
fn fallbacks(vms: &[Status]) -> BTreeSet<String> {
    let line = |vm: &Status| {
        let (host, reason) = (vm.host.as_ref()?, vm.emulation_reason.as_ref()?);
        Some(plain(&format!("slow emulation on {host}: {reason}")))
    };
    vms.iter().filter_map(line).collect()
}

fn addresses(vm: &Status) -> String {
    vm.interfaces.iter().map(|card| card.shown_address()).collect::<Vec<_>>().join(",")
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
    let mut table = Table::new(&[
        "vm", "owner", "state", "host", ">cpus", ">memory", "address", "image", "accel", "lifetime",
    ]);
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
            &vm.accelerator.map(|used| used.to_string()).unwrap_or_default(),
            &lifetime(vm),
        ];
        table.row(cells.map(|cell| if cell.is_empty() { "-".into() } else { plain(cell) }));
    }
    print!("{table}");
    vms.iter()
        .filter(|vm| !vm.note.is_empty())
        .for_each(|vm| println!("{}: {}", plain(&vm.name), plain(&vm.note)));
    fallbacks(vms).iter().for_each(|line| println!("{line}"));
}

fn details(vm: &Status) {
    let expires = vm.expires_ms.and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    let fields = [
        ("vm", Some(vm.name.clone())),
        ("owner", Some(vm.owner.clone())),
        ("state", Some(vm.state.to_string())),
        ("note", Some(vm.note.clone()).filter(|note| !note.is_empty())),
        ("host", vm.host.clone()),
        ("accel", vm.accelerator.map(|used| used.to_string())),
        ("no KVM", vm.emulation_reason.clone()),
        ("image", Some(vm.image.clone()).filter(|image| !image.is_empty())),
        ("firmware", Some(vm.firmware.to_string())),
        ("display", Some(if vm.display { "yes" } else { "no" }.to_owned())),
        ("cdroms", Some(vm.cdroms.join(", ")).filter(|names| !names.is_empty())),
        ("cpus", Some(vm.cpus.to_string())),
        ("cpu", vm.cpu.clone()),
        ("memory", Some(vm.memory.to_string())),
        ("disk", vm.disk.map(|size| size.to_string())),
        ("ha", Some(if vm.ha { "yes" } else { "no" }.to_owned())),
        ("autostart", vm.autostart.then(|| "yes".to_owned())),
        ("expires", expires.map(|time| format!("{time:.0}"))),
        ("protected", vm.protected.then(|| "yes".to_owned())),
        ("lab", vm.lab.clone()),
        ("cluster", vm.cluster.clone()),
        ("host key", vm.host_key.clone()),
    ];
    let cards = vm.interfaces.iter().map(|card| {
        let gateway = card.gateway.map(|gateway| format!(", gateway {gateway}")).unwrap_or_default();
        ("network", Some(format!("{}, {}, {}{gateway}", card.network, card.shown_address(), card.mac)))
    });
    let disks = vm.data_disks.iter().map(|disk| ("data disk", Some(format!("{}, {}", disk.name, disk.size))));
    print_fields(fields.into_iter().chain(disks).chain(cards));
}
