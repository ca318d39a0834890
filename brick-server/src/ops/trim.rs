//! The namespace shortens or removes a file: what is beyond goes, durably.
//!
//! 1. What was answered is for good: a brick that has not compared its copies since it came up
//!    trims nothing yet, or a fellow that still has the chunk would give it back
//!    (`a_trim_waits_for_the_comparison`).
//! 2. A session that was blocked before the trim writes nothing after it
//!    (`a_trim_comes_with_its_map`).
//! 3. What comes late takes nothing that was written since a trim was answered: not one that its caller has given up for a later one
//!    (`an_older_trim_takes_nothing`), nor the same once more, by another way or out of a queue (`a_trim_that_comes_twice_takes_nothing_more`),
//!    nor one by an earlier map, by which others were asked (`a_trim_by_an_earlier_map_takes_nothing`).

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;
use wire::brick::{BrickReply, ChainRef, Cut, MOST_CUTS, TrimOrder, Trimmed};
use wire::chunk::{BLOCK_BYTES, ChunkKey, MAX_CHUNK_BYTES, MIN_CHUNK_BYTES};
use wire::id::{ChunkVersion, Ino, MapEpoch};
use wire::map::Chain;
use wire::status::{Advice, Status};

use crate::brick::{Brick, Place, lock};
use crate::config::TRIM_PAGE;
use crate::error::status_of;
use crate::ops::repair::Unanswered;
use crate::ops::{change, copy, repair};
use crate::store::{Shrunk, StoreError};

/// Longest wait for a comparison under way; the namespace asks again later.
const COMPARED_WAIT: Duration = Duration::from_secs(2);
/// Pause between two looks whether it is through.
const COMPARED_PAUSE: Duration = Duration::from_millis(25);
/// So long it is remembered which order came last: longer than any can be on its way.
const ORDERS_KEPT: Duration = Duration::from_secs(120);
/// Fewer are not looked through for what may be forgotten.
const FEW_ORDERS: usize = 1024;

/// The last order to trim a file.
#[derive(Debug)]
struct Last {
    order: TrimOrder,
    came: Instant,
    answer: Option<Trimmed>,
}

/// The last order to trim each file, and what it was answered.
#[derive(Debug, Default)]
pub struct Orders {
    last: BTreeMap<Ino, Last>,
    look_at: usize,
}

impl Orders {
    /// An order has come. What it was answered, if it came before and that was done.
    ///
    /// # Errors
    /// [`Status::Busy`] if a later one had come.
    fn came(&mut self, ino: Ino, order: TrimOrder, now: Instant) -> Result<Option<Trimmed>, Status> {
        let is_fresh = |last: &Last| now.saturating_duration_since(last.came) < ORDERS_KEPT;
        if self.last.len() >= self.look_at.max(FEW_ORDERS) {
            self.last.retain(|_, last| is_fresh(last));
            self.look_at = 2 * self.last.len();
        }
        match self.last.get_mut(&ino).filter(|last| is_fresh(last)) {
            Some(last) if last.order > order => return Err(Status::Busy),
            Some(last) if last.order == order => {
                last.came = now;
                return Ok(last.answer);
            }
            _ => {}
        }
        self.last.insert(ino, Last { order, came: now, answer: None });
        Ok(None)
    }

    /// Whether an order is the last one, and not done yet.
    fn is_due(&self, ino: Ino, order: TrimOrder) -> bool {
        self.last
            .get(&ino)
            .is_none_or(|last| last.order < order || (last.order == order && last.answer.is_none()))
    }

    /// An order was carried out.
    fn done(&mut self, ino: Ino, order: TrimOrder, answer: Trimmed) {
        if let Some(last) = self.last.get_mut(&ino).filter(|last| last.order == order) {
            last.answer = Some(answer);
        }
    }
}

/// Makes the cuts side by side. One that fails keeps no other from it (`several_files_are_trimmed_by_one_call`).
///
/// # Errors
/// Where one is to be asked for again, which does the others no harm: [`Status::Busy`] while the brick compares its copies, or if a later order or a
/// later map has come; [`Status::MapBehind`] if the caller's map can't be had. [`Status::Malformed`] if they are too many.
pub async fn trim(
    brick: &Brick,
    map: MapEpoch,
    order: TrimOrder,
    cuts: &[Cut],
) -> Result<BrickReply, Status> {
    if cuts.len() > MOST_CUTS {
        return Err(Status::Malformed);
    }
    let done = join_all(cuts.iter().map(|cut| file(brick, map, order, *cut))).await;
    match done.iter().filter_map(|cut| cut.err()).find(|status| status.advice() == Advice::Retry) {
        Some(status) => Err(status),
        None => Ok(BrickReply::Trimmed(done)),
    }
}

/// Leaves nothing of a file beyond its size on this brick.
async fn file(brick: &Brick, map: MapEpoch, order: TrimOrder, cut: Cut) -> Result<Trimmed, Status> {
    let Cut { ino, chunk_bytes, size } = cut;
    if !(MIN_CHUNK_BYTES..=MAX_CHUNK_BYTES).contains(&chunk_bytes) {
        return Err(Status::Malformed);
    }
    if let Some(answer) = lock(&brick.trims).came(ino, order, Instant::now())? {
        return Ok(answer);
    }
    brick.need_map(map).await?;
    compared(brick).await?;
    // One after the other, by file. No file has a chunk of this number.
    let _turn = brick.alone(ChunkKey { ino, index: u64::MAX }).await?;
    let wish = Wish { brick, map, ino, order };
    wish.is_due()?;
    let first = ChunkKey { ino, index: size / u64::from(chunk_bytes) };
    let inside = (size % u64::from(chunk_bytes)) as u32;
    let mut after = copy::before(first);
    let (mut freed_bytes, mut cut_chunks) = (0, 0);
    loop {
        let (page, end) = brick.disk(move |store| store.list(None, after, TRIM_PAGE)).await?;
        for (key, _) in &page {
            if key.ino != ino {
                break;
            }
            let cut = (*key == first && inside > 0).then_some(inside);
            if let Some(freed) = one(&wish, *key, cut).await? {
                freed_bytes += freed;
                cut_chunks += 1;
            }
        }
        after = page.last().map(|(key, _)| *key);
        if end || after.is_none_or(|key| key.ino != ino) {
            break;
        }
    }
    brick.commit().await?;
    let answer = Trimmed { freed_bytes, cut_chunks };
    lock(&brick.trims).done(ino, order, answer);
    Ok(answer)
}

/// An order that is being carried out.
struct Wish<'a> {
    brick: &'a Brick,
    map: MapEpoch,
    ino: Ino,
    order: TrimOrder,
}

impl Wish<'_> {
    /// Rule 3. To be asked with the gate of what is cut: who writes there by a later map has brought that map.
    fn is_due(&self) -> Result<(), Status> {
        let is_due =
            self.brick.map().epoch <= self.map && lock(&self.brick.trims).is_due(self.ino, self.order);
        if is_due { Ok(()) } else { Err(Status::Busy) }
    }
}

/// Waits until the brick is sure of its copies wherever it serves. Where it does not serve,
/// those of the head count anyway.
async fn compared(brick: &Brick) -> Result<(), Status> {
    let begun = Instant::now();
    while !brick.is_sure() {
        if begun.elapsed() >= COMPARED_WAIT {
            return Err(Status::Busy);
        }
        tokio::time::sleep(COMPARED_PAUSE).await;
    }
    Ok(())
}

/// Cuts or removes one chunk. Returns the bytes that became free if this is the head's copy, and 0 of others; nothing if there was nothing
/// to cut.
async fn one(wish: &Wish<'_>, key: ChunkKey, cut: Option<u32>) -> Result<Option<u64>, Status> {
    let brick = wish.brick;
    let _gate = brick.alone(key).await?;
    wish.is_due()?;
    let shrunk = match cut {
        Some(len) => shorten(brick, key, len).await?,
        None => brick.disk(move |store| store.remove(key, ChunkVersion(u64::MAX))).await?,
    };
    let Some(Shrunk { before, freed_blocks }) = shrunk else { return Ok(None) };
    if cut.is_none() {
        lock(&brick.tombstones).set(key, before.version, Instant::now());
    }
    brick.metrics.trimmed_chunks.add(1);
    if lock(&brick.copied).take(key) || cut.is_some() {
        // Another member may have got a copy after it was trimmed there.
        brick.pending.add_trimmed(brick, key, before.chain, before.version);
    }
    let left = if cut.is_some() { brick.chunk(key).await? } else { None };
    change::leave_trail(brick, before.chain, key, [Some(before), left], cut.unwrap_or(0)..before.len);
    let map = brick.map();
    let head = map.chains.get(&before.chain).and_then(Chain::head);
    let counted = if head == Some(brick.id) { freed_blocks } else { 0 };
    Ok(Some(u64::from(counted) * u64::from(BLOCK_BYTES)))
}

async fn shorten(brick: &Brick, key: ChunkKey, len: u32) -> Result<Option<Shrunk>, Status> {
    let attempt = || brick.on_disk(move |store| store.cut(key, len));
    match attempt().await? {
        Err(StoreError::Corrupt { version, blocks, .. }) => {
            let Some(header) = brick.chunk(key).await? else { return Ok(None) };
            let map = brick.map();
            let Some(chain) = map.chains.get(&header.chain) else { return Err(Status::Corrupt) };
            let place = Place { chain: ChainRef { id: chain.id, epoch: chain.epoch }, map: map.clone() };
            repair::blocks(brick, &place, (key, version), &blocks, Unanswered::Busy).await?;
        }
        Err(StoreError::NoSpace) => brick.commit().await?,
        other => return other.map_err(|e| status_of(&e)),
    }
    attempt().await?.map_err(|e| status_of(&e))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rule 3; and what was long ago is forgotten, so that a clock that was set back keeps nothing from being trimmed for long.
    #[test]
    fn the_last_order_counts() {
        let (mut orders, start) = (Orders::default(), Instant::now());
        let order = |term, number| TrimOrder { term, number };
        let (one, other) = (Ino(1), Ino(2));
        let done = Trimmed { freed_bytes: 4096, cut_chunks: 1 };
        assert_eq!(orders.came(one, order(1, 5), start), Ok(None));
        assert_eq!(
            orders.came(one, order(1, 5), start),
            Ok(None),
            "the same one again, and it may not be done"
        );
        assert_eq!(orders.came(one, order(1, 4), start), Err(Status::Busy));
        assert_eq!(orders.came(other, order(1, 4), start), Ok(None));
        orders.done(one, order(1, 5), done);
        assert!(!orders.is_due(one, order(1, 5)));
        assert_eq!(orders.came(one, order(1, 5), start), Ok(Some(done)));
        assert_eq!(orders.came(one, order(2, 1), start), Ok(None), "of another leader");
        orders.done(one, order(1, 5), done);
        assert!(!orders.is_due(one, order(1, 5)) && orders.is_due(one, order(2, 1)));
        assert_eq!(orders.came(one, order(1, 9), start + ORDERS_KEPT / 2), Err(Status::Busy));
        assert_eq!(orders.came(one, order(1, 9), start + ORDERS_KEPT), Ok(None));
        for ino in 0..3 * FEW_ORDERS as u64 {
            assert_eq!(orders.came(Ino(100 + ino), order(1, 1), start), Ok(None));
        }
        assert_eq!(orders.came(one, order(1, 10), start + 3 * ORDERS_KEPT), Ok(None));
        assert!(orders.last.len() <= 3 * FEW_ORDERS + 3);
    }
}
