//! Comparing all copies of a chain with another member's, and making them equal.
//!
//! Both list their chunks in order with version, length and digest; only what differs is
//! looked at one by one, under its gate. Equal copies cost a listing: thousands a second.
//!
//! A member that is brought up to date and has no room for a chunk gets all the same what takes no more room; after a second refusal, only
//! word of what is gone. That may be enough for the next pass (`tests`: `a_full_brick_catches_up`).

use bytes::Bytes;
use wire::brick::{BrickReply, BrickRequest, ChunkSummary};
use wire::chunk::ChunkKey;
use wire::id::{BrickId, ChunkVersion};
use wire::status::{FsError, Status};

use crate::brick::{Brick, Place, lock};
use crate::chain::trails::Stamp;
use crate::config::LIST_MAX;
use crate::ops::pull::pull;
use crate::ops::{copy, inspect, settle};

/// Whose copy counts where they differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// The one with the higher version; of equal versions, and if only one has the chunk, the
    /// one that is there, this brick's before the other's.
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

/// One side's list, page by page.
struct Pages {
    page: std::vec::IntoIter<ChunkSummary>,
    after: Option<ChunkKey>,
    end: bool,
}

impl Pages {
    fn new() -> Pages {
        Pages { page: Vec::new().into_iter(), after: None, end: false }
    }

    fn fill(&mut self, chunks: Vec<ChunkSummary>, end: bool) {
        self.after = chunks.last().map(|c| c.key).or(self.after);
        // A page that is neither full nor the last would make this loop for ever.
        self.end = end || chunks.is_empty();
        self.page = chunks.into_iter();
    }

    fn is_dry(&self) -> bool {
        self.page.len() == 0 && !self.end
    }

    fn peek(&self) -> Option<&ChunkSummary> {
        self.page.as_slice().first()
    }
}

/// Compares with `other` and makes the copies equal; `passed` is told the bytes of each chunk
/// of this brick that is through.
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
    let chain = place.chain.id;
    let (mut ours, mut theirs) = (Pages::new(), Pages::new());
    let (mut done, mut refusals) = (Compared::default(), 0);
    loop {
        if ours.is_dry() {
            let after = ours.after;
            let (page, end) =
                brick.disk(move |store| store.list(Some(chain), after, LIST_MAX as usize)).await?;
            ours.fill(page.iter().map(|(key, header)| inspect::summary(*key, header)).collect(), end);
            continue;
        }
        if theirs.is_dry() {
            let request = BrickRequest::List { chain: Some(chain), after: theirs.after, max: LIST_MAX };
            match brick.ask(place, other, request, Bytes::new()).await {
                Ok((BrickReply::Chunks { chunks, end }, _)) => theirs.fill(chunks, end),
                Ok(_) => return Err(Status::Busy),
                Err(error) => return Err(copy::status_of_call(&error)),
            }
            continue;
        }
        let key = match (ours.peek(), theirs.peek()) {
            (None, None) if refusals > 0 => return Err(Status::Fs(FsError::NoSpace)),
            (None, None) => return Ok(done),
            (Some(a), Some(b)) => a.key.min(b.key),
            (Some(a), None) | (None, Some(a)) => a.key,
        };
        let a = ours.page.as_slice().first().filter(|c| c.key == key).copied();
        let b = theirs.page.as_slice().first().filter(|c| c.key == key).copied();
        if a.is_some() {
            ours.page.next();
        }
        if b.is_some() {
            theirs.page.next();
        }
        done.chunks += 1;
        let bytes = |copy: Option<ChunkSummary>| copy.map_or(0, |copy| copy.allocated_bytes);
        if (refusals > 0 && bytes(a) > bytes(b)) || (refusals > 1 && a.is_some()) {
            continue;
        }
        if Stamp::told(a.as_ref()) != Stamp::told(b.as_ref()) {
            match level(brick, place, other, key, rule, a.zip(b)).await {
                Err(Status::Fs(FsError::NoSpace)) if rule == Rule::Ours => {
                    refusals += 1;
                    continue;
                }
                levelled => done.different += u64::from(levelled?),
            }
        }
        passed(bytes(a).into());
    }
}

/// Levels one chunk; `listed`: this copy and the other's as the lists had them, if both did. Says whether there was anything to do.
async fn level(
    brick: &Brick,
    place: &Place,
    other: BrickId,
    key: ChunkKey,
    rule: Rule,
    listed: Option<(ChunkSummary, ChunkSummary)>,
) -> Result<bool, Status> {
    if rule == Rule::Theirs {
        // Under its gate, since changes of the chunk may be on their way here.
        settle::ask_to_level(brick, place, key).await?;
        return Ok(true);
    }
    // A new head waits for no turn: writers wait for it.
    let turn = if rule == Rule::Ours { Some(brick.syncs.turn(other).await) } else { None };
    let sent = level_gated(brick, place, other, key, rule, listed).await?;
    drop(turn);
    brick.copying.passed(sent.unwrap_or(0)).await;
    Ok(sent.is_some())
}

/// Returns the bytes of data that were sent, unless the copies were equal.
async fn level_gated(
    brick: &Brick,
    place: &Place,
    other: BrickId,
    key: ChunkKey,
    rule: Rule,
    listed: Option<(ChunkSummary, ChunkSummary)>,
) -> Result<Option<u64>, Status> {
    let _gate = brick.alone(key).await?;
    let mine = brick.chunk(key).await?;
    // For a small change, asking what the member holds costs as much as sending it. It refuses a patch for another copy than its own.
    let assumed = listed.and_then(|(ours, theirs)| {
        let is_behind = theirs.version < ours.version && copy::equal(mine.as_ref(), Some(&ours));
        (rule == Rule::Ours && is_behind).then_some(theirs)
    });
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
