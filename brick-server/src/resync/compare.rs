//! Compares all chunks of a chain with those of one peer, and reconciles the ones that differ.
//!
//! [Set reconciliation](differences) finds them page by page. Small patches travel in [batches](super::batch). Chunks
//! that have changed since they were listed are rechecked concurrently
//! (`files_that_come_and_go_do_not_hold_up_a_resync`). Peering also reconciles small chunks concurrently, because
//! truncations and writes wait for it (`members_that_are_apart_with_their_trims_are_soon_sure`).
//!
//! After a syncing replica has rejected a chunk for lack of space, it gets only chunks that do not grow. After a second
//! rejection it gets only removals. That may free enough for the next pass (`a_full_brick_catches_up`).

use std::collections::VecDeque;

use futures_util::future::join_all;
use wire::brick::ChunkSummary;
use wire::chunk::ChunkKey;
use wire::id::{BrickId, ChunkVersion};
use wire::status::{FsError, Status};

use super::batch::{Batches, Outcome};
use super::dirty_ranges::Stamp;
use super::passes::Lane;
use super::pull::pull;
use super::set_reconciliation::{LAST_KEY, Page, Pair};
use super::{Resync, differences, reconcile, removal};
use crate::cluster::ChainView;
use crate::disk::summary;
use crate::read::version_query;

/// The chunks that peering reconciles concurrently.
const CONCURRENT: usize = 64;
/// It does so only for chunks of up to this size.
const LITTLE_BYTES: u64 = 16 << 10;

/// Which copy wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// The higher version wins, and this brick's on a tie. A chunk that only one side has wins, unless the other has a
    /// [tombstone](removal).
    Higher,
    /// The peer is the head and wins. This brick asks it to reconcile the chunk.
    Theirs,
    /// This brick wins.
    Ours,
}

/// What a comparison did.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Compared {
    /// Chunks looked at.
    pub chunks: u64,
    /// Chunks that differed.
    pub different: u64,
}

/// Compares with `other` and reconciles the differences. It calls `passed` with the bytes of this brick's finished
/// chunks. An error keeps the work that was done.
pub async fn compare(
    resync: &Resync,
    view: &ChainView,
    other: BrickId,
    rule: Rule,
    passed: impl Fn(u64),
) -> Result<Compared, Status> {
    let (mut done, mut refusals, mut after) = (Compared::default(), 0, None);
    let mut batches = Batches::to(resync, view, other);
    while after != Some(LAST_KEY) {
        let Page { pairs, last } = differences::page(resync, view, other, after).await?;
        after = Some(last);
        done.chunks += pairs.len() as u64;
        let (equal, mut different): (VecDeque<_>, VecDeque<_>) = pairs.into_iter().partition(Pair::is_equal);
        passed(equal.iter().map(|pair| bytes(pair.ours)).sum());
        if rule != Rule::Ours {
            let given = reconcile_concurrently(resync, view, other, rule, &mut different).await;
            done.different += given.len() as u64;
            passed(given.iter().map(|pair| bytes(pair.ours)).sum());
        }
        while !different.is_empty() {
            let Outcome { given, outdated, mut left } = match rule == Rule::Ours && refusals == 0 {
                true => batches.send_next(&mut different).await?,
                false => Outcome { left: different.drain(..).collect(), ..Outcome::default() },
            };
            done.different += given.len() as u64;
            passed(given.iter().map(|pair| bytes(pair.ours)).sum());
            for (pair, found) in outdated.iter().zip(recheck(resync, view, other, &outdated).await) {
                match found {
                    Ok(Found::Different) | Err(Status::Fs(FsError::NoSpace)) => left.push(*pair),
                    found => {
                        done.different += u64::from(found? == Found::Dropped);
                        passed(bytes(pair.ours));
                    }
                }
            }
            left.sort_by_key(|pair| pair.key);
            for pair in left {
                if !is_worth_a_try(&pair, refusals) {
                    continue;
                }
                match reconcile_one(resync, view, other, rule, &pair).await {
                    Err(Status::Fs(FsError::NoSpace)) if rule == Rule::Ours => refusals += 1,
                    reconciled => {
                        done.different += u64::from(reconciled?);
                        passed(bytes(pair.ours));
                    }
                }
            }
        }
    }
    if refusals > 0 { Err(Status::Fs(FsError::NoSpace)) } else { Ok(done) }
}

fn bytes(copy: Option<ChunkSummary>) -> u64 {
    copy.map_or(0, |copy| copy.allocated_bytes.into())
}

/// Whether to send a chunk to a replica that has rejected `refusals` chunks for lack of space.
fn is_worth_a_try(pair: &Pair, refusals: u32) -> bool {
    match refusals {
        0 => true,
        1 => bytes(pair.ours) <= bytes(pair.theirs),
        _ => pair.ours.is_none(),
    }
}

/// Reconciles the chunks that need little or no data, and removes them from `different`. Failed chunks stay there. So
/// does the rest after a round without a success, to be tried one at a time.
async fn reconcile_concurrently(
    resync: &Resync,
    view: &ChainView,
    other: BrickId,
    rule: Rule,
    different: &mut VecDeque<Pair>,
) -> Vec<Pair> {
    let one = |pair: Pair| async move {
        let ours = if rule == Rule::Higher { bytes(pair.ours) } else { 0 };
        if ours.max(bytes(pair.theirs)) > LITTLE_BYTES {
            return Ok(rule == Rule::Higher && removal::drop_if_buried(resync, view, other, &pair).await?);
        }
        reconcile_one(resync, view, other, rule, &pair).await
    };
    let (mut reconciled, mut left) = (Vec::new(), Vec::new());
    while !different.is_empty() {
        let some: Vec<Pair> = different.drain(..CONCURRENT.min(different.len())).collect();
        let answers = join_all(some.iter().copied().map(one)).await;
        for (pair, answer) in some.into_iter().zip(&answers) {
            if let Err(status) = answer {
                tracing::debug!(brick = %resync.cluster.id, chunk = %pair.key, %status, "retrying the chunk outside a batch");
            }
            if *answer == Ok(true) { reconciled.push(pair) } else { left.push(pair) }
        }
        if answers.iter().any(Result::is_err) && !answers.contains(&Ok(true)) {
            break;
        }
    }
    different.extend(left);
    reconciled
}

/// The result of a recheck.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Found {
    Equal,
    /// Only the replica had the chunk, and has now dropped it.
    Dropped,
    /// Data has to be sent.
    Different,
}

/// Rechecks chunks concurrently under their locks. The replica drops those that this brick lacks.
async fn recheck(
    resync: &Resync,
    view: &ChainView,
    replica: BrickId,
    pairs: &[Pair],
) -> Vec<Result<Found, Status>> {
    if pairs.is_empty() {
        return Vec::new();
    }
    let one = |key: ChunkKey| async move {
        let _lock = resync.disk.lock(key).await?;
        match (resync.disk.chunk(key).await?, reconcile::theirs(resync, view, key, replica).await?) {
            (None, Some(theirs)) => {
                removal::drop_there(resync, view, key, replica, theirs.version).await.map(|()| Found::Dropped)
            }
            (mine, theirs) if reconcile::equal(mine.as_ref(), theirs.as_ref()) => Ok(Found::Equal),
            _ => Ok(Found::Different),
        }
    };
    let _turn = resync.passes.turn(replica, Lane::Queries).await;
    join_all(pairs.iter().map(|pair| one(pair.key))).await
}

/// Reconciles one listed chunk. Returns whether there was anything to do.
async fn reconcile_one(
    resync: &Resync,
    view: &ChainView,
    other: BrickId,
    rule: Rule,
    listed: &Pair,
) -> Result<bool, Status> {
    match rule {
        // The head does it under its chunk lock, because writes may be in flight to this replica.
        Rule::Theirs => version_query::ask_to_reconcile(&resync.reads, view, listed.key).await.map(|()| true),
        Rule::Higher if removal::drop_if_buried(resync, view, other, listed).await? => Ok(true),
        // A new head ignores turns and the rate limit, because writes wait for it. A chunk that is equal by now counts
        // as changed, because a failed attempt may have fetched it.
        Rule::Higher => reconcile_locked(resync, view, other, rule, listed).await.map(|_| true),
        Rule::Ours => {
            let turn = resync.passes.turn(other, Lane::Chunks).await;
            let sent = reconcile_locked(resync, view, other, rule, listed).await?;
            drop(turn);
            resync.cluster.pace(&resync.rate_limit, sent.unwrap_or(0)).await;
            Ok(sent.is_some())
        }
    }
}

/// Returns the bytes of data that were sent, unless the copies were equal.
async fn reconcile_locked(
    resync: &Resync,
    view: &ChainView,
    other: BrickId,
    rule: Rule,
    listed: &Pair,
) -> Result<Option<u64>, Status> {
    let key = listed.key;
    let _lock = resync.disk.lock(key).await?;
    let mine = resync.disk.chunk(key).await?;
    // For a small patch, asking for the replica's copy costs as much as sending. The replica rejects a patch for
    // another base.
    let is_as_listed = listed.is_behind() && reconcile::equal(mine.as_ref(), listed.ours.as_ref());
    let assumed = listed.theirs.filter(|_| rule == Rule::Ours && is_as_listed);
    if assumed.is_some() {
        match reconcile::reconcile_from(resync, view, key, other, assumed).await {
            Err(Status::Busy) => {}
            done => return done.map(Some),
        }
    }
    let mut found = reconcile::theirs(resync, view, key, other).await?;
    if assumed.is_some() && Stamp::of_summary(found.as_ref()) == Stamp::of_summary(assumed.as_ref()) {
        // The replica is slow, and writes wait for this chunk lock.
        return Err(Status::Busy);
    }
    if reconcile::equal(mine.as_ref(), found.as_ref()) {
        return Ok(None);
    }
    let take = rule == Rule::Higher && {
        let mine = mine.map(|header| summary(key, &header));
        higher_is_theirs(view, mine.as_ref(), found.as_ref())
    };
    if take {
        (resync.forget_replies)(key);
        pull(resync, view, key, other).await?;
        found = reconcile::theirs(resync, view, key, other).await?;
    }
    // If the lower version has won, this raises it.
    reconcile::reconcile_from(resync, view, key, other, found).await.map(Some)
}

/// Whether the peer's copy wins. The higher version does, unless an ended session wrote it: a reader may already have
/// looked for that write and missed it.
fn higher_is_theirs(view: &ChainView, mine: Option<&ChunkSummary>, theirs: Option<&ChunkSummary>) -> bool {
    let version = |copy: Option<&ChunkSummary>| copy.map_or(ChunkVersion(0), |copy| copy.version);
    let of_blocked = |copy: Option<&ChunkSummary>| {
        let writer = copy.and_then(|copy| copy.writer);
        writer.is_some_and(|writer| view.map.blocked.contains_key(&writer.session))
    };
    match version(mine).cmp(&version(theirs)) {
        std::cmp::Ordering::Less => !of_blocked(theirs),
        std::cmp::Ordering::Equal => false,
        std::cmp::Ordering::Greater => of_blocked(mine),
    }
}
