//! Repair of corrupt blocks from a peer, or from the [other fragments](super::fragments) of a stripe. The block's
//! checksum decides whether the bytes are right. A block that none of them can supply is [logged once](super::lost).
//!
//! 1. A client waits while a replica that may have the block does not answer
//!    (`a_damaged_block_waits_for_a_copy_out_of_reach`). Resync and scrub continue without the block.

use bytes::Bytes;
use store::TRUNCATION_STEP;
use wire::brick::{BrickReply, BrickRequest, ChainRef, Extent};
use wire::chunk::{BLOCK_BYTES, ChunkKey, MAX_IO_BYTES};
use wire::id::{BrickId, ChunkVersion, MapEpoch};
use wire::map::ReplicaState;
use wire::net::CallError;
use wire::status::Status;

use super::fragments::{Missing, Siblings};
use super::{Repair, holes};
use crate::cluster::ChainView;
use crate::cluster::rules::Access;

/// Most blocks fetched in one call: 1 MiB.
const BLOCKS_A_CALL: u32 = 256;

/// The status for a block that only an unresponsive replica may have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unanswered {
    /// For a caller that can retry.
    Busy,
    /// For a caller that continues without the block.
    Corrupt,
}

/// The result for a corrupt block, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fate {
    Repaired,
    /// No replica that answered has it, but some replica did not answer.
    Open,
    Lost,
}

/// Repairs `blocks`, which were found corrupt at `version`.
///
/// # Errors
/// [`Status::Corrupt`] if no replica has one of them, or as `unanswered` says. The other blocks are repaired anyway.
pub async fn repair_blocks(
    repair: &Repair,
    view: &ChainView,
    (key, version): (ChunkKey, ChunkVersion),
    blocks: &[u32],
    unanswered: Unanswered,
) -> Result<(), Status> {
    repair.metrics.corrupt_blocks.add(repair.lost.lock().unknown(key, blocks).len() as u64);
    let siblings = Siblings::of(repair, &view.map, view.chain.id, key);
    let mut fetch = Fetch { repair, view, key, version, silent: Vec::new(), siblings };
    let (mut at, mut worst) = (0, Fate::Repaired);
    while at < blocks.len() {
        let first = blocks[at];
        let n = (first..first + BLOCKS_A_CALL).zip(&blocks[at..]).take_while(|(a, b)| a == *b).count();
        match fetch.run(first, n as u32).await? {
            // One block may be lost where the next is not.
            Fate::Open | Fate::Lost if n > 1 => {
                for block in first..first + n as u32 {
                    worst = worst.max(fetch.run(block, 1).await?);
                }
            }
            fate => worst = worst.max(fate),
        }
        at += n;
    }
    match (worst, unanswered) {
        (Fate::Repaired, _) => Ok(()),
        (Fate::Open, Unanswered::Busy) => Err(Status::Busy),
        (Fate::Open, Unanswered::Corrupt) | (Fate::Lost, _) => Err(Status::Corrupt),
    }
}

/// The repair of one chunk.
struct Fetch<'a> {
    repair: &'a Repair,
    view: &'a ChainView,
    key: ChunkKey,
    version: ChunkVersion,
    /// One entry per network failure. A replica with two entries is skipped.
    silent: Vec<BrickId>,
    siblings: Option<Siblings<'a>>,
}

impl Fetch<'_> {
    /// Repairs `count` consecutive blocks.
    async fn run(&mut self, first: u32, count: u32) -> Result<Fate, Status> {
        let Fetch { repair, view, key, version, .. } = *self;
        let (mut fate, offset, len) = (Fate::Lost, first * BLOCK_BYTES, count * BLOCK_BYTES);
        for (from, serves) in sources(view, repair.cluster.id)? {
            if self.silent.iter().filter(|silent| **silent == from).count() >= 2 {
                fate = Fate::Open;
                continue;
            }
            let request = BrickRequest::ReadCopy { chain: view.chain, key, offset, len };
            let data = match repair.cluster.ask(view, from, request, Bytes::new()).await {
                // A replica that is behind may still have the same bytes in this block.
                Ok((BrickReply::Read { version: theirs }, data)) if theirs == version || !serves => data,
                Ok(_) | Err(CallError::Status(Status::Corrupt)) => continue,
                Err(error) => {
                    tracing::debug!(brick = %repair.cluster.id, chunk = %key, %from, %error, "could not fetch a block for repair");
                    self.silent.extend(matches!(error, CallError::Net(_)).then_some(from));
                    fate = Fate::Open;
                    continue;
                }
            };
            if self.store(first, count, data).await? {
                tracing::warn!(brick = %repair.cluster.id, chunk = %key, first, count, %from, "repaired blocks");
                return Ok(Fate::Repaired);
            }
        }
        if let Some(siblings) = &mut self.siblings {
            let decoded = siblings.decode(Extent { offset, len }).await;
            match decoded {
                Ok(data) => {
                    if self.store(first, count, data).await? {
                        tracing::warn!(brick = %repair.cluster.id, chunk = %key, first, count, "repaired blocks from the other fragments");
                        return Ok(Fate::Repaired);
                    }
                }
                Err(Missing::Unanswered) => fate = Fate::Open,
                Err(Missing::Lost) => {}
            }
        }
        if count == 1 {
            repair.note_lost(key, version, &[first]);
        }
        Ok(fate)
    }

    /// Replaces the corrupt blocks whose checksums these bytes have. Returns whether that is all of them.
    async fn store(&self, first: u32, count: u32, data: Bytes) -> Result<bool, Status> {
        let Fetch { repair, key, version, .. } = *self;
        let whole = repair
            .disk
            .run(move |store| {
                let mut whole = true;
                for (block, bytes) in (first..first + count).zip(parts(&data)) {
                    whole &= store.repair(key, version, block, bytes)?;
                }
                Ok(whole)
            })
            .await?;
        if whole {
            repair.lost.lock().found(key, first..first + count);
            repair.metrics.repaired_blocks.add(u64::from(count));
        }
        Ok(whole)
    }
}

/// Fetches what a truncation to `len` keeps of a corrupt block. `None` if no replica has it.
///
/// The replicas truncate independently. One that has done so has a block with another checksum, so its version decides.
///
/// # Errors
/// [`Status::Busy`] if a replica that may have the block does not answer.
pub async fn fetch_kept_bytes(
    repair: &Repair,
    (key, version): (ChunkKey, ChunkVersion),
    len: u32,
) -> Result<Option<Bytes>, Status> {
    let block = len / BLOCK_BYTES;
    repair.metrics.corrupt_blocks.add(repair.lost.lock().unknown(key, &[block]).len() as u64);
    let map = repair.cluster.map();
    let header = repair.disk.chunk(key).await?;
    let Some(chain) = header.and_then(|header| map.chains.get(&header.chain)) else { return Ok(None) };
    let view = ChainView { chain: ChainRef { id: chain.id, epoch: chain.epoch }, map: map.clone() };
    let truncated = ChunkVersion(version.0 + TRUNCATION_STEP);
    let mut is_open = false;
    for (from, _) in sources(&view, repair.cluster.id)? {
        let request = BrickRequest::ReadCopy {
            chain: view.chain,
            key,
            offset: block * BLOCK_BYTES,
            len: len % BLOCK_BYTES,
        };
        match repair.cluster.ask(&view, from, request, Bytes::new()).await {
            Ok((BrickReply::Read { version: theirs }, data)) if theirs == version || theirs >= truncated => {
                tracing::warn!(brick = %repair.cluster.id, chunk = %key, first = block, count = 1, %from, "repaired blocks");
                repair.lost.lock().found(key, block..block + 1);
                repair.metrics.repaired_blocks.add(1);
                return Ok(Some(data));
            }
            Ok(_) | Err(CallError::Status(Status::Corrupt)) => {}
            Err(_) => is_open = true,
        }
    }
    if is_open {
        return Err(Status::Busy);
    }
    repair.note_lost(key, truncated, &[block]);
    Ok(None)
}

/// The replicas to ask and whether each serves, serving ones first. A syncing replica may have the only good copy, and
/// its resync could never finish without this repair.
fn sources(view: &ChainView, me: BrickId) -> Result<Vec<(BrickId, bool)>, Status> {
    let members = &view.chain()?.members;
    let alive = |state: ReplicaState| !matches!(state, ReplicaState::Offline | ReplicaState::LastServing);
    let others = members.iter().filter(|replica| replica.brick != me && alive(replica.state));
    let mut sources: Vec<_> =
        others.map(|replica| (replica.brick, replica.state == ReplicaState::Serving)).collect();
    sources.sort_by_key(|(_, serves)| !serves);
    Ok(sources)
}

/// The blocks of a reply, followed by empty ones for the zeros past its end.
fn parts(data: &[u8]) -> impl Iterator<Item = &[u8]> {
    data.chunks(BLOCK_BYTES as usize).chain(std::iter::repeat(&[][..]))
}

/// Returns this copy to a peer, without repair or confirmation.
pub async fn read_copy(
    repair: &Repair,
    map: MapEpoch,
    chain: ChainRef,
    key: ChunkKey,
    offset: u32,
    len: u32,
) -> Result<(BrickReply, Bytes), Status> {
    if len > MAX_IO_BYTES {
        return Err(Status::Malformed);
    }
    let view = repair.cluster.admit(map, chain, Access::Inspect).await?;
    let found = repair.disk.run(move |store| store.read(key, offset, len)).await?;
    // A resync that meets a hole repeats its read with `ReadDamaged`.
    holes::reject(&repair.disk, &view, key, offset, &found).await?;
    Ok((BrickReply::Read { version: found.version }, found.data))
}
