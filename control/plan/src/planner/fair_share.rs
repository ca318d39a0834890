//! The share tree. The projects that have shares are its inner nodes, and users are its leaves.
//!
//! Each node gets a part of its parent's part in proportion to `shares² / usage`. So the usage of busy siblings comes to
//! be in proportion to their shares (`a_month_of_a_department`).

use std::collections::BTreeMap;

use super::World;
use crate::config::settings::Settings;
use crate::history::Spent;
use crate::{Allocation, NewJob};

/// A node gets at most about this many times its long-term part, however little it has used.
const COMPENSATION_MAX: f64 = 5.0;

/// A place in the tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Node<'a> {
    /// A project that has shares.
    Project(&'a str),
    /// A uid, below such a project or below the root.
    User(Option<&'a str>, u32),
}

/// The nearest project with shares, from a project upwards.
fn holder<'a>(settings: &'a Settings, project: Option<&str>) -> Option<&'a str> {
    settings.lineage(project).find(|project| project.shares > 0).map(|project| project.name.as_str())
}

impl<'a> Node<'a> {
    /// The node of a user's jobs in a project.
    pub fn of_user(settings: &'a Settings, uid: u32, project: Option<&str>) -> Node<'a> {
        Node::User(holder(settings, project), uid)
    }

    pub(super) fn of_job(settings: &'a Settings, new: &NewJob) -> Node<'a> {
        Node::of_user(settings, new.uid, new.request.project.as_deref())
    }

    /// The project above it. `None` is the root.
    pub fn parent(self, settings: &'a Settings) -> Option<&'a str> {
        match self {
            Node::User(project, _) => project,
            Node::Project(name) => holder(settings, settings.projects.get(name)?.parent.as_deref()),
        }
    }

    /// This node and the projects above it.
    fn upwards(self, settings: &'a Settings) -> impl Iterator<Item = Node<'a>> {
        std::iter::successors(Some(self), |node| node.parent(settings).map(Node::Project))
    }
}

/// What a node has, and what it has used.
#[derive(Debug, Clone, Copy, Default)]
pub struct Standing {
    /// Its weight among its siblings.
    pub shares: u32,
    /// Past and present usage, in [billing](Allocation::billing) times milliseconds.
    pub usage: f64,
    /// Its shares as a part of its siblings'.
    pub long_term: f64,
    /// The part of its parent that it gets now, after its usage.
    pub short_term: f64,
}

/// The nodes of some users, and those above them.
#[derive(Debug)]
pub struct Tree<'a> {
    world: World<'a>,
    /// By node.
    pub standings: BTreeMap<Node<'a>, Standing>,
}

/// Each weight as a part of their sum.
pub(super) fn parts(weights: impl Iterator<Item = f64> + Clone) -> Vec<f64> {
    let sum: f64 = weights.clone().sum();
    weights.map(|weight| if sum > 0.0 { weight / sum } else { 0.0 }).collect()
}

impl<'a> Tree<'a> {
    /// `leaves` has each node with the name of its user. A project's node needs no name.
    pub fn new<'n>(world: World<'a>, leaves: impl IntoIterator<Item = (Node<'a>, &'n str)>) -> Tree<'a> {
        let mut tree = Tree { world, standings: BTreeMap::new() };
        for (leaf, user) in leaves {
            for node in leaf.upwards(world.settings) {
                tree.standings.entry(node).or_insert_with(|| past(world, node, user));
            }
        }
        for job in world.queue.running() {
            job.runs.values().for_each(|run| tree.charge(&job.new, &run.allocation, run.since_ms));
        }
        tree.divide();
        tree
    }

    fn charge(&mut self, new: &NewJob, allocation: &Allocation, since_ms: i64) {
        let usage = allocation.billing() * self.world.now_ms.saturating_sub(since_ms).max(0) as f64;
        for node in Node::of_job(self.world.settings, new).upwards(self.world.settings) {
            self.standings.entry(node).and_modify(|standing| standing.usage += usage);
        }
    }

    fn divide(&mut self) {
        let mut families: BTreeMap<Option<&str>, Vec<&mut Standing>> = BTreeMap::new();
        for (node, standing) in &mut self.standings {
            families.entry(node.parent(self.world.settings)).or_default().push(standing);
        }
        for mut siblings in families.into_values() {
            let long_term = parts(siblings.iter().map(|own| f64::from(own.shares)));
            let by_usage =
                parts(siblings.iter().map(|own| f64::from(own.shares).powi(2) / own.usage.max(1.0)));
            let short_term = parts(
                by_usage.iter().zip(&long_term).map(|(short, long)| short.min(COMPENSATION_MAX * long)),
            );
            for (place, own) in siblings.iter_mut().enumerate() {
                own.long_term = long_term[place];
                own.short_term = short_term[place];
            }
        }
    }

    /// The part of the whole cluster that a node gets now.
    pub fn part(&self, node: Node<'a>) -> f64 {
        let of = |node: Node<'a>| self.standings.get(&node).map_or(0.0, |standing| standing.short_term);
        node.upwards(self.world.settings).map(of).product()
    }
}

/// The standing of a node without the runs that have not ended.
fn past(world: World<'_>, node: Node<'_>, user: &str) -> Standing {
    let World { settings, queue, now_ms, .. } = world;
    let history = &queue.history;
    let left = |spent: &Spent| spent.at(now_ms, settings.policy.half_life.as_secs());
    let (shares, usage) = match node {
        Node::Project(name) => {
            let own = history.projects.iter().filter(|(project, _)| settings.is_within(project, name));
            (
                settings.projects.get(name).map_or(0, |project| project.shares),
                own.map(|(_, spent)| left(spent)).fold(0.0, |sum, usage| sum + usage),
            )
        }
        Node::User(above, uid) => {
            let in_projects = |is_meant: &dyn Fn(Option<&str>) -> bool| -> f64 {
                let own =
                    history.members.iter().filter(|(project, _)| is_meant(holder(settings, Some(project))));
                own.filter_map(|(_, users)| users.get(&uid)).map(left).fold(0.0, |sum, usage| sum + usage)
            };
            let usage = match above {
                Some(_) => in_projects(&|holder| holder == above),
                None => history.users.get(&uid).map_or(0.0, left) - in_projects(&|holder| holder.is_some()),
            };
            (
                settings.users.get(user).and_then(|own| own.shares).unwrap_or(settings.policy.user_shares),
                usage.max(0.0),
            )
        }
    };
    Standing { shares, usage, ..Standing::default() }
}
