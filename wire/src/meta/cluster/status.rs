//! The state of the cluster, as `brickyard status` shows it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::id::{BrickId, ChainId, Ino, MapEpoch, SessionId};
use crate::job::JobStatus;
use crate::map::ClusterMap;
use crate::meta::volume::SnapshotStatus;
use crate::meta::{BrickReport, ClockSkew, DesiredState, ServerInfo, SessionClass, Timestamp};
use crate::net::Endpoint;
use crate::status::Status;
use crate::version::{Added, Since};

/// Everything that `brickyard status` shows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// The map.
    pub map: ClusterMap,
    /// The last report of each brick, by their numbers.
    pub bricks: Vec<(BrickId, BrickReport)>,
    /// Open sessions.
    pub sessions: Vec<SessionStatus>,
    /// The number of inodes.
    pub inodes: u64,
    /// The number of inodes without a link, which are still open or wait to be freed.
    pub orphans: u64,
    /// The number of files with a pending truncation or removal on some brick.
    pub pending_truncations: u64,
    /// The administrator's settings and orders for the bricks.
    pub desired: DesiredState,
    /// Bricks that send no heartbeats, and how long this leader has missed them, in milliseconds.
    pub down_ms: Vec<(BrickId, u64)>,
    /// Bricks that are kept out because they fail repeatedly, and the remaining time, in milliseconds.
    pub quarantined_ms: Vec<(BrickId, u64)>,
    /// Chains that lack a permanent replica and currently have no candidate for one.
    pub stuck: Vec<(ChainId, RepairObstacle)>,
    /// Pairs of live bricks that cannot reach each other, lower id first, and for how long, in milliseconds.
    pub partitioned_ms: Vec<([BrickId; 2], u64)>,
    /// Live bricks that neither the leader nor other bricks can reach, and for how long, in milliseconds.
    pub unreachable_ms: Vec<(BrickId, u64)>,
    /// Recently rejected registrations.
    pub rejected: Vec<RejectedBrick>,
    /// Dead bricks, each with a chain that would find no replacement if the brick were evicted now.
    pub irreplaceable: Vec<(BrickId, ChainId, RepairObstacle)>,
    /// Set while the namespace is rolled back. It serves nothing meanwhile.
    pub rollback: Option<Rollback>,
    /// Inclusive ranges of inode numbers that a state lost in a rollback may have assigned. The bricks keep their chunks
    /// of unknown inodes in these ranges.
    pub lost_inodes: Vec<(Ino, Ino)>,
    /// Bricks that the map lists as alive, but whose current incarnation has sent this leader no heartbeat yet. This
    /// happens just after a start or an election.
    pub awaiting_heartbeat: BTreeSet<BrickId>,
    /// The namespace servers, as the leader sees them.
    pub servers: Vec<ServerInfo>,
    /// The first error of this server's state store since the server started.
    pub damage: Option<String>,
    /// The machines whose clocks are off.
    pub skewed_clocks: Since<4, Vec<ClockSkew>>,
    /// The volumes, their snapshots, and the merges that deleted snapshots have left.
    pub snapshots: Since<4, SnapshotStatus>,
    /// The conversions and rebuilds.
    pub jobs: Since<4, JobStatus>,
    /// The space and the health of each pool. It is empty until the upgrade is finalized.
    pub pools: Since<4, Vec<super::PoolStatus>>,
    /// The evidence of lost file data.
    pub loss: Since<5, super::Loss>,
    /// The bricks whose disks are much slower than the others of their class.
    pub slow_disks: Since<5, Vec<SlowDisk>>,
    /// The dead bricks that have stopped cleanly or with their whole host. See [`DesiredState::restart_wait_ms`].
    pub restarting: Since<5, BTreeSet<BrickId>>,
    /// The pools whose largest chain fits on no other brick, so that a lost disk would not be repaired.
    pub too_full_to_repair: Since<5, Vec<crate::id::PoolId>>,
    /// The device on which each brick has run last.
    pub devices: Since<6, std::collections::BTreeMap<BrickId, super::Device>>,
    /// The valid credentials that expire within [`ClusterStatus::EXPIRY_NOTICE_S`].
    pub expiring: Since<6, Vec<crate::meta::CredentialInfo>>,
}

impl ClusterStatus {
    /// How long before its end a credential counts as expiring, in seconds.
    pub const EXPIRY_NOTICE_S: i64 = 90 * 86_400;

    /// A status that has only a map.
    pub fn of(map: ClusterMap) -> ClusterStatus {
        ClusterStatus {
            map,
            bricks: Vec::new(),
            sessions: Vec::new(),
            inodes: 0,
            orphans: 0,
            pending_truncations: 0,
            desired: DesiredState::new(0),
            down_ms: Vec::new(),
            quarantined_ms: Vec::new(),
            stuck: Vec::new(),
            partitioned_ms: Vec::new(),
            unreachable_ms: Vec::new(),
            rejected: Vec::new(),
            irreplaceable: Vec::new(),
            rollback: None,
            lost_inodes: Vec::new(),
            awaiting_heartbeat: BTreeSet::new(),
            servers: Vec::new(),
            damage: None,
            skewed_clocks: Since::default(),
            snapshots: Since::default(),
            jobs: Since::default(),
            pools: Since::default(),
            loss: Since::default(),
            slow_disks: Since::default(),
            restarting: Since::default(),
            too_full_to_repair: Since::default(),
            devices: Since::default(),
            expiring: Since::default(),
        }
    }
}

/// A brick whose disk is slow. New files avoid it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowDisk {
    /// The brick.
    pub brick: BrickId,
    /// See [`BrickReport::service_time_us`].
    pub service_time_us: u32,
    /// The median of that time among the other bricks of its disk class.
    pub usual_time_us: u32,
    /// Whether the leader has taken it out of its chains. It stays out until it is restarted, or a chain needs it.
    pub is_evicted: bool,
}

/// A session, for listings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionStatus {
    /// Its id.
    pub session: SessionId,
    /// The client's host name.
    pub host: String,
    /// The mount point on that host.
    pub mount: String,
    /// The time at which it was opened.
    pub since: Timestamp,
    /// Its class.
    pub class: SessionClass,
    /// The time since its last heartbeat, in milliseconds.
    pub heartbeat_age_ms: u64,
    /// Whether that heartbeat is recent enough for its class to keep its locks and leases.
    pub is_alive: bool,
    /// The credential that has opened it. It is unknown until the upgrade is finalized.
    pub credential: Since<6, Option<crate::id::NodeId>>,
}

/// A detected rollback: bricks have seen a newer state than the namespace has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollback {
    /// The epoch of the newest map that a brick has seen.
    pub newest: MapEpoch,
    /// The brick that has seen it.
    pub by: BrickId,
    /// Bricks that may have seen a newer map and have not reported yet.
    pub waits_for: BTreeSet<BrickId>,
    /// No brick has sent a part of the conversion log that the namespace needs.
    pub lacks_conversions: Since<4, bool>,
}

/// A process whose registration as a brick was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejectedBrick {
    /// The brick id that it claims.
    pub brick: BrickId,
    /// One of [`Status::Rival`], [`Status::OtherDisk`], [`Status::SetBack`], [`Status::OnlyDisk`] and
    /// [`Status::Unreached`].
    pub reason: Status,
    /// The name of its host.
    pub host: String,
    /// Its advertised address.
    pub endpoint: Endpoint,
    /// The time since its last attempt, in milliseconds.
    pub attempt_age_ms: u64,
}

/// Why a chain gets no new replica. The namespace keeps trying, so the obstacle clears as soon as its cause does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RepairObstacle {
    /// No replica serves the chain, so there is no source to copy from.
    Unserved,
    /// Every other brick is already a replica, is draining, or is lost.
    NoBrick,
    /// There are candidates, but none has enough free space.
    NoSpace {
        /// The most free space of any candidate, in bytes.
        free_bytes: u64,
        /// The space that the replica needs, in bytes.
        needed_bytes: u64,
    },
    /// The candidates with enough free space are down.
    BricksDown,
    /// A candidate with enough free space runs, but its host is in maintenance.
    Maintenance(Added<6, ()>),
}
