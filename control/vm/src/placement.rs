//! Tests of the planner with the requests that VMs make.
#![allow(clippy::unwrap_used)]

use plan::NewJob;
use plan::config::machines::Placement as Policy;
use plan::planner::testing::{Bench, new_job};
use plan::planner::{Applicant, Fitness, Tenant, place_vm, plan};

use crate::spec::tests::spec;

/// Places one more VM, and returns its host.
fn add(bench: &mut Bench, policy: Policy) -> Result<String, String> {
    add_with(bench, policy, &[])
}

fn add_with(bench: &mut Bench, policy: Policy, fitness: &[(&str, Fitness)]) -> Result<String, String> {
    let fitness = &fitness.iter().map(|(host, fitness)| ((*host).to_owned(), *fitness)).collect();
    let job = NewJob { request: spec().request(&bench.settings, None).unwrap().into(), ..new_job(0, None) };
    let allocation =
        place_vm(bench.world(), Applicant { job: &job, policy, avoid: None, leaving: None, fitness })?;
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
            "no host fits (all.q@c: QEMU is not installed there (install the package qemu-system-x86 or qemu-kvm); \
             all.q@a, all.q@b: all its slots are in use)"
        );
    }
}

#[test]
fn a_host_with_kvm_comes_first_and_an_unfit_one_never() {
    let mut bench = bench();
    let mut add = |fitness| add_with(&mut bench, Policy::Spread, &[fitness]);
    assert_eq!([(); 3].map(|()| add(("b", Fitness::Preferred)).unwrap()), ["b", "b", "a"]);
    assert!(add(("a", Fitness::Unfit("it is too old"))).unwrap_err().contains("all.q@a: it is too old"));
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
