//! Powers a whole cluster off.
//!
//! 1. All queues are disabled, and the running jobs end. Each node enables its queues at its next boot.
//! 2. The nodes that serve nothing power off.
//! 3. The masters and agents on the servers stop.
//! 4. The disk servers power off.
//! 5. The masters and namespace servers power off.
//!
//! Requests travel through the filesystem, which is gone after step 4. So the machines of step 5 get theirs first, and
//! wait until the bricks have closed their ports.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use files::Stop;
use files::names::same_host;
use serde::Serialize;

use crate::exec::{self, Action};
use crate::inventory::{Inventory, Node, Role};
use crate::maintenance::Busy;
use crate::{Servers, Site, agents, hold, power, presence};

const PAUSE: Duration = Duration::from_secs(1);
/// How long a node may take to stop its daemon.
const STOP_LIMIT: Duration = Duration::from_secs(300);

/// Which machines stop when.
#[derive(Debug, Default, Serialize)]
pub struct Plan {
    /// The nodes of step 2.
    pub clients: Vec<Node>,
    /// The nodes of step 4.
    pub disk_servers: Vec<Node>,
    /// The nodes of step 5, and the machine that runs the command.
    pub last: Vec<Node>,
    /// Servers of the filesystem that are on no running node. They keep running.
    pub others: Vec<SocketAddr>,
    /// Hosts whose agent runs without a daemon. They could start jobs, so they prevent the shutdown.
    pub unmanaged: Vec<String>,
    /// The bricks of step 4.
    #[serde(skip)]
    bricks: Vec<SocketAddr>,
}

fn names<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> Vec<&'a str> {
    nodes.into_iter().map(|node| &*node.name).collect()
}

impl Plan {
    /// The plan for the nodes that run now.
    ///
    /// # Errors
    /// The inventory cannot be read, or a node's name is ambiguous.
    pub fn new(site: &Site, servers: &Servers, own_host: &str) -> Result<Plan> {
        let mut plan = Plan::default();
        plan.others
            .extend(servers.bricks.iter().map(|brick| brick.address).chain(servers.namespaces.clone()));
        for node in Inventory::load(site)?.nodes {
            if !presence::is_running(site, &node.name)? {
                continue;
            }
            let bricks: Vec<_> = servers.bricks_on(&node).map(|brick| brick.address).collect();
            plan.others.retain(|other| other.ip() != node.address && !bricks.contains(other));
            if node.role == Role::Master || servers.has_namespace_on(&node) || same_host(&node.name, own_host)
            {
                plan.last.push(node);
            } else if node.role == Role::Disk || !bricks.is_empty() {
                plan.bricks.extend(bricks);
                plan.disk_servers.push(node);
            } else {
                plan.clients.push(node);
            }
        }
        plan.others.dedup();
        let (up, nodes) = (agents::up(site, &agents::all(site)?)?, plan.all());
        agents::check_unambiguous(site, &nodes)?;
        let managed = nodes.iter().map(|node| up.find(node)).collect::<files::Result<BTreeSet<_>>>()?;
        plan.unmanaged =
            up.iter().filter(|agent| !managed.contains(&Some(agent.as_str()))).cloned().collect();
        Ok(plan)
    }

    fn all(&self) -> Vec<&str> {
        names(self.clients.iter().chain(&self.disk_servers).chain(&self.last))
    }

    /// Steps 1 and 2.
    fn stop_work(&self, site: &Site, now: bool, stop: &Stop, tell: &mut dyn FnMut(&str)) -> Result<()> {
        hold::place(site, &self.all())?;
        if !now {
            wait_until_idle(site, stop, tell)?;
        }
        power_off(site, &self.clients, &[], tell)?;
        for node in &self.clients {
            ensure!(power::reaches(site, node, false, STOP_LIMIT)?, "{} has not stopped", node.name);
        }
        Ok(())
    }

    /// Steps 3 to 5.
    fn stop_servers(&self, site: &Site, tell: &mut dyn FnMut(&str)) -> Result<()> {
        let servers = [&self.disk_servers[..], &self.last].concat();
        exec::demand(site, &names(&servers), Action::StopScheduler)?;
        if self.bricks.is_empty() {
            return power_off(site, &servers, &[], tell);
        }
        power_off(site, &self.last, &self.bricks, tell)?;
        power_off(site, &self.disk_servers, &[], tell)
    }

    /// Carries the plan out, and reports each step. With `now`, it does not wait for jobs and VMs.
    ///
    /// # Errors
    /// A machine has not obeyed. The steps after it are not begun.
    pub fn run(&self, site: &Site, now: bool, stop: &Stop, tell: &mut dyn FnMut(&str)) -> Result<()> {
        ensure!(
            self.unmanaged.is_empty(),
            "an agent runs without a node's daemon on {}: stop the agent, or list the host and start brickyard-node there",
            self.unmanaged.join(",")
        );
        let lock = site.lock_for_reboots()?;
        if let Err(error) = self.stop_work(site, now, stop, tell) {
            self.all().iter().try_for_each(|host| hold::cancel(site, host))?;
            return Err(error.context("the shutdown is cancelled, and the nodes that run take jobs again"));
        }
        // Nothing may be left to do on the mount when the bricks go.
        drop(lock);
        self.stop_servers(site, tell)
            .context("the scheduler may be stopped, but some servers run; repeat the command")
    }
}

/// Waits until no host has a job or a VM.
fn wait_until_idle(site: &Site, stop: &Stop, tell: &mut dyn FnMut(&str)) -> Result<()> {
    let mut told = String::new();
    loop {
        let Busy { with_jobs, with_vms } = Busy::load(site.root())?;
        let hosts =
            Vec::from_iter(with_jobs.iter().chain(&with_vms).map(String::as_str).collect::<BTreeSet<_>>())
                .join(",");
        if hosts.is_empty() {
            return Ok(());
        }
        if hosts != told {
            tell(&format!("waiting: jobs or VMs run on {hosts}"));
            told = hosts;
        }
        ensure!(!stop.wait(PAUSE), "interrupted");
    }
}

/// Reports the nodes that have obeyed, even if others have not.
fn power_off(site: &Site, nodes: &[Node], after: &[SocketAddr], tell: &mut dyn FnMut(&str)) -> Result<()> {
    let when = if after.is_empty() { "" } else { " after the disk servers" };
    for (hosts, outcome) in
        exec::group(exec::send(site, &names(nodes), Action::PowerOff { after: after.to_vec() })?)
    {
        outcome.check().with_context(|| hosts.join(","))?;
        tell(&format!("{}: powering off{when}", hosts.join(",")));
    }
    Ok(())
}
