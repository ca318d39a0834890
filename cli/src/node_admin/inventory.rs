//! The subcommands of `brickyard node` that show and change the list of nodes.

use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Result, ensure};
use clap::Args;
use nodes::inventory::{self, Change, Inventory, Node, Role};
use nodes::presence::{self, Stage};
use nodes::values::{Bmc, DiskName, ImageName, Label, Mac};
use nodes::{Site, subnets};
use serde::Serialize;
use serde_json::json;

use super::{OrNone, site, text};
use crate::connect::control_directory::{ControlOptions, print_done};
use crate::term::show::{Table, counted, plain, print_fields};

/// The settings that a node can do without.
#[derive(Debug, Args)]
struct Extras {
    /// A system image in place of the group's, or none
    #[arg(long)]
    image: Option<OrNone<ImageName>>,
    /// The disk to install on: its serial number, WWN or link in /dev/disk/by-id, or a name such as sda; or none, to let
    /// the installer choose
    #[arg(long)]
    disk: Option<OrNone<DiskName>>,
    /// The failure domain that a disk server's brick joins, such as its rack; or none, for a domain of its own
    #[arg(long, value_name = "NAME")]
    domain: Option<OrNone<Label>>,
    /// The address of its management controller, for the group's power commands; or none
    #[arg(long, value_name = "HOST")]
    bmc: Option<OrNone<Bmc>>,
    /// Let the next installation erase foreign data, or replace the node's missing disk
    ///
    /// On a machine with several disks, --disk must have the disk's serial number or WWN. `node show` has them, with the
    /// sizes, once the installer has stopped.
    #[arg(long)]
    wipe: bool,
}

impl Extras {
    fn apply(&self, node: &mut Node) {
        super::set(&mut node.image, &self.image);
        super::set(&mut node.disk, &self.disk);
        super::set(&mut node.domain, &self.domain);
        super::set(&mut node.bmc, &self.bmc);
        node.wipe |= self.wipe;
    }
}

#[derive(Debug, Args)]
pub struct AddOptions {
    /// Its host name, without a domain
    name: Label,
    /// The MAC address of the card that it boots from
    #[arg(long)]
    mac: Mac,
    /// The IPv4 address that the card gets
    #[arg(long)]
    address: Ipv4Addr,
    /// Its group
    #[arg(long)]
    group: Label,
    /// compute, disk or master
    #[arg(long, default_value = "compute")]
    role: Role,
    #[command(flatten)]
    extras: Extras,
}

#[derive(Debug, Args)]
pub struct SetOptions {
    name: Label,
    /// The MAC address of the card that it boots from
    #[arg(long)]
    mac: Option<Mac>,
    /// The IPv4 address that the card gets
    #[arg(long)]
    address: Option<Ipv4Addr>,
    /// Its group
    #[arg(long)]
    group: Option<Label>,
    /// compute, disk or master
    #[arg(long)]
    role: Option<Role>,
    #[command(flatten)]
    extras: Extras,
    /// Cancel --wipe
    #[arg(long, conflicts_with = "wipe")]
    no_wipe: bool,
}

/// Stores a change, and warns of nodes that cannot boot. An error would prevent adding nodes before their boot server.
fn commit(site: &Site, change: Change<'_>) -> Result<usize> {
    let warnings = subnets::warnings(site, &change.inventory().nodes)?;
    let changed = change.commit()?;
    warnings.iter().for_each(|warning| eprintln!("brickyard: warning: {warning}"));
    Ok(changed)
}

pub fn add(
    control: &ControlOptions,
    AddOptions { name, mac, address, group, role, extras }: AddOptions,
) -> Result<()> {
    let site = site(control)?;
    let mut change = Change::begin(&site)?;
    ensure!(
        change.inventory().find(&name).is_none(),
        "the node {name} exists; `brickyard node set` changes it"
    );
    let mut node = Node::new(name.clone(), mac, address, group, role);
    extras.apply(&mut node);
    change.put(node)?;
    commit(&site, change)?;
    print_done(control, "added", &[name.to_string()])
}

pub fn set(control: &ControlOptions, options: SetOptions) -> Result<()> {
    let SetOptions { name, mac, address, group, role, extras, no_wipe } = options;
    let site = site(control)?;
    let mut change = Change::begin(&site)?;
    let old = change.inventory().get(&name)?.clone();
    let mut node = Node {
        // The permission to wipe was given for the old hardware and the old disk.
        wipe: old.wipe && !no_wipe && mac.is_none() && extras.disk.is_none(),
        mac: mac.unwrap_or(old.mac),
        address: address.unwrap_or(old.address),
        group: group.unwrap_or(old.group),
        role: role.unwrap_or(old.role),
        ..old
    };
    extras.apply(&mut node);
    change.put(node)?;
    print_done(control, if commit(&site, change)? > 0 { "changed" } else { "unchanged" }, &[name.to_string()])
}

pub fn remove(control: &ControlOptions, name: &Label) -> Result<()> {
    let site = site(control)?;
    let mut change = Change::begin(&site)?;
    change.inventory().get(name)?;
    change.remove(name);
    change.commit()?;
    print_done(control, "removed", &[name.to_string()])
}

pub fn import(control: &ControlOptions, file: &Path) -> Result<()> {
    let site = site(control)?;
    let mut change = Change::begin(&site)?;
    let rows = inventory::csv::import(&mut change, file)?;
    let changed = commit(&site, change)?;
    let line = format!(
        "{}: {changed} added or changed, {} unchanged",
        counted(rows, "node", "nodes"),
        rows - changed
    );
    control.print(&json!({ "nodes": rows, "changed": changed }), |_| println!("{line}"))
}

/// The inventory. Its mistakes go to standard error.
pub fn load(site: &Site) -> Result<Inventory> {
    let inventory = Inventory::load(site)?;
    inventory.mistakes.iter().for_each(|mistake| eprintln!("brickyard: {}", plain(mistake)));
    Ok(inventory)
}

/// A node with its state.
#[derive(Debug, Serialize)]
struct Row {
    #[serde(flatten)]
    node: Node,
    /// `up`, `down`, or the installer's stage.
    state: &'static str,
    /// Its own image, or else its group's.
    assigned_image: Option<ImageName>,
    running_image: Option<String>,
    note: Option<String>,
}

impl Row {
    fn of(site: &Site, node: Node) -> Result<Row> {
        let (assigned_image, boot) =
            (inventory::image_of(site, &node)?, presence::running(site, &node.name)?);
        let running_image = boot.as_ref().and_then(|boot| boot.image.clone());
        let is_outdated = assigned_image.is_some() && assigned_image.as_deref() != running_image.as_deref();
        let (state, note) = match (boot, presence::report(site, &node.name)?) {
            (Some(boot), _) => {
                let script =
                    boot.post_boot_error.map(|error| format!("the post-boot script has failed: {error}"));
                let held = nodes::hold::exists(site, &node.name)?
                    .then(|| "takes no jobs until it has rebooted".to_owned());
                (
                    "up",
                    script.or(boot.sync_error).or(held).or(is_outdated.then(|| "needs an update".to_owned())),
                )
            }
            (None, Some(report)) => {
                let state = match report.stage {
                    Stage::Installing => "installing",
                    Stage::Booting => "booting",
                    Stage::Stopped => "stopped",
                };
                (state, Some(report.message))
            }
            (None, None) => ("down", node.wipe.then(|| "foreign data will be erased".to_owned())),
        };
        Ok(Row { node, state, assigned_image, running_image, note })
    }
}

pub fn list(control: &ControlOptions, which: Option<&str>) -> Result<()> {
    let site = site(control)?;
    let inventory = load(&site)?;
    let nodes = which.map_or_else(
        || Ok(inventory.nodes.clone()),
        |which| nodes::agents::select(&site, &inventory, which),
    )?;
    let rows = nodes.into_iter().map(|node| Row::of(&site, node)).collect::<Result<Vec<_>>>()?;
    control.print(&rows, |rows| {
        let mut table = Table::new(&["node", "mac", "address", "group", "role", "image", "state", "note"]);
        for Row { node, state, assigned_image, note, .. } in rows {
            let (address, role) = (node.address.to_string(), node.role.to_string());
            let (image, note) =
                (assigned_image.as_deref().unwrap_or("-"), note.as_deref().unwrap_or_default());
            table.row([&*node.name, &node.mac, &address, &node.group, &role, image, state, note].map(plain));
        }
        print!("{table}");
    })
}

pub fn show(control: &ControlOptions, name: &str) -> Result<()> {
    let site = site(control)?;
    control.print(&Row::of(&site, load(&site)?.get(name)?.clone())?, |row| {
        let node = &row.node;
        print_fields([
            ("node", text(Some(&node.name))),
            ("mac", text(Some(&node.mac))),
            ("address", text(Some(node.address))),
            ("group", text(Some(&node.group))),
            ("role", text(Some(node.role))),
            ("image", text(row.assigned_image.as_ref())),
            ("disk", text(node.disk.as_ref())),
            ("domain", text(node.domain.as_ref())),
            ("bmc", text(node.bmc.as_ref())),
            ("wipe", text(node.wipe.then_some("allowed once"))),
            ("state", text(Some(row.state))),
            ("running", row.running_image.clone()),
            ("note", row.note.clone()),
        ]);
    })
}
