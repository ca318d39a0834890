//! The order in which a job prefers the queue instances that have room for it. The tests are in `packing`.
//!
//! 1. Soft requests and `seq_no` come first.
//! 2. A job without GPUs takes a host with GPUs last, and then leaves the slots and memory of as many free GPUs as it can.
//! 3. Slurm's jobs and all jobs with GPUs fill one host after the other, so that whole hosts stay free.
//! 4. Any other job takes the emptiest host, as by Grid Engine's load formula.

use std::cmp::Reverse;

use files::names::host_matches;

use super::cluster::Cluster;
use super::load::Load;
use super::need::{Candidate, Choice, Need};
use crate::config::queues::AllocationRule;

/// The smallest goes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Preference {
    pub wishes: Wishes,
    /// The job has no GPUs, and the host has.
    is_on_gpu_host: bool,
    /// 0 for a Slurm job that may use several hosts, which gathers what is left on each.
    slots: Reverse<u32>,
    pub fit: Fit,
}

/// What the job and the site have asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Wishes {
    /// The host is not one that `--nodelist` requires.
    pub is_optional: bool,
    misses: u32,
    seq_no: u32,
}

/// How the job fits what is free on a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Fit {
    /// The free GPUs that would be left without their part of the host's slots and memory.
    stranded_gpus: u64,
    free_gpus: u64,
    /// Negated for a job that is not packed.
    idle_slots: i64,
}

/// How many of a host's `all` GPUs can have their equal part of a capacity from what is `left`.
fn served(all: u64, left: u64, capacity: u64) -> u64 {
    (u128::from(left) * u128::from(all)).checked_div(capacity.into()).map_or(all, |gpus| gpus as u64)
}

impl Preference {
    /// That of a candidate which can give the job so many slots.
    pub fn of(
        cluster: &Cluster<'_>,
        need: &Need<'_>,
        choice: &Choice<'_>,
        load: &Load,
        candidate: Candidate,
        slots: u32,
    ) -> Preference {
        let place = cluster.instances[candidate.instance].site;
        let site = &cluster.sites[place];
        let all_gpus = site.gpu_count.unwrap_or(0);
        let free_gpus = cluster.gpu.and_then(|gpu| load.left_on_host(cluster, place, gpu)).unwrap_or(0);
        let idle_slots = load.idle_slots(cluster, place);
        let usable_after = |slots: u32, memory: u64| {
            let free_slots = u64::try_from(idle_slots - i64::from(slots)).unwrap_or(0);
            let free_memory = load.left_on_host(cluster, place, 0).unwrap_or(0).saturating_sub(memory);
            let by_memory = served(all_gpus, free_memory, site.capacities[0].unwrap_or(0));
            free_gpus.min(served(all_gpus, free_slots, site.slots.into())).min(by_memory)
        };
        let is_on_gpu_host = all_gpus > 0 && !need.has_gpus();
        let stranded_gpus = match is_on_gpu_host {
            true => usable_after(0, 0) - usable_after(slots, need.memory_for(slots)),
            false => 0,
        };
        let fit = match need.is_slurm || need.has_gpus() {
            true => Fit { stranded_gpus, free_gpus, idle_slots },
            false => Fit { stranded_gpus, free_gpus: 0, idle_slots: -idle_slots },
        };
        let wishes = Wishes {
            is_optional: !need.request.required_hosts.iter().any(|wanted| host_matches(wanted, site.name)),
            misses: candidate.misses,
            seq_no: cluster.queue_of(candidate.instance).seq_no,
        };
        let gathers = need.is_slurm && choice.rule != AllocationRule::OneHost;
        Preference { wishes, is_on_gpu_host, slots: Reverse(if gathers { 0 } else { slots }), fit }
    }
}
