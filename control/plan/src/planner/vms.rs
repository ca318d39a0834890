//! Placing a virtual machine on the capacities that jobs use too.

use std::collections::BTreeMap;

use super::cluster::Cluster;
use super::explain::some_of;
use super::need::{Need, Obstacle};
use super::place::{Part, Placement, room};
use super::terms::Terms;
use super::{Pass, World};
use crate::config::machines::Placement as Policy;
use crate::{Allocation, NewJob};

/// What one QEMU takes from its host.
#[derive(Debug, Clone, PartialEq)]
pub struct Tenant {
    /// Its slots and consumables.
    pub allocation: Allocation,
    /// The start of its run, in milliseconds since 1970.
    pub since_ms: i64,
}

/// How well a host suits a VM's hardware.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fitness {
    /// It runs the guest under KVM.
    Preferred,
    /// It emulates the guest, or has not said what it offers.
    Usable,
    /// With the reason.
    Unfit(&'static str),
}

/// A VM that needs a host.
#[derive(Debug, Clone, Copy)]
pub struct Applicant<'a> {
    /// Its owner and its request, in the form of a job.
    pub job: &'a NewJob,
    /// How to choose among the hosts that fit.
    pub policy: Policy,
    /// A host to use only if no other fits.
    pub avoid: Option<&'a str>,
    /// The host that it is leaving.
    pub leaving: Option<&'a str>,
    /// By host. One that is missing is [`Fitness::Usable`].
    pub fitness: &'a BTreeMap<String, Fitness>,
}

/// Chooses a host. A VM is never suspended, so it goes neither to a workstation nor into a subordinate queue. It
/// has no end, so it stays off hosts with a reservation.
///
/// # Errors
/// Why no host fits.
pub fn place_vm(world: World<'_>, vm: Applicant<'_>) -> Result<Allocation, String> {
    let cluster = Cluster::new(world);
    let mut pass = Pass::new(&cluster);
    let mut obstacles: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut note = |queue: usize, instance: Option<usize>, obstacle: Obstacle<'_>| {
        let host =
            instance.map(|instance| format!("@{}", cluster.site_of(instance).name)).unwrap_or_default();
        if obstacle != Obstacle::NotRequested {
            obstacles
                .entry(obstacle.to_string())
                .or_default()
                .push(world.settings.queues[queue].name.clone() + &host);
        }
    };
    let need = Need::under(Terms::plain(), &cluster, vm.job, &mut Default::default(), &mut note);
    let mut vms_on: BTreeMap<&str, i64> = BTreeMap::new();
    for share in world.vms.iter().flat_map(|tenant| &tenant.allocation.shares) {
        *vms_on.entry(&share.host).or_default() += 1;
    }
    let mut ranked = Vec::new();
    for (index, choice) in need.choices.iter().enumerate() {
        for instance in choice.candidates.iter().map(|candidate| candidate.instance) {
            let site = cluster.site_of(instance);
            let fitness = vm.fitness.get(site.name).copied().unwrap_or(Fitness::Usable);
            let fits = if vm.leaving == Some(site.name) {
                Err(Obstacle::Plain("the VM is there already"))
            } else if world.settings.machines.elastic_of(site.name).is_some() {
                Err(Obstacle::Plain("elastic nodes take no VMs"))
            } else if site.config.is_some_and(|host| host.workstation)
                || !cluster.instances[instance].above.is_empty()
            {
                Err(Obstacle::Plain("workstations and subordinate queues take no VMs"))
            } else if !site.bookings.is_empty() {
                Err(Obstacle::Plain("its host has a reservation"))
            } else if let Fitness::Unfit(reason) = fitness {
                Err(Obstacle::Plain(reason))
            } else {
                room(&cluster, &need, &pass.load, instance, need.min)
            };
            let free = pass.load.free_slots(&cluster, instance).map_or(0, i64::from);
            let preference = match vm.policy {
                Policy::Spread => (vms_on.get(site.name).copied().unwrap_or(0), -free),
                Policy::Pack => (free, 0),
            };
            match fits {
                Ok(_) => ranked.push((
                    vm.avoid == Some(site.name),
                    fitness != Fitness::Preferred,
                    preference,
                    index,
                    instance,
                )),
                Err(obstacle) => note(choice.queue, Some(instance), obstacle),
            }
        }
    }
    let Some((.., choice, instance)) = ranked.into_iter().min() else {
        let reasons: Vec<_> =
            obstacles.into_iter().map(|(why, places)| format!("{}: {why}", some_of(places))).collect();
        let reasons = if reasons.is_empty() {
            format!("none of those asked for has an agent; {}", files::advice::START_AGENT)
        } else {
            reasons.join("; ")
        };
        return Err(format!("no host fits ({reasons})"));
    };
    let placement = Placement {
        choice,
        parts: vec![Part { instance, slots: need.min, gpus: 0, memory: 0 }],
        components: Vec::new(),
    };
    let allocation = pass.allocation(vm.job, &need, &placement);
    let allocation = allocation.ok_or("no host fits (its CPUs or GPUs are in use)")?;
    Ok(Allocation { duration_s: None, rerun: false, ..allocation })
}
