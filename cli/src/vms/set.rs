//! `brickyard vm set`.

use std::net::{AddrParseError, Ipv4Addr};

use anyhow::Result;
use clap::{ArgGroup, Args};
use plan::config::size::Size;
use vm::disks::DataDisk;
use vm::image::Firmware;
use vm::{Change, Client};

use super::options::Policy;
use crate::connect::control_directory::ControlOptions;

/// A value of `--hours`. `None` is no lifetime.
#[derive(Debug, Clone, Copy)]
struct Lifetime(Option<f64>);

fn parse_lifetime(text: &str) -> Result<Lifetime, &'static str> {
    match text.parse() {
        Ok(hours) => Ok(Lifetime(Some(hours))),
        Err(_) if text == "none" => Ok(Lifetime(None)),
        Err(_) => Err("give a number of hours, or none"),
    }
}

/// A value of `--address`. `None` is no chosen address.
#[derive(Debug, Clone, Copy)]
struct Address(Option<Ipv4Addr>);

fn parse_address(text: &str) -> Result<Address, AddrParseError> {
    (text != "none").then(|| text.parse()).transpose().map(Address)
}

/// Options of `brickyard vm set`.
#[derive(Debug, Args)]
pub struct Options {
    name: String,
    #[command(flatten)]
    settings: Settings,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
#[command(group(ArgGroup::new("restarts").args(["ha", "no_ha"])))]
#[command(group(ArgGroup::new("protection").args(["protect", "unprotect"])))]
struct Settings {
    /// Virtual processors
    #[arg(long, value_name = "N")]
    cpus: Option<u32>,
    /// The processors' model, or "default" for the cluster's
    #[arg(long, value_name = "MODEL")]
    cpu: Option<String>,
    /// Memory, such as 512M or 4G
    #[arg(long, value_name = "SIZE", allow_hyphen_values = true)]
    memory: Option<Size>,
    /// Grow the root disk to this size
    #[arg(long, value_name = "SIZE", allow_hyphen_values = true)]
    disk: Option<Size>,
    /// Add an empty disk, or grow the one of this name; repeat it for several
    #[arg(long, value_name = "NAME=SIZE")]
    data_disk: Vec<DataDisk>,
    /// Delete a data disk of a stopped VM, with its content
    #[arg(long, value_name = "NAME")]
    remove_disk: Vec<String>,
    /// Remove the CD drives of a stopped VM
    #[arg(long)]
    eject: bool,
    /// Boot by bios or uefi
    #[arg(long, value_name = "KIND")]
    firmware: Option<Firmware>,
    /// Give the guest a display adapter, or none
    #[arg(long, value_name = "SWITCH", value_parser = ["on", "off"])]
    display: Option<String>,
    /// Delete the VM this many hours from now, or "none"
    #[arg(long, value_name = "H", value_parser = parse_lifetime, allow_hyphen_values = true)]
    hours: Option<Lifetime>,
    /// Replace the cards by one on this network; repeat it for several, or give "none"
    #[arg(long, value_name = "NET")]
    network: Option<Vec<String>>,
    /// Replace the chosen addresses; repeat it for several cards, or give "none"
    #[arg(long, value_name = "IP", value_parser = parse_address)]
    address: Option<Vec<Address>>,
    /// Start on this host, pattern or @group; "*" is any
    #[arg(long, value_name = "H")]
    host: Option<String>,
    /// Replace the requirements on the host; "none" removes them
    #[arg(short = 'l', long, value_name = "NAME=VALUE", value_delimiter = ',')]
    requires: Option<Vec<String>>,
    /// How to choose among the hosts that fit
    #[arg(long, value_enum)]
    placement: Option<Policy>,
    /// Start the VM elsewhere when its host dies
    #[arg(long)]
    ha: bool,
    /// Leave the VM failed when its host dies
    #[arg(long)]
    no_ha: bool,
    /// Start the VM again when its host returns from a crash or a power failure
    #[arg(long, conflicts_with = "no_autostart")]
    autostart: bool,
    /// Leave the VM failed then
    #[arg(long)]
    no_autostart: bool,
    /// Refuse to delete the VM; the end of its lifetime only stops it
    #[arg(long)]
    protect: bool,
    /// End that protection
    #[arg(long)]
    unprotect: bool,
}

impl From<Settings> for Change {
    fn from(given: Settings) -> Change {
        let switch = |on: bool, off: bool| (on || off).then_some(on);
        Change {
            cpus: given.cpus,
            cpu: given.cpu.map(|model| (model != "default").then_some(model)),
            memory: given.memory,
            disk: given.disk,
            data_disks: given.data_disk,
            remove_disks: given.remove_disk,
            eject: given.eject,
            firmware: given.firmware,
            display: given.display.map(|word| word == "on"),
            hours: given.hours.map(|Lifetime(hours)| hours),
            networks: given.network,
            addresses: given.address.map(|all| all.into_iter().filter_map(|Address(one)| one).collect()),
            host: given.host,
            requires: given.requires.map(|entries| if entries == ["none"] { Vec::new() } else { entries }),
            placement: given.placement.map(Into::into),
            ha: switch(given.ha, given.no_ha),
            autostart: switch(given.autostart, given.no_autostart),
            protected: switch(given.protect, given.unprotect),
        }
    }
}

pub(super) fn run(
    client: &Client,
    control: &ControlOptions,
    Options { name, settings }: Options,
) -> Result<()> {
    let needs_restart = client.set(&name, &settings.into())?;
    control.print(&serde_json::json!({ "changed": [name], "needs_restart": needs_restart }), |_| {
        match needs_restart {
            true => println!("{name}: changed; the guest gets that with `brickyard vm restart {name}`"),
            false => println!("{name}: changed"),
        }
    })
}
