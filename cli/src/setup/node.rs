//! The steps that list this host as a node, under its present name and address.
//!
//! 1. The record of the host's identity is written last, so a repeated run still knows the former name.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use files::names::short_name;
use nodes::inventory::{Change, Node, Role};
use nodes::maintenance::Busy;
use nodes::{Site, hold};
use queue::editor::membership;

use super::identity::{self, Identity};
use super::step::{Step, shell_line};
use super::units::{self, AGENT, DASHBOARD, MASTER, NODE};

/// The groups of the hosts that `setup` and `join` list.
const SERVERS: &str = "servers";
const WORKERS: &str = "workers";

/// A host, as it was and as it is.
pub struct Host {
    /// The control directory.
    pub root: PathBuf,
    pub before: Option<Identity>,
    pub now: Identity,
    pub role: Role,
}

impl Host {
    fn former_name(&self) -> Option<String> {
        self.before.as_ref().map(|before| before.name.clone()).filter(|name| *name != self.now.name)
    }

    /// Stops the daemons that have read another name or address at their start.
    pub fn stop_outdated(&self) -> Vec<Step> {
        let Some(former) = self.former_name() else {
            let is_outdated = self.before.as_ref().is_none_or(|before| before.address != self.now.address);
            return vec![
                units::stop(AGENT.unit).unless(move || Ok(!is_outdated || !units::is_active(AGENT.unit))),
            ];
        };
        let root = self.root.clone();
        let is_idle = move || {
            ensure!(
                !Busy::load(&root)?.has(&former),
                "jobs or VMs run on {former}: `brickyard host maintenance {former}` waits for them. Then repeat this command"
            );
            Ok(false)
        };
        let mut steps = vec![units::stop(AGENT.unit).unless(is_idle)];
        steps.extend([NODE, MASTER, DASHBOARD].map(|daemon| units::stop(daemon.unit)));
        steps
    }

    /// Lists the host for `brickyard node` and in `/etc/hosts`. It stays in `all.q`, with all its cores.
    pub fn record(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        if let Some(former) = self.former_name() {
            let (root, name) = (self.root.clone(), self.now.name.clone());
            let shown = format!("# disable the queues on {name} that are disabled on {former}");
            steps.push(Step::call(shown, move || hold::follow(&Site::open(&root)?, &former, Some(&name))));
        }
        let node = self.node().inspect_err(|why| {
            eprintln!("brickyard: warning: `brickyard node` will not list this host: {why:#}")
        });
        if let Ok(node) = node {
            let Node { name, mac, address, group, role, .. } = &node;
            let address = address.to_string();
            let role = role.to_string();
            let options =
                ["--mac", mac, "--address", &address, "--group", group, "--role", &role, "--keep-queues"];
            let shown = format!("brickyard node add {name} {}", shell_line(options));
            let root = self.root.clone();
            let former = self.former_name();
            let is_listed = {
                let root = root.clone();
                let node = node.clone();
                move || is_listed(&root, &node)
            };
            let has_former = former.is_some();
            steps.push(
                Step::call(shown, move || list(&root, &node, former.as_deref()))
                    .unless(move || Ok(!has_former && is_listed()?)),
            );
        }
        let now = self.now.clone();
        let is_saved = self.before.as_ref() == Some(&now);
        let shown = format!("echo NAME, ADDRESS AND IDS >{}", identity::FILE);
        steps.push(Step::call(shown, move || now.save()).unless(move || Ok(is_saved)));
        steps
    }

    fn node(&self) -> Result<Node> {
        let Identity { name, address, mac, .. } = &self.now;
        let mac = mac.clone().with_context(|| format!("the interface of {address} has no MAC address"))?;
        let group = if self.role == Role::Compute { WORKERS } else { SERVERS };
        Ok(Node::new(short_name(name).parse()?, mac, *address, group.parse()?, self.role))
    }
}

fn is_listed(root: &Path, own: &Node) -> Result<bool> {
    if !root.exists() {
        return Ok(false);
    }
    let inventory = nodes::inventory::Inventory::load(&Site::open(root)?)?;
    let is_current =
        |node: &Node| node.mac == own.mac && node.address == own.address && !has_grown(node, own);
    Ok(inventory.find(&own.name).is_some_and(is_current))
}

/// Whether a host that `join` has listed for jobs alone has got servers since.
fn has_grown(listed: &Node, own: &Node) -> bool {
    listed.role == Role::Compute && *listed.group == *WORKERS && own.role != Role::Compute
}

/// Adds the node, or gives its earlier record the new name and addresses. That keeps its group and its other settings.
fn list(root: &Path, own: &Node, former_name: Option<&str>) -> Result<()> {
    let site = Site::open(root)?;
    let name = &own.name;
    let former_name = former_name.map(short_name);
    let is_own = |node: &Node| node.mac == own.mac || former_name.as_deref() == Some(&*node.name);
    let inventory = nodes::inventory::Inventory::load(&site)?;
    let named = inventory.find(name);
    if let Some(other) = named.filter(|node| !is_own(node)) {
        let was_here = Identity::read()?.is_some_and(|before| short_name(&before.name) == **name);
        ensure!(
            was_here || other.address == own.address,
            "the cluster already has a host {name}, at {}: run `brickyard leave`, rename this one with `hostnamectl \
             set-hostname NAME`, and join again; if the other is gone for good, run `brickyard host remove {name}`",
            other.address
        );
    }
    let earlier = named.or(inventory.nodes.iter().find(|node| is_own(node)));
    let former_name =
        earlier.map(|node| node.name.to_string()).filter(|former| *former != **name).or(former_name);
    if let Some(former) = former_name.filter(|former| *former != **name) {
        membership::replace_host(root, &former, Some(name))?;
    }
    let mut change = Change::begin(&site)?;
    change.keep_queues();
    earlier.iter().for_each(|node| change.remove(&node.name));
    let mut node = Node {
        name: name.clone(),
        mac: own.mac.clone(),
        address: own.address,
        ..earlier.unwrap_or(own).clone()
    };
    if has_grown(&node, own) {
        node.role = own.role;
        node.group = own.group.clone();
    }
    change.put(node)?;
    change.commit().map(drop)
}
