//! Whether an idle queue instance has what a job asks for.

use std::collections::{BTreeMap, BTreeSet};

use files::pattern;

use super::World;
use super::cluster::{Cluster, Site};
use super::need::{Candidate, Obstacle};
use crate::Request;
use crate::admission::{any_selects, selects_host};
use crate::config::queues::QueueConfig;
use crate::config::resources::{IMAGE, LIMIT_MEMORY, RESERVE_MEMORY, Value, builtin};
use crate::config::settings::Settings;

/// Whether the value that a host or queue has meets a request.
pub(super) fn covers(offered: &Value, asked: &Value) -> bool {
    match (offered, asked) {
        (Value::Amount(offered), Value::Amount(asked)) => asked <= offered,
        (Value::Text(offered), Value::Text(asked)) => pattern::meets(asked, offered),
        _ => offered == asked,
    }
}

/// Whether an idle instance meets one request.
fn offers(settings: &Settings, queue: &QueueConfig, site: &Site<'_>, name: &str, asked: &Value) -> bool {
    let covers_amount = |offered: u64| covers(&Value::Amount(offered), asked);
    match (name, asked) {
        ("hostname", Value::Text(wanted)) => selects_host(settings, wanted, site.name),
        ("qname", Value::Text(wanted)) => pattern::meets(wanted, &queue.name),
        ("arch", Value::Text(wanted)) => pattern::meets(wanted, &site.host.arch),
        (IMAGE, _) => site.host.has_qemu,
        ("num_proc", _) => covers_amount(site.host.cores.into()),
        ("mem_total", _) => covers_amount(site.host.memory_bytes),
        _ if RESERVE_MEMORY.contains(&name) => {
            asked.amount().is_none() || site.capacities[0].is_some_and(covers_amount)
        }
        _ => match settings.resources.get(name) {
            Some(resource) => {
                let on_host = site.config.and_then(|config| config.resources.get(name));
                let offered = queue.resources.get(name).or(on_host).or(resource.total.as_ref());
                offered.map_or(matches!(asked, Value::Flag(false) | Value::Amount(0)), |offered| {
                    match (offered, asked) {
                        (Value::Amount(offered), Value::Amount(asked)) => {
                            resource.relop.holds(*asked, *offered)
                        }
                        _ => covers(offered, asked),
                    }
                })
            }
            // A resource that was removed from the settings is offered nowhere.
            None => builtin(name).is_some(),
        },
    }
}

pub(super) fn candidate<'a>(
    cluster: &Cluster<'a>,
    request: &'a Request,
    instance: usize,
) -> Result<Candidate, Obstacle<'a>> {
    let (settings, queue, site) =
        (cluster.world.settings, cluster.queue_of(instance), cluster.site_of(instance));
    let is_among = |entries: &[String]| any_selects(settings, entries, &queue.name, Some(site.name));
    let is_unmet = |(name, asked): &(&String, &Value)| !offers(settings, queue, site, name, asked);
    if !is_among(&request.queues) {
        return Err(Obstacle::NotRequested);
    }
    if let Some((name, asked)) = request.hard.iter().find(is_unmet) {
        return Err(match asked {
            _ if name == "hostname" => Obstacle::NotRequested,
            Value::Amount(_) => Obstacle::Less(name),
            _ => Obstacle::Lacks(name),
        });
    }
    if request.interactive && site.config.is_some_and(|config| config.workstation) {
        return Err(Obstacle::Plain("workstations take no interactive jobs"));
    }
    let own =
        queue.resources.keys().chain(site.config.into_iter().flat_map(|config| config.resources.keys()));
    let mut forced = own.filter_map(|name| settings.resources.get(name)).filter(|resource| resource.forced);
    if let Some(name) =
        forced.find(|resource| !request.hard.contains_key(&resource.name)).map(|resource| &resource.name)
    {
        return Err(Obstacle::Forced(name));
    }
    let misses =
        request.soft.iter().filter(is_unmet).count() as u32 + u32::from(!is_among(&request.soft_queues));
    Ok(Candidate { instance, misses, may_lead: is_among(&request.master_queues) })
}

/// The queue instances that could meet these requests when idle, each as its queue and its host.
pub fn instances_offering(
    world: World<'_>,
    requests: &BTreeMap<String, Value>,
) -> BTreeSet<(String, String)> {
    let cluster = Cluster::new(world);
    let offers_all = |index: &usize| {
        let (instance, queue) = (&cluster.instances[*index], cluster.queue_of(*index));
        requests.iter().all(|(name, asked)| {
            let is_memory = RESERVE_MEMORY.contains(&name.as_str());
            let is_its_limit = |limit: &str| limit == name || is_memory && LIMIT_MEMORY.contains(&limit);
            let limits = queue
                .limits
                .iter()
                .filter(|(limit, _)| is_its_limit(limit))
                .filter_map(|(_, most)| most.amount());
            let memory = instance.capacities.first().copied().flatten().filter(|_| is_memory);
            let bounds = limits
                .filter(|most| *most > 0)
                .chain(memory)
                .chain((name == "slots").then_some(instance.slots.into()));
            bounds.min().is_none_or(|most| covers(&Value::Amount(most), asked))
                && offers(world.settings, queue, cluster.site_of(*index), name, asked)
        })
    };
    let name = |index: usize| (cluster.queue_of(index).name.clone(), cluster.site_of(index).name.to_owned());
    (0..cluster.instances.len()).filter(offers_all).map(name).collect()
}

/// The hosts that could meet these requests when idle, whatever their queues have.
pub fn hosts_offering(world: World<'_>, requests: &BTreeMap<String, Value>) -> BTreeSet<String> {
    let (cluster, plain) = (Cluster::new(world), QueueConfig::default());
    let offers_all = |site: &&Site<'_>| {
        requests.iter().all(|(name, asked)| offers(world.settings, &plain, site, name, asked))
    };
    cluster.sites.iter().filter(offers_all).map(|site| site.name.to_owned()).collect()
}
