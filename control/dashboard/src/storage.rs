//! The state of the filesystem's servers, as plain data.

use crate::finding::{Finding, Kind};

/// What the namespace reports, or what its servers say while they have no leader.
#[derive(Debug, Clone, Default)]
pub struct Storage {
    /// The namespace servers.
    pub servers: Vec<Server>,
    /// `None` if no leader has answered. During an `outage` it may be old.
    pub data: Option<Data>,
    /// Why there is no `data`, or why the namespace serves no files.
    pub outage: Option<String>,
}

/// A namespace server.
#[derive(Debug, Clone, Default)]
pub struct Server {
    /// Where it listens.
    pub address: String,
    /// One word, such as `leader` or `down`.
    pub state: &'static str,
    /// Whether it answers and has nearly all of the log.
    pub is_well: bool,
    /// The last log entry that it has.
    pub log: Option<u64>,
}

/// Bricks and chains.
#[derive(Debug, Clone, Default)]
pub struct Data {
    /// The summary of `brickyard status`.
    pub summary: String,
    /// Why file data counts as lost, and what to do.
    pub loss: Option<String>,
    /// How many chains are degraded only because all their replicas share a machine.
    pub chains_on_one_machine: usize,
    /// The replicas that a chain of the default pool should have.
    pub replicas: usize,
    /// By their numbers.
    pub bricks: Vec<Brick>,
    /// By their numbers.
    pub chains: Vec<Chain>,
    /// Files and directories.
    pub inodes: u64,
    /// Client sessions.
    pub mounts: usize,
    /// The machines whose clocks are off, each with the message of `brickyard status`.
    pub skewed_clocks: Vec<(String, String)>,
    /// Volumes, snapshots and mirrors.
    pub snapshots: Snapshots,
    /// The default pool first.
    pub pools: Vec<Pool>,
    /// Conversions and rebuilds.
    pub jobs: Jobs,
    /// The problems of disks and of their upkeep.
    pub disk_findings: Vec<Finding>,
}

/// A pool.
#[derive(Debug, Clone, Default)]
pub struct Pool {
    /// Its name.
    pub name: String,
    /// Such as `2 copies` or `4+2`.
    pub redundancy: String,
    /// Its disk class, or `any`.
    pub disks: String,
    /// Its capacity, in bytes of files.
    pub total_bytes: u64,
    /// The part of its capacity that is free.
    pub free_bytes: u64,
    /// The further failures that all its data survives. `None` while some of it is unavailable.
    pub survives: Option<Failures>,
    /// Whether it lacks a replica or a fragment.
    pub is_degraded: bool,
}

/// A number of simultaneous failures, whichever disks or machines they hit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Failures {
    /// Failed disks.
    pub disks: usize,
    /// Failed machines instead.
    pub hosts: usize,
}

/// The work that mounts do for the pools.
#[derive(Debug, Clone, Default)]
pub struct Jobs {
    /// The conversions that wait or run.
    pub conversions: u64,
    /// The rebuilds that wait or run.
    pub rebuilds: u64,
    /// What keeps them from ending.
    pub problems: Vec<Problem>,
}

/// Volumes, snapshots and mirrors.
#[derive(Debug, Clone, Default)]
pub struct Snapshots {
    /// The number of volumes.
    pub volumes: u64,
    /// The number of snapshots.
    pub snapshots: u64,
    /// The deleted snapshots that are still being freed.
    pub deleting: u64,
    /// The merges of layers that wait or run.
    pub merges: u64,
    /// What is late.
    pub problems: Vec<Problem>,
}

/// Work in the background is late, or cannot go on.
#[derive(Debug, Clone)]
pub struct Problem {
    /// Which work.
    pub kind: Kind,
    /// Empty, or a volume's path, and for a mirror a colon and its name.
    pub subject: String,
    /// The message of `brickyard status`.
    pub message: String,
}

impl Snapshots {
    /// The number of problems of one kind.
    #[must_use]
    pub fn count(&self, kind: Kind) -> u64 {
        self.problems.iter().filter(|problem| problem.kind == kind).count() as u64
    }
}

/// A brick.
#[derive(Debug, Clone, Default)]
pub struct Brick {
    /// Its number.
    pub id: u32,
    /// Its machine.
    pub host: String,
    /// As `brickyard status` shows it.
    pub state: &'static str,
    /// Whether it is dead, has failed or cannot be reached, unless it has been drained.
    pub is_down: bool,
    /// Whether it has too little free space to count on a write.
    pub is_full: bool,
    /// Its capacity.
    pub total_bytes: u64,
    /// Its share of its disk, including what other programs have filled.
    pub disk_bytes: u64,
    /// The part of its capacity that is free.
    pub free_bytes: u64,
    /// Blocks that have failed their checksum since its start.
    pub corrupt_blocks: u64,
    /// Those of them that no replica could repair.
    pub lost_blocks: u64,
    /// The bytes done and the bytes in all, while it resyncs other replicas.
    pub resync: Option<(u64, u64)>,
    /// The note of `brickyard status`.
    pub note: String,
}

/// A chain.
#[derive(Debug, Clone, Default)]
pub struct Chain {
    /// Its number.
    pub id: u32,
    /// The name of its pool. It is empty for the default pool.
    pub pool: String,
    /// Whether its data is available and has its redundancy.
    pub health: Health,
    /// The number and the state of each replica.
    pub replicas: Vec<(u32, &'static str)>,
}

/// The condition of the whole filesystem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Condition {
    /// All data has its redundancy, and none is known to be lost.
    Healthy,
    /// The namespace has not heard from enough bricks yet.
    Waiting,
    /// All data can be read, but some part lacks redundancy.
    Degraded,
    /// Some file data is lost, or may be.
    Lost,
    /// Some data cannot be read until bricks return.
    Unavailable,
    /// The namespace cannot read all of its own state.
    Damaged,
    /// The namespace was rolled back, and serves nothing yet.
    Behind,
}

impl Condition {
    /// The word that programs read.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The condition of a chain, from the worst to the best.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// Its data can be neither read nor decoded.
    Unavailable,
    /// It lacks a replica or some fragments, or all its replicas share a machine.
    Degraded,
    /// All its replicas serve and can be reached.
    #[default]
    Whole,
}

impl Data {
    /// The free bytes and the capacity of the bricks that are up, divided by the replicas.
    #[must_use]
    pub fn space(&self) -> (u64, u64) {
        let sum = |bytes: fn(&Brick) -> u64| {
            self.bricks.iter().filter(|brick| !brick.is_down).map(bytes).sum::<u64>()
                / self.replicas.max(1) as u64
        };
        (sum(|brick| brick.free_bytes), sum(|brick| brick.total_bytes))
    }

    /// The number of chains in a worse condition than `least`.
    #[must_use]
    pub fn chains_below(&self, least: Health) -> usize {
        self.chains.iter().filter(|chain| chain.health < least).count()
    }

    /// Whether an administrator has created a pool. Otherwise the bricks and chains say all about the default pool.
    #[must_use]
    pub fn has_pools(&self) -> bool {
        self.pools.len() > 1
    }
}
