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
//!    (`what_was_given_back_is_cut_again`). Who becomes a member meanwhile owes it, too (see [`crate::bricks::replicated::truncations`]).
//! 2. Files whose cuts the same bricks have missed share their rounds, and the calls of those (`missed_cuts_are_made_together`); but not their
//!    failures (`a_missed_cut_that_fails_keeps_no_other`).
//! 3. Rounds count for the cuts that they were made of (`rounds_begin_anew_when_their_cuts_change`).

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use futures_util::future::join_all;
use tokio::time::Instant;
use tracing::debug;
use wire::brick::{BrickReply, BrickRequest, Cut, TrimOrder, Trimmed};
use wire::id::{BrickId, Ino, MapEpoch};
use wire::map::{BrickInfo, ClusterMap};
use wire::status::Status;

use crate::command::bricks::CutAck;
use crate::error::Error;
use crate::log::Leadership;
use crate::reclaim::Reclaim;
use crate::store::keys;
use crate::store::records::Trim;
use crate::txn::load;

/// Rounds of one file at most: the second one finds what was given back during the first, the third what was during the second.
const MOST_ROUNDS: u32 = 4;

/// What became of a file's cuts.
#[derive(Debug)]
pub enum Rounds {
    /// Nobody alive owes any, or has anything left.
    Settled(Option<CutAck>),
    /// Somebody did not answer: later again.
    Later,
    /// Other bricks owe them than its batch was made for.
    Anew,
}

/// The living ones among the bricks that owe a cut, if all of those are coming back: they serve nowhere.
pub fn missed_by(map: &ClusterMap, owing: impl Iterator<Item = BrickId>) -> Option<Vec<BrickId>> {
    let serves = |brick| map.chains_of(brick).any(|chain| chain.serving().any(|member| member == brick));
    owing.filter(|brick| map.is_alive(*brick)).map(|brick| (!serves(brick)).then_some(brick)).collect()
}

/// What a round has found.
struct Found {
    /// How many chunks were cut; nothing if somebody did not answer.
    chunks: Option<u64>,
    /// Bytes that became free, of one copy, where that was answered.
    freed_bytes: u64,
}

/// A file, what became of its cuts, and how many bytes became free, of one copy. An error: its state can't be read.
pub type FileCut = (Ino, Result<(Rounds, u64), Error>);

/// The cuts of one file that living bricks owe.
type Owed = BTreeMap<BrickId, Cut>;

/// Has a file cut wherever living bricks owe it.
pub async fn cut(reclaim: &Reclaim, ino: Ino) -> Vec<FileCut> {
    together(reclaim, vec![ino], None).await
}

/// Has files cut that were [`missed_by`] these bricks; no more than fit [one call](wire::brick::MOST_CUTS).
pub async fn cut_missed(reclaim: &Reclaim, files: Vec<Ino>, bricks: &[BrickId]) -> Vec<FileCut> {
    let all = together(reclaim, files, Some(bricks)).await;
    // A brick refuses a call for the sake of one file. Who serves nowhere frees nothing that counts.
    let (failed, mut through): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|(_, cut)| matches!(cut, Ok((Rounds::Later, _))));
    through
        .extend(join_all(failed.into_iter().map(|(ino, _)| cut(reclaim, ino))).await.into_iter().flatten());
    through
}

async fn together(reclaim: &Reclaim, mut files: Vec<Ino>, missed_by: Option<&[BrickId]>) -> Vec<FileCut> {
    let mut maps = reclaim.ctx.maps.subscribe();
    let (mut rounds, mut asked, mut through) = (0, BTreeMap::new(), Vec::new());
    // By the first round that came to its end: what later ones find was given back, or written since.
    let mut freed: BTreeMap<Ino, u64> = BTreeMap::new();
    while !files.is_empty() {
        let map = maps.borrow_and_update().clone();
        let mut owed = BTreeMap::new();
        for ino in files.drain(..) {
            match owed_of(reclaim, &map, ino) {
                Ok(cuts) if cuts.is_empty() => through.push((ino, Ok(Rounds::Settled(None)))),
                Ok(cuts) if missed_by.is_some_and(|bricks| cuts.keys().ne(bricks)) => {
                    through.push((ino, Ok(Rounds::Anew)));
                }
                Ok(cuts) => drop(owed.insert(ino, cuts)),
                Err(error) => through.push((ino, Err(error))),
            }
        }
        if owed != asked {
            (rounds, asked) = (0, owed.clone());
        }
        let found = tokio::select! {
            found = round(reclaim, &map, &owed) => found,
            // Some may have been declared dead, or be members that were not.
            Ok(()) = maps.changed() => {
                rounds = 0;
                files.extend(owed.keys());
                continue;
            }
        };
        rounds += 1;
        let goes_on = rounds < MOST_ROUNDS && found.values().any(|found| found.chunks > Some(0));
        for ((ino, cuts), found) in owed.into_iter().zip(found.into_values()) {
            freed.entry(ino).or_insert(found.freed_bytes);
            match found.chunks {
                None => through.push((ino, Ok(Rounds::Later))),
                Some(_) if goes_on => files.push(ino),
                Some(found) => {
                    if found > 0 {
                        debug!(%ino, found, "somebody writes behind the end that a file was cut at");
                    }
                    let bricks = cuts.into_iter().map(|(brick, cut)| (brick, cut.size)).collect();
                    through.push((ino, Ok(Rounds::Settled(Some(CutAck { ino, map: map.epoch, bricks })))));
                }
            }
        }
    }
    let freed = |ino| freed.get(&ino).copied().unwrap_or_default();
    through.into_iter().map(|(ino, rounds)| (ino, rounds.map(|rounds| (rounds, freed(ino))))).collect()
}

fn owed_of(reclaim: &Reclaim, map: &ClusterMap, ino: Ino) -> Result<Owed, Error> {
    let Some(Trim { owed, chunk_bytes, .. }) = load::<Trim>(&*reclaim.ctx.db, &keys::trim(ino))? else {
        return Ok(Owed::new());
    };
    let living = owed.into_iter().filter(|(brick, _)| map.is_alive(*brick));
    Ok(living.map(|(brick, size)| (brick, Cut { ino, chunk_bytes, size })).collect())
}

/// Has a brick make some cuts. For each: what it has taken, if it was made.
pub async fn ask(
    reclaim: &Reclaim,
    brick: &BrickInfo,
    map: MapEpoch,
    cuts: &[Cut],
    order: TrimOrder,
    deadline: Instant,
) -> Vec<Option<Trimmed>> {
    let request = BrickRequest::Trim { cuts: cuts.to_vec(), order };
    let made = match reclaim.bricks.ask_brick(brick, map, request, deadline).await {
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

/// Asks all of them at once, each by one call. Tells of every file.
async fn round(reclaim: &Reclaim, map: &ClusterMap, owed: &BTreeMap<Ino, Owed>) -> BTreeMap<Ino, Found> {
    let deadline = Instant::now() + reclaim.ctx.config.trim_timeout;
    let order = reclaim.next_trim();
    let mut calls: BTreeMap<BrickId, Vec<Cut>> = BTreeMap::new();
    for (brick, cut) in owed.values().flatten() {
        calls.entry(*brick).or_default().push(*cut);
    }
    // All are heard out: nobody is to be asked while it is still at it.
    let answers = join_all(calls.iter().map(|(brick, cuts)| async move {
        match map.bricks.get(brick) {
            Some(info) => ask(reclaim, info, map.epoch, cuts, order, deadline).await,
            None => vec![None; cuts.len()],
        }
    }))
    .await;
    let mut all = BTreeMap::new();
    for (cut, answer) in calls.values().flatten().zip(answers.into_iter().flatten()) {
        let found = all.entry(cut.ino).or_insert(Found { chunks: Some(0), freed_bytes: 0 });
        found.chunks = found.chunks.zip(answer).map(|(sum, more)| sum + more.cut_chunks);
        found.freed_bytes = found.freed_bytes.saturating_add(answer.map_or(0, |made| made.freed_bytes));
    }
    all
}

impl Reclaim {
    /// The next order to trim.
    pub(super) fn next_trim(&self) -> TrimOrder {
        let term = match *self.ctx.log.leadership().borrow() {
            Leadership::Leading { term } => term,
            // Deposed a moment ago: later than nothing.
            Leadership::Following { .. } => 0,
        };
        TrimOrder { term, number: self.last_order.fetch_add(1, Ordering::Relaxed) + 1 }
    }
}
