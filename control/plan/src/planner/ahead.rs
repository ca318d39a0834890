//! Offers short tasks to their hosts before a slot is free, so that a slot does not wait for the master between two.
//!
//! An ordinary pass plans as if the short runs had ended. Its starts count for as long as each takes exactly the place of
//! one of those runs. A start that is not particular about its CPUs gets those of the run whose place it takes.
//!
//! 1. A run that is offered ahead holds nothing, and is in the lane of one that does (`short_runs_get_successors`).
//! 2. No job is passed over for one that is offered ahead (`another_users_turn_ends_the_offers`), even if it comes later
//!    (`a_job_whose_turn_has_come_revokes_the_offers`).
//! 3. A hold, a change or a closed queue revokes the offers, and the task does not count as restarted
//!    (`offers_are_revoked_and_leave_no_trace`).

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::cluster::Cluster;
use super::{Pass, Startable, World, next_run};
use crate::config::DISPATCH_MAX;
use crate::{Allocation, Delivery, Job, JobId, Lane, NewJob, Record, Run, RunKey};

/// The most passes for one round of offers. Each gives a short run one successor that is no further task of an array.
const PASSES: usize = 4;
/// The runs that wait behind short ones in the whole cluster. Each short run may have [`PASSES`] even so.
const AHEAD_MAX: usize = 2_000;

/// The runs that hold the places of one lane.
#[derive(Default)]
struct Holders {
    keys: Vec<RunKey>,
    /// The runs that are offered ahead in the lane.
    waiting: usize,
    /// How many should be.
    wanted: usize,
}

impl Holders {
    /// The holders of each lane that has some for which `depth` wants successors.
    fn of(world: World<'_>, depth: impl Fn(&Job, &Run) -> usize) -> HashMap<Lane, Holders> {
        let mut lanes: HashMap<Lane, Holders> = HashMap::new();
        for (key, job, run) in world.queue.all_runs() {
            let is_steady = run.delivery == Delivery::Offered && !run.is_doomed() && run.suspension.is_none();
            let wanted = if is_steady { depth(job, run) } else { 0 };
            let lane = (wanted > 0 || run.is_ahead()).then(|| Lane::of(&job.new, &run.allocation)).flatten();
            let Some(holders) = lane.map(|lane| lanes.entry(lane).or_default()) else { continue };
            holders.waiting += usize::from(run.is_ahead());
            holders.wanted += wanted;
            holders.keys.extend((wanted > 0).then_some(key));
        }
        lanes.retain(|_, holders| !holders.keys.is_empty());
        let count: usize = lanes.values().map(|holders| holders.keys.len()).sum();
        let most = PASSES.max(AHEAD_MAX / count.max(1));
        lanes.values_mut().for_each(|holders| holders.wanted = holders.wanted.min(most * holders.keys.len()));
        lanes
    }

    /// Those that get one more successor.
    fn open(&self) -> &[RunKey] {
        &self.keys[..self.wanted.saturating_sub(self.waiting).min(self.keys.len())]
    }
}

/// The lane of each run that gets one more successor, under [`Lane::on_any_cpus`].
struct Places(HashMap<Lane, Vec<Lane>>);

impl Places {
    fn of(lanes: &HashMap<Lane, Holders>) -> Places {
        let mut in_order: Vec<_> = lanes.iter().collect();
        in_order.sort_by_key(|(_, holders)| holders.keys.first());
        let mut places: HashMap<Lane, Vec<Lane>> = HashMap::new();
        for (lane, holders) in in_order {
            places.entry(lane.on_any_cpus()).or_default().extend(holders.open().iter().map(|_| lane.clone()));
        }
        Places(places)
    }

    /// The lane in which a start takes a place.
    fn take(&mut self, new: &NewJob, allocation: &Allocation) -> Option<Lane> {
        let own = Lane::of(new, allocation)?;
        let lanes = self.0.get_mut(&own.on_any_cpus())?;
        let any = lanes.len().checked_sub(1).filter(|_| !new.request.is_particular_about_cpus());
        let place = lanes.iter().rposition(|lane| *lane == own).or(any)?;
        Some(lanes.swap_remove(place))
    }
}

fn offer(key: RunKey, lane: &Lane, at_ms: i64) -> Record {
    let allocation = lane.allocation().clone();
    let host = allocation.shares[0].host.clone();
    Record::Dispatched { key, host, allocation, at_ms, delivery: Delivery::Ahead }
}

/// The runs to offer ahead, after those of [`plan`](super::plan) have been applied. `depth` says how many a run should
/// have behind it, which is none unless it is short.
pub fn ahead(world: World<'_>, depth: impl Fn(&Job, &Run) -> usize) -> Vec<Record> {
    // A run that waits on its host could begin too late for a maintenance window.
    if world.queue.pending().is_empty()
        || world.settings.maintenance.iter().any(|window| window.end.ms > world.now_ms)
    {
        return Vec::new();
    }
    // It could also take what was freed for another job.
    if world.queue.runs().any(|(_, run)| run.preempted_by.is_some()) {
        return Vec::new();
    }
    let mut lanes = Holders::of(world, depth);
    if lanes.values().all(|holders| holders.open().is_empty()) {
        return Vec::new();
    }
    let cluster = Cluster::new(world);
    // The same holds for a reservation, but only on its hosts.
    lanes.retain(|lane, _| {
        let (site, _) = cluster.locate(&lane.allocation().shares[0].host, lane.allocation().queue());
        site.is_none_or(|site| cluster.sites[site].bookings.is_empty())
    });
    let mut startable = BTreeMap::new();
    let mut records = Vec::new();
    for _ in 0..PASSES {
        let mut places = Places::of(&lanes);
        let ended: BTreeSet<RunKey> = lanes.values().flat_map(Holders::open).copied().collect();
        if ended.is_empty() || records.len() >= DISPATCH_MAX {
            break;
        }
        let mut pass = Pass { startable, ..Pass::without(&cluster, ended) };
        pass.run(None);
        startable = pass.startable;
        let mut starts = Vec::new();
        for record in pass.records {
            let Record::Dispatched { key, allocation, .. } = record else { return records };
            let job = world.queue.jobs.get(&key.job).filter(|job| !job.new.request.interactive);
            let place = job.and_then(|job| Some((job, places.take(&job.new, &allocation)?)));
            let Some((job, lane)) = place else { return records };
            lanes.entry(lane.clone()).or_default().waiting += 1;
            records.push(offer(key, &lane, world.now_ms));
            starts.push((job, lane));
        }
        // A place that stays empty is reserved for another job, or nothing else waits.
        if places.0.values().any(|lanes| !lanes.is_empty()) {
            break;
        }
        // A further pass would make the same starts, for as long as their jobs have tasks.
        while !starts.is_empty() && records.len() < DISPATCH_MAX {
            starts.retain(|(job, lane)| {
                let Some(holders) = lanes.get_mut(lane).filter(|holders| holders.waiting < holders.wanted)
                else {
                    return false;
                };
                let Some(index) = startable.get_mut(&job.new.id).and_then(Startable::take) else {
                    return false;
                };
                holders.waiting += 1;
                records.push(offer(next_run(job, index), lane, world.now_ms));
                true
            });
        }
    }
    records
}

/// Revokes all offers ahead.
pub fn recall_all(world: World<'_>) -> Option<Record> {
    let ahead = world.queue.all_runs().filter(|(_, _, run)| run.is_ahead() && !run.recalled);
    let keys: Vec<RunKey> = ahead.map(|(key, ..)| key).collect();
    (!keys.is_empty()).then_some(Record::Recalled { keys })
}

/// Revokes the offers ahead to queue instances that take no jobs any more, and those whose places are due to other jobs.
pub fn recalls(world: World<'_>) -> Option<Record> {
    let ahead: Vec<_> =
        world.queue.all_runs().filter(|(_, _, run)| run.is_ahead() && !run.recalled).collect();
    let cluster = (!ahead.is_empty()).then(|| Cluster::new(world))?;
    let outranked = outranked(&cluster, &ahead);
    let is_revoked = |job: &Job, run: &Run| {
        let (_, instance) = cluster.locate(&run.host, run.allocation.queue());
        instance.is_none_or(|instance| cluster.instances[instance].closed.is_some())
            || kind_of_place(job, &run.allocation).is_some_and(|kind| outranked.contains(&kind))
    };
    let keys: Vec<RunKey> =
        ahead.into_iter().filter(|(_, job, run)| is_revoked(job, run)).map(|(key, ..)| key).collect();
    (!keys.is_empty()).then_some(Record::Recalled { keys })
}

fn kind_of_place(job: &Job, allocation: &Allocation) -> Option<Lane> {
    Lane::of(&job.new, allocation).map(|lane| lane.on_any_cpus())
}

/// The kinds of places that the runs `ahead` would not get if they still waited, and their predecessors had ended.
fn outranked(cluster: &Cluster<'_>, ahead: &[(RunKey, &Job, &Run)]) -> Vec<Lane> {
    let world = cluster.world;
    let mut startable: BTreeMap<JobId, Startable> = BTreeMap::new();
    let mut unplaced: HashMap<Lane, usize> = HashMap::new();
    for (key, job, run) in ahead {
        let own = startable.entry(key.job).or_insert_with(|| Startable::of(world, job));
        job.new.tasks().index(key.task).into_iter().for_each(|index| _ = own.tasks.insert(index));
        own.allowance = own.allowance.saturating_add(1);
        kind_of_place(job, &run.allocation)
            .into_iter()
            .for_each(|kind| *unplaced.entry(kind).or_default() += 1);
    }
    let mut holders: HashMap<Lane, Vec<RunKey>> = HashMap::new();
    for (key, job, run) in world.queue.all_runs().filter(|(_, _, run)| !run.is_ahead()) {
        let kind = kind_of_place(job, &run.allocation).filter(|kind| unplaced.contains_key(kind));
        kind.into_iter().for_each(|kind| holders.entry(kind).or_default().push(key));
    }
    let mut ended = BTreeSet::new();
    for (kind, count) in &mut unplaced {
        let keys = holders.remove(kind).unwrap_or_default();
        *count = keys.len().min(*count);
        ended.extend(&keys[..*count]);
    }
    let offered: BTreeSet<JobId> = startable.keys().copied().collect();
    let mut pass = Pass { startable, ..Pass::without(cluster, ended) };
    pass.run(None);
    let mut has_rival = !pass.reservations.is_empty();
    for record in &pass.records {
        let Record::Dispatched { key, allocation, .. } = record else { continue };
        has_rival |= !offered.contains(&key.job);
        let job = world.queue.jobs.get(&key.job).filter(|_| offered.contains(&key.job));
        if let Some(count) = job.and_then(|job| unplaced.get_mut(&kind_of_place(job, allocation)?)) {
            *count = count.saturating_sub(1);
        }
    }
    unplaced.into_iter().filter(|(_, count)| has_rival && *count > 0).map(|(kind, _)| kind).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::planner::testing::{Bench, topology};
    use crate::planner::{instances, plan};
    use crate::{Command, Exit, Switch, TaskRange};

    const DEPTH: usize = 4;

    /// Two slots, with the first two tasks of an array on them.
    fn busy(task_limit: u32) -> (Bench, JobId) {
        let mut bench = Bench::with_hosts(&[], &[("n", 2)]);
        let job = bench.submit(NewJob { array: TaskRange::new(1, 20, 1), task_limit, ..bench.job(0, "") });
        bench.dispatch();
        (bench, job)
    }

    /// Offers ahead, and returns the tasks that are then ahead and not recalled.
    fn offer(bench: &mut Bench) -> Vec<u64> {
        ahead(bench.world(), |_, _| DEPTH).into_iter().for_each(|record| _ = bench.apply(record));
        let open = bench.queue.all_runs().filter(|(_, _, run)| run.is_ahead() && !run.recalled);
        open.map(|(key, ..)| key.task.0).collect()
    }

    fn key(task: u64) -> RunKey {
        format!("1.{task}.1").parse().unwrap()
    }

    #[test]
    fn short_runs_get_successors() {
        let (mut bench, _) = busy(0);
        assert_eq!(ahead(bench.world(), |_, _| 0), []);
        assert_eq!(offer(&mut bench), Vec::from_iter(3..=10));
        // The host takes one in the place of the first task. The master gives away the place of the second.
        bench.apply(bench.queue.report_taken("n", &[key(3)]).unwrap());
        bench.end(key(1), 0);
        bench.apply(bench.queue.succession(key(2)).unwrap());
        bench.end(key(2), 0);
        assert_eq!(Vec::from_iter(bench.queue.runs().map(|(key, _)| key.task.0)), [3, 4]);
        assert_eq!((instances(bench.world())[0].used, plan(bench.world())), (2, Vec::new()));
        assert_eq!(offer(&mut bench), Vec::from_iter(5..=12));
        assert_eq!(offer(&mut busy(3).0), [3], "-tc counts them");
    }

    #[test]
    fn a_successor_gets_the_cpus_of_its_predecessor() {
        let mut bench = Bench::with_hosts(&[], &[("n", 2)]);
        bench.hosts.get_mut("n").unwrap().hardware.topology = topology(1, 8, 1);
        // An earlier job pushes the tasks onto CPUs that a pass would not choose again.
        bench.ask(1, "-binding=linear:4");
        bench.submit(NewJob { array: TaskRange::new(1, 20, 1), ..bench.job(0, "") });
        let earlier = bench.dispatch()[0];
        bench.end(earlier, 0);
        bench.dispatch();
        assert_eq!(offer(&mut bench).len(), 2 * DEPTH);
        let on = |cpu: u32| {
            bench.queue.all_runs().filter(|(_, _, run)| run.allocation.shares[0].cpus == [cpu]).count()
        };
        assert_eq!([on(0), on(4)], [1 + DEPTH; 2]);
    }

    #[test]
    fn a_preemption_revokes_the_offers() {
        let (mut bench, _) = busy(0);
        offer(&mut bench);
        let users = "[[qos]]\nname = 'high'\npreempt = ['normal']";
        bench.settings = crate::config::testing::parse(&[("users.toml", users)]).unwrap();
        bench.ask(1, "qos=high");
        bench.dispatch();
        assert!(offer(&mut bench).is_empty() && bench.queue.succession(key(2)).is_none());
    }

    #[test]
    fn each_of_many_jobs_is_offered_once() {
        let (mut bench, _) = busy(2);
        (0..5).for_each(|_| _ = bench.ask(0, ""));
        assert_eq!(offer(&mut bench), [1; 5]);
    }

    #[test]
    fn another_users_turn_ends_the_offers() {
        let (mut bench, _) = busy(0);
        bench.submit(NewJob { priority: 1, ..bench.job(1, "") });
        assert!(offer(&mut bench).is_empty());
    }

    #[test]
    fn a_job_whose_turn_has_come_revokes_the_offers() {
        // The array has further tasks, or all of them are offered.
        for depth in [DEPTH, 100] {
            for (uid, priority, is_due) in [(1, 1, true), (0, 1, true), (1, -1000, false), (0, 0, false)] {
                let (mut bench, _) = busy(0);
                ahead(bench.world(), |_, _| depth).into_iter().for_each(|record| _ = bench.apply(record));
                assert_eq!(recalls(bench.world()), None);
                bench.submit(NewJob { priority, ..bench.job(uid, "") });
                let expected = if is_due { recall_all(bench.world()) } else { None };
                assert_eq!(recalls(bench.world()), expected, "{depth} {uid} {priority}");
            }
        }
    }

    #[test]
    fn the_tasks_of_an_array_go_to_the_lanes_in_turns() {
        let mut bench = Bench::with_hosts(&[], &[("m", 1), ("n", 1)]);
        bench.submit(NewJob { array: TaskRange::new(1, 102, 1), ..bench.job(0, "") });
        bench.dispatch();
        ahead(bench.world(), |_, _| 100).into_iter().for_each(|record| _ = bench.apply(record));
        let on =
            |host| bench.queue.all_runs().filter(|(_, _, run)| run.is_ahead() && run.host == host).count();
        assert_eq!(["m", "n"].map(on), [50, 50]);
    }

    #[test]
    fn offers_are_revoked_and_leave_no_trace() {
        let disable = Command::Switch { queue: "all.q".into(), host: None, switch: Switch::Disabled(true) };
        let alter =
            Command::Alter(Box::new(NewJob { task_limit: 1, ..busy(0).0.queue.jobs[&JobId(1)].new.clone() }));
        for command in
            [Command::Hold { job: JobId(1), hold: true, system: false, tasks: None }, alter, disable]
        {
            let (mut bench, job) = busy(0);
            offer(&mut bench);
            bench.command(0, &command).unwrap();
            recalls(bench.world()).into_iter().for_each(|record| _ = bench.apply(record));
            assert!(offer(&mut bench).is_empty() && bench.queue.succession(key(1)).is_none(), "{command:?}");
            (3..=10).for_each(|task| bench.end_with(key(task), &Exit::returned(0)));
            let job = &bench.queue.jobs[&job];
            assert_eq!((job.waiting.len(), job.restarted().count()), (18, 0));
        }
    }
}
