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
//! A phase is durable before the provider is called, so no master forgets a node that may cost money.

use std::collections::{BTreeMap, BTreeSet};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use files::layout::Layout;
use files::sealed::{self, Kind};
use files::{At, Result};
use plan::config::elastic::Elastic;
use plan::elastic::shortage;
use queue::paths::QueuePaths;
use serde::{Deserialize, Serialize};

use super::Master;
use super::provider::{self, Task};

const FILE: &str = "elastic";
const KIND: Kind = Kind { name: "elastic", version: 1 };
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

impl Master {
    /// Whether a host is an elastic node that must get no more jobs. It may outlast its provider's answer.
    pub(super) fn is_leaving(&self, host: &str) -> bool {
        self.settings.machines.elastic_of(host).is_some()
            && self.nodes.phases.get(host).is_none_or(|phase| *phase == Phase::Stopping)
    }

    /// Grows and shrinks the elastic queues. A planning pass has just filled the hosts that are up.
    pub(super) fn scale_queues(&mut self, now: Instant) -> Result<()> {
        for elastic in self.settings.machines.elastic.clone() {
            let before = self.nodes.phases.clone();
            self.collect_calls(&elastic, now)?;
            let mut gone = self.queue.down.clone();
            gone.retain(|host| {
                elastic.has_node(host) && !self.nodes.phases.contains_key(host) && self.runs_on(host) == 0
            });
            gone.iter().try_for_each(|host| self.forget_host(host))?;
            self.advance_nodes(&elastic, now);
            let new = self.add_nodes(&elastic);
            if self.nodes.phases != before {
                let bytes = sealed::seal_json(KIND, &self.nodes.phases)?;
                self.disk.publish(&self.layout.machines(), FILE, &bytes, 0o644)?;
                self.disk.sync_dir(&self.layout.machines())?;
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

    fn collect_calls(&mut self, elastic: &Elastic, now: Instant) -> Result<()> {
        let (over, running): (BTreeMap<_, _>, _) = std::mem::take(&mut self.nodes.calls)
            .into_iter()
            .partition(|(node, (_, call))| elastic.has_node(node) && call.is_finished());
        self.nodes.calls = running;
        for (node, (task, call)) in over {
            match (task, call.join().unwrap_or_else(|_| Err("its thread has panicked".into()))) {
                (Task::Start, Ok(())) => {}
                (Task::Stop, Ok(())) => {
                    self.forget_host(&node)?;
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

    fn advance_nodes(&mut self, elastic: &Elastic, now: Instant) {
        for node in &elastic.members {
            if !self.nodes.phases.contains_key(node) && self.hosts.is_accepting(node) {
                self.nodes.enter(node, Phase::Up);
            }
        }
        for node in self.nodes.of(elastic, Phase::Starting) {
            let age = now.duration_since(*self.nodes.since.entry(node.clone()).or_insert(now));
            if self.hosts.planned.get(&node).is_some_and(|host| host.up) {
                self.nodes.enter(&node, Phase::Up);
            } else if age >= elastic.start_timeout {
                tracing::warn!(node, "the elastic node has not joined in time");
                self.nodes.enter(&node, Phase::Stopping);
            }
        }
        let up = self.nodes.of(elastic, Phase::Up);
        let mut spare = up.len().saturating_sub(elastic.min as usize);
        for node in up.iter().rev() {
            if self.runs_on(node) > 0 {
                self.nodes.since.remove(node);
                continue;
            }
            let idle = now.duration_since(*self.nodes.since.entry(node.clone()).or_insert(now));
            if self.queue.down.contains(node) || (spare > 0 && idle >= elastic.idle_after) {
                spare = spare.saturating_sub(1);
                self.nodes.enter(node, Phase::Stopping);
                self.hosts.planned.entry(node.clone()).and_modify(|host| host.up = false);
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
