//! When an elastic queue starts and stops its nodes.

use std::collections::{BTreeMap, BTreeSet};

use files::names::HostNames;

use crate::Record;
use crate::config::elastic::Elastic;
use crate::hardware::{Cpu, Hardware, Topology};
use crate::planner::{self, Host, World};

/// How many nodes to start, beside those that are `starting` and the `others` that exist.
///
/// The planner is asked what it would run if all possible nodes were up. So holds, limits, permissions and requests
/// that no node could meet cause no growth.
pub fn shortage(world: World<'_>, elastic: &Elastic, starting: &BTreeSet<String>, others: usize) -> usize {
    let existing = starting.len() + others;
    let possible = (elastic.max as usize).saturating_sub(existing);
    let below_min = (elastic.min as usize).saturating_sub(existing);
    if possible == 0 || world.queue.pending().is_empty() {
        return below_min;
    }
    let cpus: Vec<Cpu> = (0..elastic.slots).map(|id| Cpu { id, core: id, ..Cpu::default() }).collect();
    let node = Host {
        slots: elastic.slots,
        up: true,
        arch: crate::config::hosts::ARCH.into(),
        cores: elastic.slots,
        memory_bytes: elastic.memory.bytes(),
        available_bytes: elastic.memory.bytes(),
        hardware: Hardware { topology: Topology::new(&cpus), ..Hardware::default() },
        ..Host::default()
    };
    let known: HostNames = world.hosts.keys().collect();
    let unused = elastic.nodes().filter(|n| !known.contains(n) && !starting.contains(n));
    let imagined: BTreeMap<_, _> =
        unused.take(possible).chain(starting.clone()).map(|name| (name, node.clone())).collect();
    let mut hosts = world.hosts.clone();
    hosts.extend(imagined.clone());
    let shares =
        planner::plan(World { hosts: &hosts, ..world }).into_iter().flat_map(|record| match record {
            Record::Dispatched { allocation, .. } => allocation.shares,
            _ => Vec::new(),
        });
    let slots: u32 = shares.filter(|share| imagined.contains_key(&share.host)).map(|share| share.slots).sum();
    (slots.div_ceil(elastic.slots) as usize).saturating_sub(starting.len()).max(below_min).min(possible)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NewJob;
    use crate::planner::testing::{Bench, new_job};

    #[test]
    fn only_jobs_that_could_run_on_a_new_node_count() {
        let config =
            "[[elastic]]\nqueue = 'all.q'\nname = 'c'\nmax = 3\nslots = 2\nstart = 'true'\nstop = 'true'";
        let mut bench = Bench::with_hosts(&[("machines.toml", config)], &[]);
        let short = |bench: &Bench, starting: &[&str], others| {
            let starting = starting.iter().map(|name| (*name).to_owned()).collect();
            shortage(bench.world(), &bench.settings.machines.elastic[0], &starting, others)
        };
        bench.submit(NewJob { hold: true, ..new_job(1, None) });
        assert_eq!(short(&bench, &[], 0), 0);
        (2..=4).for_each(|id| _ = bench.submit(new_job(id, None)));
        assert_eq!(
            [short(&bench, &[], 0), short(&bench, &["c-1"], 0), short(&bench, &["c-1", "c-2"], 0)],
            [2, 1, 0]
        );
        (5..=20).for_each(|id| _ = bench.submit(new_job(id, None)));
        assert_eq!([short(&bench, &[], 0), short(&bench, &["c-1"], 1)], [3, 1]);
    }
}
