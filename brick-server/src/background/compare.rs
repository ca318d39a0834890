//! Comparing all copies of a chain with another member's, and making them equal.
//!
//! A [survey] finds which chunks differ in version, length or digest, page by page: thousands a second. Only those are looked
//! at, under their gates; where a member lacks little of them it gets [many in a call](crate::ops::bundle). Those that have gone or changed
//! meanwhile are asked about side by side: no round trip for each is waited for (`files_that_come_and_go_do_not_hold_up_a_resync`). Serving members
//! level so all that takes little or no data: until they are through, cuts and writers wait (`members_that_are_apart_with_their_trims_are_soon_sure`).
//!
//! A member that is brought up to date and has no room for a chunk gets all the same what takes no more room; after a second refusal, only
//! word of what is gone. That may be enough for the next pass (`tests`: `a_full_brick_catches_up`).

use std::collections::VecDeque;

use futures_util::future::join_all;
use wire::brick::ChunkSummary;
use wire::chunk::ChunkKey;
use wire::id::{BrickId, ChunkVersion};
use wire::status::{FsError, Status};

use crate::brick::{Brick, Place, lock};
use crate::chain::spans::{LAST_KEY, Page, Pair};
use crate::chain::syncs::Lane;
use crate::chain::trails::Stamp;
use crate::ops::bundle::{Bundles, Dealt};
use crate::ops::pull::pull;
use crate::ops::{copy, dropping, inspect, settle, survey};

/// Serving members level so many chunks side by side,
const SIDE_BY_SIDE: usize = 64;
/// of those of which no more bytes than this may have to travel.
const LITTLE_BYTES: u64 = 16 << 10;

/// Whose copy counts where they differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// The one with the higher version; of equal versions, and if only one has the chunk, the
    /// one that is there, this brick's before the other's. But none that the other has [just removed](dropping).
    Higher,
    /// The other's, which is the head: it is asked to level this copy.
    Theirs,
    /// This brick's.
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

/// Compares with `other` and makes the copies equal; `passed` is told the bytes of the chunks
/// of this brick that are through.
///
/// # Errors
/// As a status; what was levelled until then stays so.
pub async fn compare(
    brick: &Brick,
    place: &Place,
    other: BrickId,
    rule: Rule,
    passed: impl Fn(u64),
) -> Result<Compared, Status> {
    let (mut done, mut refusals, mut after) = (Compared::default(), 0, None);
    let mut bundles = Bundles::to(brick, place, other);
    while after != Some(LAST_KEY) {
        let Page { pairs, last } = survey::page(brick, place, other, after).await?;
        after = Some(last);
        done.chunks += pairs.len() as u64;
        let (equal, mut different): (VecDeque<_>, VecDeque<_>) = pairs.into_iter().partition(Pair::is_equal);
        passed(equal.iter().map(|pair| bytes(pair.ours)).sum());
        if rule != Rule::Ours {
            let given = level_side_by_side(brick, place, other, rule, &mut different).await;
            done.different += given.len() as u64;
            passed(given.iter().map(|pair| bytes(pair.ours)).sum());
        }
        while !different.is_empty() {
            let Dealt { given, outdated, mut left } = match rule == Rule::Ours && refusals == 0 {
                true => bundles.deal(&mut different).await?,
                false => Dealt { left: different.drain(..).collect(), ..Dealt::default() },
            };
            done.different += given.len() as u64;
            passed(given.iter().map(|pair| bytes(pair.ours)).sum());
            for (pair, found) in outdated.iter().zip(look_again(brick, place, other, &outdated).await) {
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
                match level(brick, place, other, rule, &pair).await {
                    Err(Status::Fs(FsError::NoSpace)) if rule == Rule::Ours => refusals += 1,
                    levelled => {
                        done.different += u64::from(levelled?);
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

/// Whether a member may take a chunk that has had no room for so many.
fn is_worth_a_try(pair: &Pair, refusals: u32) -> bool {
    match refusals {
        0 => true,
        1 => bytes(pair.ours) <= bytes(pair.theirs),
        _ => pair.ours.is_none(),
    }
}

/// Levels the chunks that take little or no data, and takes them out of `different`. Those that fail stay there, and so does the rest after a
/// turn with failures and no success: one at a time may still be taken, and an error comes again.
async fn level_side_by_side(
    brick: &Brick,
    place: &Place,
    other: BrickId,
    rule: Rule,
    different: &mut VecDeque<Pair>,
) -> Vec<Pair> {
    let one = |pair: Pair| async move {
        let ours = if rule == Rule::Higher { bytes(pair.ours) } else { 0 };
        if ours.max(bytes(pair.theirs)) > LITTLE_BYTES {
            return Ok(rule == Rule::Higher && dropping::drop_if_buried(brick, place, other, &pair).await?);
        }
        level(brick, place, other, rule, &pair).await
    };
    let (mut levelled, mut left) = (Vec::new(), Vec::new());
    while !different.is_empty() {
        let some: Vec<Pair> = different.drain(..SIDE_BY_SIDE.min(different.len())).collect();
        let answers = join_all(some.iter().copied().map(one)).await;
        for (pair, answer) in some.into_iter().zip(&answers) {
            if let Err(status) = answer {
                tracing::debug!(brick = %brick.id, chunk = %pair.key, %status, "is tried alone");
            }
            if *answer == Ok(true) { levelled.push(pair) } else { left.push(pair) }
        }
        if answers.iter().any(Result::is_err) && !answers.contains(&Ok(true)) {
            break;
        }
    }
    different.extend(left);
    levelled
}

/// What a second look at a member's copy has found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Found {
    Equal,
    /// Only the member had the chunk, and has it no more.
    Dropped,
    /// Data has to be sent.
    Different,
}

/// Looks at these chunks side by side, each under its gate, and has the member drop those that are not here.
async fn look_again(
    brick: &Brick,
    place: &Place,
    member: BrickId,
    pairs: &[Pair],
) -> Vec<Result<Found, Status>> {
    if pairs.is_empty() {
        return Vec::new();
    }
    let one = |key: ChunkKey| async move {
        let _gate = brick.alone(key).await?;
        match (brick.chunk(key).await?, copy::theirs(brick, place, key, member).await?) {
            (None, Some(theirs)) => {
                dropping::drop_there(brick, place, key, member, theirs.version).await.map(|()| Found::Dropped)
            }
            (mine, theirs) if copy::equal(mine.as_ref(), theirs.as_ref()) => Ok(Found::Equal),
            _ => Ok(Found::Different),
        }
    };
    let _turn = brick.syncs.turn(member, Lane::Looks).await;
    join_all(pairs.iter().map(|pair| one(pair.key))).await
}

/// Levels one chunk; `listed`: as the survey found it. Says whether there was anything to do.
async fn level(
    brick: &Brick,
    place: &Place,
    other: BrickId,
    rule: Rule,
    listed: &Pair,
) -> Result<bool, Status> {
    match rule {
        // Under its gate, since changes of the chunk may be on their way here.
        Rule::Theirs => settle::ask_to_level(brick, place, listed.key).await.map(|()| true),
        Rule::Higher if dropping::drop_if_buried(brick, place, other, listed).await? => Ok(true),
        // A new head waits for no turn and keeps no pace: writers wait for it. What is equal by now may have been taken by an attempt that failed.
        Rule::Higher => level_gated(brick, place, other, rule, listed).await.map(|_| true),
        Rule::Ours => {
            let turn = brick.syncs.turn(other, Lane::Chunks).await;
            let sent = level_gated(brick, place, other, rule, listed).await?;
            drop(turn);
            brick.copying.passed(sent.unwrap_or(0)).await;
            Ok(sent.is_some())
        }
    }
}

/// Returns the bytes of data that were sent, unless the copies were equal.
async fn level_gated(
    brick: &Brick,
    place: &Place,
    other: BrickId,
    rule: Rule,
    listed: &Pair,
) -> Result<Option<u64>, Status> {
    let key = listed.key;
    let _gate = brick.alone(key).await?;
    let mine = brick.chunk(key).await?;
    // For a small change, asking what the member holds costs as much as sending it. It refuses a patch for another copy than its own.
    let is_as_listed = listed.is_behind() && copy::equal(mine.as_ref(), listed.ours.as_ref());
    let assumed = listed.theirs.filter(|_| rule == Rule::Ours && is_as_listed);
    if assumed.is_some() {
        match copy::equalise_from(brick, place, key, other, assumed).await {
            Err(Status::Busy) => {}
            done => return done.map(Some),
        }
    }
    let mut found = copy::theirs(brick, place, key, other).await?;
    if assumed.is_some() && Stamp::told(found.as_ref()) == Stamp::told(assumed.as_ref()) {
        // It is slow, then. Writers wait at the gate.
        return Err(Status::Busy);
    }
    if copy::equal(mine.as_ref(), found.as_ref()) {
        return Ok(None);
    }
    let take = rule == Rule::Higher && {
        let mine = mine.map(|header| inspect::summary(key, &header));
        higher_is_theirs(place, mine.as_ref(), found.as_ref())
    };
    if take {
        lock(&brick.writers).forget(key);
        pull(brick, place, key, other).await?;
        found = copy::theirs(brick, place, key, other).await?;
    }
    // If the lower version was taken, its number is raised here.
    copy::equalise_from(brick, place, key, other, found).await.map(Some)
}

/// Whether the other's copy counts of two that both members hold in good faith. A version that
/// not all have was not acknowledged, or some have lost it: the higher one counts. But what a
/// session that is blocked by now had under way may have been looked for already and not
/// found: it does not count.
fn higher_is_theirs(place: &Place, mine: Option<&ChunkSummary>, theirs: Option<&ChunkSummary>) -> bool {
    let version = |copy: Option<&ChunkSummary>| copy.map_or(ChunkVersion(0), |copy| copy.version);
    let of_blocked = |copy: Option<&ChunkSummary>| {
        let writer = copy.and_then(|copy| copy.writer);
        writer.is_some_and(|writer| place.map.blocked.contains_key(&writer.session))
    };
    match version(mine).cmp(&version(theirs)) {
        std::cmp::Ordering::Less => !of_blocked(theirs),
        std::cmp::Ordering::Equal => false,
        std::cmp::Ordering::Greater => of_blocked(mine),
    }
}
