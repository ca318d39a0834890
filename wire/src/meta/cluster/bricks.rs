//! What bricks report to the namespace, and what the administrator orders for them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::fingerprint::MapFingerprint;
use crate::id::{BootId, BrickId, ChainId, MapEpoch, NodeId, StoreId};
use crate::net::Endpoint;
use crate::version::{Added, Since};

/// The identity and address with which a brick registers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrickRegistration {
    /// The brick.
    pub brick: BrickId,
    /// The id of the store in its directory.
    pub store: StoreId,
    /// Its current incarnation.
    pub boot: BootId,
    /// The node that serves it.
    pub node: NodeId,
    /// The name of its host.
    pub host: String,
    /// Its address.
    pub endpoint: Endpoint,
}

/// The state that a brick reports in each heartbeat.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct BrickReport {
    /// Its capacity, in bytes.
    pub total_bytes: u64,
    /// Its free space, in bytes.
    pub free_bytes: u64,
    /// The size of its disk, or of its share of a shared disk, or 0 if unknown. Other programs may use part of it.
    pub disk_bytes: u64,
    /// How long its disk has had a request outstanding without completing any, in milliseconds.
    pub disk_stall_ms: u32,
    /// The number of its chunks.
    pub chunks: u64,
    /// Corrupt blocks found since it started.
    pub corrupt_blocks: u64,
    /// Blocks repaired from another replica since it started.
    pub repaired_blocks: u64,
    /// Corrupt blocks that no replica could repair.
    pub lost_blocks: u64,
    /// Why it has stopped serving, for the administrator: its disk has failed or is full.
    pub failed: Option<String>,
    /// It stops serving this long after it sent its last acknowledged heartbeat, in milliseconds, or 0 if unspecified.
    /// The namespace checks the value, see [`crate::timing`].
    pub fence_after_ms: u32,
    /// Bytes in the resyncs that it runs as head, including those finished since it began. 0 while it runs none.
    pub sync_total_bytes: u64,
    /// How many of those bytes it has compared, and sent if they differed.
    pub sync_done_bytes: u64,
    /// How long those resyncs have run, in milliseconds.
    pub sync_ms: u64,
    /// Bytes that the current scrub round has read.
    pub scrub_done_bytes: u64,
    /// Bytes that the round will read in total. 0 while no round is running.
    pub scrub_total_bytes: u64,
    /// Scrub rounds completed since it started.
    pub scrub_rounds: u64,
    /// The number of its last durable journal record, or 0 if it keeps no count. It never decreases.
    pub records: u64,
    /// The mean time in which its disk has recently served one request, in microseconds, or 0 if it is unknown. The time
    /// in a queue does not count.
    pub service_time_us: Since<5, u32>,
    /// The age of the current scrub round in seconds, if that is over twice its period. Otherwise 0.
    pub late_scrub_s: Since<5, u64>,
    /// The share of its filesystem that the byte counts assume.
    pub share: Since<5, DiskShare>,
    /// How busy its disk is.
    pub activity: Since<5, crate::meta::load::DiskActivity>,
}

/// How a brick's process has divided a filesystem among its own bricks. Only the namespace knows the bricks of other
/// processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DiskShare {
    /// Identifies the filesystem among those of all machines, until its machine restarts. 0 if it is unknown.
    pub filesystem: u64,
    /// The number of bricks that the process has on it.
    pub bricks: u64,
    /// The part of [`BrickReport::free_bytes`] that the brick has yet to take from the filesystem.
    pub growable_bytes: u64,
}

impl BrickReport {
    /// See [`is_full`].
    pub fn is_full(&self) -> bool {
        is_full(self.total_bytes.max(self.disk_bytes), self.free_bytes)
    }

    /// Whether new files avoid the brick, or would not return to it. See [`has_space`].
    pub fn is_low_on_space(&self) -> bool {
        !has_space(self.total_bytes.max(self.disk_bytes), self.free_bytes, MIN_FREE_BYTES, false)
    }
}

/// A brick is full if less than one part in this many of its disk is free.
const FULL_PART: u64 = 100;
/// A brick is also full if it has fewer free bytes than this.
const FULL_BYTES: u64 = 16 << 20;

/// A brick closes when less than its size divided by this is free. It reopens with that much more.
const CLOSE_DIVISOR: u64 = 32;
/// A brick also closes below this many free bytes, which a fast link fills in a second or two.
pub const MIN_FREE_BYTES: u64 = 2 << 30;
/// Caps [`MIN_FREE_BYTES`] at the brick's size divided by this.
const MIN_FREE_DIVISOR: u64 = 4;

/// Whether a disk has space for new files, if `min_free_bytes` are to stay free. `is_open` means that it takes new files now.
pub fn has_space(total_bytes: u64, free_bytes: u64, min_free_bytes: u64, is_open: bool) -> bool {
    let closes_below = (total_bytes / CLOSE_DIVISOR).max(min_free_bytes.min(total_bytes / MIN_FREE_DIVISOR));
    free_bytes >= closes_below + if is_open { 0 } else { total_bytes / CLOSE_DIVISOR }
}

/// Whether a disk is nearly out of space. A new replica on it waits for free space. A disk of unknown size is not full.
pub fn is_full(total_bytes: u64, free_bytes: u64) -> bool {
    total_bytes > 0 && free_bytes < (total_bytes / FULL_PART).max(FULL_BYTES)
}

/// A brick that has not started yet. It gets its id before its directory is created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewBrick {
    /// The id of its store. Adding the same store again returns the same brick id. It is all zeros if the directory
    /// does not exist yet, and every request then adds a brick.
    pub store: StoreId,
    /// The node that will serve it.
    pub node: NodeId,
    /// The name of its host.
    pub host: String,
    /// Its address.
    pub endpoint: Endpoint,
}

/// The disk of a brick, as a person finds it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    /// Its path on its host, such as `/dev/sdb`.
    pub path: String,
    /// Its serial number, if it reports one.
    pub serial: Option<String>,
    /// The brick's directory on it, unless that is too long.
    pub dir: Option<String>,
}

impl Device {
    /// The most bytes of each text.
    pub const MAX_BYTES: usize = 128;
}

/// Identifies the newest map that a brick has seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenMap {
    /// Its epoch.
    pub epoch: MapEpoch,
    /// Its fingerprint, which distinguishes it from another map with the same epoch.
    pub fingerprint: MapFingerprint,
}

/// The administrator's settings and orders for the bricks, which the map does not hold.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredState {
    /// How many bricks of a new cluster must register before the namespace forms chains. 0 means one for each replica,
    /// on different hosts.
    pub initial_bricks: u32,
    /// The id of the next brick. Ids are never reused.
    pub next_brick: u32,
    /// The bricks to drain.
    pub draining: BTreeSet<BrickId>,
    /// Whether the namespace moves replicas until each brick has its share.
    pub rebalancing: bool,
    /// How long a brick may be dead before its chains get other replicas, in milliseconds.
    pub repair_after_ms: u64,
    /// The most new replicas that one brick helps to fill at a time. Resyncs of chains that it was in do not count.
    pub syncs_per_brick: u32,
    /// The draining bricks whose data may move to places where it survives the loss of fewer hosts.
    pub forced: Since<5, BTreeSet<BrickId>>,
    /// The hosts in maintenance. Their bricks are not replaced while they are down, and get no new replicas.
    pub maintenance: Since<5, BTreeSet<String>>,
    /// Whether only the administrator starts a rebalance.
    pub manual_rebalancing: Since<5, bool>,
    /// See [`DesiredState::restart_wait_ms`].
    pub restart_after_ms: Since<5, Option<u64>>,
    /// The findings that the administrator has accepted, by their ids or kinds. The namespace only stores them.
    pub accepted: Since<6, BTreeSet<String>>,
    /// Whether the default pool gets its second copy as soon as a second disk exists. A choice of copies ends that.
    pub awaits_second_disk: Since<6, bool>,
}

/// The default of [`DesiredState::repair_after_ms`].
const REPAIR_AFTER_MS: u64 = 5 * 60_000;
/// The default of [`DesiredState::restart_wait_ms`].
const RESTART_WAIT_MS: u64 = 30 * 60_000;

impl DesiredState {
    /// The most entries of [`DesiredState::accepted`].
    pub const MAX_ACCEPTED: usize = 1000;
    /// The most bytes of each.
    pub const MAX_FINDING_BYTES: usize = 256;

    /// The defaults: repair after 5 minutes, and two new replicas at a time for each brick.
    pub fn new(birth_bricks: u32) -> Self {
        Self {
            initial_bricks: birth_bricks,
            next_brick: 0,
            draining: BTreeSet::new(),
            rebalancing: false,
            repair_after_ms: REPAIR_AFTER_MS,
            syncs_per_brick: 2,
            forced: Since::default(),
            maintenance: Since::default(),
            manual_rebalancing: Since::default(),
            restart_after_ms: Since::default(),
            accepted: Since::default(),
            awaits_second_disk: Since::default(),
        }
    }

    /// How long a brick that is expected back may be dead before its chains get other replicas, in milliseconds. An
    /// administrator who has changed only [`DesiredState::repair_after_ms`] has set both times.
    pub fn restart_wait_ms(&self) -> u64 {
        let implied =
            if self.repair_after_ms == REPAIR_AFTER_MS { RESTART_WAIT_MS } else { self.repair_after_ms };
        self.restart_after_ms.unwrap_or(implied)
    }
}

/// New settings. `None` leaves a setting unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SettingsChange {
    /// See [`DesiredState::repair_after_ms`].
    pub repair_after_ms: Option<u64>,
    /// See [`DesiredState::syncs_per_brick`]. The range is 1 to 64.
    pub syncs_per_brick: Option<u32>,
    /// See [`DesiredState::manual_rebalancing`].
    pub manual_rebalancing: Since<5, Option<bool>>,
    /// See [`DesiredState::restart_wait_ms`].
    pub restart_after_ms: Since<5, Option<u64>>,
}

/// An administrator's order for a whole host or for the whole cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    /// Starts or cancels the drains of all bricks of a host. It drains all of them or none.
    DrainHost {
        /// The host.
        host: String,
        /// `true` starts the drains, and `false` cancels them.
        drain: bool,
        /// Accepts that the data then survives the loss of fewer hosts.
        force: bool,
    },
    /// Begins or ends the [maintenance](DesiredState::maintenance) of a host.
    Maintenance {
        /// The host.
        host: String,
        /// `true` begins the maintenance, and `false` ends it.
        on: bool,
    },
    /// Pauses, limits or resumes background work.
    Background(crate::rate_limit::BackgroundRate),
    /// Sets the I/O limit of a job or a user. A limit without rates removes it.
    LimitIo(crate::io_limit::IoLimit),
    /// Adds a finding to [`DesiredState::accepted`].
    Accept(Added<6, String>),
    /// Removes one.
    EndAcceptance(Added<6, String>),
    /// Sets [`DesiredState::awaits_second_disk`], if the default pool has one copy.
    AwaitSecondDisk(Added<6, ()>),
}

/// Why the namespace rejected a command about a brick. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BrickRejection {
    /// No brick has this id.
    Unknown,
    /// The brick is a replica of these chains.
    HoldsChains(Vec<ChainId>),
    /// The brick is alive. Only a dead brick can be removed by force.
    Alive,
    /// The brick is the only complete replica of these chains. Removing it would lose their data.
    OnlyCopy(Vec<ChainId>),
    /// Fewer bricks would remain than a chain has replicas.
    TooFewBricks {
        /// The number of bricks that would remain.
        remaining: u32,
        /// The replication factor.
        replicas: u8,
    },
    /// The brick is alive, and has yet to hand off this many chunks of chains that it has left. `None` if it has not
    /// reported the number yet.
    HandoffPending(Option<u64>),
    /// The remaining bricks could not hold a pool.
    Pool(crate::version::Added<4, super::PoolRejection>),
}

/// Why the namespace did not adopt the bricks' newest map. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AdoptRejection {
    /// No brick has reported a newer map than the namespace has.
    NotRolledBack,
    /// These bricks may have seen a newer map.
    WaitsFor(BTreeSet<BrickId>),
    /// No brick has sent a part of the conversion log that the namespace needs.
    LacksConversions(crate::version::Added<4, ()>),
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The threshold is a fraction of a large disk, and a number of bytes on a small one.
    #[test]
    fn disk_is_full_below_either_threshold() {
        let gib = 1 << 30;
        assert!(!is_full(100 * gib, gib) && is_full(100 * gib, gib - 1));
        assert!(!is_full(gib, FULL_BYTES) && is_full(gib, FULL_BYTES - 1));
        assert!(!BrickReport::default().is_full(), "a disk of unknown size is not full");
        assert!(BrickReport { total_bytes: 1, ..BrickReport::default() }.is_full());
    }
}
