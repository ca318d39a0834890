//! The subcommands of `brickyard node` that show and change the list of nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use clap::Args;
use files::host_list;
use nodes::inventory::csv::{self, Imported};
use nodes::inventory::{self, Change, Inventory, Node, Role};
use nodes::presence::{self, Stage};
use nodes::users::local::{Clash, Hosts};
use nodes::values::{Bmc, DiskName, ImageName, Label, List, Mac};
use nodes::{Site, agents, subnets};
use serde::Serialize;
use serde_json::json;

use super::{OrNone, site, text};
use crate::connect::control_directory::{ControlOptions, print_done};
use crate::term::progress::ProgressLine;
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
    /// The address of each node's management controller, for the group's power commands; or none
    #[arg(long, value_name = "HOST")]
    bmc: Option<OrNone<List<Bmc>>>,
    /// Let the next installation erase foreign data, or replace the node's missing disk
    ///
    /// On a host with several disks, --disk must have the disk's serial number or WWN. `node show` has them, with the
    /// sizes, once the installer has stopped.
    #[arg(long)]
    wipe: bool,
}

impl Extras {
    /// Changes the node at `place` of the `count` nodes that the command names.
    fn apply(&self, node: &mut Node, place: usize, count: usize) -> Result<()> {
        super::set(&mut node.image, &self.image);
        super::set(&mut node.disk, &self.disk);
        super::set(&mut node.domain, &self.domain);
        if let Some(OrNone(bmcs)) = &self.bmc {
            node.bmc = bmcs.as_ref().map(|bmcs| own_value("--bmc", bmcs, place, count)).transpose()?;
        }
        node.wipe |= self.wipe;
        Ok(())
    }
}

/// The value for the node at `place`, of an option that has one for each of `count` nodes.
fn own_value<T: Clone>(option: &str, List(values): &List<T>, place: usize, count: usize) -> Result<T> {
    values.get(place).filter(|_| values.len() == count).cloned().with_context(|| {
        let (given, nodes) = (counted(values.len(), "value", "values"), counted(count, "node", "nodes"));
        format!("{option} has {given} for {nodes}; give one for each, with commas between them or as a range")
    })
}

/// Refuses a list that has a name twice, because it would pair a node with two values.
fn distinct(List(names): List<Label>) -> Result<Vec<Label>> {
    let mut seen = BTreeSet::new();
    for name in &names {
        ensure!(seen.insert(name.clone()), "{name} is named twice");
    }
    Ok(names)
}

#[derive(Debug, Args)]
pub struct AddOptions {
    /// Its host name, without a domain; or several, such as 'n[01-04]'
    name: List<Label>,
    /// The MAC address of the card that each node boots from, with commas between them
    #[arg(long)]
    mac: List<Mac>,
    /// The address that each card gets, such as 10.77.0.101 or '10.77.0.[101-104]'
    #[arg(long)]
    address: List<IpAddr>,
    /// Its group
    #[arg(long)]
    group: Label,
    /// compute, disk or master
    #[arg(long, default_value = "compute")]
    role: Role,
    /// Make no host group and no queue, and keep the slots of a disk or master node
    #[arg(long)]
    keep_queues: bool,
    #[command(flatten)]
    extras: Extras,
}

#[derive(Debug, Args)]
pub struct SetOptions {
    /// Groups, nodes and ranges such as 'n[01-64]', with commas between them; or all
    nodes: String,
    /// The MAC address of the card that each node boots from, with commas between them
    #[arg(long)]
    mac: Option<List<Mac>>,
    /// The address that each card gets, such as 10.77.0.101 or '10.77.0.[101-104]'
    #[arg(long)]
    address: Option<List<IpAddr>>,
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

/// Stores a change. A terminal shows the progress of a long one.
fn store(change: Change<'_>) -> Result<usize> {
    let line = ProgressLine::new("storing");
    change.commit_with_progress(|done, total| line.show_text(|| format!("{done} of {total} nodes")))
}

/// Stores a change, and warns of nodes that cannot boot. An error would prevent adding nodes before their boot server.
fn commit(site: &Site, change: Change<'_>) -> Result<usize> {
    let warnings = subnets::warnings(site, &change.inventory().nodes)?;
    let changed = store(change)?;
    warnings.iter().for_each(|warning| eprintln!("brickyard: warning: {warning}"));
    Ok(changed)
}

pub fn add(
    control: &ControlOptions,
    AddOptions { name, mac, address, group, role, keep_queues, extras }: AddOptions,
) -> Result<()> {
    let site = site(control)?;
    let (names, mut change) = (distinct(name)?, Change::begin(&site)?);
    if keep_queues {
        change.keep_queues();
    }
    for (place, name) in names.iter().enumerate() {
        ensure!(
            change.inventory().find(name).is_none(),
            "the node {name} exists; `brickyard node set` changes it"
        );
        let mac = own_value("--mac", &mac, place, names.len())?;
        let address = own_value("--address", &address, place, names.len())?;
        let mut node = Node::new(name.clone(), mac, address, group.clone(), role);
        extras.apply(&mut node, place, names.len())?;
        change.put(node)?;
    }
    commit(&site, change)?;
    print_done(control, "added", &names.iter().map(Label::to_string).collect::<Vec<_>>())
}

impl SetOptions {
    /// The nodes to change. Values for each node pair with the names as they are written. A wipe needs names too,
    /// because a group may have nodes that the administrator has not thought of.
    fn select(&self, site: &Site, inventory: &Inventory) -> Result<Vec<Node>> {
        let has_own_values =
            self.mac.is_some() || self.address.is_some() || matches!(self.extras.bmc, Some(OrNone(Some(_))));
        if !has_own_values && !self.extras.wipe {
            return agents::select(site, inventory, &self.nodes);
        }
        let named = || -> Result<Vec<Node>> {
            distinct(self.nodes.parse()?)?.iter().map(|name| inventory.get(name).cloned()).collect()
        };
        named().context("--mac, --address, --bmc and --wipe need names or ranges of nodes")
    }

    fn apply(&self, node: &mut Node, place: usize, count: usize) -> Result<()> {
        // The permission to wipe was given for the old hardware and the old disk.
        node.wipe &= !self.no_wipe && self.mac.is_none() && self.extras.disk.is_none();
        if let Some(macs) = &self.mac {
            node.mac = own_value("--mac", macs, place, count)?;
        }
        if let Some(addresses) = &self.address {
            node.address = own_value("--address", addresses, place, count)?;
        }
        self.group.iter().for_each(|group| node.group.clone_from(group));
        node.role = self.role.unwrap_or(node.role);
        self.extras.apply(node, place, count)
    }
}

pub fn set(control: &ControlOptions, options: &SetOptions) -> Result<()> {
    let site = site(control)?;
    let mut change = Change::begin(&site)?;
    let old = options.select(&site, change.inventory())?;
    let mut new = old.clone();
    new.iter_mut().enumerate().try_for_each(|(place, node)| options.apply(node, place, old.len()))?;
    change.put_all(new.into_iter().map(|node| (format!("cannot change {}", node.name), node)).collect())?;
    let mut done = BTreeMap::<&str, Vec<String>>::new();
    for node in &old {
        let outcome = if change.inventory().find(&node.name) == Some(node) { "unchanged" } else { "changed" };
        done.entry(outcome).or_default().push(node.name.to_string());
    }
    commit(&site, change)?;
    control.print(&done, |done| {
        done.iter().for_each(|(outcome, names)| names.iter().for_each(|name| println!("{name}: {outcome}")))
    })
}

pub fn remove(control: &ControlOptions, names: List<Label>) -> Result<()> {
    let site = site(control)?;
    let (names, mut change) = (distinct(names)?, Change::begin(&site)?);
    for name in &names {
        change.inventory().get(name)?;
        change.remove(name);
    }
    store(change)?;
    print_done(control, "removed", &names.iter().map(Label::to_string).collect::<Vec<_>>())
}

pub fn import(control: &ControlOptions, file: &Path) -> Result<()> {
    let site = site(control)?;
    let mut change = Change::begin(&site)?;
    let Imported { nodes, ignored, wiped } = csv::import(&mut change, file)?;
    let changed = commit(&site, change)?;
    if !ignored.is_empty() {
        eprintln!(
            "brickyard: warning: these columns are no settings, and are ignored: {}",
            plain(&ignored.join(", "))
        );
    }
    if !wiped.is_empty() {
        eprintln!(
            "brickyard: warning: the installer may erase foreign data on {}",
            host_list::compress(&wiped)
        );
    }
    let line = format!(
        "{}: {changed} added or changed, {} unchanged",
        counted(nodes, "node", "nodes"),
        nodes - changed
    );
    control.print(&json!({ "nodes": nodes, "changed": changed, "ignored_columns": ignored }), |_| {
        println!("{line}")
    })
}

pub fn export(control: &ControlOptions, which: Option<&str>) -> Result<()> {
    let site = site(control)?;
    control.print(&select(&site, which)?, |nodes| print!("{}", csv::export(nodes)))
}

/// The nodes of a list, or else all.
fn select(site: &Site, which: Option<&str>) -> Result<Vec<Node>> {
    let inventory = load(site)?;
    match which {
        Some(which) => agents::select(site, &inventory, which),
        None => Ok(inventory.nodes),
    }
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
    fn of(site: &Site, node: Node, clashes: &[Clash]) -> Result<Row> {
        let (assigned_image, boot) =
            (inventory::image_of(site, &node)?, presence::running(site, &node.name)?);
        let running_image = boot.as_ref().and_then(|boot| boot.image.clone());
        let is_outdated = assigned_image.is_some() && assigned_image.as_deref() != running_image.as_deref();
        let clash = clashes.iter().find(|clash| clash.host == *node.name).map(Clash::to_string);
        let (state, note) = match (boot, presence::report(site, &node.name)?) {
            (Some(boot), _) => {
                let script =
                    boot.post_boot_error.map(|error| format!("the post-boot script has failed: {error}"));
                let held = nodes::hold::exists(site, &node.name)?
                    .then(|| "takes no jobs until it has rebooted".to_owned());
                (
                    "up",
                    script
                        .or(clash)
                        .or(boot.sync_error)
                        .or(held)
                        .or(is_outdated.then(|| "needs an update".to_owned())),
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
        let note =
            note.or(nodes::hold::is_in_maintenance(site, &node.name)?.then(|| "in maintenance".to_owned()));
        Ok(Row { node, state, assigned_image, running_image, note })
    }
}

fn rows(site: &Site, which: Option<&str>) -> Result<Vec<Row>> {
    // The daemons report a wrong file of an account, so the rows have that as their note.
    let clashes = Hosts::reported(site)?.clashes(&nodes::users::list(site).unwrap_or_default());
    select(site, which)?.into_iter().map(|node| Row::of(site, node, &clashes)).collect()
}

pub fn list(control: &ControlOptions, which: Option<&str>) -> Result<()> {
    let site = site(control)?;
    let rows = rows(&site, which)?;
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

fn print_row(row: &Row) {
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
}

/// The JSON of a node's name is one object, and that of any other list an array.
pub fn show(control: &ControlOptions, which: &str) -> Result<()> {
    let site = site(control)?;
    let rows = rows(&site, Some(which))?;
    match &rows[..] {
        [only] if only.node.name.eq_ignore_ascii_case(which) => control.print(only, print_row),
        _ => control.print(&rows, |rows| {
            for (place, row) in rows.iter().enumerate() {
                if place > 0 {
                    println!("");
                }
                print_row(row);
            }
        }),
    }
}
