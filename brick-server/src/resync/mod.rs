//! Making replicas equal: peering after a restart, the resync of a syncing replica, and the reconciliation of one chunk.
//!
//! | Level | Modules |
//! |---|---|
//! | loops | [`peering`], [`syncing`] with [`passes`] and [`progress`], [`heal`] |
//! | a chain | [`compare`], [`differences`], [`set_reconciliation`], [`batch`] |
//! | a chunk | [`reconcile`], [`push`], [`patch`], [`pull`], [`assembly`] |
//! | its differing bytes | [`dirty_ranges`], [`dirty_range_saver`], [`digests`], [`pieces`], [`sectors`] |
//! | a removed chunk | [`removal`], [`tombstones`], [`copied`] |

mod assembly;
mod batch;
mod compare;
mod copied;
pub mod differences;
pub mod digests;
pub mod dirty_range_saver;
pub mod dirty_ranges;
pub mod heal;
mod passes;
pub mod patch;
pub mod peering;
mod pieces;
mod progress;
pub mod pull;
mod push;
pub mod reconcile;
pub mod removal;
mod sectors;
mod set_reconciliation;
pub mod syncing;
mod tombstones;

use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use store::Header;
use tokio::time::Instant;
use wire::brick::ChunkSummary;
use wire::chunk::ChunkKey;
use wire::id::ChainId;
use wire::rate_limit::RateLimit;
use wire::status::Status;

use crate::cluster::{Cluster, rules};
use crate::disk::Disk;
use crate::metrics::Metrics;
use crate::read::Reads;
use crate::repair::Repair;
use copied::Copied;
use dirty_ranges::{DirtyRange, DirtyRangeLog, Stamp};
use passes::Passes;
use patch::Staging;
use progress::Progress;
use tombstones::Tombstones;

/// The state of peering and resync.
pub struct Resync {
    pub tombstones: Mutex<Tombstones>,
    pub passes: Passes,
    pub progress: Progress,
    pub staging: Staging,
    copied: Mutex<Copied>,
    dirty_ranges: Mutex<DirtyRangeLog>,
    rate_limit: RateLimit,
    /// Called when a chunk is replaced, because it may then lack writes that were applied before.
    forget_replies: Box<dyn Fn(ChunkKey) + Send + Sync>,
    disk: Arc<Disk>,
    cluster: Arc<Cluster>,
    repair: Arc<Repair>,
    reads: Arc<Reads>,
    metrics: Arc<Metrics>,
}

/// The parts of a brick that a [`Resync`] uses.
pub struct Needs {
    pub disk: Arc<Disk>,
    pub cluster: Arc<Cluster>,
    pub repair: Arc<Repair>,
    pub reads: Arc<Reads>,
    pub metrics: Arc<Metrics>,
}

impl Resync {
    pub fn new(
        needs: Needs,
        copy_bytes_per_second: u64,
        dirty_ranges: DirtyRangeLog,
        forget_replies: impl Fn(ChunkKey) + Send + Sync + 'static,
    ) -> Resync {
        let Needs { disk, cluster, repair, reads, metrics } = needs;
        Resync {
            tombstones: Mutex::default(),
            passes: Passes::default(),
            progress: Progress::default(),
            staging: Staging::default(),
            copied: Mutex::default(),
            dirty_ranges: Mutex::new(dirty_ranges),
            rate_limit: RateLimit::new(copy_bytes_per_second),
            forget_replies: Box::new(forget_replies),
            disk,
            cluster,
            repair,
            reads,
            metrics,
        }
    }

    /// Logs that a change of `bytes` turned the first of `copies` into the second. The caller holds the chunk lock.
    pub fn log_dirty_range(
        &self,
        chain: ChainId,
        key: ChunkKey,
        copies: [Option<Header>; 2],
        bytes: Range<u32>,
    ) {
        let [before, made] = copies.map(|copy| Stamp::of(copy.as_ref()));
        let was_missed = !self.cluster.map().chains.get(&chain).is_some_and(rules::is_whole);
        self.dirty_ranges.lock().append(DirtyRange { key, before, made, bytes, was_missed }, Instant::now());
    }

    /// Records that a truncation has changed a chunk from `before` to `after`. The caller holds the chunk lock.
    pub fn truncated(&self, key: ChunkKey, before: Header, after: Option<Header>) {
        if after.is_none() {
            self.tombstones.lock().set(key, before.version, Instant::now());
        }
        if self.copied.lock().take(key) || after.is_some() {
            // Another replica may have received a copy after its own truncation.
            self.reads.divergent.add_trimmed(key, before.chain, before.version);
        }
        let kept_bytes = after.map_or(0, |after| after.len);
        self.log_dirty_range(before.chain, key, [Some(before), after], kept_bytes..before.len);
    }

    /// Commits if the brick is too full for `copy`. The commit frees the blocks that earlier copies have replaced.
    async fn free_blocks_for(&self, copy: &ChunkSummary) -> Result<(), Status> {
        if self.disk.run(|store| Ok(store.usage())).await?.free_bytes >= copy.allocated_bytes.into() {
            return Ok(());
        }
        self.staging.drop_abandoned();
        self.disk.commit().await
    }
}
