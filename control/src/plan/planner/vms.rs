//! Placing a virtual machine on the capacities that jobs use too.

use std::collections::BTreeMap;

use super::cluster::Cluster;
use super::explain::some_of;
use super::need::{Need, Obstacle};
use super::place::{Placement, room};
use super::{Pass, World};
use crate::config::machines::Placement as Policy;
use crate::plan::{Allocation, NewJob};

/// What one QEMU takes from its host.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Tenant {
    pub allocation: Allocation,
    pub since_ms: i64,
}

/// A VM that needs a host.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Applicant<'a> {
    /// Its owner and its request, in the form of a job.
    pub job: &'a NewJob,
    pub policy: Policy,
    /// A host to use only if no other fits.
    pub avoid: Option<&'a str>,
    /// The host that it is leaving.
    pub leaving: Option<&'a str>,
}

/// Chooses a host. A VM is never suspended, so it goes neither to a workstation nor into a subordinate queue.
///
/// # Errors
/// Why no host fits.
pub(crate) fn place_vm(world: World<'_>, vm: Applicant<'_>) -> Result<Allocation, String> {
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
    let need = Need::explained(&cluster, vm.job, &mut Default::default(), &mut note);
    let mut vms_on: BTreeMap<&str, i64> = BTreeMap::new();
    for share in world.vms.iter().flat_map(|tenant| &tenant.allocation.shares) {
        *vms_on.entry(&share.host).or_default() += 1;
    }
    let mut ranked = Vec::new();
    for (index, choice) in need.choices.iter().enumerate() {
        for instance in choice.candidates.iter().map(|candidate| candidate.instance) {
            let site = cluster.site_of(instance);
            let fits = if vm.leaving == Some(site.name) {
                Err(Obstacle::Plain("the VM is there already"))
            } else if world.settings.machines.elastic_of(site.name).is_some() {
                Err(Obstacle::Plain("elastic nodes take no VMs"))
            } else if site.config.is_some_and(|host| host.workstation)
                || !cluster.instances[instance].above.is_empty()
            {
                Err(Obstacle::Plain("workstations and subordinate queues take no VMs"))
            } else {
                room(&cluster, &need, &pass.load, instance, need.min)
            };
            let free = pass.load.free_slots(&cluster, instance).map_or(0, i64::from);
            let preference = match vm.policy {
                Policy::Spread => (vms_on.get(site.name).copied().unwrap_or(0), -free),
                Policy::Pack => (free, 0),
            };
            match fits {
                Ok(_) => ranked.push((vm.avoid == Some(site.name), preference, index, instance)),
                Err(obstacle) => note(choice.queue, Some(instance), obstacle),
            }
        }
    }
    let Some((.., choice, instance)) = ranked.into_iter().min() else {
        let reasons: Vec<_> =
            obstacles.into_iter().map(|(why, places)| format!("{}: {why}", some_of(places))).collect();
        let reasons = if reasons.is_empty() {
            "none of those asked for has an agent".into()
        } else {
            reasons.join("; ")
        };
        return Err(format!("no host fits ({reasons})"));
    };
    let placement = Placement { choice, shares: vec![(instance, need.min)] };
    let mut allocation =
        Allocation { duration_s: None, rerun: false, ..pass.allocation(vm.job, &need, &placement) };
    pass.number_devices(&mut allocation, &placement);
    Ok(allocation)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::plan::planner::plan;
    use crate::plan::testing::{Bench, new_job};
    use crate::vm::spec::tests::spec;

    /// Places one more VM, and returns its host.
    fn add(bench: &mut Bench, policy: Policy) -> Result<String, String> {
        let job =
            NewJob { request: spec().request(&bench.settings, None).unwrap().into(), ..new_job(0, None) };
        let allocation =
            place_vm(bench.world(), Applicant { job: &job, policy, avoid: None, leaving: None })?;
        bench.vms.push(Tenant { allocation: allocation.clone(), since_ms: 0 });
        Ok(allocation.shares[0].host.clone())
    }

    fn bench() -> Bench {
        let mut bench = Bench::with_hosts(&[], &[("a", 3), ("b", 2), ("c", 1)]);
        bench.hosts.iter_mut().for_each(|(name, host)| host.has_qemu = name != "c");
        bench
    }

    #[test]
    fn spread_prefers_hosts_without_vms_and_pack_the_fullest() {
        for (policy, hosts) in [(Policy::Spread, "ababa"), (Policy::Pack, "bbaaa")] {
            let mut bench = bench();
            assert_eq!((0..5).map(|_| add(&mut bench, policy).unwrap()).collect::<String>(), hosts);
            assert_eq!(
                add(&mut bench, policy).unwrap_err(),
                "no host fits (all.q@c: QEMU is not installed there; all.q@a, all.q@b: all its slots are in use)"
            );
        }
    }

    #[test]
    fn an_elastic_node_takes_no_vm() {
        let config = "[[elastic]]\nqueue = 'all.q'\nname = 'c'\nmax = 1\nstart = 'true'\nstop = 'true'";
        let mut bench = Bench::with_hosts(&[("machines.toml", config)], &[("c-1", 4)]);
        bench.hosts.values_mut().for_each(|host| host.has_qemu = true);
        assert!(add(&mut bench, Policy::Spread).unwrap_err().contains("elastic nodes take no VMs"));
    }

    #[test]
    fn vms_and_jobs_take_the_same_slots() {
        let mut bench = bench();
        (0..2).for_each(|_| drop(add(&mut bench, Policy::Spread).unwrap()));
        (1..=9).for_each(|id| _ = bench.submit(new_job(id, None)));
        let starts = plan(bench.world());
        assert_eq!(starts.len(), 4);
        starts.into_iter().for_each(|record| drop(bench.apply(record)));
        assert!(add(&mut bench, Policy::Spread).is_err());
    }
}
