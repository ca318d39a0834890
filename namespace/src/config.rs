//! The settings and limits of the namespace.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use wire::meta::SessionClass;
use wire::net::{Authority, Endpoint};
use wire::timing::BrickTiming;

use crate::disk::{Disk, RealDisk};

/// The longest time for which the leader quiesces truncations.
pub const MAX_QUIESCE: Duration = Duration::from_secs(1);

/// The pause after a quiesce is this many times its duration.
pub const QUIESCE_PAUSE_FACTOR: u32 = 10;

/// A brick that waits for a quiesce gets one within this time.
pub const QUIESCED_WITHIN: Duration = MAX_QUIESCE.saturating_mul(QUIESCE_PAUSE_FACTOR + 3);

/// The size of RocksDB's memtable, in bytes.
pub const WRITE_BUFFER_BYTES: usize = 8 << 20;
/// The default of [`Config::cache_bytes`].
pub const BLOCK_CACHE_BYTES: usize = 32 << 20;
/// The most commands that are queued for the log. Further callers block.
pub const QUEUE_COMMANDS: usize = 4096;
/// The most commands in one batch.
pub const BATCH_COMMANDS: usize = 1024;
/// The most commands of sessions that are in the log and not yet applied. The leader's own commands pass the others.
pub const SESSION_COMMANDS: usize = 2 * BATCH_COMMANDS;
/// A session's command that has waited this long for its turn is rejected, and the client retries.
pub const OVERLOADED_AFTER: Duration = Duration::from_secs(2);
/// The most entries that the log keeps for a follower. Each takes about 100 bytes of memory.
pub const MAX_LOG_ENTRIES: u64 = 10_000_000;
/// The most replies that are stored for one session. A session that has not acknowledged them gets `Busy`.
pub const REPLIES_PER_SESSION: usize = 8192;
/// The same limit for the requests that release write leases and delegations.
pub const REPLIES_WITH_RELEASES: usize = 8 * REPLIES_PER_SESSION;
/// The most inodes that one command frees.
pub const RECLAIM_INODES: usize = 256;
/// The most truncations that one command acknowledges.
pub const TRUNCATION_ACKS: usize = 512;
/// The most truncations in flight on one brick.
pub const TRUNCATIONS_PER_BRICK: usize = 64;
/// The most files that are truncated at a time, not counting deleted ones.
pub const TRUNCATING_FILES: usize = 64;
/// The most batches of missed truncations that are in flight besides those files.
pub const TRUNCATION_BATCHES: usize = 2;
/// A request that waits for a truncation queues the file again at this interval.
pub const REQUEUE_TRUNCATION_EVERY: Duration = Duration::from_millis(250);
/// The most files in the truncation queue. A scan of the records finds the rest.
pub const TRUNCATION_QUEUE: usize = 65536;
/// The page size of a brick's listing during garbage collection.
pub const COLLECT_PAGE: u32 = 1024;
/// The most garbage chunks in one command.
pub const COLLECT_CHUNKS: usize = 256;
/// The most problems that a check reports.
pub const CHECK_PROBLEMS: usize = 1000;
/// The most inconsistencies of one phase that are repaired after one scan.
pub const CHECK_INCONSISTENCIES: usize = 4096;
/// The inodes that a check has in memory at a time.
pub const CHECK_PAGE: usize = 4096;
/// The most entries in one page of the whole change journal.
pub const JOURNAL_PAGE: usize = 1024;
/// The most repairs in flight.
pub const REPAIRS_AT_ONCE: usize = 64;
/// The most files in one page of a check.
pub const CHECK_FILES: u32 = 2048;
/// The most bytes of paths in one reply. The first path may exceed it.
pub const PATHS_BYTES: usize = 256 << 10;
/// The longest wait for a lock in one request, in milliseconds.
pub const LOCK_WAIT_MS: u32 = 30_000;
/// The default limit on the entries of the change journal. They take about 100 MiB.
pub const JOURNAL_ENTRIES: u64 = 1 << 20;
/// The highest limit that the administrator may set. It keeps the indexes far from overflowing.
pub const MAX_JOURNAL_ENTRIES: u64 = 1 << 32;
/// The default limit on the age of the change journal's entries, in seconds.
pub const JOURNAL_AGE_S: u64 = 30 * 86_400;
/// The most entries of the change journal in one reply to a watch.
pub const WATCH_ENTRIES: u32 = 256;
/// The longest wait for a change event in one request, in milliseconds.
pub const WATCH_WAIT_MS: u32 = 30_000;
/// The most watch requests that a change wakes. Further requests poll.
pub const WATCHES: usize = 65_536;
/// The polling interval of requests beyond [`WATCHES`], in milliseconds.
pub const WATCH_POLL_MS: u64 = 250;
/// The most directories with a trash rule.
pub const TRASHES: usize = 4096;
/// The most directory levels between a file and its trash rule. A deeper file is deleted and not moved to the trash.
pub const TRASH_DEPTH: usize = 4096;
/// The most entries that one command removes from the trash.
pub const DISCARD_NAMES: usize = 256;
/// The most history records that one command prunes, and the most layers that one command compacts.
pub const PRUNE_RECORDS: usize = 256;
/// The hard links that one command examines for a new volume. It also completes the last inode.
pub const VOLUME_CHECK_LINKS: usize = 4096;
/// The most snapshots that a user other than root has in a volume of another.
pub const SNAPSHOTS_PER_GUEST: usize = 32;
/// Such users leave this many of a volume's snapshots to root and to the owner.
pub const RESERVED_SNAPSHOTS: usize = 16;
/// The age in seconds at which the leader deletes a snapshot named `job-*`.
pub const JOB_SNAPSHOT_AGE_S: i64 = 30 * 86_400;
/// The directory in the root through which the cluster's daemons coordinate. It is no volume, because a snapshot's pause
/// would stall them.
pub const CLUSTER_DIR: &[u8] = b".cluster";
/// The most history records that one page of a diff examines.
pub const DIFF_RECORDS: usize = 512;
/// A file with this many layers is not cloned, because each layer slows its reads.
pub const CLONE_LAYERS: usize = 128;
/// A volume takes no snapshot while one of its files has this many layers. The rest is a reserve for merges.
pub const DEEP_LAYERS: usize = wire::layer::MAX_LAYERS - 64;
/// The most merges that one worker has at a time.
pub const MERGES_PER_WORKER: usize = 16;
/// The most merges that all workers have at a time.
pub const RUNNING_MERGES: usize = 128;
/// The most conversions that one worker has at a time.
pub const CONVERSIONS_PER_WORKER: usize = 4;
/// The most conversions of one urgency that wait for a worker. A scan pauses while that many do.
pub const WAITING_CONVERSIONS: usize = 64;
/// The most directory entries in one page of a scan for misplaced files.
pub const SCAN_ENTRIES: usize = 1024;
/// The most files that one command of such a scan changes.
pub const SCAN_STEPS: usize = 256;
/// The most conversions in one segment of the conversion log.
pub const SEGMENT_CONVERSIONS: usize = 1024;
/// The most join tokens that exist at a time.
pub const TOKENS: usize = 10_000;
/// The longest lifetime of a join token, in seconds.
pub const MAX_TOKEN_TTL_S: u32 = 366 * 86_400;
/// The most uses of one join token.
pub const MAX_TOKEN_USES: u32 = 100_000;
/// How long the record of an expired join token is retained, in seconds.
pub const TOKEN_RETENTION_S: i64 = 86_400;
/// The longest wait for a newer map in one request, in milliseconds.
pub const MAP_WAIT_MS: u32 = 30_000;

/// The settings of one namespace server.
#[derive(Debug, Clone)]
pub struct Config {
    /// The data directory.
    pub dir: PathBuf,
    /// The address to listen at.
    pub listen: Endpoint,
    /// The number of replicas in each chain of a new cluster, from 1 to 3. Default 2.
    pub replicas: u8,
    /// The number of bricks that must register before a new cluster builds its chains. The default of 0 means one
    /// brick for each replica, on different machines.
    pub initial_bricks: u32,
    /// Whether the server raises the cluster version to its own when it starts. It suits a cluster in one process.
    pub finalizes_at_start: bool,
    /// The size of the database's block cache. Default 32 MiB.
    pub cache_bytes: usize,
    /// A session that is not renewed for this long is evicted when another one needs what it holds. Default 12 s.
    pub session_ttl: Duration,
    /// The interval at which clients are asked to renew their sessions. Default 3 s.
    pub session_renew: Duration,
    /// [`Config::session_ttl`] for sessions of class `ha`. Default 5 s.
    pub ha_session_ttl: Duration,
    /// [`Config::session_renew`] for sessions of class `ha`. Default 1 s.
    pub ha_session_renew: Duration,
    /// A session that is not renewed for this long is evicted even if it blocks no other. Default 24 h.
    pub session_retention: Duration,
    /// The time in which a mount must flush the writes under a broken lock and release the lock. Its session is
    /// evicted afterwards. Default 3 s.
    pub recall_grace: Duration,
    /// A brick without a heartbeat for this long is dead. A brick must stop serving sooner by itself, and the leader
    /// rejects the heartbeats of one that would not. The default is [`BrickTiming`]'s, 2.5 s.
    pub brick_dead_after: Duration,
    /// The timeout of the probe that connects to a brick after its heartbeat connection has closed. Default 200 ms.
    pub probe_timeout: Duration,
    /// The interval at which the leader probes a brick that others report as unreachable. Default 500 ms.
    pub probe_suspects_every: Duration,
    /// The interval at which the planner checks whether replicas must move. Default 500 ms.
    pub plan_every: Duration,
    /// The leader rebalances uneven bricks after the set of live bricks has not changed for this long. Default 1 min.
    pub rebalance_after: Duration,
    /// A disk is reported after it has been slow for this long. It is evicted after twelve times as long. Default 30 s.
    pub slow_after: Duration,
    /// The time in which bricks must send their first heartbeat to a new leader. Default 5 s.
    pub brick_grace: Duration,
    /// The interval at which the deadlines of bricks and sessions are checked. Default 100 ms.
    pub tick: Duration,
    /// A tick that is this late means that the process stalled or had no quorum. The leader then extends all deadlines by
    /// the delay, so that it does not declare every brick and session dead. Default 1 s.
    pub stall: Duration,
    /// The time in which a registering brick must reply at its own address. Default 1 s.
    pub callback_timeout: Duration,
    /// The timeout of one truncation request to a brick. Default 5 s.
    pub truncation_timeout: Duration,
    /// How long the freeing of deleted files waits for a brick that makes no progress with its pending truncations,
    /// if it has many of them or waits to join chains. Default 13 s.
    pub throttle_timeout: Duration,
    /// How long a request waits for truncations before the client is asked to retry. It is shorter than the clients'
    /// timeout. Default 8 s.
    pub truncation_wait: Duration,
    /// The interval of the scans for orphans and pending truncations that no command has announced. Default 2 s.
    pub sweep: Duration,
    /// The longest pause between two listings of a brick for garbage collection in a small cluster. After a start or the
    /// brick's registration, the pause begins at `sweep` and doubles up to this value. Default 1 h.
    pub collect: Duration,
    /// The time in which a brick must list one page of chunks. Default 5 s.
    pub list_timeout: Duration,
    /// How long a registration waits for a sign of life from the brick's peers in its chains. Default 10 s.
    pub register_wait: Duration,
    /// How long one request waits for a check. Default 20 s.
    pub check_wait: Duration,
    /// How long a deleted snapshot or a released layer stays unchanged. It outlasts the clients' lists of layers.
    /// Default 2 min.
    pub layer_grace: Duration,
    /// How long a snapshot waits for writers that make no progress. It is shorter than the clients' timeout. Default 8 s.
    pub pause_limit: Duration,
    /// The time between two searches for expired snapshots and holds, each of which reads the snapshots of all volumes.
    pub snapshot_search: Duration,
    /// A session that blocks a snapshot or a job is evicted when it has not been renewed for this long. Default 5 min.
    pub holder_patience: Duration,
    /// The authority that issues credentials to joining nodes. Without one, which is the default, no node can join.
    pub authority: Option<Arc<Authority>>,
    /// The interval of the scan for expired join tokens. Default 5 s.
    pub token_sweep: Duration,
    /// Seconds that are added to the system clock for the expiry of join tokens and of the trash. Only tests set it.
    pub clock_offset_s: i64,
    /// The server's identity in Raft. Without one, which is the default, it runs alone and no other server can join.
    pub server: Option<ServerConfig>,
}

/// The settings of a server that runs Raft, with other servers or until they join.
#[derive(Clone)]
pub struct ServerConfig {
    /// The server's permanent id.
    pub id: ServerId,
    /// The address at which other servers and all clients reach it.
    pub endpoint: Endpoint,
    /// Further addresses at which the others may be, after they have moved.
    pub hints: Vec<Endpoint>,
    /// Whether this is the first server. The log starts from the founder's state.
    pub founder: bool,
    /// The timeouts and log limits of Raft.
    pub timing: Timing,
    /// The disk that stores the log.
    pub disk: Arc<dyn Disk>,
}

impl std::fmt::Debug for ServerConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { id, endpoint, founder, timing, .. } = self;
        write!(f, "ServerConfig {{ id: {id:016x}, endpoint: {endpoint}, founder: {founder}, {timing:?} }}")
    }
}

impl ServerConfig {
    /// A server with the default timing and the real disk.
    pub fn new(id: ServerId, endpoint: Endpoint, founder: bool) -> Self {
        Self { id, endpoint, hints: Vec::new(), founder, timing: Timing::default(), disk: Arc::new(RealDisk) }
    }
}

impl Config {
    /// The default settings for a directory and an address.
    pub fn new(dir: impl Into<PathBuf>, listen: Endpoint) -> Self {
        Self {
            dir: dir.into(),
            listen,
            replicas: 2,
            initial_bricks: 0,
            finalizes_at_start: false,
            cache_bytes: BLOCK_CACHE_BYTES,
            session_ttl: Duration::from_secs(12),
            session_renew: Duration::from_secs(3),
            ha_session_ttl: Duration::from_secs(5),
            ha_session_renew: Duration::from_secs(1),
            session_retention: Duration::from_secs(86_400),
            recall_grace: Duration::from_secs(3),
            brick_dead_after: BrickTiming::default().dead_after,
            probe_timeout: Duration::from_millis(200),
            probe_suspects_every: Duration::from_millis(500),
            plan_every: Duration::from_millis(500),
            rebalance_after: Duration::from_secs(60),
            slow_after: Duration::from_secs(30),
            brick_grace: Duration::from_secs(5),
            tick: Duration::from_millis(100),
            stall: Duration::from_secs(1),
            callback_timeout: Duration::from_secs(1),
            truncation_timeout: Duration::from_secs(5),
            throttle_timeout: QUIESCED_WITHIN,
            truncation_wait: Duration::from_secs(8),
            sweep: Duration::from_secs(2),
            collect: Duration::from_secs(3600),
            list_timeout: Duration::from_secs(5),
            register_wait: Duration::from_secs(10),
            check_wait: Duration::from_secs(20),
            layer_grace: wire::timing::RETIRED_LAYER_LIFETIME,
            pause_limit: Duration::from_secs(8),
            snapshot_search: Duration::from_secs(600),
            holder_patience: Duration::from_secs(300),
            authority: None,
            token_sweep: Duration::from_secs(5),
            clock_offset_s: 0,
            server: None,
        }
    }

    /// The times to live of both session classes.
    pub fn session_ttls(&self) -> Ttls {
        Ttls { standard: self.session_ttl, ha: self.ha_session_ttl }
    }
}

/// The timeouts and log limits of Raft.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// The interval of the leader's heartbeats. Default 100 ms.
    pub heartbeat: Duration,
    /// The lower bound of the election timeout. A follower starts an election when the leader has been silent for
    /// `election_max` plus this timeout. Default 400 ms.
    pub election_min: Duration,
    /// The upper bound of the election timeout. It is also how long a leader may rely on a quorum's acknowledgement.
    /// Default 700 ms.
    pub election_max: Duration,
    /// The number of entries between two snapshots. Default 50,000.
    pub snapshot_every: u64,
    /// The number of entries that are retained before a snapshot, for servers that lag a little. Default 10,000.
    pub keep_entries: u64,
    /// A log that exceeds this size is compacted to half of it, however few entries it has. Default 256 MiB.
    pub max_log_bytes: u64,
    /// The most entries that the leader keeps beyond those limits for a follower that is down. Default 10 million.
    pub lag_entries: u64,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(400),
            election_max: Duration::from_millis(700),
            snapshot_every: 50_000,
            keep_entries: 10_000,
            max_log_bytes: 256 << 20,
            lag_entries: MAX_LOG_ENTRIES,
        }
    }
}

/// The permanent id of a server: a random number that is created with its directory. A server that has lost its
/// directory needs a new id, because it has forgotten its votes and acknowledgements.
pub type ServerId = u64;

/// How long sessions live without a renewal.
#[derive(Debug, Clone, Copy, Default)]
pub struct Ttls {
    /// The time to live of the standard class.
    pub standard: Duration,
    /// The time to live of class `ha`.
    pub ha: Duration,
}

impl Ttls {
    /// The time to live of a class.
    pub fn of(&self, class: SessionClass) -> Duration {
        match class {
            SessionClass::Standard => self.standard,
            SessionClass::Ha => self.ha,
        }
    }
}
