//! Gives the waiting [jobs](crate::jobs::replicated::table) to workers. The loop runs when jobs are added or end,
//! when a brick server's worker starts, when the map changes during a rebuild, and every `sweep`.
//!
//! 1. A worker gets its jobs again every `sweep`, because a long poll can be lost or the leader can change.
//! 2. A job moves to another worker when the session of its worker ends (`deleted_snapshot_is_merged_by_a_worker`).
//! 3. A worker's copy rate serves all its jobs, so a worker with a rebuild gets no further conversion.
//! 4. For the same reason, a job waits until the next `sweep` for an idle worker while some servers have none
//!    (`conversions_spread_over_the_servers`).
//! 5. No job gets a worker while background work is paused. The workers keep the jobs that they have.
//! 6. A stalled job takes no worker's room (`stalled_merges_make_way_for_others`).

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use tokio::time::{Instant, MissedTickBehavior, interval};
use tracing::warn;
use wire::id::{ChainId, SessionId};
use wire::map::ClusterMap;
use wire::rate_limit::BackgroundRate;
use wire::version::Added;

use crate::command::Op;
use crate::command::snapshots::LayerOp;
use crate::config::{CONVERSIONS_PER_WORKER, MERGES_PER_WORKER, RUNNING_MERGES};
use crate::context::stop::{Stop, stopped};
use crate::error::Error;
use crate::jobs::Jobs;
use crate::jobs::replicated::rebuilds;
use crate::jobs::replicated::table::{Readiness, readiness, to_review};
use crate::store::jobs::{Assignment, JobKey, Queue, assignments, page, queued};

struct Dispatcher {
    jobs: Arc<Jobs>,
    /// The search for waiting merges continues at this number, so that those that are not ready block no others.
    next_merge: u64,
    /// The highest assignment that has been sent since the last sweep.
    last_sent: u64,
}

/// The jobs that one worker has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Load {
    rebuilds: usize,
    conversions: usize,
    merges: usize,
}

impl Load {
    fn add(&mut self, queue: Queue) {
        match queue {
            Queue::Rebuilds => self.rebuilds += 1,
            Queue::UrgentConversions | Queue::Conversions => self.conversions += 1,
            Queue::Merges => self.merges += 1,
        }
    }
}

/// The choices of one pass.
#[derive(Default)]
struct Choices {
    loads: BTreeMap<SessionId, Load>,
    assignments: Vec<(JobKey, SessionId)>,
    /// How many more workers the jobs could use.
    missing_workers: usize,
    /// Whether a worker can get a second conversion or rebuild (invariant 4).
    may_share: bool,
}

impl Choices {
    /// The worker with the fewest jobs among those that have room. The oldest session is the most likely to stay.
    fn free(&self, workers: &[SessionId], has_room: impl Fn(Load) -> bool) -> Option<SessionId> {
        let loads =
            workers.iter().map(|worker| (self.loads.get(worker).copied().unwrap_or_default(), *worker));
        loads.filter(|(load, _)| has_room(*load)).min().map(|(_, worker)| worker)
    }

    fn give(&mut self, key: JobKey, worker: SessionId) {
        self.loads.entry(worker).or_default().add(key.queue);
        self.assignments.push((key, worker));
    }
}

/// Runs until the leader term ends.
pub async fn run(jobs: Arc<Jobs>, mut stop: Stop) {
    let (mut sweeps, mut ended) = (interval(jobs.ctx.config.sweep), jobs.ended.subscribe());
    sweeps.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut maps = jobs.ctx.maps.subscribe();
    let mut dispatcher = Dispatcher { jobs: jobs.clone(), next_merge: 0, last_sent: 0 };
    loop {
        let is_sweep = tokio::select! {
            () = stopped(&mut stop) => return,
            _ = sweeps.tick() => true,
            () = jobs.added.notified() => false,
            Ok(()) = ended.changed() => false,
            Ok(()) = maps.changed() => {
                let has_failed = !jobs.attempts.lock().chains.is_empty();
                if !has_failed && jobs.ctx.map().pools.groups.values().all(|group| group.rebuilds.is_empty()) {
                    continue;
                }
                false
            }
        };
        if !jobs.ctx.is_rolled_back()
            && let Err(error) = dispatcher.pass(is_sweep).await
        {
            jobs.ctx.store_failed(&error);
        }
    }
}

impl Dispatcher {
    async fn pass(&mut self, is_sweep: bool) -> Result<(), Error> {
        let jobs = self.jobs.clone();
        let (ctx, map) = (&jobs.ctx, jobs.ctx.map());
        let (mut running, mut reviewed) = (assignments(&*ctx.db)?, Vec::new());
        if is_sweep {
            (self.last_sent, reviewed) = (0, to_review(&*ctx.db, &map)?);
            let mut attempts = jobs.attempts.lock();
            let is_running = |id: &u64| running.binary_search_by_key(id, |running| running.order.id).is_ok();
            attempts.progress.retain(|id, _| is_running(id));
            attempts.stalled.retain(|id, _| is_running(id));
            attempts.expire(Instant::now());
        }
        let Choices { assignments: assigned, missing_workers, .. } = self.choose(&map, &running, is_sweep)?;
        if missing_workers > 0 {
            jobs.bricks.start_workers(missing_workers);
        }
        if !reviewed.is_empty() || !assigned.is_empty() {
            if let Err(status) = ctx.propose(Op::Layers(Added(LayerOp::Assign { reviewed, assigned }))).await
            {
                warn!(%status, "could not assign jobs; retrying");
            }
            running = assignments(&*ctx.db)?;
        }
        for Assignment { worker, order, .. } in running {
            if order.id > self.last_sent && !jobs.coherence.evict_if_abandoned(worker) {
                self.last_sent = order.id;
                jobs.coherence.send_job(worker, order);
            }
        }
        Ok(())
    }

    fn choose(&mut self, map: &ClusterMap, running: &[Assignment], is_sweep: bool) -> Result<Choices, Error> {
        let mut choices = Choices::default();
        if *map.background == BackgroundRate::Paused {
            return Ok(choices);
        }
        for running in
            running.iter().filter(|job| !self.jobs.attempts.lock().stalled.contains_key(&job.order.id))
        {
            choices.loads.entry(running.worker).or_default().add(running.key.queue);
        }
        if map.has_had_pools() {
            let workers = self.jobs.coherence.sessions().copy_workers(Instant::now());
            let servers: HashSet<_> =
                map.bricks.values().filter(|brick| brick.alive).map(|brick| brick.endpoint).collect();
            choices.may_share = is_sweep || workers.len() >= servers.len();
            self.choose_rebuilds(map, &workers, &mut choices)?;
            self.choose_conversions(map, &workers, &mut choices)?;
        }
        self.choose_merges(map, &mut choices)?;
        Ok(choices)
    }

    fn choose_rebuilds(
        &self,
        map: &ClusterMap,
        workers: &[SessionId],
        choices: &mut Choices,
    ) -> Result<(), Error> {
        for rebuild in rebuilds::all(&*self.jobs.ctx.db, map)? {
            let chain = rebuild.task.chain;
            let is_waiting = rebuild.record.assignment.is_none() && !self.pauses(map, chain)?;
            if is_waiting && matches!(rebuilds::readiness(map, chain), Readiness::Ready(_)) {
                // A group that survives no further failure does not wait for another group's rebuild to end.
                let most = if rebuild.margin == 0 && choices.may_share { 2 } else { 1 };
                match choices.free(workers, |load| load.rebuilds < most) {
                    Some(worker) => choices.give(rebuild.key, worker),
                    None => choices.missing_workers += 1,
                }
            }
        }
        Ok(())
    }

    /// Whether a failed rebuild would only fail again.
    fn pauses(&self, map: &ClusterMap, chain: ChainId) -> Result<bool, Error> {
        let ctx = &self.jobs.ctx;
        let Some(last) = self.jobs.attempts.lock().chains.get(&chain).cloned() else { return Ok(false) };
        if last.epochs != rebuilds::epochs(map, chain)
            || last.failure.is_due(ctx.config.sweep, Instant::now())
        {
            return Ok(false);
        }
        for data in &last.layers {
            if rebuilds::is_in_use(&*ctx.db, *data)? {
                return Ok(true);
            }
        }
        if !last.layers.is_empty() {
            self.jobs.attempts.lock().chains.remove(&chain);
        }
        Ok(last.layers.is_empty())
    }

    fn choose_conversions(
        &self,
        map: &ClusterMap,
        workers: &[SessionId],
        choices: &mut Choices,
    ) -> Result<(), Error> {
        let db = &*self.jobs.ctx.db;
        let conversions = [queued(db, Queue::UrgentConversions)?, queued(db, Queue::Conversions)?].concat();
        let most = if choices.may_share { CONVERSIONS_PER_WORKER } else { 1 };
        for (key, record) in conversions.into_iter().filter(|(_, record)| record.assignment.is_none()) {
            match choices.free(workers, |load| load.rebuilds == 0 && load.conversions < most) {
                None => choices.missing_workers += 1,
                Some(_) if readiness(db, map, record.work)? == Readiness::Later => {}
                Some(worker) => choices.give(key, worker),
            }
        }
        Ok(())
    }

    fn choose_merges(&mut self, map: &ClusterMap, choices: &mut Choices) -> Result<(), Error> {
        let db = &*self.jobs.ctx.db;
        let merges = page(db, JobKey { queue: Queue::Merges, number: self.next_merge }, RUNNING_MERGES)?;
        let workers = self.jobs.coherence.sessions().workers(Instant::now());
        let is_last_page = merges.len() < RUNNING_MERGES;
        for (key, record) in merges {
            if record.assignment.is_none() {
                let has_room = choices.loads.values().map(|load| load.merges).sum::<usize>() < RUNNING_MERGES;
                let Some(worker) = choices.free(&workers, |load| has_room && load.merges < MERGES_PER_WORKER)
                else {
                    choices.missing_workers += usize::from(workers.is_empty());
                    return Ok(());
                };
                if readiness(db, map, record.work)? != Readiness::Later {
                    choices.give(key, worker);
                }
            }
            self.next_merge = key.number.saturating_add(1);
        }
        if is_last_page {
            self.next_merge = 0;
        }
        Ok(())
    }
}
