//! The nodes of elastic queues.
//!
//! | phase | it ends when | next |
//! |---|---|---|
//! | none | the agent of a group's node sends a heartbeat, because the node was switched on by hand | up |
//! | starting | the node's agent sends a heartbeat | up |
//! | starting | the provider fails, or `start_timeout` is over | stopping |
//! | up | the node has had no job for `idle_after`, or is down | stopping |
//! | stopping | the provider has stopped it | forgotten |
//!
//! A node has the name that its entry gives it. Its agent's name may differ in case or have a domain.
//!
//! A phase is durable before the provider is called, so no master forgets a node that may cost money.

use std::collections::{BTreeMap, BTreeSet};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use files::layout::Layout;
use files::names::HostNames;
use files::sealed::{self, Kind};
use files::version::SCHEDULER_6;
use files::{At, Result};
use plan::config::elastic::Elastic;
use plan::elastic::shortage;
use queue::paths::QueuePaths;
use serde::{Deserialize, Serialize};

use super::Master;
use super::provider::{self, Task};

const FILE: &str = "elastic";
/// All versions have the same content. Version 3 shuts out a master of release 0.4.0, which would
/// drop the new fields of the journal.
const KIND: Kind = Kind { name: "elastic", version: 3 };
/// After a provider's failure, its queue starts no node and repeats no stop for this long.
const PAUSE: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Phase {
    Starting,
    Up,
    Stopping,
}

#[derive(Debug, Default)]
pub(super) struct Nodes {
    phases: BTreeMap<String, Phase>,
    /// When each node entered its phase or last had a job, in this term.
    since: BTreeMap<String, Instant>,
    calls: BTreeMap<String, (Task, JoinHandle<Result<(), String>>)>,
    /// By the name of the elastic queue.
    failed: BTreeMap<String, Instant>,
}

impl Nodes {
    pub fn read(layout: &Layout) -> Result<Nodes> {
        let phases = sealed::read_json(KIND, &layout.machines().join(FILE))?.unwrap_or_default();
        Ok(Nodes { phases, ..Nodes::default() })
    }

    fn enter(&mut self, node: &str, phase: Phase) {
        tracing::info!(node, ?phase, "elastic node");
        self.phases.insert(node.to_owned(), phase);
        self.since.remove(node);
    }

    fn of(&self, elastic: &Elastic, phase: Phase) -> BTreeSet<String> {
        let own = self.phases.iter().filter(|(node, now)| **now == phase && elastic.has_node(node));
        own.map(|(node, _)| node.clone()).collect()
    }

    fn is_paused(&self, elastic: &Elastic) -> bool {
        self.failed.get(&elastic.name).is_some_and(|at| at.elapsed() < PAUSE)
    }
}

/// The agents that can be a node, or else the node's own name.
fn hosts_of<'a>(node: &'a str, agents: &'a HostNames) -> Vec<&'a str> {
    let hosts: Vec<&str> = agents.matching(node).map(String::as_str).collect();
    if hosts.is_empty() { vec![node] } else { hosts }
}

impl Master {
    fn save_nodes(&self) -> Result<()> {
        let version = if self.cluster_version >= SCHEDULER_6 { KIND.version } else { 2 };
        let bytes = sealed::seal_json(Kind { version, ..KIND }, &self.nodes.phases)?;
        self.disk.publish(&self.layout.machines(), FILE, &bytes, 0o644)?;
        self.disk.sync_dir(&self.layout.machines())
    }

    /// Comes before the first record with newer fields. Every master reads this file at its start, and no other program does.
    pub(super) fn shut_out_older_masters(&self) -> Result<()> {
        self.save_nodes()
    }

    /// Whether a host is an elastic node that must get no more jobs. It may outlast its provider's answer.
    pub(super) fn is_leaving(&self, host: &str) -> bool {
        let node = self.settings.machines.elastic.iter().find_map(|elastic| elastic.node_of(host));
        node.is_some_and(|node| self.nodes.phases.get(&node).is_none_or(|phase| *phase == Phase::Stopping))
    }

    /// Grows and shrinks the elastic queues. A planning pass has just filled the hosts that are up.
    pub(super) fn scale_queues(&mut self, now: Instant) -> Result<()> {
        for elastic in self.settings.machines.elastic.clone() {
            let before = self.nodes.phases.clone();
            let agents: HostNames = self.hosts.planned.keys().chain(&self.queue.down).collect();
            self.collect_calls(&elastic, &agents, now)?;
            let mut gone = self.queue.down.clone();
            gone.retain(|host| {
                elastic.node_of(host).is_some_and(|node| !self.nodes.phases.contains_key(&node))
                    && self.runs_on(host) == 0
            });
            gone.iter().try_for_each(|host| self.forget_host(host))?;
            self.advance_nodes(&elastic, &agents, now);
            let new = self.add_nodes(&elastic);
            if self.nodes.phases != before {
                self.save_nodes()?;
            }
            let mut stopping = self.nodes.of(&elastic, Phase::Stopping);
            stopping.retain(|node| !self.nodes.calls.contains_key(node) && !self.nodes.is_paused(&elastic));
            new.iter().try_for_each(|node| self.call(&elastic, node, Task::Start))?;
            stopping.iter().try_for_each(|node| self.call(&elastic, node, Task::Stop))?;
        }
        Ok(())
    }

    fn call(&mut self, elastic: &Elastic, node: &str, task: Task) -> Result<()> {
        let (config, elastic, name) = (self.config.clone(), elastic.clone(), node.to_owned());
        let thread = std::thread::Builder::new().name("provider".into());
        let call = thread.spawn(move || provider::call(&config, &elastic, &name, task));
        self.nodes.calls.insert(node.to_owned(), (task, call.at("start a thread for", self.layout.root())?));
        Ok(())
    }

    fn collect_calls(&mut self, elastic: &Elastic, agents: &HostNames, now: Instant) -> Result<()> {
        let (over, running): (BTreeMap<_, _>, _) = std::mem::take(&mut self.nodes.calls)
            .into_iter()
            .partition(|(node, (_, call))| elastic.has_node(node) && call.is_finished());
        self.nodes.calls = running;
        for (node, (task, call)) in over {
            match (task, call.join().unwrap_or_else(|_| Err("its thread has panicked".into()))) {
                (Task::Start, Ok(())) => {}
                (Task::Stop, Ok(())) => {
                    hosts_of(&node, agents).iter().try_for_each(|host| self.forget_host(host))?;
                    self.nodes.phases.remove(&node);
                    self.nodes.since.remove(&node);
                }
                (_, Err(error)) => {
                    tracing::warn!(node, ?task, error, "the provider of an elastic queue has failed");
                    self.nodes.failed.insert(elastic.name.clone(), now);
                    if self.nodes.phases.get(&node) == Some(&Phase::Starting) {
                        self.nodes.enter(&node, Phase::Stopping);
                    }
                }
            }
        }
        Ok(())
    }

    fn advance_nodes(&mut self, elastic: &Elastic, agents: &HostNames, now: Instant) {
        for node in &elastic.members {
            let is_accepting = || hosts_of(node, agents).iter().any(|host| self.hosts.is_accepting(host));
            if !self.nodes.phases.contains_key(node) && is_accepting() {
                self.nodes.enter(node, Phase::Up);
            }
        }
        for node in self.nodes.of(elastic, Phase::Starting) {
            let age = now.duration_since(*self.nodes.since.entry(node.clone()).or_insert(now));
            if agents.matching(&node).filter_map(|host| self.hosts.planned.get(host)).any(|host| host.up) {
                self.nodes.enter(&node, Phase::Up);
            } else if age >= elastic.start_timeout {
                tracing::warn!(node, "the elastic node has not joined in time");
                self.nodes.enter(&node, Phase::Stopping);
            }
        }
        let up = self.nodes.of(elastic, Phase::Up);
        let mut spare = up.len().saturating_sub(elastic.min as usize);
        for node in up.iter().rev() {
            let hosts = hosts_of(node, agents);
            if hosts.iter().any(|host| self.runs_on(host) > 0) {
                self.nodes.since.remove(node);
                continue;
            }
            let idle = now.duration_since(*self.nodes.since.entry(node.clone()).or_insert(now));
            let is_down = hosts.iter().all(|host| self.queue.down.contains(*host));
            if is_down || (spare > 0 && idle >= elastic.idle_after) {
                spare = spare.saturating_sub(1);
                self.nodes.enter(node, Phase::Stopping);
                for host in hosts {
                    self.hosts.planned.entry(host.to_owned()).and_modify(|host| host.up = false);
                }
            }
        }
    }

    /// Returns the nodes that are to be started.
    fn add_nodes(&mut self, elastic: &Elastic) -> Vec<String> {
        if self.nodes.is_paused(elastic) {
            return Vec::new();
        }
        let starting = self.nodes.of(elastic, Phase::Starting);
        let all = self.nodes.phases.keys().filter(|node| elastic.has_node(node)).count();
        let count = shortage(self.world(), elastic, &starting, all - starting.len());
        let unused = elastic.nodes().filter(|node| !self.nodes.phases.contains_key(node));
        let new: Vec<String> = unused.take(count).collect();
        new.iter().for_each(|node| self.nodes.enter(node, Phase::Starting));
        new
    }
}
