//! Chunk truncation: the namespace shortens or deletes a file, and the brick durably frees what lies past the new size.
//!
//! 1. A brick truncates only after it has peered, because peering could copy the chunks back
//!    (`a_trim_waits_for_the_comparison`).
//! 2. A session that ended before the truncation writes nothing after it (`a_trim_comes_with_its_map`).
//! 3. A late request removes nothing that was written since a truncation was answered. This covers an older order
//!    (`an_older_trim_takes_nothing`), a duplicate (`a_trim_that_comes_twice_takes_nothing_more`) and an order from an
//!    older map (`a_trim_by_an_earlier_map_takes_nothing`).
//! 4. A corrupt block stops no truncation (`a_truncation_passes_a_corrupt_block`).
//! 5. An order from before a rollback supersedes no later one (`orders_from_before_a_rollback_do_not_count`).

mod orders;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use store::StoreError;
use tokio::time::Instant;
use wire::brick::{BrickReply, MAX_TRUNCATIONS, Truncated, Truncation, TruncationOrder};
use wire::chunk::{BLOCK_BYTES, ChunkKey, MAX_CHUNK_BYTES, MIN_CHUNK_BYTES};
use wire::id::{ChunkVersion, Ino, MapEpoch};
use wire::map::Chain;
use wire::status::{Advice, Status};

use crate::cluster::{Cluster, grants};
use crate::config::TRIM_PAGE;
use crate::disk::{Disk, key_before};
use crate::error::status_of;
use crate::metrics::Metrics;
use crate::repair::Repair;
use crate::repair::blocks::fetch_kept_bytes;
use crate::resync::Resync;
use orders::Orders;

/// The longest wait for peering. The namespace retries later.
const PEERING_WAIT: Duration = Duration::from_secs(2);
/// How often the brick checks whether it has peered.
const PEERING_PAUSE: Duration = Duration::from_millis(25);

/// The state of truncation.
pub struct Truncations {
    orders: Mutex<Orders>,
    disk: Arc<Disk>,
    cluster: Arc<Cluster>,
    repair: Arc<Repair>,
    resync: Arc<Resync>,
    metrics: Arc<Metrics>,
}

impl Truncations {
    pub fn new(
        disk: Arc<Disk>,
        cluster: Arc<Cluster>,
        repair: Arc<Repair>,
        resync: Arc<Resync>,
        metrics: Arc<Metrics>,
    ) -> Truncations {
        Truncations { orders: Mutex::default(), disk, cluster, repair, resync, metrics }
    }
}

/// Truncates several files concurrently. One failure does not stop the others
/// (`several_files_are_trimmed_by_one_call`).
///
/// # Errors
/// [`Status::Busy`] during peering, or after a later order or map; [`Status::MapBehind`] if the caller's map is
/// unavailable. The caller then repeats the whole request. [`Status::Malformed`] for too many files.
pub async fn trim(
    truncations: &Truncations,
    map: MapEpoch,
    order: TruncationOrder,
    cuts: &[Truncation],
) -> Result<BrickReply, Status> {
    if cuts.len() > MAX_TRUNCATIONS {
        return Err(Status::Malformed);
    }
    let done = join_all(cuts.iter().map(|cut| truncate_file(truncations, map, order, *cut))).await;
    match done.iter().filter_map(|cut| cut.err()).find(|status| status.advice() == Advice::Retry) {
        Some(status) => Err(status),
        None => Ok(BrickReply::Truncated(done)),
    }
}

/// Leaves nothing of a file beyond its size on this brick.
async fn truncate_file(
    truncations: &Truncations,
    map: MapEpoch,
    order: TruncationOrder,
    cut: Truncation,
) -> Result<Truncated, Status> {
    let Truncation { ino, chunk_bytes, size } = cut;
    if !(MIN_CHUNK_BYTES..=MAX_CHUNK_BYTES).contains(&chunk_bytes) {
        return Err(Status::Malformed);
    }
    truncations.cluster.need_map(map).await?;
    let rollbacks = truncations.cluster.map().rollbacks();
    truncations.orders.lock().note_rollbacks(rollbacks);
    if let Some(answer) = truncations.orders.lock().came(ino, order, Instant::now())? {
        return Ok(answer);
    }
    until_peered(truncations).await?;
    // This lock orders the truncations of one file. No chunk has this index.
    let _turn = truncations.disk.lock(ChunkKey { ino, index: u64::MAX }).await?;
    let job = Job { truncations, map, ino, order };
    job.is_due()?;
    grants::note_truncation(&truncations.cluster, ino);
    let first = ChunkKey { ino, index: size / u64::from(chunk_bytes) };
    let inside = (size % u64::from(chunk_bytes)) as u32;
    let mut after = key_before(first);
    let (mut freed_bytes, mut cut_chunks) = (0, 0);
    // Most files have one chunk, and the rest of a page would be those of other files.
    let mut max = 2;
    loop {
        let (page, end) = truncations.disk.run(move |store| store.list(None, after, max)).await?;
        max = (max * 8).min(TRIM_PAGE);
        for (key, _) in &page {
            if key.ino != ino {
                break;
            }
            let cut = (*key == first && inside > 0).then_some(inside);
            if let Some(freed) = truncate_chunk(&job, *key, cut).await? {
                freed_bytes += freed;
                cut_chunks += 1;
            }
        }
        after = page.last().map(|(key, _)| *key);
        if end || after.is_none_or(|key| key.ino != ino) {
            break;
        }
    }
    truncations.disk.commit().await?;
    let answer = Truncated { freed_bytes, truncated_chunks: cut_chunks };
    truncations.orders.lock().done(ino, order, answer);
    Ok(answer)
}

/// One order that is being executed.
struct Job<'a> {
    truncations: &'a Truncations,
    map: MapEpoch,
    ino: Ino,
    order: TruncationOrder,
}

impl Job<'_> {
    /// Rule 3. The caller holds the chunk lock, so a write under a later map has already installed that map.
    fn is_due(&self) -> Result<(), Status> {
        let is_due = self.truncations.cluster.map().epoch <= self.map
            && self.truncations.orders.lock().is_due(self.ino, self.order);
        if is_due { Ok(()) } else { Err(Status::Busy) }
    }
}

/// Waits until the brick has peered wherever it serves. In other chains the head's copies win anyway.
async fn until_peered(truncations: &Truncations) -> Result<(), Status> {
    let begun = Instant::now();
    while !truncations.cluster.is_peered() {
        if begun.elapsed() >= PEERING_WAIT {
            return Err(Status::Busy);
        }
        tokio::time::sleep(PEERING_PAUSE).await;
    }
    Ok(())
}

/// Shortens or removes one chunk. Returns the freed bytes at the head and 0 at other replicas, or `None` if nothing
/// changed.
async fn truncate_chunk(job: &Job<'_>, key: ChunkKey, cut: Option<u32>) -> Result<Option<u64>, Status> {
    let truncations = job.truncations;
    let _lock = truncations.disk.lock(key).await?;
    job.is_due()?;
    let shrunk = match cut {
        Some(len) => shorten(truncations, key, len).await?,
        None => truncations.disk.run(move |store| store.remove(key, ChunkVersion(u64::MAX))).await?,
    };
    let Some(store::Truncated { before, freed_blocks }) = shrunk else { return Ok(None) };
    truncations.metrics.trimmed_chunks.add(1);
    let after = if cut.is_some() { truncations.disk.chunk(key).await? } else { None };
    truncations.resync.truncated(key, before, after);
    let map = truncations.cluster.map();
    let head = map.chains.get(&before.chain).and_then(Chain::head);
    let counted = if head == Some(truncations.cluster.id) { freed_blocks } else { 0 };
    Ok(Some(u64::from(counted) * u64::from(BLOCK_BYTES)))
}

async fn shorten(
    truncations: &Truncations,
    key: ChunkKey,
    len: u32,
) -> Result<Option<store::Truncated>, Status> {
    let attempt = || truncations.disk.try_run(move |store| store.truncate(key, len));
    match attempt().await? {
        Err(StoreError::Corrupt { version, .. }) => {
            let kept = fetch_kept_bytes(&truncations.repair, (key, version), len).await?;
            return truncations
                .disk
                .run(move |store| store.truncate_corrupt(key, len, kept.as_deref()))
                .await;
        }
        Err(StoreError::NoSpace) => truncations.disk.commit().await?,
        other => return other.map_err(|e| status_of(&e)),
    }
    attempt().await?.map_err(|e| status_of(&e))
}
