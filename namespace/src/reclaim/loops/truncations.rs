//! Sends the pending truncations to the bricks: new ones at once, and the remaining ones every `sweep`. A dead brick
//! gets its truncations when it returns.
//!
//! Each brick purges deleted files independently, several in one request. A request that is not full waits for
//! [`PURGE_DELAY`] (`purges_fill_their_requests`). If another replica copies a chunk back, that
//! chunk is garbage and is collected later. An existing file is truncated in rounds (see [`truncation_rounds`]). It has
//! its own rounds, so that it waits for no other file, unless only rejoining bricks have missed it and no request waits
//! for it. That backlog runs in batches beside the other work (`truncation_does_not_wait_behind_the_backlog`).
//!
//! The same truncation is never in flight twice on one brick, and a brick has at most [`TRUNCATIONS_PER_BRICK`] purges in
//! flight. At most [`TRUNCATING_FILES`] existing files and [`TRUNCATION_BATCHES`] batches are in flight.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};
use tracing::warn;
use wire::brick::{MAX_TRUNCATIONS, Truncation};
use wire::id::{BrickId, Ino, MapEpoch};
use wire::map::{BrickInfo, ClusterMap};

use crate::bricks::replicated::membership::is_rejoining;
use crate::command::Op;
use crate::command::bricks::{PurgeAck, TruncationAck};
use crate::config::{
    TRUNCATING_FILES, TRUNCATION_ACKS, TRUNCATION_BATCHES, TRUNCATION_QUEUE, TRUNCATIONS_PER_BRICK,
};
use crate::context::stop::{Stop, stopped};
use crate::error::Error;
use crate::reclaim::Reclaim;
use crate::reclaim::leader::backlog::Backlog;
use crate::reclaim::loops::truncation_rounds::{self, FileOutcome, Rounds};
use crate::store::records::{PendingTruncation, decode};
use crate::store::{Read, keys, layers};
use crate::txn::load;

/// How long the purge of a deleted file waits for others to share its request.
const PURGE_DELAY: Duration = Duration::from_millis(250);

/// A purge that was sent to a brick, and whether it succeeded.
struct Attempt {
    ack: PurgeAck,
    done: bool,
}

struct Truncator {
    reclaim: Arc<Reclaim>,
    /// The purges of each brick, each with the time at which it goes out even in a request that is not full.
    waiting: BTreeMap<BrickId, VecDeque<(Truncation, Instant)>>,
    /// The purges that are waiting or in flight.
    known: HashSet<(Ino, BrickId)>,
    running: BTreeMap<BrickId, usize>,
    purges: JoinSet<Vec<Attempt>>,
    /// The existing files that wait for their rounds, in order.
    files: VecDeque<Ino>,
    /// The existing files that are waiting or in flight.
    active: HashMap<Ino, Recheck>,
    rounds_in_flight: JoinSet<Vec<FileOutcome>>,
    /// A file of the backlog becomes active only when its batch begins.
    backlog: Backlog,
    batches: JoinSet<Vec<FileOutcome>>,
}

/// Why a file is examined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cause {
    /// Its truncation was just recorded, or a request waits for it.
    Requested,
    /// Part of its truncation may remain.
    Leftover,
}

/// Whether to examine a file again after its rounds, because another truncation was recorded meanwhile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Recheck {
    No,
    Yes,
}

/// Runs until the leader term ends.
pub async fn run(reclaim: Arc<Reclaim>, mut stop: Stop) {
    let mut queue = reclaim.truncation_queue.lock().await;
    let mut sweeps = interval(reclaim.ctx.config.sweep);
    sweeps.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut map = reclaim.ctx.maps.subscribe();
    let mut alive = BTreeSet::new();
    let mut truncator = Truncator {
        reclaim: reclaim.clone(),
        waiting: BTreeMap::new(),
        known: HashSet::new(),
        running: BTreeMap::new(),
        purges: JoinSet::new(),
        files: VecDeque::new(),
        active: HashMap::new(),
        rounds_in_flight: JoinSet::new(),
        backlog: Backlog::default(),
        batches: JoinSet::new(),
    };
    loop {
        let due = truncator.next_due();
        let outcome = tokio::select! {
            () = stopped(&mut stop) => return,
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => Ok(()),
            Some(ino) = queue.recv() => truncator.enqueue_file(ino, Cause::Requested),
            Some(attempt) = truncator.purges.join_next() => {
                let mut all = vec![attempt];
                while all.len() < TRUNCATION_ACKS / MAX_TRUNCATIONS {
                    match truncator.purges.try_join_next() {
                        Some(attempt) => all.push(attempt),
                        None => break,
                    }
                }
                truncator.record_purges(all).await
            }
            Some(outcome) = truncator.rounds_in_flight.join_next() => {
                let mut all = vec![outcome];
                while all.len() < TRUNCATION_ACKS {
                    match truncator.rounds_in_flight.try_join_next() {
                        Some(outcome) => all.push(outcome),
                        None => break,
                    }
                }
                truncator.record_rounds(all).await
            }
            Some(outcomes) = truncator.batches.join_next() => truncator.record_rounds(vec![outcomes]).await,
            _ = sweeps.tick() => truncator.sweep(),
            Ok(()) = map.changed() => {
                // The chains of a brick that has returned wait for its truncations.
                let before = std::mem::replace(&mut alive, live_bricks(&map.borrow_and_update()));
                if alive.difference(&before).next().is_some() { truncator.sweep() } else { Ok(()) }
            }
        };
        if let Err(error) = outcome {
            truncator.reclaim.ctx.store_failed(&error);
        }
        truncator.start();
    }
}

/// Whether a brick with so many purges in flight can take a full request.
fn has_capacity(running: usize) -> bool {
    running + MAX_TRUNCATIONS <= TRUNCATIONS_PER_BRICK
}

fn live_bricks(map: &ClusterMap) -> BTreeSet<BrickId> {
    map.bricks.values().filter(|b| b.alive).map(|b| b.id).collect()
}

/// Sends the truncations of deleted files to a brick.
async fn purge(
    reclaim: Arc<Reclaim>,
    brick: BrickInfo,
    map: MapEpoch,
    truncations: Vec<Truncation>,
) -> Vec<Attempt> {
    let deadline = Instant::now() + reclaim.ctx.config.truncation_timeout;
    let result =
        truncation_rounds::send(&reclaim, &brick, map, &truncations, reclaim.next_order(), deadline).await;
    let attempt = |(Truncation { ino, size, .. }, result): (Truncation, Option<_>)| Attempt {
        ack: PurgeAck { ino, brick: brick.id, size },
        done: result.is_some(),
    };
    truncations.into_iter().zip(result).map(attempt).collect()
}

impl Truncator {
    /// Queues the pending truncations of one file.
    fn enqueue_file(&mut self, ino: Ino, cause: Cause) -> Result<(), Error> {
        if let Some(truncation) =
            load::<PendingTruncation>(&*self.reclaim.ctx.db, &keys::pending_truncation(ino))?
        {
            let map = self.reclaim.ctx.map();
            self.queue(&map, ino, &truncation, cause)?;
        }
        Ok(())
    }

    fn queue(
        &mut self,
        map: &ClusterMap,
        ino: Ino,
        truncation: &PendingTruncation,
        cause: Cause,
    ) -> Result<(), Error> {
        let alive = |brick: &BrickId| map.is_alive(*brick);
        if !truncation.pending.keys().any(alive) {
            return Ok(());
        }
        if layers::owner(&*self.reclaim.ctx.db, ino)?.is_some() {
            if let Some(recheck) = self.active.get_mut(&ino) {
                *recheck = Recheck::Yes;
            } else if cause == Cause::Leftover
                && let Some(bricks) = truncation_rounds::missed_by(map, truncation.pending.keys().copied())
            {
                self.backlog.add(ino, bricks);
            } else if self.active.len() < TRUNCATION_QUEUE {
                self.active.insert(ino, Recheck::No);
                self.files.push_back(ino);
            }
            return Ok(());
        }
        let due = Instant::now() + PURGE_DELAY;
        for (brick, size) in &truncation.pending {
            if alive(brick) && self.known.len() < TRUNCATION_QUEUE && self.known.insert((ino, *brick)) {
                let truncation = Truncation { ino, chunk_bytes: truncation.chunk_bytes, size: *size };
                self.waiting.entry(*brick).or_default().push_back((truncation, due));
            }
        }
        Ok(())
    }

    /// Queues all pending truncations, until the queues are full.
    fn sweep(&mut self) -> Result<(), Error> {
        let reclaim = self.reclaim.clone();
        if reclaim.ctx.counters()?.truncations == 0 {
            return Ok(());
        }
        let map = reclaim.ctx.map();
        reclaim.ctx.db.scan(b"T", &keys::after(b"T"), &mut |key, value| {
            if let Some(ino) = keys::first(key) {
                self.queue(&map, Ino(ino), &decode(key, value)?, Cause::Leftover)?;
            }
            let has_capacity = self.known.len() < TRUNCATION_QUEUE && !self.backlog.is_full();
            Ok(if has_capacity { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })
    }

    /// When the next request that is not full goes out. A busy brick's next request follows its reply instead.
    fn next_due(&self) -> Option<Instant> {
        let idle = self
            .waiting
            .iter()
            .filter(|(brick, _)| has_capacity(self.running.get(brick).copied().unwrap_or(0)));
        idle.filter_map(|(_, purges)| Some(purges.front()?.1)).min()
    }

    /// Starts queued work, up to the limits on concurrency.
    fn start(&mut self) {
        if self.reclaim.ctx.is_rolled_back() {
            // These truncations may be complete or belong to other bricks. The adoption of a map records them again.
            self.backlog = Backlog::default();
            for ino in self.files.drain(..) {
                self.active.remove(&ino);
            }
            for (brick, truncations) in &mut self.waiting {
                for (truncation, _) in truncations.drain(..) {
                    self.known.remove(&(truncation.ino, *brick));
                }
            }
            return;
        }
        while self.rounds_in_flight.len() < TRUNCATING_FILES
            && let Some(ino) = self.files.pop_front()
        {
            let reclaim = self.reclaim.clone();
            // The rounds cover every truncation that was recorded before they begin.
            self.active.insert(ino, Recheck::No);
            self.rounds_in_flight.spawn(async move { truncation_rounds::truncate(&reclaim, ino).await });
        }
        while self.batches.len() < TRUNCATION_BATCHES
            && let Some((bricks, mut files)) = self.backlog.take()
        {
            let reclaim = self.reclaim.clone();
            files.retain(|ino| !self.active.contains_key(ino));
            self.active.extend(files.iter().map(|ino| (*ino, Recheck::No)));
            self.batches
                .spawn(async move { truncation_rounds::truncate_missed(&reclaim, files, &bricks).await });
        }
        let map = self.reclaim.ctx.map();
        for (brick, truncations) in &mut self.waiting {
            let running = self.running.entry(*brick).or_default();
            let Some(info) = map.bricks.get(brick).filter(|b| b.alive) else {
                // The purges are queued again when the brick returns.
                for (truncation, _) in truncations.drain(..) {
                    self.known.remove(&(truncation.ino, *brick));
                }
                continue;
            };
            // A brick that waits to join a chain has to complete its purges first.
            let is_urgent = is_rejoining(&map, *brick);
            while has_capacity(*running)
                && let Some((_, due)) = truncations.front()
                && (truncations.len() >= MAX_TRUNCATIONS || is_urgent || *due <= Instant::now())
            {
                let many = truncations.len().min(MAX_TRUNCATIONS);
                *running += many;
                let truncations = truncations.drain(..many).map(|(truncation, _)| truncation).collect();
                self.purges.spawn(purge(self.reclaim.clone(), info.clone(), map.epoch, truncations));
            }
        }
    }

    /// Proposes the results of rounds. A file that failed waits for the next sweep.
    async fn record_rounds(
        &mut self,
        all: Vec<Result<Vec<FileOutcome>, tokio::task::JoinError>>,
    ) -> Result<(), Error> {
        let mut acks: Vec<TruncationAck> = Vec::new();
        let mut freed: Vec<(Ino, u64)> = Vec::new();
        let mut recheck = Vec::new();
        for error in all.iter().filter_map(|outcomes| outcomes.as_ref().err()) {
            // The task's files are unknown, so all files in flight must be examined again.
            warn!(%error, "a task that truncates files panicked or was cancelled");
            self.active = self.files.iter().map(|ino| (*ino, Recheck::No)).collect();
        }
        for (ino, rounds) in all.into_iter().flatten().flatten() {
            if self.active.remove(&ino) == Some(Recheck::Yes) {
                recheck.push((ino, Cause::Requested));
            }
            match rounds {
                Ok((rounds, bytes)) => {
                    freed.extend((bytes > 0).then_some((ino, bytes)));
                    match rounds {
                        Rounds::Complete(ack) => acks.extend(ack),
                        Rounds::Later => self.reclaim.ctx.metrics.truncation_failed(),
                        Rounds::Regroup => recheck.push((ino, Cause::Leftover)),
                    }
                }
                // The other files are still recorded. This one waits for the next sweep.
                Err(error) => {
                    self.reclaim.ctx.store_failed(&error);
                }
            }
        }
        if !acks.is_empty() || !freed.is_empty() {
            let count = acks.iter().map(|ack| ack.bricks.len() as u64).sum();
            recheck.extend(acks.iter().map(|ack| (ack.ino, Cause::Leftover)));
            match self.reclaim.ctx.propose(Op::TruncationsDone { acks, freed }).await {
                Ok(_) => self.reclaim.ctx.metrics.truncated(count),
                Err(status) => {
                    warn!(%status, "could not record completed truncations; they will be repeated")
                }
            }
        }
        // A smaller size may have been recorded, or the map may have changed.
        recheck.into_iter().try_for_each(|(ino, cause)| self.enqueue_file(ino, cause))
    }

    /// Proposes the completed purges. One that failed waits for the next sweep.
    async fn record_purges(
        &mut self,
        all: Vec<Result<Vec<Attempt>, tokio::task::JoinError>>,
    ) -> Result<(), Error> {
        let mut acks = Vec::new();
        let ended = all.into_iter().filter_map(|call| {
            call.inspect_err(|error| warn!(%error, "a task that purges files panicked or was cancelled")).ok()
        });
        for attempt in ended.flatten() {
            if let Some(running) = self.running.get_mut(&attempt.ack.brick) {
                *running = running.saturating_sub(1);
            }
            if attempt.done {
                acks.push(attempt.ack);
            } else {
                self.known.remove(&(attempt.ack.ino, attempt.ack.brick));
                self.reclaim.ctx.metrics.truncation_failed();
            }
        }
        if acks.is_empty() {
            return Ok(());
        }
        match self.reclaim.ctx.propose(Op::PurgesDone(acks.clone())).await {
            Ok(_) => self.reclaim.ctx.metrics.truncated(acks.len() as u64),
            Err(status) => warn!(%status, "could not record completed truncations; they will be repeated"),
        }
        for ack in &acks {
            self.known.remove(&(ack.ino, ack.brick));
        }
        // A smaller size may have been recorded meanwhile.
        for ack in acks {
            self.enqueue_file(ack.ino, Cause::Leftover)?;
        }
        Ok(())
    }
}
