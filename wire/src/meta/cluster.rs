//! The operations on sessions, the map, bricks and namespace servers.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::brick::{BrickReply, BrickRequest};
use crate::handshake::Role;
use crate::id::{
    BootId, BrickId, ChainEpoch, ChainId, ClusterId, Ino, JournalIndex, MapEpoch, NodeId, SessionId, StoreId,
};
use crate::join::TokenHash;
use crate::map::{ClusterMap, MapChange};
use crate::mark::MapMark;
use crate::meta::{
    Access, CredentialInfo, CredentialRequest, Journal, JournalChange, JournalPage, LockWaiter, Recall,
    Recalls, Timestamp,
};
use crate::net::Endpoint;
use crate::status::Status;

/// The most inodes in one [`ClusterRequest::Paths`].
pub const MAX_PATHS: usize = 1024;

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
    pub silent_ms: u32,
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
}

/// A brick is full if less than one part in this many of its disk is free.
const FULL_PART: u64 = 100;
/// A brick is also full if it has fewer free bytes than this.
const FULL_BYTES: u64 = 16 << 20;

/// Whether a disk is nearly out of space. A new replica on it waits for free space. A disk of unknown size is not full.
pub fn is_full(total_bytes: u64, free_bytes: u64) -> bool {
    total_bytes > 0 && free_bytes < (total_bytes / FULL_PART).max(FULL_BYTES)
}

impl BrickReport {
    /// See [`is_full`].
    pub fn is_full(&self) -> bool {
        is_full(self.total_bytes.max(self.disk_bytes), self.free_bytes)
    }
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

/// The administrator's settings and orders for the bricks, which the map does not hold.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wishes {
    /// How many bricks of a new cluster must register before the namespace forms chains. 0 means one for each replica,
    /// on different hosts.
    pub birth_bricks: u32,
    /// The id of the next brick. Ids are never reused.
    pub next_brick: u32,
    /// The bricks to drain.
    pub draining: BTreeSet<BrickId>,
    /// Whether the namespace moves replicas until each brick has its share.
    pub rebalancing: bool,
    /// How long a brick may be dead before its chains get other replicas, in milliseconds.
    pub repair_after_ms: u64,
    /// The most new replicas that one brick helps to fill at a time. Resyncs of chains that it was in do not count.
    pub syncs_a_brick: u32,
}

impl Wishes {
    /// The defaults: repair after 5 minutes, and two new replicas at a time for each brick.
    pub fn new(birth_bricks: u32) -> Self {
        Self {
            birth_bricks,
            next_brick: 0,
            draining: BTreeSet::new(),
            rebalancing: false,
            repair_after_ms: 300_000,
            syncs_a_brick: 2,
        }
    }
}

/// New settings. `None` leaves a setting unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SettingsChange {
    /// See [`DesiredState::repair_after_ms`].
    pub repair_after_ms: Option<u64>,
    /// See [`DesiredState::syncs_per_brick`]. The range is 1 to 64.
    pub syncs_a_brick: Option<u32>,
}

/// Why the namespace rejected a command about a brick. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BrickRefusal {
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
        left: u32,
        /// The replication factor.
        replicas: u8,
    },
    /// The brick is alive, and has yet to hand off this many chunks of chains that it has left. `None` if it has not
    /// reported the number yet.
    Leftovers(Option<u64>),
}

/// Whether a mount shares the cluster with other mounts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sharing {
    /// An exclusive mount: no other session can start. The kernel's cached entries, attributes and pages are always
    /// valid, so the kernel keeps them.
    Sole,
    /// A shared mount. The kernel asks the client for entries and attributes each time. It drops a file's pages at each
    /// open, and when it sees a new modification time.
    Shared,
}

/// How soon an unresponsive client can lose its locks and leases to another client that needs them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum SessionClass {
    /// Late enough to tolerate stalls of a loaded host or of the network.
    #[default]
    Standard,
    /// Soon, for services that fail over to another host.
    Ha,
}

/// A newly opened session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionGrant {
    /// Its id.
    pub session: SessionId,
    /// It expires after this long without a renewal, in milliseconds.
    pub ttl_ms: u32,
    /// The interval between renewals, in milliseconds.
    pub renew_ms: u32,
    /// The current map.
    pub map: ClusterMap,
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
    pub heard_ms: u64,
    /// Whether that heartbeat is recent enough for its class to keep its locks and leases.
    pub lives: bool,
}

/// Everything that `brickyard status` shows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// The map.
    pub map: ClusterMap,
    /// The last report of each brick.
    pub bricks: Vec<(BrickId, BrickReport)>,
    /// Open sessions.
    pub sessions: Vec<SessionStatus>,
    /// The number of inodes.
    pub inodes: u64,
    /// The number of inodes without a link, which are still open or wait to be freed.
    pub orphans: u64,
    /// The number of files with a pending truncation or removal on some brick.
    pub trims: u64,
    /// The administrator's settings and orders for the bricks.
    pub wishes: Wishes,
    /// Bricks that send no heartbeats, and how long this leader has missed them, in milliseconds.
    pub missed_ms: Vec<(BrickId, u64)>,
    /// Bricks that are kept out because they fail repeatedly, and the remaining time, in milliseconds.
    pub held_ms: Vec<(BrickId, u64)>,
    /// Chains that lack a permanent replica and currently have no candidate for one.
    pub stuck: Vec<(ChainId, Stuck)>,
    /// Pairs of live bricks that cannot reach each other, lower id first, and for how long, in milliseconds.
    pub apart_ms: Vec<([BrickId; 2], u64)>,
    /// Live bricks that neither the leader nor other bricks can reach, and for how long, in milliseconds.
    pub unreached_ms: Vec<(BrickId, u64)>,
    /// Recently rejected registrations.
    pub refused: Vec<RefusedBrick>,
    /// Dead bricks, each with a chain that would find no replacement if the brick were evicted now.
    pub irreplaceable: Vec<(BrickId, ChainId, Stuck)>,
    /// Set while the namespace is rolled back. It serves nothing meanwhile.
    pub behind: Option<Behind>,
    /// Inclusive ranges of inode numbers that a state lost in a rollback may have assigned. The bricks keep their chunks
    /// of unknown inodes in these ranges.
    pub lost_inodes: Vec<(Ino, Ino)>,
    /// Bricks that the map lists as alive, but whose current incarnation has sent this leader no heartbeat yet. This
    /// happens just after a start or an election.
    pub unheard: BTreeSet<BrickId>,
    /// The namespace servers, as the leader sees them.
    pub members: Vec<MemberInfo>,
    /// The first error of this server's state store since the server started.
    pub damage: Option<String>,
}

/// A detected rollback: bricks have seen a newer state than the namespace has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Behind {
    /// The epoch of the newest map that a brick has seen.
    pub newest: MapEpoch,
    /// The brick that has seen it.
    pub by: BrickId,
    /// Bricks that may have seen a newer map and have not reported yet.
    pub waits_for: BTreeSet<BrickId>,
}

/// Identifies the newest map that a brick has seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapMemory {
    /// Its epoch.
    pub epoch: MapEpoch,
    /// Its fingerprint, which distinguishes it from another map with the same epoch.
    pub mark: MapMark,
}

/// Why the namespace did not adopt the bricks' newest map. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AdoptRefusal {
    /// No brick has reported a newer map than the namespace has.
    NotBehind,
    /// These bricks may have seen a newer map.
    WaitsFor(BTreeSet<BrickId>),
}

/// A process whose registration as a brick was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedBrick {
    /// The brick id that it claims.
    pub brick: BrickId,
    /// One of [`Status::Rival`], [`Status::OtherDisk`], [`Status::SetBack`], [`Status::OnlyDisk`] and
    /// [`Status::Unreached`].
    pub why: Status,
    /// The name of its host.
    pub host: String,
    /// Its advertised address.
    pub endpoint: Endpoint,
    /// The time since its last attempt, in milliseconds.
    pub heard_ms: u64,
}

/// Why a chain gets no new replica. The namespace keeps trying, so the obstacle clears as soon as its cause does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stuck {
    /// No replica serves the chain, so there is no source to copy from.
    Unserved,
    /// Every other brick is already a replica, is draining, or is lost.
    NoBrick,
    /// There are candidates, but none has enough free space.
    NoRoom {
        /// The most free space of any candidate, in bytes.
        most_bytes: u64,
        /// The space that the replica needs, in bytes.
        needed_bytes: u64,
    },
    /// The candidates with enough free space are down.
    Away,
}

/// Orders a process's attempts to open a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// A random id of the process.
    pub life: BootId,
    /// Increases with each attempt of that process.
    pub number: u64,
}

impl Attempt {
    /// The next attempt of this process.
    pub fn next() -> Attempt {
        static INCARNATION: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(()));
        static ATTEMPTS: AtomicU64 = AtomicU64::new(0);
        Attempt { life: BootId(*INCARNATION), number: ATTEMPTS.fetch_add(1, Ordering::Relaxed) }
    }
}

/// The operations on sessions, the map, bricks and namespace servers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum ClusterRequest {
    /// Opens a session, and ends any earlier session of the same client. -> `Session`
    OpenSession {
        /// The mount's permanent id, which survives a restart.
        client: NodeId,
        /// The client's host name.
        host: String,
        /// The mount point on that host.
        mount: String,
        /// Whether other sessions may coexist. A conflict with a live session fails with [`Status::NotAlone`].
        sharing: Sharing,
        /// The session's class.
        class: SessionClass,
        /// The namespace rejects an attempt that arrives after a later one, because it would end the session in use.
        attempt: Attempt,
    },
    /// Keeps the caller's session alive. -> `Renewed`
    Renew {
        /// The map epoch in the last renewal's reply. A list that was made for an earlier leader is incomplete.
        map: MapEpoch,
        /// All open inodes, if the last renewal's reply asked for them. The request then has a sequence number, which
        /// the client took before it made the list.
        open: Option<Vec<(Ino, Access)>>,
    },
    /// Ends the caller's session. The client has flushed everything. -> `Done`
    CloseSession,
    /// Long poll for a map that is newer than `after`. It returns the current map after `wait_ms`. It returns at once
    /// if a lock, write lease or delegation of the caller's session is recalled.
    /// -> `Map`, `MapChanges`, `LockRecalls` or `LeaseRecalls`
    GetMap {
        /// The epoch of the caller's map.
        after: MapEpoch,
        /// The timeout, in milliseconds. The namespace caps it at 30,000.
        wait_ms: u32,
    },
    /// Registers a brick that has started. The history from its disk lets the namespace detect a rollback of either
    /// side. -> `Map` or `RolledBack`
    ComeUp {
        /// The brick's identity and address.
        brick: BrickRegistration,
        /// Its incarnations, with the current one last. It is empty if the disk has no record of them.
        lives: Vec<BootId>,
        /// The newest map of any incarnation, if the disk has a record of it.
        saw: Option<MapMemory>,
        /// See [`BrickReport::records`].
        records: u64,
    },
    /// A brick's heartbeat. -> `Heartbeat` or `Piggybacked`
    Heartbeat {
        /// The brick.
        brick: BrickId,
        /// Its incarnation.
        boot: BootId,
        /// The epoch of its map, or 0 if this incarnation has no map yet.
        map: MapEpoch,
        /// The fingerprint of that map, if it has one.
        mark: Option<MapMark>,
        /// Its state.
        report: BrickReport,
    },
    /// The head of a chain has resynced a syncing replica. -> `Map`
    SyncDone {
        /// The chain.
        chain: ChainId,
        /// The chain's epoch, as the head knows it.
        epoch: ChainEpoch,
        /// The replica that may now serve.
        brick: BrickId,
    },
    /// Reads the state of the cluster. -> `Status`
    Status,
    /// Adds the first bricks of a new cluster and forms chains from them. Known bricks stay unchanged. -> `Map`
    AddBricks(Vec<BrickRegistration>),
    /// Creates a join token. The caller keeps the secret and sends only its hash. -> `Done`
    MakeToken {
        /// The hash that identifies the token.
        hash: TokenHash,
        /// The role of the credentials that are issued for it. It is never the administrator's.
        role: Role,
        /// Its lifetime in seconds, at most a year.
        ttl_s: u32,
        /// How often it may be used.
        uses: u32,
    },
    /// Assigns an id to a new brick and adds it to the map. The brick joins chains once it has registered and there are
    /// enough bricks. -> `Added`
    AddBrick(NewBrick),
    /// Announces a brick's clean shutdown. It has stopped serving, and its acknowledged writes are durable or about to
    /// be. -> `Done`
    Farewell {
        /// The brick.
        brick: BrickId,
        /// Its incarnation.
        boot: BootId,
    },
    /// Reports that a brick's address refuses connections. The namespace then probes the brick itself. -> `Done`
    Suspect {
        /// The brick.
        brick: BrickId,
        /// Its incarnation in the caller's map.
        boot: BootId,
    },
    /// Starts or cancels the drain of a brick. -> `Done` or `Rejected`
    DrainBrick {
        /// The brick.
        brick: BrickId,
        /// `true` starts the drain, and `false` cancels it.
        drain: bool,
    },
    /// Removes a brick that is in no chain. -> `Done` or `Rejected`
    RemoveBrick {
        /// The brick.
        brick: BrickId,
        /// Also removes it from its chains. The brick must be dead, and each chain must have another serving replica.
        force: bool,
    },
    /// Starts or stops moving replicas until each brick has its share. -> `Done`
    Rebalance {
        /// `true` starts the rebalance, and `false` stops it.
        on: bool,
    },
    /// Changes settings. -> `Done`
    Configure(SettingsChange),
    /// Lists the namespace servers, as the receiver knows them. -> `Servers`
    Members,
    /// Adds a running server that waits to join. -> `Done` once it votes, or `ServerRejected`
    AddMember {
        /// The id that the server has chosen.
        id: u64,
        /// Its address.
        endpoint: Endpoint,
    },
    /// Removes a server permanently. -> `Done` or `ServerRejected`
    RemoveMember {
        /// The server.
        id: u64,
    },
    /// Makes another server the leader. -> `Done` or `ServerRejected`
    Lead {
        /// The new leader.
        id: u64,
    },
    /// Fetches the certificate authority for a new server, which will issue certificates too. -> `Authority`
    Authority,
    /// Finds the paths of at most [`MAX_PATHS`] inodes. -> `Paths`
    Paths(Vec<Ino>),
    /// The head of a chain cannot reach another replica. It repeats the report while that lasts. -> `Done`
    Unreachable {
        /// The reporting brick and its incarnation.
        by: (BrickId, BootId),
        /// The unreachable brick, and its incarnation in the reporter's map.
        brick: (BrickId, BootId),
    },
    /// Reports how much a brick stores for each chain. -> `Done`
    Holdings {
        /// The brick.
        brick: BrickId,
        /// Its incarnation.
        boot: BootId,
        /// The allocated bytes of each chain for which it stores data.
        bytes: Vec<(ChainId, u64)>,
    },
    /// Replaces a brick's lost disk with a new one. The namespace repeats its check when the new disk registers.
    /// -> `Done`, or `Rejected` if the old disk is the only complete replica of a chain
    ReplaceBrick {
        /// The brick.
        brick: BrickId,
        /// The id of the store on the new disk.
        store: StoreId,
        /// Accepts the loss of data that only the old disk has. The namespace remembers it until the new disk registers.
        lose_data: bool,
    },
    /// Changes the limits of the change journal, and reads its state. -> `Journal`
    Journal(JournalChange),
    /// A brick's long poll for the map that follows its own. It returns the current map after `wait_ms`.
    /// -> `Map`, `MapChanges` or `RolledBack`
    NextMap {
        /// The brick.
        brick: BrickId,
        /// The newest map that it has seen.
        saw: MapMemory,
        /// The timeout, in milliseconds. The namespace caps it at 30,000.
        wait_ms: u32,
    },
    /// Sends a brick's newest map after [`ClusterReply::RolledBack`] asked for it. -> `RolledBack`, or `Done` if the
    /// map is not new to the namespace
    Saw {
        /// The brick.
        brick: BrickId,
        /// The map.
        map: Box<ClusterMap>,
    },
    /// Adopts the newest map that bricks have reported, although other bricks may know a newer one. -> `Adopted` or
    /// `AdoptRejected`
    Adopt {
        /// The bricks not to wait for.
        without: BTreeSet<BrickId>,
    },
    /// Frees the chunks of files whose inodes were lost. -> `Done`
    FreeLost,
    /// Lists the blocked lock requests. -> `LockWaiters`
    LockWaiters,
    /// Admits a rolled-back brick with its current data at its next registration. -> `Done` or `Rejected`
    TakeBack(BrickId),
    /// Evicts a client by ending its session. -> `Done`
    EndSession(SessionId),
    /// A brick's reply to a request in [`ClusterReply::Piggybacked`]. -> `Done`
    Carried {
        /// The number of the request.
        number: u64,
        /// The reply.
        answer: Result<BrickReply, Status>,
    },
    /// Asks whether the receiving server is the leader or has contact with one. -> `QuorumStatus`
    Hears {
        /// The epoch of the caller's newest map.
        map: MapEpoch,
    },
    /// Lists, revokes and renews credentials.
    Credentials(CredentialRequest),
    /// Reads the change events of all directories after an index. -> `JournalPage`
    ReadJournal(JournalIndex),
}

/// A namespace server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberInfo {
    /// Its permanent id.
    pub id: u64,
    /// Its address.
    pub endpoint: Endpoint,
    /// Whether it counts for the quorum. A server that does not is still catching up.
    pub votes: bool,
    /// Whether it is the leader.
    pub leads: bool,
    /// The index of its last log entry, as far as the leader knows.
    pub has: Option<u64>,
    /// Set if it does not answer the leader. Only a reply from the leader sets it.
    pub away: Option<Away>,
}

/// How long a namespace server has been out of contact.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Away {
    /// The duration, in milliseconds.
    pub ms: u64,
    /// The duration is a lower bound: the server has never answered the current leader.
    pub at_least: bool,
}

/// Why the namespace rejected a command about its servers. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberRefusal {
    /// No voting server has this id.
    Unknown,
    /// The server is the leader. Leadership must be transferred first.
    Leads,
    /// This existing server has the same id or the same address, but not both.
    Contradicts(MemberInfo),
    /// The namespace runs without Raft, as under `brickyard up`, and accepts no further servers.
    Alone,
    /// The server did not catch up in time, or other servers did not answer. The command may be repeated.
    TimedOut,
    /// Too few of the remaining servers answer to form a quorum, so the namespace would stop serving.
    LeavesNoMajority {
        /// The remaining servers that do not answer.
        silent: Vec<MemberInfo>,
        /// The number of remaining servers.
        left: u32,
    },
    /// The server does not answer, so it cannot become the leader.
    Away(MemberInfo),
    /// The server did not catch up with the log in time, so it cannot become the leader yet.
    Lags {
        /// The server.
        member: MemberInfo,
        /// The number of log entries that it lacks.
        entries: u64,
    },
}

/// The replies to [`ClusterRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterReply {
    /// The request succeeded.
    Done,
    /// The new session.
    Session(SessionGrant),
    /// The session was renewed.
    Renewed {
        /// The newest map epoch.
        map: MapEpoch,
        /// The namespace has restarted and does not know the session's open files. The next renewal must list them.
        tell_open: bool,
        /// No brick that takes new files is close to full, so a `close` need not wait to report `ENOSPC`.
        has_room: bool,
    },
    /// The map.
    Map(ClusterMap),
    /// The heartbeat was accepted.
    Heartbeat {
        /// The newest map epoch.
        map: MapEpoch,
        /// The namespace does not know this incarnation. The brick must register again.
        register: bool,
    },
    /// The state of the cluster.
    Status(Box<ClusterStatus>),
    /// The request is for another cluster.
    OtherCluster(ClusterId),
    /// The id of the new brick.
    Added(BrickId),
    /// A command about a brick was rejected.
    Refused(BrickRefusal),
    /// The namespace servers.
    Members(Vec<MemberInfo>),
    /// A command about a namespace server was rejected.
    MemberRefused(MemberRefusal),
    /// The certificate and key of the cluster's certificate authority.
    Authority(AuthorityText),
    /// The absolute paths of the first requested inodes: as many as fit in a reply, and at least one. `None` if the
    /// inode is deleted or none of its links is known.
    Paths(Vec<Option<Bytes>>),
    /// The range and the limits of the change journal.
    Journal(Journal),
    /// The namespace was rolled back, and does not admit the brick yet.
    Behind {
        /// The brick has seen a newer map than the namespace knows, and must send it.
        tell_map: bool,
    },
    /// The namespace adopted the bricks' newest map, which has this epoch.
    Adopted(MapEpoch),
    /// The namespace did not adopt a map.
    AdoptRefused(AdoptRefusal),
    /// The map, for a session that must release locks.
    Recalls {
        /// The map.
        map: ClusterMap,
        /// The open files whose locks are recalled. Each poll returns them until the locks are released.
        recalls: Vec<Recall>,
    },
    /// The blocked lock requests, oldest first.
    LockWaiters(Vec<LockWaiter>),
    /// The heartbeat was accepted, and the namespace has requests for a brick that it cannot connect to. The brick
    /// answers each with [`ClusterRequest::PiggybackedReply`].
    Errands {
        /// The newest map epoch.
        map: MapEpoch,
        /// The requests, each with its number.
        calls: Vec<(u64, BrickRequest)>,
    },
    /// Other clients wait for leases or delegations that the session holds.
    Wanted {
        /// The recalled write leases, and the glimpses.
        files: Recalls,
        /// The recalled delegations, see [`FsRequest::TakeDelegation`](crate::meta::FsRequest::TakeDelegation).
        estates: Vec<Ino>,
    },
    /// Whether a namespace server has contact with a quorum.
    Hears {
        /// How long it has had contact with neither a quorum nor a leader. `None` if it has contact, or just lost it.
        cut_off: Option<Away>,
        /// The index of its last applied log entry. `None` if it cannot serve stale reads.
        has: Option<u64>,
        /// Its map, if it is partitioned and the map is newer than the caller's.
        map: Option<Box<ClusterMap>>,
    },
    /// The changes since the caller's map, oldest first. See [`ClusterMap::with_changes`].
    MapChanges(Vec<MapChange>),
    /// A page of credentials.
    Credentials(Vec<CredentialInfo>),
    /// A new certificate, in PEM.
    Certificate(String),
    /// A page of the change journal.
    JournalPage(JournalPage),
}

/// The certificate and key of the cluster's certificate authority. `Debug` hides them.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorityText(pub String);

impl std::fmt::Debug for AuthorityText {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AuthorityText(...)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rollback_requests_have_stable_encodings() {
        let saw = MapMemory { epoch: MapEpoch(300), mark: MapMark(7) };
        let brick = BrickRegistration {
            brick: BrickId(3),
            store: StoreId([1; 16]),
            boot: BootId(9),
            node: NodeId([2; 16]),
            host: "h".into(),
            endpoint: Endpoint::Memory(7),
        };
        let register = ClusterRequest::ComeUp { brick, lives: vec![BootId(9)], saw: Some(saw), records: 5 };
        let map = Box::new(ClusterMap::new(ClusterId([1; 16]), 2));
        let golden: [(ClusterRequest, String); 5] = [
            (
                register,
                format!("0403{}09{}0168020701090 1ac020705", "01".repeat(16), "02".repeat(16))
                    .replace(' ', ""),
            ),
            (ClusterRequest::NextMap { brick: BrickId(3), saw, wait_ms: 5 }, "1b03ac020705".to_owned()),
            (
                ClusterRequest::Saw { brick: BrickId(3), map },
                format!("1c03{}0102000000 000000000000", "01".repeat(16)).replace(' ', ""),
            ),
            (ClusterRequest::Adopt { without: BTreeSet::from([BrickId(5)]) }, "1d0105".to_owned()),
            (ClusterRequest::FreeLost, "1e".to_owned()),
        ];
        for (request, hex) in golden {
            let bytes = postcard::to_allocvec(&request).unwrap_or_default();
            assert_eq!(bytes.iter().map(|b| format!("{b:02x}")).collect::<String>(), hex, "{request:?}");
            assert_eq!(postcard::from_bytes(&bytes), Ok(request));
        }
    }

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
