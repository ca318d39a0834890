//! Every knob of the metadata service.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use wire::meta::SessionClass;
use wire::net::{Authority, Endpoint};
use wire::timing::BrickTiming;

use crate::disk::{Disk, RealDisk};

/// The longest time for which the leader quiesces truncations.
pub const QUIESCE_LONGEST: Duration = Duration::from_secs(1);

/// The pause after a quiesce is this many times its duration.
pub const QUIESCE_REST: u32 = 10;

/// A brick that waits for a lull has had one after so long.
pub const QUIESCED_WITHIN: Duration = QUIESCE_LONGEST.saturating_mul(QUIESCE_REST + 3);

/// Memory of the database for changes that are not in sorted files yet, in bytes.
pub const WRITE_BUFFER_BYTES: usize = 8 << 20;
/// The default of [`Config::cache_bytes`].
pub const BLOCK_CACHE_BYTES: usize = 32 << 20;
/// Commands that wait for the log before callers wait themselves.
pub const QUEUE_COMMANDS: usize = 4096;
/// Most commands of one batch.
pub const BATCH_COMMANDS: usize = 1024;
/// Most answers kept for one session; a caller that does not say what it has received is
/// told to wait beyond that.
pub const ANSWERS_A_SESSION: usize = 8192;
/// Most inodes freed by one command.
pub const RECLAIM_INODES: usize = 256;
/// Most trims acknowledged by one command.
pub const TRIM_ACKS: usize = 512;
/// Trims under way at a time on one brick.
pub const TRIMS_A_BRICK: usize = 64;
/// Files that stay and are cut at a time.
pub const CUT_FILES: usize = 64;
/// Batches of cuts that bricks have missed, beside those.
pub const CUT_BATCHES: usize = 2;
/// Who waits for a cut says so no more often than this.
pub const ASK_FOR_CUT: Duration = Duration::from_millis(250);
/// Files in the queue of trims; those beyond are found by reading the records again.
pub const TRIM_QUEUE: usize = 65536;
/// Chunks a brick is asked for at a time when those of no use are looked for.
pub const COLLECT_PAGE: u32 = 1024;
/// Most chunks told by one command that are of no use.
pub const COLLECT_CHUNKS: usize = 256;
/// Problems a check tells at most.
pub const CHECK_PROBLEMS: usize = 1000;
/// Flaws of a phase that are mended after one look at everything, at most.
pub const CHECK_FLAWS: usize = 4096;
/// The inodes that a check has in memory at a time.
pub const CHECK_PAGE: usize = 4096;
/// The most entries in one page of the whole change journal.
pub const JOURNAL_PAGE: usize = 1024;
/// Flaws mended at a time.
pub const REPAIRS_AT_ONCE: usize = 64;
/// Files one page of a check gives at most.
pub const CHECK_FILES: u32 = 4096;
/// Bytes of paths in one answer, unless the first is longer.
pub const PATHS_BYTES: usize = 256 << 10;
/// Locks of a kind on one file.
pub const LOCKS_A_FILE: usize = 4096;
/// Longest wait for a lock in one call, in milliseconds.
pub const LOCK_WAIT_MS: u32 = 30_000;
/// Entries of the change journal beyond this number are dropped, where the administrator has not said otherwise: some
/// 100 MiB.
pub const JOURNAL_ENTRIES: u64 = 1 << 20;
/// Most that the administrator may say: indexes stay far from their end.
pub const JOURNAL_ENTRIES_MOST: u64 = 1 << 32;
/// Entries of the change journal older than this are dropped, where the administrator has not said otherwise, in
/// seconds: 30 days.
pub const JOURNAL_AGE_S: u64 = 30 * 86_400;
/// Entries of the change journal in one answer.
pub const WATCH_ENTRIES: u32 = 256;
/// Longest wait for a change in one call, in milliseconds.
pub const WATCH_WAIT_MS: u32 = 30_000;
/// Calls that wait for changes and are woken by them; those beyond look again every now and then.
pub const WATCHES: usize = 65_536;
/// How often calls beyond [`WATCHES`] look, in milliseconds.
pub const WATCH_LOOK_MS: u64 = 250;
/// Directories that say what becomes of files without a name, at a time.
pub const TRASHES: usize = 4096;
/// Directories between a file and the one that has the trash: below more of them, files are not kept.
pub const TRASH_DEPTH: usize = 4096;
/// Names in the trash that are removed by one command.
pub const DISCARD_NAMES: usize = 256;
/// Join tokens there may be at a time.
pub const TOKENS: usize = 10_000;
/// Longest life of a join token, in seconds: a year.
pub const TOKEN_TTL_MOST_S: u32 = 366 * 86_400;
/// Most uses of one join token.
pub const TOKEN_USES_MOST: u32 = 100_000;
/// How long it is remembered of a join token that it has expired, in seconds.
pub const TOKEN_KEPT_S: i64 = 86_400;
/// Longest wait of a call for a newer map, in milliseconds.
pub const MAP_WAIT_MS: u32 = 30_000;

/// Knobs of one member of the metadata service.
#[derive(Debug, Clone)]
pub struct Config {
    /// Its directory.
    pub dir: PathBuf,
    /// Where it listens.
    pub listen: Endpoint,
    /// Replicas of new chains, where the cluster is new. 1 to 3, default 2.
    pub replicas: u8,
    /// Bricks that must have come up before chains are made of them, where the cluster is new.
    /// Default 0: as many as there are replicas, on different machines.
    pub birth_bricks: u32,
    /// The size of the database's block cache. Default 32 MiB.
    pub cache_bytes: usize,
    /// A session that is not renewed for this long ends when somebody needs what it has. Default 12 s.
    pub session_ttl: Duration,
    /// Sessions are asked to renew this often. Default 3 s.
    pub session_renew: Duration,
    /// The same of sessions of class `ha`. Default 5 s.
    pub ha_session_ttl: Duration,
    /// The same of sessions of class `ha`. Default 1 s.
    pub ha_session_renew: Duration,
    /// A session that nobody hears is ended after this time though nobody needs what it has. Default 24 h.
    pub session_keep: Duration,
    /// A mount has this long to bring what was written under a lock that was broken to the bricks, and to give it up, before its
    /// session is ended. Default 3 s.
    pub recall_grace: Duration,
    /// A brick is dead when not heard for this long. It stops serving by itself earlier: the
    /// heartbeats of one that does not are refused. Default: [`BrickTiming`]'s, 2.5 s.
    pub brick_dead_after: Duration,
    /// Longest wait for an address to refuse or take a connection, when the connection of a
    /// brick's heartbeats has ended. Default 200 ms.
    pub probe_timeout: Duration,
    /// How often a brick is asked for a sign of life of which others say that they get none. Default 500 ms.
    pub ask_every: Duration,
    /// How often it is looked whether members of chains are to be moved. Default 500 ms.
    pub plan_every: Duration,
    /// Bricks have this long to be heard after the service starts. Default 5 s.
    pub brick_grace: Duration,
    /// How often deadlines of bricks and sessions are looked at. Default 100 ms.
    pub tick: Duration,
    /// A tick this late means that this process stood still: deadlines are moved by the
    /// lateness instead of declaring everybody dead. Default 1 s.
    pub stall: Duration,
    /// Longest wait for a brick that comes up to answer at its address. Default 1 s.
    pub call_back: Duration,
    /// Longest time one trim may take on a brick. Default 5 s.
    pub trim_timeout: Duration,
    /// Removed files wait so long for a brick that is far behind with its cuts or is to enter chains, and comes no further. Default 13 s.
    pub freeing_patience: Duration,
    /// Longest time a call waits for trims before it is told to try again, shorter than clients wait for an answer. Default 8 s.
    pub trim_wait: Duration,
    /// How often orphans and trims nobody spoke of are looked for. Default 2 s.
    pub sweep: Duration,
    /// How often chunks that are of no use are looked for on all bricks; more often after a
    /// start and when a brick came up, from `sweep` on by doubling. Default 1 h.
    pub collect: Duration,
    /// Longest time a brick may take to list a page of chunks. Default 5 s.
    pub list_timeout: Duration,
    /// Longest wait of a registering brick for a sign of life of the others of its chains.
    /// Default 10 s.
    pub register_wait: Duration,
    /// How long one call waits for a check. Default 20 s.
    pub check_wait: Duration,
    /// What certifies those who join. Default none: nobody can join.
    pub authority: Option<Arc<Authority>>,
    /// How often expired join tokens are looked for. Default 5 s.
    pub token_sweep: Duration,
    /// Added to the machine's clock where join tokens expire and removed files go, in seconds; tests set clocks
    /// with it. Default 0.
    pub clock_offset_s: i64,
    /// The member that this is. Default none: it is alone, and will be.
    pub member: Option<MemberConfig>,
}

/// One of several members, or one that others may join.
#[derive(Clone)]
pub struct MemberConfig {
    /// Its number, for good: see [`MemberId`].
    pub id: MemberId,
    /// Where the others and all callers reach it.
    pub endpoint: Endpoint,
    /// It is the first one, and its state is the one that the log goes on from.
    pub founder: bool,
    /// How it keeps in touch.
    pub timing: Timing,
    /// What its log is written to.
    pub disk: Arc<dyn Disk>,
}

impl std::fmt::Debug for MemberConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { id, endpoint, founder, timing, .. } = self;
        write!(f, "MemberConfig {{ id: {id:016x}, endpoint: {endpoint}, founder: {founder}, {timing:?} }}")
    }
}

impl MemberConfig {
    /// A member with the default timing, on the disk of its directory.
    pub fn new(id: MemberId, endpoint: Endpoint, founder: bool) -> Self {
        Self { id, endpoint, founder, timing: Timing::default(), disk: Arc::new(RealDisk) }
    }
}

impl Config {
    /// The defaults, for a directory and an address.
    pub fn new(dir: impl Into<PathBuf>, listen: Endpoint) -> Self {
        Self {
            dir: dir.into(),
            listen,
            replicas: 2,
            birth_bricks: 0,
            cache_bytes: BLOCK_CACHE_BYTES,
            session_ttl: Duration::from_secs(12),
            session_renew: Duration::from_secs(3),
            ha_session_ttl: Duration::from_secs(5),
            ha_session_renew: Duration::from_secs(1),
            session_keep: Duration::from_secs(86_400),
            recall_grace: Duration::from_secs(3),
            brick_dead_after: BrickTiming::default().dead_after,
            probe_timeout: Duration::from_millis(200),
            ask_every: Duration::from_millis(500),
            plan_every: Duration::from_millis(500),
            brick_grace: Duration::from_secs(5),
            tick: Duration::from_millis(100),
            stall: Duration::from_secs(1),
            call_back: Duration::from_secs(1),
            trim_timeout: Duration::from_secs(5),
            freeing_patience: QUIESCED_WITHIN,
            trim_wait: Duration::from_secs(8),
            sweep: Duration::from_secs(2),
            collect: Duration::from_secs(3600),
            list_timeout: Duration::from_secs(5),
            register_wait: Duration::from_secs(10),
            check_wait: Duration::from_secs(20),
            authority: None,
            token_sweep: Duration::from_secs(5),
            clock_offset_s: 0,
            member: None,
        }
    }

    /// How long sessions live without being heard.
    pub fn session_ttls(&self) -> Ttls {
        Ttls { standard: self.session_ttl, ha: self.ha_session_ttl }
    }
}

/// How a member keeps in touch.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// The leader says that it leads this often. Default 100 ms.
    pub heartbeat: Duration,
    /// Silence of the leader before a member wants to lead itself: at least this long beyond
    /// `election_most`. Default 400 ms.
    pub election_least: Duration,
    /// At most so long beyond itself; also how long a leader may count on a majority's answer.
    /// Default 700 ms.
    pub election_most: Duration,
    /// Entries after which a snapshot is made. Default 50,000.
    pub snapshot_every: u64,
    /// Entries kept behind a snapshot for members that are a little behind. Default 10,000.
    pub keep_entries: u64,
    /// Bytes of entries at which half of them are cut away, however few they are. Default 256 MiB.
    pub most_log_bytes: u64,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election_least: Duration::from_millis(400),
            election_most: Duration::from_millis(700),
            snapshot_every: 50_000,
            keep_entries: 10_000,
            most_log_bytes: 256 << 20,
        }
    }
}

/// Names a member for good: a random number, made with its directory. One that lost its directory is
/// another member, since it may have promised things that it knows nothing of.
pub type MemberId = u64;

/// How long sessions live without being heard.
#[derive(Debug, Clone, Copy, Default)]
pub struct Ttls {
    /// Of the standard class.
    pub standard: Duration,
    /// Of class `ha`.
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
