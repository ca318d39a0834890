//! Points out a request that no host can ever meet (`an_impossible_request_is_pointed_out`).
//!
//! This runs at every submission with a request. So it does not read the queue, and it reads the statuses of the hosts only
//! until they suffice.

use files::clock::now_ms;
use files::layout::Layout;
use files::users::{self, Person};
use files::{Result, disk};
use plan::config::queues::QueueConfig;
use plan::config::settings::{Member, Settings};
use plan::planner::{self, Assume, Groups, Host, World};
use plan::request::is_default;
use plan::{NewJob, Queue, Request};
use queue::view::Hosts;

use crate::warn;

pub(crate) fn warn_if_impossible(layout: &Layout, settings: &Settings, new: &NewJob, owner: &Person) {
    match obstacles(layout, settings, new, owner) {
        Ok(reasons) if reasons.is_empty() => {}
        Ok(reasons) => warn(&format!(
            "no host of the cluster can meet the job's request, so it waits until qalter changes that: {}",
            reasons.join("; ")
        )),
        Err(error) => warn(&format!("can't tell whether a host can meet the job's request: {error}")),
    }
}

/// Whether a queue's own settings let it take a job on some host. That is assumed if the owner's groups are unknown.
pub(crate) fn may_use(settings: &Settings, queue: &QueueConfig, request: &Request, owner: &Person) -> bool {
    let groups = if settings.needs_groups() { users::groups_of(owner) } else { Ok(Vec::new()) };
    groups.ok().is_none_or(|groups| {
        planner::takes(settings, queue, request, Member { name: &owner.name, groups: Some(&groups) })
    })
}

/// Why the job could not start if all hosts were up and idle. Nothing in a cluster without hosts.
pub(crate) fn obstacles(
    layout: &Layout,
    settings: &Settings,
    new: &NewJob,
    owner: &Person,
) -> Result<Vec<String>> {
    // An elastic queue has hosts that do not exist yet.
    if is_default(&*new.request) || !settings.machines.elastic.is_empty() {
        return Ok(Vec::new());
    }
    let own_groups = settings.needs_groups().then(|| users::groups_of(owner)).transpose()?;
    let groups: Groups = own_groups.map(|groups| (new.uid, groups)).into_iter().collect();
    let mut names = disk::names(&layout.status())?;
    names.retain(|name| files::names::plain_name(name) && !name.starts_with(disk::UNFINISHED));
    let (queue, mut hosts, mut reasons) = (Queue::default(), Hosts::new(), Vec::new());
    for (read, name) in (1..).zip(&names) {
        let status = queue::heartbeat::read(layout, name)?;
        let idle = |host: Host| Host { up: true, available_bytes: host.memory_bytes, ..host };
        hosts.extend(status.map(|status| (name.clone(), idle(status.for_planner(true)))));
        if usize::is_power_of_two(read) || read == names.len() {
            let world =
                World { queue: &queue, settings, hosts: &hosts, vms: &[], groups: &groups, now_ms: now_ms() };
            reasons = planner::verify(world, new, Assume::Idle);
            if reasons.is_empty() {
                break;
            }
        }
    }
    Ok(reasons)
}
