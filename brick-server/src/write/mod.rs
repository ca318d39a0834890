//! The write path: writes, hole punches, clones and merges, at the [`head`] and at the other [`replica`]s.
//!
//! A brick does not tell a replayed write from a new one. The client's write lease makes a blind replay safe.

mod apply;
pub mod cancel;
mod clone;
mod forward;
pub mod head;
mod inherit;
mod payloads;
pub mod pipeline;
pub mod replica;
pub mod replies;

use std::sync::Arc;

use crate::cluster::Cluster;
use crate::disk::Disk;
use crate::metrics::Metrics;
use crate::read::Reads;
use crate::repair::Repair;
use crate::resync::{Needs, Resync};
use parking_lot::Mutex;
use payloads::Payloads;
use pipeline::Pipeline;
use replies::Replies;

/// The state of the write path.
pub struct Writes {
    replies: Arc<Mutex<Replies>>,
    pipeline: Pipeline,
    payloads: Mutex<Payloads>,
    cut_through_bytes: usize,
    disk: Arc<Disk>,
    cluster: Arc<Cluster>,
    repair: Arc<Repair>,
    reads: Arc<Reads>,
    resync: Arc<Resync>,
    metrics: Arc<Metrics>,
}

impl Writes {
    /// `resync` must clear a chunk from `replies` when it replaces that chunk.
    pub fn new(
        needs: Needs,
        resync: Arc<Resync>,
        replies: Arc<Mutex<Replies>>,
        cut_through_bytes: usize,
    ) -> Writes {
        let Needs { disk, cluster, repair, reads, metrics } = needs;
        let (pipeline, payloads) = Default::default();
        Writes {
            replies,
            pipeline,
            payloads,
            cut_through_bytes,
            disk,
            cluster,
            repair,
            reads,
            resync,
            metrics,
        }
    }
}
