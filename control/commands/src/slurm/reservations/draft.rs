//! A reservation while a command changes it: its time, its users, and the choice of its nodes.

use std::collections::BTreeSet;

use plan::config::reservations::Booking;
use plan::config::settings::Settings;
use queue::view::View;

use super::request::{Change, Operation, Request};
use crate::slurm::listing::nodes::{self, Node};
use crate::slurm::submit::default_partition;

/// A start may be this far in the past, as in Slurm.
const PAST_MAX_MS: i64 = 600_000;
/// The entry of `hosts` for `Nodes=ALL`.
pub(super) const ALL_NODES: &str = "*";

// Slurm's words.
pub(super) const BAD_TIME: &str = "Invalid time specified";
const BAD_NODE: &str = "Invalid node name specified";
const BUSY: &str = "Requested nodes are busy";

/// The keys of a `[[reservation]]`.
#[derive(Debug, Clone, Default)]
pub(super) struct Draft {
    pub name: String,
    pub start_ms: i64,
    pub end_ms: i64,
    pub hosts: Vec<String>,
    pub users: Vec<String>,
    pub projects: Vec<String>,
    pub maintenance: bool,
}

/// The cluster at the time of the command.
pub(super) struct Cluster {
    pub view: View,
    pub nodes: Vec<Node>,
    pub now_ms: i64,
}

impl Cluster {
    /// The nodes that the `hosts` of a reservation mean.
    pub fn nodes_of(&self, hosts: &[String]) -> Vec<&Node> {
        let is_meant =
            |node: &&Node| hosts.iter().any(|entry| self.view.settings.means_host(entry, &node.name));
        self.nodes.iter().filter(is_meant).collect()
    }

    /// The hosts with a job that may still run at the draft's start, and is not of this reservation.
    fn busy_hosts(&self, draft: &Draft) -> BTreeSet<&str> {
        let View { queue, settings, .. } = &self.view;
        let mut busy = BTreeSet::new();
        for (key, run) in queue.runs() {
            let asked = queue.jobs.get(&key.job).and_then(|job| settings.reservation_name(&job.new.request));
            let limit_s =
                run.amendments.time_limit_s.or(run.allocation.duration_s).filter(|limit| *limit > 0);
            let end_ms =
                limit_s.map(|limit| run.since_ms.saturating_add_unsigned(limit.saturating_mul(1000)));
            if asked != Some(draft.name.as_str())
                && end_ms.is_none_or(|end_ms| end_ms.max(self.now_ms + 1) > draft.start_ms)
            {
                busy.extend(run.allocation.shares.iter().map(|share| share.host.as_str()));
            }
        }
        busy
    }

    /// Whether another reservation has a host in the draft's time. One for maintenance may overlap with any.
    fn is_reserved(&self, draft: &Draft, host: &str) -> bool {
        let settings = &self.view.settings;
        let collides = |other: &Booking| {
            other.name != draft.name
                && !other.maintenance
                && other.overlaps(draft.start_ms.max(self.now_ms), draft.end_ms)
                && other.has_host(settings, host)
        };
        !draft.maintenance && settings.reservations.iter().any(collides)
    }
}

impl Draft {
    pub fn of(booking: &Booking) -> Draft {
        Draft {
            name: booking.name.clone(),
            start_ms: booking.start.ms,
            end_ms: booking.end.ms,
            hosts: booking.hosts.clone(),
            users: booking.users.clone(),
            projects: booking.projects.clone(),
            maintenance: booking.maintenance,
        }
    }

    /// A new start alone keeps the duration.
    fn set_time(&mut self, request: &Request, now_ms: i64) -> Result<(), &'static str> {
        let old_ms = self.end_ms - self.start_ms;
        let duration_ms = request.duration_ms.as_ref().map_or(old_ms, |change| match change.operation {
            Operation::Set => change.value,
            Operation::Add => old_ms.saturating_add(change.value),
            Operation::Remove => old_ms.saturating_sub(change.value),
        });
        self.start_ms = request.start_ms.unwrap_or(self.start_ms);
        self.end_ms = request.end_ms.unwrap_or(self.start_ms.saturating_add(duration_ms));
        let is_past = request.start_ms.into_iter().chain([self.end_ms]).any(|ms| ms < now_ms - PAST_MAX_MS);
        if is_past || self.end_ms <= self.start_ms { Err(BAD_TIME) } else { Ok(()) }
    }

    fn set_access(&mut self, request: &Request, settings: &Settings) -> Result<(), &'static str> {
        let added = |change: &Option<Change<Vec<String>>>| {
            change
                .iter()
                .filter(|change| change.operation != Operation::Remove)
                .flat_map(|change| change.value.clone())
                .collect::<Vec<_>>()
        };
        if added(&request.users).iter().any(|name| files::users::number_of(name).is_none()) {
            return Err("Invalid user id");
        }
        if added(&request.groups).iter().any(|name| files::users::number_of_group(&name[1..]).is_none()) {
            return Err("Invalid group id");
        }
        if added(&request.accounts).iter().any(|name| !settings.projects.contains_key(name)) {
            return Err("Invalid account or account/partition combination specified");
        }
        request
            .users
            .iter()
            .for_each(|change| change.apply(&mut self.users, |entry| !entry.starts_with('@')));
        request
            .groups
            .iter()
            .for_each(|change| change.apply(&mut self.users, |entry| entry.starts_with('@')));
        request.accounts.iter().for_each(|change| change.apply(&mut self.projects, |_| true));
        let is_given = request.users.is_some() || request.groups.is_some() || request.accounts.is_some();
        if is_given && self.users.is_empty() && self.projects.is_empty() {
            return Err("Reservation request lacks users, groups or accounts");
        }
        Ok(())
    }

    fn set_hosts(&mut self, request: &Request, cluster: &Cluster) -> Result<(), &'static str> {
        let View { layout, settings, .. } = &cluster.view;
        let partition = request.partition.as_ref().map(|name| settings.queue_index(name));
        let partition = partition.map(|place| place.ok_or("Invalid partition name specified")).transpose()?;
        let in_partition =
            |place: usize| cluster.nodes.iter().filter(move |node| node.partitions.contains_key(&place));
        let names = |nodes: Vec<&Node>| nodes.into_iter().map(|node| node.name.clone()).collect::<Vec<_>>();
        let is_all = |change: &Change<Vec<String>>| {
            change.operation == Operation::Set
                && matches!(&change.value[..], [name] if name.eq_ignore_ascii_case("ALL"))
        };
        match (&request.nodes, partition) {
            (Some(change), _) if !is_all(change) => {
                let find = |name: &String| nodes::find(&cluster.nodes, name).ok().flatten().ok_or(BAD_NODE);
                let value = names(change.value.iter().map(find).collect::<Result<_, _>>()?);
                self.hosts = names(cluster.nodes_of(&self.hosts));
                Change { operation: change.operation, value }.apply(&mut self.hosts, |_| true);
            }
            (Some(_), None) => self.hosts = vec![ALL_NODES.to_owned()],
            (nodes, Some(place)) if nodes.is_some() || request.node_count.is_none() => {
                self.hosts = names(in_partition(place).collect());
            }
            _ => {}
        }
        if let Some(count) = request.node_count {
            let mut candidates = cluster.nodes_of(&self.hosts);
            let own: BTreeSet<&String> = candidates.iter().map(|node| &node.name).collect();
            if request.nodes.is_none() {
                let place = partition.unwrap_or_else(|| default_partition(layout, settings));
                let mut others: Vec<&Node> =
                    in_partition(place).filter(|node| !own.contains(&node.name)).collect();
                others.sort_by_key(|node| node.used_cpus > 0);
                candidates.extend(others);
            }
            if candidates.len() < count {
                return Err("Requested node configuration is not available");
            }
            let busy = cluster.busy_hosts(self);
            let is_free = |node: &Node| {
                node.state.takes_jobs()
                    && !cluster.is_reserved(self, &node.name)
                    && (request.ignores_jobs || !busy.contains(node.name.as_str()))
            };
            candidates.retain(|node| (request.nodes.is_none() && own.contains(&node.name)) || is_free(node));
            self.hosts = names(candidates.get(..count).ok_or(BUSY)?.to_vec());
        }
        if self.hosts.is_empty() { Err(BAD_NODE) } else { Ok(()) }
    }

    /// Applies a request, and refuses what Slurm refuses. A job that overlaps with the old reservation is no obstacle.
    pub fn apply(&mut self, request: &Request, cluster: &Cluster) -> Result<(), &'static str> {
        let old = self.clone();
        self.maintenance = request.maintenance.unwrap_or(self.maintenance);
        self.set_time(request, cluster.now_ms)?;
        self.set_access(request, &cluster.view.settings)?;
        self.set_hosts(request, cluster)?;
        let nodes = cluster.nodes_of(&self.hosts);
        if nodes.iter().any(|node| cluster.is_reserved(self, &node.name)) {
            return Err("Requested reservation overlaps with another reservation");
        }
        let busy = cluster.busy_hosts(self);
        let kept = if self.start_ms >= old.start_ms { cluster.nodes_of(&old.hosts) } else { Vec::new() };
        let is_busy =
            |node: &&Node| busy.contains(node.name.as_str()) && kept.iter().all(|own| own.name != node.name);
        if !request.ignores_jobs && nodes.iter().any(is_busy) { Err(BUSY) } else { Ok(()) }
    }
}
