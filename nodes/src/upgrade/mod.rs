//! Rolling upgrades: the nodes get this program, and their processes are replaced while the cluster works.
//!
//! | module | job |
//! |---|---|
//! | this one | the order of the steps |
//! | `remount` | draining the nodes whose mounts need an unmount |
//! | `remote` | sending the program and the steps to the daemons |
//! | `local`, `systemd` | carrying out a step on a node |
//!
//! ```text
//! upgrade/program        the new program, while the nodes copy it
//! upgrade/gate           locked while daemons answer the request that restarts them
//! upgrade/NODE.outcome   how that restart has ended
//! upgrade/NODE.held      the upgrade has disabled the node's queues
//! ```
//!
//! `an_upgrade_replaces_the_processes_in_order` in `tests` checks these rules:
//!
//! 1. A server restarts only while the filesystem is healthy, and the leader only after it has transferred the leadership.
//! 2. After the first failure no further process is replaced.
//! 3. Only stale processes are replaced, so a second run does what the first has left.

mod local;
mod remote;
mod remount;
mod systemd;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use files::Stop;
use files::disk::Disk;
use files::names::same_host;
pub use local::run_step;
use local::{Kind, Method, Mounts, State, Step};
use remote::Remote;

use crate::inventory::Node;
use crate::{Site, Storage, presence};

const PAUSE: Duration = Duration::from_millis(500);

/// What an upgrade asks of the filesystem's servers.
pub trait Cluster: Storage {
    /// The address of the leader.
    ///
    /// # Errors
    /// The namespace has no leader.
    fn leader(&self) -> Result<SocketAddr>;

    /// Makes another namespace server the leader.
    ///
    /// # Errors
    /// That server does not take over.
    fn transfer_leadership(&self, to: SocketAddr) -> Result<()>;

    /// The mount points of the sessions, on whichever machine.
    ///
    /// # Errors
    /// The namespace does not answer.
    fn mount_points(&self) -> Result<BTreeSet<PathBuf>>;
}

/// How to upgrade.
#[derive(Debug, Clone)]
pub struct Options {
    /// The most nodes whose mounts or agents are replaced at one time.
    pub parallel: usize,
    /// How long one step may take on a node, and how long each wait for a healthy filesystem may take.
    pub step_limit: Duration,
    /// Unmount the mounts even if they can hand over.
    pub always_remount: bool,
    /// The name of the machine that runs the upgrade.
    pub own_host: String,
}

/// The nodes that an upgrade has reached, each with its addresses.
pub type Reached = BTreeMap<String, Vec<IpAddr>>;

struct Upgrade<'a> {
    remote: Remote<'a>,
    cluster: &'a dyn Cluster,
    options: &'a Options,
    stop: &'a Stop,
    tell: &'a mut dyn FnMut(&str),
    lock: Option<File>,
    /// The nodes whose daemons run.
    nodes: Vec<Node>,
    mounts: Mounts,
    /// What ran on each node at the last inspection.
    states: BTreeMap<String, State>,
    /// The last reason for waiting that was reported.
    reason: String,
}

type Phase<'a> = fn(&mut Upgrade<'a>) -> Result<()>;

impl<'a> Upgrade<'a> {
    fn roll(&mut self) -> Result<()> {
        let phases: [(&str, Phase<'a>); 7] = [
            ("the program", Self::install),
            ("namespace servers", Self::restart_namespace_servers),
            ("bricks", Self::restart_bricks),
            ("mounts", Self::replace_mounts),
            ("masters", Self::restart_masters),
            ("agents, dashboards and boot servers", Self::restart_agents),
            ("node daemons", Self::restart_daemons),
        ];
        for (index, (name, phase)) in phases.iter().enumerate() {
            self.check_stop()?;
            (self.tell)(&format!("step {} of {}: {name}", index + 1, phases.len()));
            phase(self)?;
        }
        Ok(())
    }

    fn check_stop(&self) -> Result<()> {
        ensure!(!self.stop.is_set(), "interrupted");
        Ok(())
    }

    fn is_own(&self, node: &str) -> bool {
        same_host(node, &self.options.own_host)
    }

    fn nodes_where(&self, has_work: impl Fn(&State) -> bool) -> Vec<String> {
        self.states.iter().filter(|(_, state)| has_work(state)).map(|(node, _)| node.clone()).collect()
    }

    fn with_stale(&self, kind: Kind) -> Vec<String> {
        self.nodes_where(|state| !state.stale(kind).is_empty())
    }

    fn wait_for(&mut self, reason: String) {
        if self.reason != reason {
            (self.tell)(&format!("waiting: {reason}"));
            self.reason = reason;
        }
    }

    fn await_health(&mut self) -> Result<()> {
        let (cluster, limit) = (self.cluster, self.options.step_limit);
        let pause = |reason: String| {
            self.wait_for(reason);
            ensure!(!self.stop.wait(PAUSE), "interrupted");
            Ok(())
        };
        poll_health(limit, || cluster.check_health(), pause)?;
        self.reason.clear();
        Ok(())
    }

    fn inspect(&mut self) -> Result<()> {
        let names: Vec<&str> = self.nodes.iter().map(|node| &*node.name).collect();
        self.mounts.paths = self.cluster.mount_points()?.into_iter().collect();
        self.states = self.remote.inspect(&names, &self.mounts)?;
        Ok(())
    }

    fn install(&mut self) -> Result<()> {
        let names: Vec<&str> = self.nodes.iter().map(|node| &*node.name).collect();
        let lacking = self.remote.lacking_program(&names)?;
        if !lacking.is_empty() {
            self.remote.install(&lacking)?;
            let failed = self.remote.lacking_program(&lacking)?;
            ensure!(failed.is_empty(), "{}: the installed program differs from this one", failed.join(","));
            (self.tell)(&format!("{}: installed", lacking.join(",")));
        }
        self.inspect()
    }

    /// Restarts those of the units that are stale on some nodes.
    fn restart(&mut self, nodes: &[&str], units: Vec<String>) -> Result<()> {
        self.check_stop()?;
        let shown: Vec<_> = units.iter().map(|unit| unit.trim_end_matches(".service")).collect();
        let done = format!("{}: restarted {}", nodes.join(","), shown.join(" "));
        self.remote.run(nodes, &Step::Restart(units))?;
        (self.tell)(&done);
        Ok(())
    }

    fn restart_namespace_servers(&mut self) -> Result<()> {
        let mut waiting = self.with_stale(Kind::Namespace);
        while !waiting.is_empty() {
            self.await_health()?;
            let leader = self.cluster.leader()?;
            let follower =
                waiting.iter().position(|node| !self.states[node].addresses.contains(&leader.ip()));
            let node = waiting.remove(follower.unwrap_or(0));
            if follower.is_none() {
                self.transfer_leadership(&node)?;
            }
            self.restart(&[&node], self.states[&node].stale(Kind::Namespace))?;
            self.await_health()?;
        }
        Ok(())
    }

    /// Moves the leadership off a node, to an upgraded server if there is one.
    fn transfer_leadership(&mut self, from: &str) -> Result<()> {
        let mut others = self.cluster.servers()?.namespaces;
        others.retain(|server| !self.states[from].addresses.contains(&server.ip()));
        let is_upgraded =
            |server: &&SocketAddr| self.states.values().any(|state| state.addresses.contains(&server.ip()));
        let Some(&to) = others.iter().find(is_upgraded).or(others.first()) else { return Ok(()) };
        self.cluster.transfer_leadership(to)?;
        (self.tell)(&format!("{from}: transferred the leadership to {to}"));
        self.await_health()
    }

    fn restart_bricks(&mut self) -> Result<()> {
        let servers = self.cluster.servers()?;
        for node in self.nodes.clone() {
            let state = &self.states[&*node.name];
            let is_here = |brick: &&crate::Brick| state.addresses.contains(&brick.address.ip());
            let domains: BTreeSet<_> =
                servers.bricks.iter().filter(is_here).map(|brick| &brick.domain).collect();
            let units = state.stale(Kind::Brick);
            // Bricks of several failure domains may hold all replicas of a chain.
            let together = if domains.len() > 1 { 1 } else { usize::MAX };
            for units in units.chunks(together) {
                self.await_health()?;
                self.restart(&[&node.name], units.to_vec())?;
                self.await_health()?;
            }
        }
        Ok(())
    }

    fn replace_mounts(&mut self) -> Result<()> {
        for (node, state) in &self.states {
            for (path, method) in &state.stale_mounts {
                if let Method::ByHand(why) = method {
                    (self.tell)(&format!("{node}: {} is left out: {why}", path.display()));
                }
            }
        }
        for batch in self.nodes_where(|state| state.needs(&Method::HandOver)).chunks(self.options.parallel) {
            self.check_stop()?;
            let nodes: Vec<&str> = batch.iter().map(String::as_str).collect();
            self.remote.run(&nodes, &Step::HandOver(self.mounts.clone()))?;
            (self.tell)(&format!("{}: the mount has handed over", batch.join(",")));
        }
        self.remount()?;
        self.inspect()
    }

    /// The active master comes last, so that the scheduler changes its master only once.
    fn restart_masters(&mut self) -> Result<()> {
        let active = queue::masters::status(self.remote.site.root())?.active;
        let mut nodes = self.with_stale(Kind::Master);
        nodes.sort_by_key(|node| active.as_ref().is_some_and(|active| same_host(&active.process.host, node)));
        nodes.iter().try_for_each(|node| self.restart(&[node], self.states[node].stale(Kind::Master)))
    }

    fn restart_agents(&mut self) -> Result<()> {
        for batch in self.with_stale(Kind::Other).chunks(self.options.parallel) {
            let units: BTreeSet<_> =
                batch.iter().flat_map(|node| self.states[node].stale(Kind::Other)).collect();
            self.restart(&Vec::from_iter(batch.iter().map(String::as_str)), units.into_iter().collect())?;
        }
        Ok(())
    }

    fn restart_daemons(&mut self) -> Result<()> {
        let nodes = self.with_stale(Kind::Daemon);
        if !nodes.is_empty() {
            self.remote.interrupt(&Vec::from_iter(nodes.iter().map(String::as_str)), &Mounts::default())?;
            (self.tell)(&format!("{}: restarted brickyard-node", nodes.join(",")));
        }
        Ok(())
    }
}

/// Repeats `check` until it passes, for at most `limit`. `pause` gets the reason of each failure.
fn poll_health(
    limit: Duration,
    check: impl Fn() -> Result<()>,
    mut pause: impl FnMut(String) -> Result<()>,
) -> Result<()> {
    let begun = Instant::now();
    while let Err(error) = check() {
        ensure!(
            begun.elapsed() < limit,
            "the filesystem has not become healthy in {} s (--timeout): {error:#}",
            limit.as_secs()
        );
        pause(format!("{error:#}"))?;
    }
    Ok(())
}

/// Installs this program on the running ones among some nodes, replaces their processes, and reports each step.
///
/// # Errors
/// A step has failed, or `stop` was set. Running it again goes on with what is left.
pub fn run(
    site: &Site,
    cluster: &dyn Cluster,
    selected: Vec<Node>,
    options: &Options,
    stop: &Stop,
    tell: &mut dyn FnMut(&str),
) -> Result<Reached> {
    let (lock, mut nodes) = (Some(site.lock_for_reboots()?), Vec::new());
    for node in selected {
        if presence::is_running(site, &node.name)? {
            nodes.push(node);
        } else {
            tell(&format!("{}: left out, because its daemon does not run", node.name));
        }
    }
    ensure!(!nodes.is_empty(), "no node's daemon runs; upgrade the hosts by hand");
    Disk::default().make_dir(&site.upgrade(), 0o700)?;
    let mut upgrade = Upgrade {
        remote: Remote { site, limit: options.step_limit },
        cluster,
        options,
        stop,
        tell,
        lock,
        nodes,
        mounts: Mounts { paths: Vec::new(), always_remount: options.always_remount },
        states: BTreeMap::new(),
        reason: String::new(),
    };
    upgrade.roll().context("the upgrade has stopped, and goes on when you run it again")?;
    Ok(upgrade.states.into_iter().map(|(node, state)| (node, state.addresses)).collect())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn the_wait_for_health_ends_at_the_limit() {
        let wait = |limit| {
            let result = poll_health(limit, || Err(anyhow!("degraded")), |_| Err(anyhow!("paused")));
            result.unwrap_err().to_string()
        };
        assert!(wait(Duration::ZERO).ends_with("(--timeout): degraded"));
        assert_eq!(wait(Duration::MAX), "paused");
    }
}
