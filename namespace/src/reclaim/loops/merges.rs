//! Gives the waiting [merges](crate::reclaim::replicated::merges) to workers. The loop runs after each report, and
//! every `sweep`.
//!
//! 1. A worker gets its merges again every `sweep`, because a long poll can be lost or the leader can change.
//! 2. A merge moves to another worker when the session of its worker ends (`deleted_snapshot_is_merged_by_a_worker`).

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::time::{Instant, MissedTickBehavior, interval};
use tracing::warn;
use wire::id::SessionId;
use wire::version::Added;

use crate::command::Op;
use crate::command::snapshots::LayerOp;
use crate::config::{MERGES_PER_WORKER, RUNNING_MERGES};
use crate::context::stop::{Stop, stopped};
use crate::error::Error;
use crate::reclaim::Reclaim;
use crate::reclaim::replicated::merges::ready;
use crate::store::layers::{LayerId, RunningMerge, running_merges};
use crate::store::{Read, keys};

struct Dispatcher {
    reclaim: Arc<Reclaim>,
    /// The search for waiting merges continues at this layer, so that those that are not ready block no others.
    next: LayerId,
    /// The highest job that has been sent since the last sweep.
    last_sent: u64,
}

/// Runs until the leader term ends.
pub async fn run(reclaim: Arc<Reclaim>, mut stop: Stop) {
    let mut sweeps = interval(reclaim.ctx.config.sweep);
    sweeps.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut dispatcher = Dispatcher { reclaim: reclaim.clone(), next: LayerId(0), last_sent: 0 };
    loop {
        tokio::select! {
            () = stopped(&mut stop) => return,
            _ = sweeps.tick() => dispatcher.last_sent = 0,
            () = reclaim.coherence.merge_reported() => {}
        }
        if !reclaim.ctx.is_rolled_back()
            && let Err(error) = dispatcher.pass().await
        {
            reclaim.ctx.store_failed(&error);
        }
    }
}

impl Dispatcher {
    async fn pass(&mut self) -> Result<(), Error> {
        let (ctx, coherence) = (self.reclaim.ctx.clone(), self.reclaim.coherence.clone());
        let mut running = running_merges(&*ctx.db)?;
        let has_lost_worker = running.iter().any(|merge| !coherence.sessions().exists(merge.worker));
        let assignments = self.choose(&running)?;
        if has_lost_worker || !assignments.is_empty() {
            if let Err(status) = ctx.propose(Op::Layers(Added(LayerOp::Assign(assignments)))).await {
                warn!(%status, "could not assign merges; retrying");
            }
            running = running_merges(&*ctx.db)?;
        }
        for merge in running {
            if merge.job.id > self.last_sent && !coherence.evict_if_abandoned(merge.worker) {
                coherence.send_merge(merge.worker, merge.job);
                self.last_sent = merge.job.id;
            }
        }
        Ok(())
    }

    /// Pairs waiting merges with the workers that have the fewest. Among those, the oldest session is the most likely
    /// to stay.
    fn choose(&mut self, running: &[RunningMerge]) -> Result<Vec<(LayerId, SessionId)>, Error> {
        let (db, map) = (self.reclaim.ctx.db.clone(), self.reclaim.ctx.map());
        let (from, to) = (keys::waiting_merge(self.next), keys::after(keys::WAITING_MERGES));
        let waiting = db.page(&from, &to, RUNNING_MERGES)?;
        let mut loads = if waiting.is_empty() { BTreeMap::new() } else { self.loads(running) };
        let (is_last_page, mut assignments) = (waiting.len() < RUNNING_MERGES, Vec::new());
        for (key, _) in waiting {
            let lower = LayerId(keys::first(&key).unwrap_or_default());
            let has_room = running.len() + assignments.len() < RUNNING_MERGES;
            let least = loads.iter_mut().min_by_key(|(_, load)| **load);
            let Some((worker, load)) = least.filter(|(_, load)| has_room && **load < MERGES_PER_WORKER)
            else {
                return Ok(assignments);
            };
            self.next = LayerId(lower.0.saturating_add(1));
            if ready(&*db, &map, lower)?.is_some() {
                assignments.push((lower, *worker));
                *load += 1;
            }
        }
        if is_last_page {
            self.next = LayerId(0);
        }
        Ok(assignments)
    }

    /// The number of merges that each responsive worker has.
    fn loads(&self, running: &[RunningMerge]) -> BTreeMap<SessionId, usize> {
        let workers = self.reclaim.coherence.sessions().workers(Instant::now());
        let load = |worker| (worker, running.iter().filter(|merge| merge.worker == worker).count());
        workers.into_iter().map(load).collect()
    }
}
