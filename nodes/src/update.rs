//! Rolling updates: nodes reboot into their assigned images while the cluster works.
//!
//! Nodes reboot in units. A compute node is a unit of its own. The disk servers of one failure domain are one unit.
//!
//! 1. A unit reboots only when it has no jobs and no VMs.
//! 2. A unit of servers reboots only while no other does and the filesystem is healthy.
//! 3. After the first failure no further unit reboots.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use files::Stop;
use files::names::same_host;

use crate::exec::{self, Action};
use crate::inventory::{self, Node, Role};
use crate::maintenance::{self, Busy};
use crate::values::ImageName;
use crate::{Servers, Site, Storage, agents, hold, presence};

const PAUSE: Duration = Duration::from_millis(500);

/// How to update.
#[derive(Debug, Clone)]
pub struct Options {
    /// Also reboot nodes that run their assigned image.
    pub all: bool,
    /// The most units that reboot at one time.
    pub parallel: usize,
    /// How long a node may take to come back.
    pub boot_limit: Duration,
    /// The name of the machine that runs the update, which is left out.
    pub own_host: String,
}

#[derive(Debug)]
struct Target {
    node: Node,
    image: Option<ImageName>,
    /// The ID of the boot that is to end.
    boot: String,
}

#[derive(Debug, Default)]
struct Unit {
    targets: Vec<Target>,
    is_server: bool,
}

impl Unit {
    fn hosts(&self) -> Vec<&str> {
        self.targets.iter().map(|target| &*target.node.name).collect()
    }

    fn label(&self) -> String {
        self.hosts().join(",")
    }
}

/// The key that the nodes of a unit share.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Compute(String),
    Domain(String),
    /// Masters and namespace servers reboot alone, so that a majority stays.
    Server(String),
}

fn key_of(node: &Node, servers: &Servers) -> Result<Key> {
    let mut domains: BTreeSet<_> = servers.bricks_on(node).map(|brick| brick.domain.clone()).collect();
    let name = node.name.to_string();
    ensure!(
        domains.len() <= 1,
        "{name} has bricks of several failure domains, so it may hold all replicas of a chain"
    );
    Ok(match domains.pop_first() {
        _ if node.role == Role::Master || servers.has_namespace_on(node) => Key::Server(name),
        Some(domain) => Key::Domain(domain),
        None if node.role == Role::Disk => Key::Server(name),
        None => Key::Compute(name),
    })
}

struct Update<'a> {
    site: &'a Site,
    storage: &'a dyn Storage,
    options: &'a Options,
    tell: &'a mut dyn FnMut(&str),
    waiting: Vec<Unit>,
    rebooting: Vec<(Unit, Instant)>,
    /// Whether servers have rebooted since the filesystem was last seen healthy.
    is_recovering: bool,
    /// The last reason for waiting that was reported.
    reason: String,
}

impl Update<'_> {
    fn plan(&mut self, nodes: Vec<Node>) -> Result<()> {
        let (servers, mut units) = (self.storage.servers()?, BTreeMap::<Key, Unit>::new());
        for node in nodes {
            let (name, image) = (node.name.clone(), inventory::image_of(self.site, &node)?);
            let Some(boot) = presence::running(self.site, &name)? else {
                (self.tell)(&format!("{name}: not running; it gets its image at its next boot"));
                continue;
            };
            let has_image = image.is_none() || image.as_deref() == boot.image.as_deref();
            if has_image && boot.post_boot_error.is_none() && !self.options.all {
                (self.tell)(&format!("{name}: up to date"));
            } else if same_host(&name, &self.options.own_host) {
                (self.tell)(&format!("{name}: left out, because this command runs there"));
            } else {
                image.as_ref().map(|image| crate::image::find(self.site, image)).transpose()?;
                if let Some(image) = image.as_ref().filter(|_| !has_image) {
                    crate::image::check_accepted(self.site, image)?;
                }
                let key = key_of(&node, &servers)?;
                let is_server = !matches!(key, Key::Compute(_));
                let unit = units.entry(key).or_insert_with(|| Unit { is_server, ..Unit::default() });
                unit.targets.push(Target { node, image, boot: boot.id });
            }
        }
        self.waiting = units.into_values().collect();
        Ok(())
    }

    /// Disables the queues, and migrates the VMs that can move.
    fn drain(&mut self) -> Result<()> {
        let hosts: Vec<&str> = self.waiting.iter().flat_map(Unit::hosts).collect();
        agents::check_unambiguous(self.site, &hosts)?;
        hold::place(self.site, &hosts)?;
        Ok(maintenance::evacuate(self.site.root(), &hosts, self.tell)?)
    }

    fn is_back(&self, Target { node, image, boot }: &Target, since: Instant) -> Result<bool> {
        let name = &node.name;
        let Some(now) = presence::running(self.site, name)?.filter(|now| now.id != *boot) else {
            if since.elapsed() < self.options.boot_limit {
                return Ok(false);
            }
            let report = presence::report(self.site, name)?
                .map(|report| format!("; its installer says: {}", report.message));
            bail!(
                "{name} has not come back in {} s{}",
                self.options.boot_limit.as_secs(),
                report.unwrap_or_default()
            );
        };
        if let Some(image) = image.as_deref().filter(|image| now.image.as_deref() != Some(image)) {
            bail!(
                "{name} has come back without {image}; it must boot from the network first, and a boot server must run"
            );
        }
        now.post_boot_error
            .map_or(Ok(true), |error| bail!("the post-boot script of {name} has failed: {error}"))
    }

    fn collect(&mut self) -> Result<()> {
        for (unit, since) in std::mem::take(&mut self.rebooting) {
            let back =
                unit.targets.iter().map(|target| self.is_back(target, since)).collect::<Result<Vec<_>>>()?;
            if back.contains(&false) {
                self.rebooting.push((unit, since));
            } else {
                (self.tell)(&format!("{}: updated", unit.label()));
            }
        }
        Ok(())
    }

    fn wait_for(&mut self, reason: String) {
        if self.reason != reason {
            (self.tell)(&format!("waiting: {reason}"));
            self.reason = reason;
        }
    }

    /// Whether a unit of servers may go down now.
    fn is_storage_ready(&mut self) -> bool {
        if self.rebooting.iter().any(|(unit, _)| unit.is_server) {
            return false;
        }
        let health = self.storage.check_health();
        self.is_recovering &= health.is_err();
        health.map_err(|error| self.wait_for(format!("{error:#}"))).is_ok()
    }

    /// Reboots one unit if one may go down now.
    fn reboot_next(&mut self) -> Result<bool> {
        let busy = Busy::load(self.site.root())?;
        let next = self.waiting.iter().position(|unit| !unit.hosts().iter().any(|host| busy.has(host)));
        let Some(next) = next.filter(|_| self.rebooting.len() < self.options.parallel) else {
            if self.rebooting.is_empty() {
                let hosts: Vec<_> = self.waiting.iter().map(Unit::label).collect();
                self.wait_for(format!("jobs or VMs run on {}", hosts.join(",")));
            }
            return Ok(false);
        };
        if self.waiting[next].is_server && !self.is_storage_ready() {
            return Ok(false);
        }
        exec::demand(self.site, &self.waiting[next].hosts(), Action::Reboot)?;
        let unit = self.waiting.remove(next);
        (self.tell)(&format!("{}: rebooting", unit.label()));
        self.is_recovering |= unit.is_server;
        self.rebooting.push((unit, Instant::now()));
        Ok(true)
    }

    fn roll(&mut self, stop: &Stop) -> Result<()> {
        self.drain()?;
        loop {
            self.collect()?;
            while !self.waiting.is_empty() && !stop.is_set() && self.reboot_next()? {}
            if self.waiting.is_empty()
                && self.rebooting.is_empty()
                && (!self.is_recovering || self.is_storage_ready())
            {
                return Ok(());
            }
            ensure!(!stop.wait(PAUSE), "interrupted");
        }
    }
}

/// Updates some nodes, and reports each step. Nodes that were not rebooted get their jobs again, however it ends.
///
/// # Errors
/// A node has not come back with its image, or `stop` was set. Running it again goes on with the remaining nodes.
pub fn run(
    site: &Site,
    storage: &dyn Storage,
    nodes: Vec<Node>,
    options: &Options,
    stop: &Stop,
    tell: &mut dyn FnMut(&str),
) -> Result<()> {
    let _lock = site.lock_for_reboots()?;
    let (waiting, rebooting, reason) = Default::default();
    let mut update =
        Update { site, storage, options, tell, waiting, rebooting, is_recovering: false, reason };
    update.plan(nodes)?;
    let outcome = update.roll(stop);
    let left: Vec<_> = update.waiting.iter().flat_map(Unit::hosts).collect();
    let cancelled = left.iter().try_for_each(|host| hold::cancel(site, host));
    let outcome = if left.is_empty() {
        outcome
    } else {
        outcome.with_context(|| format!("{} not updated", left.join(",")))
    };
    outcome.and(cancelled)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::Brick;
    use crate::inventory::tests::node;

    #[test]
    fn what_a_node_serves_counts_and_not_its_role() {
        let brick = |number, domain: &str| Brick {
            address: ([10, 0, 0, number], 7100).into(),
            domain: domain.into(),
        };
        let bricks = vec![
            brick(1, "rack1"),
            brick(2, "rack1"),
            brick(3, "rack1"),
            brick(99, "N4.example.org"),
            brick(6, "a"),
            brick(6, "b"),
        ];
        let servers = Servers { namespaces: vec![([10, 0, 0, 3], 7000).into()], bricks };
        let keys = [1, 2, 3, 4, 5].map(|number| key_of(&node(number), &servers).unwrap());
        let (rack, own) = (|| Key::Domain("rack1".into()), Key::Domain("N4.example.org".into()));
        assert_eq!(keys, [rack(), rack(), Key::Server("n3".into()), own, Key::Compute("n5".into())]);
        assert!(key_of(&node(6), &servers).is_err());
    }
}
