//! The waiting jobs that are next in line.

use std::collections::BTreeSet;

use super::order::Order;
use super::{Assume, Startable, World, verify};
use crate::Job;

/// The most jobs that one search takes from the order.
const EXAMINED_MAX: usize = 1_000;
/// The most of those for which it checks that they could ever start.
const VERIFIED_MAX: usize = 16;

/// The first job that waits only for resources, among those that ask for the same queues. Jobs with GPUs have a line of their
/// own (`each_line_has_a_next_job`).
pub fn next_in_line(world: World<'_>) -> Vec<&Job> {
    let mut order = Order::new(world, &BTreeSet::new(), []);
    let in_turn = std::iter::from_fn(|| order.next().inspect(|_| order.skip_job()));
    let line_of = |job: &Job| (job.new.request.queues.clone(), job.new.request.least_gpus() > 0);
    let mut next: Vec<&Job> = Vec::new();
    let mut verified = 0;
    for job in in_turn.take(EXAMINED_MAX) {
        let is_first = next.iter().all(|earlier| line_of(earlier) != line_of(job));
        if is_first && verified < VERIFIED_MAX && Startable::of(world, job).next().is_some() {
            verified += 1;
            next.extend(verify(world, &job.new, Assume::Idle).is_empty().then_some(job));
        }
    }
    next
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::planner::testing::Bench;

    #[test]
    fn each_line_has_a_next_job() {
        let hosts = "[[host]]\nname = 'a'\nresources = { gpu = 1 }";
        let mut bench = Bench::with_hosts(&[("hosts.toml", hosts)], &[("a", 1)]);
        let running = bench.ask(0, "");
        bench.dispatch();
        let mut dependent = bench.job(0, "");
        dependent.waits.jobs.push(running);
        bench.submit(dependent);
        let [_impossible, plain, _second, with_gpu] =
            ["gpu=2", "", "", "gpu=1"].map(|asks| bench.ask(0, asks));
        let next = Vec::from_iter(next_in_line(bench.world()).iter().map(|job| job.new.id));
        assert_eq!(next, [plain, with_gpu]);
    }
}
