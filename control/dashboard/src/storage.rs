//! The state of the filesystem's servers, as plain data.

use crate::finding::Kind;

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
    /// The replicas that a chain should have.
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

/// A schedule, a mirror or the freeing of space is late.
#[derive(Debug, Clone)]
pub struct Problem {
    /// Which of them.
    pub kind: Kind,
    /// The volume's path, and for a mirror a colon and its name.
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
    /// The replicas that serve and can be reached.
    pub serving: usize,
    /// The number and the state of each replica.
    pub replicas: Vec<(u32, &'static str)>,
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

    /// The chains with fewer serving replicas than `least`.
    #[must_use]
    pub fn chains_below(&self, least: usize) -> usize {
        self.chains.iter().filter(|chain| chain.serving < least).count()
    }
}
