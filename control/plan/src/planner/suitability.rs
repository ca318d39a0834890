//! Whether an idle queue instance has what a job asks for.

use std::collections::{BTreeMap, BTreeSet};

use files::pattern;

use super::World;
use super::cluster::{Cluster, Site};
use super::need::{Candidate, Obstacle};
use crate::Request;
use crate::admission::{any_selects, selects_host};
use crate::config::queues::QueueConfig;
use crate::config::resources::{
    IMAGE, LIMIT_MEMORY, QOS, RESERVATION, RESERVE_MEMORY, Resource, Value, builtin,
};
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
                let found = site.gpu_count.filter(|_| name == Resource::GPU).map(Value::Amount);
                let on_host = site.config.and_then(|config| config.resources.get(name)).or(found.as_ref());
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
            None => builtin(name).is_some() || name == QOS || name == RESERVATION,
        },
    }
}

/// What a host lacks of the parts of a request that are no resources.
fn check_hardware(
    cluster: &Cluster<'_>,
    request: &Request,
    instance: usize,
) -> Result<(), Obstacle<'static>> {
    let settings = cluster.world.settings;
    let queue = cluster.queue_of(instance);
    let site = cluster.site_of(instance);
    let require = |is_met: bool, obstacle: Obstacle<'static>| if is_met { Ok(()) } else { Err(obstacle) };
    let has_feature = |name: &str| {
        let own = settings.resource(name).filter(|(name, _)| settings.resources.contains_key(*name));
        own.is_some_and(|(name, _)| offers(settings, queue, site, name, &Value::Flag(true)))
    };
    let has_features = request.any_of.as_ref().is_none_or(|any_of| any_of.is_met(&has_feature));
    require(has_features, Obstacle::Lacks("features"))?;
    require(request.tmp_bytes <= site.host.hardware.tmp_bytes, Obstacle::Less("space in TMPDIR"))?;
    if let Some(gpus) = &request.gpus {
        let least = request.least_gpus_per_host();
        require(
            offers(settings, queue, site, Resource::GPU, &Value::Amount(least)),
            Obstacle::Less(Resource::GPU),
        )?;
        if let Some(kind) = &gpus.kind {
            match site.gpus.iter().filter(|gpu| gpu.is_of_kind(kind)).count() as u64 {
                0 => require(has_feature(kind), Obstacle::Lacks("type of GPU"))?,
                count => require(count >= least, Obstacle::Less("GPUs of the requested type"))?,
            }
        }
    }
    let topology = &site.host.hardware.topology;
    let asked = &request.cores;
    let has = |least: Option<u32>, count: u32| least.is_none_or(|least| least <= count.max(1));
    require(has(asked.sockets_per_host, topology.sockets()), Obstacle::Plain("it has too few sockets"))?;
    require(
        has(asked.cores_per_socket, topology.cores_per_socket()),
        Obstacle::Plain("its sockets have too few cores"),
    )?;
    require(
        has(asked.threads_per_core, topology.threads_per_core()),
        Obstacle::Plain("its cores have too few threads"),
    )?;
    let needs_topology = cluster.binds && request.is_particular_about_cpus();
    require(!needs_topology || !topology.is_empty(), Obstacle::Plain("its agent has not reported its CPUs"))
}

/// Whether a request names a resource in any of its forms.
fn names(request: &Request, resource: &str) -> bool {
    let kind = request.gpus.iter().filter_map(|gpus| gpus.kind.as_deref());
    let mut features = request.any_of.iter().flat_map(|any_of| any_of.names()).chain(kind);
    request.hard.contains_key(resource)
        || resource == Resource::GPU && request.gpus.is_some()
        || features.any(|name| name.eq_ignore_ascii_case(resource))
}

/// `booking` is the place of the job's reservation in the settings.
pub(super) fn candidate<'a>(
    cluster: &Cluster<'a>,
    request: &'a Request,
    booking: Option<usize>,
    instance: usize,
) -> Result<Candidate, Obstacle<'a>> {
    let (settings, queue, site) =
        (cluster.world.settings, cluster.queue_of(instance), cluster.site_of(instance));
    let is_among = |entries: &[String]| any_selects(settings, entries, &queue.name, Some(site.name));
    let is_unmet = |(name, asked): &(&String, &Value)| !offers(settings, queue, site, name, asked);
    if !is_among(&request.queues) {
        return Err(Obstacle::NotRequested);
    }
    if booking.is_some_and(|booking| !site.bookings.contains(&booking)) {
        return Err(Obstacle::Plain("its host is not in the job's reservation"));
    }
    if let Some((name, asked)) = request.hard.iter().find(is_unmet) {
        return Err(match asked {
            _ if name == "hostname" => Obstacle::NotRequested,
            Value::Amount(_) => Obstacle::Less(name),
            _ => Obstacle::Lacks(name),
        });
    }
    check_hardware(cluster, request, instance)?;
    if request.interactive && site.config.is_some_and(|config| config.workstation) {
        return Err(Obstacle::Plain("workstations take no interactive jobs"));
    }
    let own =
        queue.resources.keys().chain(site.config.into_iter().flat_map(|config| config.resources.keys()));
    let own = own.map(String::as_str).chain(site.gpu_count.and(Some(Resource::GPU)));
    let mut forced = own.filter_map(|name| settings.resources.get(name)).filter(|resource| resource.forced);
    if let Some(name) = forced.find(|resource| !names(request, &resource.name)).map(|resource| &resource.name)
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
        let instance = &cluster.instances[*index];
        let queue = cluster.queue_of(*index);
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
    let cluster = Cluster::new(world);
    let plain = QueueConfig::default();
    let offers_all = |site: &&Site<'_>| {
        requests.iter().all(|(name, asked)| offers(world.settings, &plain, site, name, asked))
    };
    cluster.sites.iter().filter(offers_all).map(|site| site.name.to_owned()).collect()
}
