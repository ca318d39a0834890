//! Nodes, partitions and reservations.

use files::host_list;
use plan::config::reservations::Booking;
use queue::view::View;
use serde_json::{Value, json};

use super::{limit, number, time};
use crate::slurm::listing::entries;
use crate::slurm::listing::nodes::{self, Node, NodeState, offered_tres, used_tres};

fn flags(state: &NodeState) -> Vec<String> {
    state.complete().split('+').map(str::to_owned).collect()
}

pub(crate) fn node(view: &View, node: &Node) -> Value {
    let (sockets, cores, threads) = node.topology();
    let cause = node.state.cause.clone().unwrap_or_default();
    let features = Vec::from_iter(entries(&node.features));
    json!({
        "name": node.name,
        "hostname": node.name,
        "address": node.address(),
        "architecture": node.architecture(),
        "state": flags(&node.state),
        "reason": cause.reason,
        "reason_set_by_user": cause.by,
        "reason_changed_at": time(Some(cause.at_ms / 1000)),
        "partitions": Vec::from_iter(node.partitions.keys().map(|place| view.settings.queues[*place].name.as_str())),
        "features": features,
        "active_features": features,
        "sockets": sockets,
        "cores": cores,
        "threads": threads,
        "cpus": node.cpus,
        "effective_cpus": node.cpus,
        "alloc_cpus": node.used_cpus,
        "alloc_idle_cpus": node.cpus - node.used_cpus,
        "cpu_load": (node.status.load_avg * 100.0) as u64,
        "real_memory": node.memory_bytes >> 20,
        "alloc_memory": node.used_memory_bytes >> 20,
        "free_mem": number(Some(node.status.mem_available_bytes >> 20)),
        "temporary_disk": node.status.hardware.tmp_bytes >> 20,
        "gres": node.gres_text(false),
        "gres_used": node.gres_text(true),
        "tres": offered_tres(&[node], &view.settings.policy.billing, false),
        "tres_used": used_tres(node),
    })
}

/// The partition at a place in the settings. `nodes` may include those of others.
pub(crate) fn partition(view: &View, place: usize, nodes: &[Node]) -> Value {
    let queue = &view.settings.queues[place];
    let own = Vec::from_iter(nodes.iter().filter(|node| node.partitions.contains_key(&place)));
    json!({
        "name": queue.name,
        "cluster": view.settings.cluster_name(),
        "partition": { "state": [if nodes::is_down(view, queue) { "DOWN" } else { "UP" }] },
        "nodes": { "configured": host_list::compress(own.iter().map(|node| &node.name)), "total": own.len() },
        "cpus": { "total": own.iter().map(|node| u64::from(node.cpus)).sum::<u64>() },
        "accounts": { "allowed": queue.projects.join(","), "deny": queue.xprojects.join(",") },
        "groups": { "allowed": queue.user_lists.join(",") },
        "maximums": { "time": limit(nodes::time_limit_s(queue)), "nodes": limit(None) },
        "tres": { "configured": offered_tres(&own, view.settings.policy.billing_in(&queue.name), true) },
    })
}

/// An entry of `sinfo`: some nodes of a partition, which have the same state, size and features.
pub(crate) fn alike(partition: &Value, nodes: &[(&Node, &NodeState)]) -> Option<Value> {
    let (first, state) = nodes.first()?;
    let sum = |part: fn(&Node) -> u64| nodes.iter().map(|(node, _)| part(node)).sum::<u64>();
    let span = |part: fn(&Node) -> u64| {
        let all = || nodes.iter().map(|(node, _)| part(node));
        json!({ "minimum": all().min(), "maximum": all().max() })
    };
    let counts = |all: u64, busy: u64| {
        let idle = if state.takes_jobs() { all - busy } else { 0 };
        json!({ "allocated": busy, "idle": idle, "other": all - busy - idle, "total": all })
    };
    let names = json!({ "nodes": Vec::from_iter(nodes.iter().map(|(node, _)| node.name.as_str())) });
    let cause = state.cause.clone().unwrap_or_default();
    Some(json!({
        "node": { "state": flags(state) },
        "nodes": super::joined([names, counts(sum(|_| 1), sum(|node| node.state.is_busy().into()))]),
        "cpus": super::joined([span(|node| node.cpus.into()), counts(sum(|node| node.cpus.into()), sum(|node| node.used_cpus.into()))]),
        "sockets": span(|node| node.topology().0.into()),
        "cores": span(|node| node.topology().1.into()),
        "threads": span(|node| node.topology().2.into()),
        "disk": span(|node| node.status.hardware.tmp_bytes >> 20),
        "memory": super::joined([span(|node| node.memory_bytes >> 20), json!({ "allocated": sum(|node| node.used_memory_bytes >> 20) })]),
        "features": { "total": first.features, "active": first.features },
        "gres": { "total": first.gres_text(false), "used": first.gres_text(true) },
        "reason": { "description": cause.reason, "time": cause.at_ms / 1000, "user": cause.by },
        "partition": partition,
    }))
}

pub(crate) fn reservation(view: &View, booking: &Booking, nodes: &[Node]) -> Value {
    let own = Vec::from_iter(
        nodes.iter().map(|node| &node.name).filter(|host| booking.has_host(&view.settings, host)),
    );
    json!({
        "name": booking.name,
        "start_time": time(Some(booking.start.ms / 1000)),
        "end_time": time(Some(booking.end.ms / 1000)),
        "node_count": own.len(),
        "node_list": host_list::compress(own),
        "users": booking.users.join(","),
        "accounts": booking.projects.join(","),
        "flags": Vec::from_iter(booking.maintenance.then_some("MAINT")),
    })
}
