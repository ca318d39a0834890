//! Turning a placement into the allocation that is stored.

use super::cluster::Cluster;
use super::load::end_ms;
use super::need::{Need, duration_s};
use super::place::{Bounds, Part, Placement};
use crate::allocation::MEMORY;
use crate::config::qos::NORMAL;
use crate::config::resources::Resource;
use crate::limits::Amounts;
use crate::request::BindingMode;
use crate::{Allocation, Share};

/// See [`Share::whole_slots`]. A job that uses fewer threads than a core has gets fewer slots.
pub(super) fn whole_slots(cluster: &Cluster<'_>, need: &Need<'_>, instance: usize) -> u32 {
    if !need.takes_all_slots() {
        return 0;
    }
    let site = cluster.site_of(instance);
    let threads =
        need.request.cores.threads_per_core.filter(|_| site.host.hardware.topology.threads_per_core() > 1);
    let by_threads = threads.map_or(u32::MAX, |threads| threads.saturating_mul(site.cores().len() as u32));
    cluster.instances[instance].slots.min(site.slots).min(by_threads)
}

/// See [`Allocation::billing_milli`].
fn billing_milli(cluster: &Cluster<'_>, shares: &[Share]) -> u64 {
    let of_share = |share: &Share| {
        let weights = cluster.world.settings.policy.billing_in(&share.queue);
        weights.of(share.cpu_count().into(), share.memory_bytes(), share.gpu_count(), &share.gpu_kinds)
    };
    (shares.iter().map(of_share).sum::<f64>() * 1000.0).round() as u64
}

fn share(cluster: &Cluster<'_>, need: &Need<'_>, part: Part, is_first_host: bool) -> Share {
    let amounts = need.demands_on(cluster, part.instance).map(|demand| {
        let name = cluster.consumables[demand.consumable].name;
        let with_extra = match name {
            Resource::GPU => part.gpus,
            MEMORY => part.gpus.saturating_mul(need.bytes_per_gpu()).max(part.memory),
            _ => 0,
        };
        (name.to_owned(), demand.amount(part.slots, is_first_host).max(with_extra))
    });
    Share {
        host: cluster.site_of(part.instance).name.to_owned(),
        queue: cluster.queue_of(part.instance).name.clone(),
        slots: part.slots,
        whole_slots: whole_slots(cluster, need, part.instance),
        consumed: amounts.filter(|(_, amount)| *amount > 0).collect(),
        ..Share::default()
    }
}

fn with_components(mut first: Allocation, placement: &Placement) -> Allocation {
    placement.components.iter().for_each(|next| first.add_component(next));
    first
}

impl Bounds<'_> {
    /// The allocation without the numbers of CPUs and devices.
    pub(super) fn outline(
        &self,
        cluster: &Cluster<'_>,
        need: &Need<'_>,
        placement: &Placement,
    ) -> Allocation {
        with_components(self.outline_of_first(cluster, need, placement), placement)
    }

    /// What the job would count against the limits.
    pub(super) fn amounts(&self, cluster: &Cluster<'_>, need: &Need<'_>, placement: &Placement) -> Amounts {
        cluster.world.amounts(&self.outline(cluster, need, placement), cluster.world.now_ms)
    }

    fn outline_of_first(&self, cluster: &Cluster<'_>, need: &Need<'_>, placement: &Placement) -> Allocation {
        // The first host has the script, and with it the limit of time.
        let queue = cluster.queue_of(placement.parts[0].instance);
        let checkpoint = need.request.checkpoint.as_ref();
        let parts = placement.parts.iter().enumerate();
        Allocation {
            shares: parts.map(|(place, part)| share(cluster, need, *part, place == 0)).collect(),
            parallel: need.choices[placement.choice].environment.map(|pe| pe.name.clone()),
            exclusive: need.exclusive,
            duration_s: need.terms.shorten(duration_s(need.request, queue)),
            rerun: !need.request.interactive && self.new.rerun.unwrap_or(queue.rerun || checkpoint.is_some()),
            movable: checkpoint.is_some_and(|ckpt| ckpt.movable),
            qos: Some(&need.terms.qos.name).filter(|name| *name != NORMAL).cloned(),
            reservation: need
                .terms
                .booking
                .map(|place| cluster.world.settings.reservations[place].name.clone()),
            user: Some(need.uid),
            excludes_other_users: need.request.excludes_other_users,
            ..Allocation::default()
        }
    }

    /// The allocation with its CPUs and GPUs. `None` if those of a host do not meet the request.
    pub(super) fn allocate(
        &self,
        cluster: &Cluster<'_>,
        need: &Need<'_>,
        placement: &Placement,
    ) -> Option<Allocation> {
        let mut allocation = self.outline_of_first(cluster, need, placement);
        let end_ms = end_ms(cluster.world.now_ms, need.choices[placement.choice].duration_s);
        let names_cores =
            need.request.cores.binding.as_ref().is_some_and(|binding| binding.mode == BindingMode::Pe);
        for (share, part) in allocation.shares.iter_mut().zip(&placement.parts) {
            let stock = self.stock(cluster, cluster.instances[part.instance].site, end_ms);
            let units = stock.choose(need, share.slots, share.gpu_count())?;
            if cluster.gpu.is_some() && stock.site.gpu_count.is_some() {
                let name = |number: &u32| Some(stock.site.gpus.get(*number as usize)?.name());
                let names = units.gpus.iter().map(|number| name(number).filter(|name| !name.is_empty()));
                share.gpu_names = names.collect::<Option<_>>().unwrap_or_default();
                let known = units.gpus.iter().filter_map(|number| stock.site.gpus.get(*number as usize));
                for gpu in known.filter(|gpu| !gpu.kind.is_empty()) {
                    *share.gpu_kinds.entry(gpu.kind.clone()).or_default() += 1;
                }
                share.devices.insert(Resource::GPU.into(), units.gpus);
            }
            if names_cores {
                let own = stock.site.cores().iter().filter(|core| units.cpus.contains(&core.threads[0]));
                let places: Vec<String> =
                    own.map(|core| format!("{},{}", core.place.socket, core.place.core)).collect();
                share.cores = places.join(":");
            }
            share.cpus = units.cpus;
        }
        allocation.billing_milli = Some(billing_milli(cluster, &allocation.shares));
        Some(with_components(allocation, placement))
    }
}
