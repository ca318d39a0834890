//! Has bricks cut a file that stays: in rounds, until one of them finds nothing to cut, or a few were made.
//!
//! Every member of a chain is asked by itself, and one that was not asked yet has what another has cut. It may give it back: a head
//! levels the copies of the others by its own, a new head takes what only another one has. So it does not count that all have cut,
//! each at some time. It counts when, after all have, all are asked again and nobody has anything any more: what is given back from now on
//! would have to come from somebody who had it then. (What is still on its way to a syncing member, its head takes back before that one serves.)
//!
//! What is found in every round is being written just now, by a machine that does not know of the cut yet. A few rounds are enough, then: more would
//! only take what it writes from it.
//!
//! 1. A cut is settled by rounds of all living bricks that owe it, by one map from the beginning of the last to its end
//!    (`what_was_given_back_is_cut_again`). Who becomes a member meanwhile owes it, too (see [`crate::machine::trims`]).

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::debug;
use wire::brick::{BrickReply, BrickRequest, Cut, TrimOrder, Trimmed};
use wire::id::{BrickId, Ino, MapEpoch};
use wire::map::{BrickInfo, ClusterMap};
use wire::status::Status;

use crate::error::Error;
use crate::machine::command::CutAck;
use crate::machine::txn::load;
use crate::namespace::Namespace;
use crate::store::keys;
use crate::store::records::Trim;

/// Rounds of one file at most: the second one finds what was given back during the first, the third what was during the second.
const MOST_ROUNDS: u32 = 4;

/// What became of a file's cuts.
#[derive(Debug)]
pub enum Rounds {
    /// Nobody alive owes any, or has anything left.
    Settled(Option<CutAck>),
    /// Somebody did not answer: later again.
    Later,
}

/// What a round has found.
struct Found {
    /// How many chunks were cut; nothing if somebody did not answer.
    chunks: Option<u64>,
    /// Bytes that became free, of one copy, where that was answered.
    freed_bytes: u64,
}

/// Has a file cut wherever living bricks owe it. Also tells how many bytes became free, of one copy.
///
/// # Errors
/// If the state can't be read.
pub async fn cut(namespace: &Arc<Namespace>, ino: Ino) -> Result<(Rounds, u64), Error> {
    let mut maps = namespace.watchers.map.subscribe();
    let mut rounds = 0;
    // By the first round that came to its end: what later ones find was given back, or written since.
    let mut freed: Option<u64> = None;
    loop {
        let map = maps.borrow_and_update().clone();
        let Some(trim) = load::<Trim>(&*namespace.db, &keys::trim(ino))? else {
            return Ok((Rounds::Settled(None), freed.unwrap_or_default()));
        };
        let alive = |brick: &BrickId| map.bricks.get(brick).is_some_and(|info| info.alive);
        let owed: BTreeMap<BrickId, u64> = trim.owed.into_iter().filter(|(brick, _)| alive(brick)).collect();
        if owed.is_empty() {
            return Ok((Rounds::Settled(None), freed.unwrap_or_default()));
        }
        let found = tokio::select! {
            found = round(namespace, &map, ino, trim.chunk_bytes, &owed) => found,
            // Some may have been declared dead, or be members that were not.
            Ok(()) = maps.changed() => {
                rounds = 0;
                continue;
            }
        };
        let freed_bytes = *freed.get_or_insert(found.freed_bytes);
        match found.chunks {
            Some(found) => {
                rounds += 1;
                if found > 0 && rounds < MOST_ROUNDS {
                    continue;
                }
                if found > 0 {
                    debug!(%ino, found, "somebody writes behind the end that a file was cut at");
                }
                let bricks = owed.into_iter().collect();
                let ack = CutAck { ino, map: map.epoch, bricks };
                return Ok((Rounds::Settled(Some(ack)), freed_bytes));
            }
            None => return Ok((Rounds::Later, freed_bytes)),
        }
    }
}

/// Has a brick make some cuts. For each: what it has taken, if it was made.
pub(super) async fn ask(
    namespace: &Namespace,
    brick: &BrickInfo,
    map: MapEpoch,
    cuts: &[Cut],
    order: TrimOrder,
    deadline: Instant,
) -> Vec<Option<Trimmed>> {
    let request = BrickRequest::Trim { cuts: cuts.to_vec(), order };
    let made = match namespace.ask_brick(brick, map, request, deadline).await {
        Ok(BrickReply::Trimmed(made)) if made.len() == cuts.len() => made,
        answer => {
            debug!(brick = %brick.id, ?cuts, ?answer, "a brick could not cut files yet");
            return vec![None; cuts.len()];
        }
    };
    let told = |(cut, made): (&Cut, Result<Trimmed, Status>)| {
        made.inspect_err(
            |status| debug!(ino = %cut.ino, brick = %brick.id, %status, "a brick could not cut a file"),
        )
        .ok()
    };
    cuts.iter().zip(made).map(told).collect()
}

/// Asks all of them at once.
async fn round(
    namespace: &Arc<Namespace>,
    map: &ClusterMap,
    ino: Ino,
    chunk_bytes: u32,
    owed: &BTreeMap<BrickId, u64>,
) -> Found {
    let deadline = Instant::now() + namespace.config.trim_timeout;
    let order = namespace.next_trim();
    let mut calls = JoinSet::new();
    for (brick, size) in owed {
        let Some(info) = map.bricks.get(brick).cloned() else {
            return Found { chunks: None, freed_bytes: 0 };
        };
        let (namespace, epoch, cuts) =
            (namespace.clone(), map.epoch, [Cut { ino, chunk_bytes, size: *size }]);
        calls.spawn(
            async move { ask(&namespace, &info, epoch, &cuts, order, deadline).await.pop().flatten() },
        );
    }
    let mut found = Found { chunks: Some(0), freed_bytes: 0 };
    while let Some(answer) = calls.join_next().await {
        // All are heard out: nobody is to be asked while it is still at it.
        let answer = answer.ok().flatten();
        found.chunks = found.chunks.zip(answer).map(|(sum, more)| sum + more.cut_chunks);
        found.freed_bytes = found.freed_bytes.saturating_add(answer.map_or(0, |made| made.freed_bytes));
    }
    found
}
