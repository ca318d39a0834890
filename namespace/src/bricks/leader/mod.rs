//! The leader's volatile state about bricks. Heartbeats rebuild it after an election.

pub mod heartbeats;
pub mod high_water;
pub mod partitions;
pub mod piggyback;
pub mod quiesce;
pub mod rejections;
pub mod rollback;
mod shared_disks;
pub mod slow_disks;
pub mod suspects;
pub mod throttle;

use std::collections::BTreeSet;

use parking_lot::Mutex;
use tokio::sync::{Notify, RwLock, mpsc, watch};
use tokio::time::Instant;
use wire::id::{BrickId, ChainEpoch, ChainId, Ino};

use crate::bricks::leader::heartbeats::Heartbeats;
use crate::bricks::leader::high_water::ReportedMarks;
use crate::bricks::leader::partitions::Partitions;
use crate::bricks::leader::piggyback::PiggybackQueue;
use crate::bricks::leader::rejections::Rejections;
use crate::bricks::leader::rollback::SeenMaps;
use crate::bricks::leader::slow_disks::SlowDisks;
use crate::bricks::leader::suspects::Suspects;
use crate::command::effects::Effects;
use crate::config::Config;

/// The tables and signals that the requests and loops of [`crate::bricks`] share.
pub struct State {
    /// The last heartbeat and the deadline of each brick.
    pub(super) heartbeats: Mutex<Heartbeats>,
    /// Counts heartbeats, registrations and new maps. A request that waits for a brick checks again at each increment.
    pub(super) heartbeat_events: watch::Sender<u64>,
    /// The pairs of live bricks that cannot reach each other.
    pub(super) partitions: Mutex<Partitions>,
    /// The live bricks that were reported unreachable.
    pub(super) suspects: Mutex<Suspects>,
    /// The bricks whose disks are slow.
    pub(super) slow_disks: Mutex<SlowDisks>,
    /// The rebalance that the administrator has stopped, unless one was started since.
    pub(super) stopped_rebalance: Mutex<Option<StoppedRebalance>>,
    /// Wakes the loop that probes suspects.
    pub(super) new_suspect: Notify,
    /// The requests that travel in heartbeat replies.
    pub(super) piggyback: Mutex<PiggybackQueue>,
    /// Recently rejected registrations, for the status.
    pub(super) rejections: Mutex<Rejections>,
    /// The maps that bricks have seen, which reveal a rollback of the namespace.
    pub(super) seen_maps: Mutex<SeenMaps>,
    /// The high-water marks that bricks have reported.
    pub(super) high_water: Mutex<ReportedMarks>,
    /// Wakes the planner when a leaving replica reports the newest map.
    pub(super) replica_informed: Notify,
    /// The files with pending truncations, for [`crate::reclaim`].
    pub(super) truncation_queue: mpsc::Sender<Ino>,
    /// Counts acknowledged truncations and new maps. A request that waits for a truncation checks again at each increment.
    pub(super) truncation_progress: watch::Sender<u64>,
    /// Held for writing while the leader records no new truncations, so that bricks can enter chains.
    pub(super) quiesce: RwLock<()>,
    /// The bricks that only their pending truncations keep out of a chain, as of the last plan.
    pub(super) blocked_bricks: watch::Sender<BTreeSet<BrickId>>,
    /// The last request for a worker: its time, and its brick.
    pub(super) last_worker_started: Mutex<Option<(Instant, BrickId)>>,
}

impl State {
    /// The state before the first heartbeat.
    pub fn new(config: &Config, truncation_queue: mpsc::Sender<Ino>) -> Self {
        Self {
            heartbeats: Mutex::new(Heartbeats::new(config.brick_dead_after, config.brick_grace)),
            heartbeat_events: watch::Sender::new(0),
            partitions: Mutex::default(),
            suspects: Mutex::default(),
            slow_disks: Mutex::default(),
            stopped_rebalance: Mutex::default(),
            new_suspect: Notify::new(),
            piggyback: Mutex::default(),
            rejections: Mutex::default(),
            seen_maps: Mutex::default(),
            high_water: Mutex::default(),
            replica_informed: Notify::new(),
            truncation_queue,
            truncation_progress: watch::Sender::new(0),
            quiesce: RwLock::default(),
            blocked_bricks: watch::Sender::default(),
            last_worker_started: Mutex::default(),
        }
    }

    /// Applies the effects of a batch. The caller has published its map.
    pub fn observe(&self, effects: &Effects) {
        if effects.map.is_some() {
            self.truncation_progress.send_modify(|n| *n += 1);
            self.heartbeat_events.send_modify(|n| *n += 1);
        }
        if effects.truncation_progress {
            self.truncation_progress.send_modify(|n| *n += 1);
        }
        for ino in &effects.truncations {
            // A full queue loses nothing, because the sweep reads the records.
            if self.truncation_queue.try_send(*ino).is_err() {
                break;
            }
        }
        for (chain, brick) in &effects.lost_chains {
            tracing::error!(
                %chain, %brick,
                "a brick's disk was replaced or removed while it had the only complete copy of this chain; data \
                 that only this disk had is lost"
            );
        }
    }

    pub(super) fn reset(&self, config: &Config, first_number: u64) {
        *self.partitions.lock() = Partitions::default();
        *self.suspects.lock() = Suspects::default();
        *self.slow_disks.lock() = SlowDisks::default();
        *self.piggyback.lock() = PiggybackQueue::after(first_number);
        *self.rejections.lock() = Rejections::default();
        // Another leader may have admitted a disk below the mark that it reported in this server's previous term.
        *self.high_water.lock() = ReportedMarks::default();
        *self.heartbeats.lock() = Heartbeats::new(config.brick_dead_after, config.brick_grace);
    }
}

/// What the leader remembers of `rebalance --stop`.
#[derive(Debug)]
pub(super) struct StoppedRebalance {
    pub at: Instant,
    /// The chains that had a syncing replica then.
    pub moves: BTreeSet<(ChainId, ChainEpoch)>,
}
