//! Protection against lost data: repair of corrupt blocks, scrub, the handoff of a drained chain, and the paths that salvage
//! needs.

pub mod blocks;
pub mod defragment;
pub mod drain;
mod fragments;
pub mod handoff;
pub mod holes;
mod lost;
pub mod paths;
pub mod recheck;
pub mod scrub;
mod stripes;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use wire::chunk::ChunkKey;
use wire::id::ChunkVersion;

use crate::cluster::Cluster;
use crate::config::Config;
use crate::disk::Disk;
use crate::metrics::Metrics;
use lost::{Cause, LostBlocks};
use scrub::Scrubber;

/// The state of repair and scrub. The settings have their meaning in [`Config`].
pub struct Repair {
    pub scrubber: Scrubber,
    lost: Mutex<LostBlocks>,
    fragmented: Mutex<defragment::Candidates>,
    defragment_after: Duration,
    scrub_period: Duration,
    scrub_bytes_per_second: u64,
    copy_bytes_per_second: u64,
    names_pause: Duration,
    names_period: Duration,
    disk: Arc<Disk>,
    cluster: Arc<Cluster>,
    metrics: Arc<Metrics>,
}

impl Repair {
    pub fn new(config: &Config, disk: Arc<Disk>, cluster: Arc<Cluster>, metrics: Arc<Metrics>) -> Repair {
        Repair {
            scrubber: Scrubber::default(),
            lost: Mutex::default(),
            fragmented: Mutex::default(),
            defragment_after: config.defragment_after,
            scrub_period: config.scrub_period,
            scrub_bytes_per_second: config.scrub_bytes_per_second,
            copy_bytes_per_second: config.copy_bytes_per_second,
            names_pause: config.names_pause,
            names_period: config.names_period,
            disk,
            cluster,
            metrics,
        }
    }

    /// The number of known blocks that no replica can read.
    pub fn lost_blocks(&self) -> u64 {
        self.lost.lock().count()
    }

    /// Records corrupt blocks that no replica could supply, and logs each once.
    pub fn note_lost(&self, key: ChunkKey, version: ChunkVersion, blocks: &[u32]) {
        let unknown = self.lost.lock().unknown(key, blocks);
        for block in &unknown {
            tracing::error!(brick = %self.cluster.id, chunk = %key, block,
                "a block is corrupt, and no reachable replica has a good copy: it is unreadable until one has, or \
                 until it is overwritten");
        }
        self.lost.lock().note(key, version, Cause::Checksum, unknown);
    }
}
