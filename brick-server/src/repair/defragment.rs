//! Rewrites the chunks that the scrubber has found fragmented, once they have not changed for `defragment_after`.
//!
//! Budget: `scrub_bytes_per_second`. The candidates are in memory only, and the next scrub finds them again.
//!
//! 1. A chunk that is still being overwritten stays as it is (`scrub_defragments_chunks_at_rest`).

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use store::Header;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use wire::chunk::{ChunkKey, MAX_IO_BYTES};
use wire::id::ChunkVersion;
use wire::rate_limit::RateLimit;
use wire::status::Status;

use super::Repair;

/// The most candidates. They take 10 MB.
const MAX_CANDIDATES: usize = 1 << 18;
/// The longest pause between two looks at the candidates.
const CHECK_EVERY: Duration = Duration::from_secs(60);

/// A fragmented chunk, as the scrubber has seen it.
#[derive(Debug, Clone, Copy)]
pub struct Candidate {
    key: ChunkKey,
    version: ChunkVersion,
    seen: Instant,
}

/// The candidates, oldest first.
pub type Candidates = VecDeque<Candidate>;

/// Makes a chunk a candidate if it is fragmented.
pub(super) async fn consider(repair: &Repair, key: ChunkKey, header: &Header) -> Result<(), Status> {
    if header.blocks > 1 && repair.disk.run(move |store| store.is_fragmented(key)).await? {
        let mut candidates = repair.fragmented.lock();
        if candidates.len() < MAX_CANDIDATES {
            candidates.push_back(Candidate { key, version: header.version, seen: Instant::now() });
        }
    }
    Ok(())
}

/// Runs until `stop`.
pub async fn run(repair: Arc<Repair>, mut stop: watch::Receiver<bool>) {
    let rate_limit = RateLimit::new(repair.scrub_bytes_per_second);
    let rewriting = async {
        loop {
            let Some(candidate) = next_due(&repair) else {
                sleep(CHECK_EVERY.min(repair.defragment_after)).await;
                continue;
            };
            if let Err(status) = rewrite(&repair, candidate, &rate_limit).await {
                tracing::debug!(brick = %repair.cluster.id, chunk = %candidate.key, %status, "could not defragment a chunk");
            }
        }
    };
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => {}
        () = rewriting => {}
    }
}

fn next_due(repair: &Repair) -> Option<Candidate> {
    let mut candidates = repair.fragmented.lock();
    candidates.front().filter(|first| first.seen.elapsed() >= repair.defragment_after)?;
    candidates.pop_front()
}

async fn rewrite(repair: &Repair, candidate: Candidate, rate_limit: &RateLimit) -> Result<(), Status> {
    let key = candidate.key;
    let header = repair.disk.chunk(key).await?.filter(|header| header.version == candidate.version);
    for offset in (0..header.map_or(0, |header| header.len)).step_by(MAX_IO_BYTES as usize) {
        // Each byte is read and written.
        repair.cluster.pace(rate_limit, 2 * u64::from(MAX_IO_BYTES)).await;
        let _chunk_lock = repair.disk.lock(key).await?;
        let moved = repair.disk.run(move |store| store.defragment(key, offset)).await?;
        repair.metrics.defragmented_bytes.add(moved);
    }
    Ok(())
}
