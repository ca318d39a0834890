//! Truncates an existing file on its bricks in rounds, until a round finds nothing to delete or the limit is reached.
//!
//! Each replica gets its own request, so a replica that has not truncated yet can copy the data back to one that has. A
//! head reconciles the other copies with its own, and a new head takes chunks that only another replica has. One
//! truncation on every replica is therefore not enough. It is enough when a further round finds nothing on any replica,
//! because data could then only return from a replica that had it in that round. The head itself withdraws data in
//! flight to a syncing replica before that replica serves.
//!
//! Chunks that appear in every round come from a client that is writing and does not know of the truncation yet. The
//! rounds stop at a limit, because more would only delete that client's writes.
//!
//! 1. A truncation is complete after rounds on all live bricks on which it is pending, with one map throughout the last
//!    round (`chunk_that_was_copied_back_is_truncated_again`). A brick that becomes a replica meanwhile must truncate too (see
//!    [`crate::bricks::replicated::truncations`]).
//! 2. Files whose truncations the same bricks have missed share their rounds and requests
//!    (`missed_truncations_are_batched`), but not their failures (`failing_missed_truncation_blocks_no_other`).
//! 3. The count of rounds restarts when the pending truncations change (`rounds_restart_when_their_truncations_change`).

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use futures_util::future::join_all;
use tokio::time::Instant;
use tracing::debug;
use wire::brick::{BrickReply, BrickRequest, Truncated, Truncation, TruncationOrder};
use wire::id::{BrickId, Ino, MapEpoch};
use wire::map::{BrickInfo, ClusterMap};
use wire::status::Status;

use crate::command::bricks::TruncationAck;
use crate::error::Error;
use crate::log::Leadership;
use crate::reclaim::Reclaim;
use crate::store::keys;
use crate::store::records::PendingTruncation;
use crate::txn::load;

/// The most rounds for one file. Each round finds the data that was copied back during the previous one.
const MAX_ROUNDS: u32 = 4;

/// The outcome of the rounds for one file.
#[derive(Debug)]
pub enum Rounds {
    /// No live brick has a pending truncation, or all have completed theirs.
    Complete(Option<TruncationAck>),
    /// A brick did not answer, so the truncation is retried later.
    Later,
    /// The truncation is pending on other bricks than those of its batch.
    Regroup,
}

/// The live bricks among `pending`, if none of them serves any chain.
pub fn missed_by(map: &ClusterMap, pending: impl Iterator<Item = BrickId>) -> Option<Vec<BrickId>> {
    let serves = |brick| map.chains_of(brick).any(|chain| chain.serving().any(|replica| replica == brick));
    pending.filter(|brick| map.is_alive(*brick)).map(|brick| (!serves(brick)).then_some(brick)).collect()
}

/// The result of one round for one file.
struct Found {
    /// The number of chunks that were truncated, or `None` if a brick did not answer.
    chunks: Option<u64>,
    /// The bytes freed in one copy, as far as the bricks have answered.
    freed_bytes: u64,
}

/// A file with the outcome of its rounds and the bytes freed in one copy, or with the error of reading its state.
pub type FileOutcome = (Ino, Result<(Rounds, u64), Error>);

/// The pending truncation of one file on each live brick.
type Pending = BTreeMap<BrickId, Truncation>;

/// Truncates a file on all live bricks on which that is pending.
pub async fn truncate(reclaim: &Reclaim, ino: Ino) -> Vec<FileOutcome> {
    run_rounds(reclaim, vec![ino], None).await
}

/// Truncates files that were [`missed_by`] these bricks. The files must fit in [one
/// request](wire::brick::MAX_TRUNCATIONS).
pub async fn truncate_missed(reclaim: &Reclaim, files: Vec<Ino>, bricks: &[BrickId]) -> Vec<FileOutcome> {
    let all = run_rounds(reclaim, files, Some(bricks)).await;
    // A brick may reject a whole request because of one file, so the failed files are retried singly. No freed bytes
    // are lost by that, because those of a brick that does not serve do not count.
    let (failed, mut finished): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|(_, result)| matches!(result, Ok((Rounds::Later, _))));
    finished.extend(
        join_all(failed.into_iter().map(|(ino, _)| truncate(reclaim, ino))).await.into_iter().flatten(),
    );
    finished
}

async fn run_rounds(
    reclaim: &Reclaim,
    mut files: Vec<Ino>,
    missed_by: Option<&[BrickId]>,
) -> Vec<FileOutcome> {
    let mut maps = reclaim.ctx.maps.subscribe();
    let (mut rounds, mut previous, mut finished) = (0, BTreeMap::new(), Vec::new());
    // Only the first complete round counts. Later ones find data that was copied back or written since.
    let mut freed: BTreeMap<Ino, u64> = BTreeMap::new();
    while !files.is_empty() {
        let map = maps.borrow_and_update().clone();
        let mut pending = BTreeMap::new();
        for ino in files.drain(..) {
            match pending_of(reclaim, &map, ino) {
                Ok(truncations) if truncations.is_empty() => finished.push((ino, Ok(Rounds::Complete(None)))),
                Ok(truncations) if missed_by.is_some_and(|bricks| truncations.keys().ne(bricks)) => {
                    finished.push((ino, Ok(Rounds::Regroup)));
                }
                Ok(truncations) => drop(pending.insert(ino, truncations)),
                Err(error) => finished.push((ino, Err(error))),
            }
        }
        if pending != previous {
            (rounds, previous) = (0, pending.clone());
        }
        let found = tokio::select! {
            found = round(reclaim, &map, &pending) => found,
            // Bricks may have been declared dead, or have become replicas.
            Ok(()) = maps.changed() => {
                rounds = 0;
                files.extend(pending.keys());
                continue;
            }
        };
        rounds += 1;
        let needs_round = rounds < MAX_ROUNDS && found.values().any(|found| found.chunks > Some(0));
        for ((ino, truncations), found) in pending.into_iter().zip(found.into_values()) {
            freed.entry(ino).or_insert(found.freed_bytes);
            match found.chunks {
                None => finished.push((ino, Ok(Rounds::Later))),
                Some(_) if needs_round => files.push(ino),
                Some(found) => {
                    if found > 0 {
                        debug!(%ino, found, "a client is writing beyond the truncated size of a file");
                    }
                    let bricks =
                        truncations.into_iter().map(|(brick, truncation)| (brick, truncation.size)).collect();
                    finished.push((
                        ino,
                        Ok(Rounds::Complete(Some(TruncationAck { ino, map: map.epoch, bricks }))),
                    ));
                }
            }
        }
    }
    let freed = |ino| freed.get(&ino).copied().unwrap_or_default();
    finished.into_iter().map(|(ino, rounds)| (ino, rounds.map(|rounds| (rounds, freed(ino))))).collect()
}

fn pending_of(reclaim: &Reclaim, map: &ClusterMap, ino: Ino) -> Result<Pending, Error> {
    let Some(PendingTruncation { pending: owed, chunk_bytes, .. }) =
        load::<PendingTruncation>(&*reclaim.ctx.db, &keys::pending_truncation(ino))?
    else {
        return Ok(Pending::new());
    };
    let live = owed.into_iter().filter(|(brick, _)| map.is_alive(*brick));
    Ok(live.map(|(brick, size)| (brick, Truncation { ino, chunk_bytes, size })).collect())
}

/// Sends truncations to a brick. Returns the result of each, or `None` if it failed.
pub async fn send(
    reclaim: &Reclaim,
    brick: &BrickInfo,
    map: MapEpoch,
    truncations: &[Truncation],
    order: TruncationOrder,
    deadline: Instant,
) -> Vec<Option<Truncated>> {
    let request = BrickRequest::Truncate { truncations: truncations.to_vec(), order };
    let result = match reclaim.bricks.request_brick(brick, map, request, deadline).await {
        Ok(BrickReply::Truncated(result)) if result.len() == truncations.len() => result,
        answer => {
            debug!(brick = %brick.id, ?truncations, ?answer, "a brick could not truncate files yet");
            return vec![None; truncations.len()];
        }
    };
    let log_failure = |(truncation, result): (&Truncation, Result<Truncated, Status>)| {
        result.inspect_err(
            |status| debug!(ino = %truncation.ino, brick = %brick.id, %status, "a brick could not truncate a file"),
        )
        .ok()
    };
    truncations.iter().zip(result).map(log_failure).collect()
}

/// Runs one round, with one concurrent request to each brick. The result has an entry for every file.
async fn round(
    reclaim: &Reclaim,
    map: &ClusterMap,
    pending: &BTreeMap<Ino, Pending>,
) -> BTreeMap<Ino, Found> {
    let deadline = Instant::now() + reclaim.ctx.config.truncation_timeout;
    let order = reclaim.next_order();
    let mut calls: BTreeMap<BrickId, Vec<Truncation>> = BTreeMap::new();
    for (brick, truncation) in pending.values().flatten() {
        calls.entry(*brick).or_default().push(*truncation);
    }
    // The round waits for all replies, so that no brick gets the next request while it still works on this one.
    let answers = join_all(calls.iter().map(|(brick, truncations)| async move {
        match map.bricks.get(brick) {
            Some(info) => send(reclaim, info, map.epoch, truncations, order, deadline).await,
            None => vec![None; truncations.len()],
        }
    }))
    .await;
    let mut all = BTreeMap::new();
    for (truncation, answer) in calls.values().flatten().zip(answers.into_iter().flatten()) {
        let found = all.entry(truncation.ino).or_insert(Found { chunks: Some(0), freed_bytes: 0 });
        found.chunks = found.chunks.zip(answer).map(|(sum, more)| sum + more.truncated_chunks);
        found.freed_bytes = found.freed_bytes.saturating_add(answer.map_or(0, |result| result.freed_bytes));
    }
    all
}

impl Reclaim {
    /// Allocates the next truncation order.
    pub(super) fn next_order(&self) -> TruncationOrder {
        let term = match *self.ctx.log.leadership().borrow() {
            Leadership::Leading { term } => term,
            // This server has just lost the leadership. Term 0 supersedes no other order.
            Leadership::Following { .. } => 0,
        };
        TruncationOrder { term, number: self.last_order.fetch_add(1, Ordering::Relaxed) + 1 }
    }
}
