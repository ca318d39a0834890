//! The cluster map: the bricks, the chains that they form, and the state of each replica.
//!
//! Only the namespace changes the map. Bricks and clients hold copies, and send their copy's epoch with each request.
//! [`ClusterMap::verify`] checks these invariants:
//!
//! 1. The replicas of a chain are distinct bricks of the map.
//! 2. Serving replicas precede all others, so the first one is the head.
//! 3. A chain with a serving replica has no last-serving replica.
//! 4. Every chain of a table exists.
//! 5. A chain with a leaving replica has a serving replica.
//! 6. If a pool has any table, its current table exists.
//! 7. Every chain belongs to a pool, and every placement group fits the code of its pool.

mod change;
mod compact;
mod outdated;
pub(crate) mod pools;
mod tolerance;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize, Serializer};

use crate::ended::EndedSessions;
use crate::endpoint::Endpoint;
use crate::handshake::{Identity, Role};
use crate::id::{
    BootId, BrickId, ChainEpoch, ChainId, ClusterId, MapEpoch, NodeId, PoolId, StoreId, TableVersion,
};
use crate::io_limit::IoLimit;
use crate::rate_limit::BackgroundRate;
use crate::version::{FORMAT_BASE, OLDEST_VERSION, PROTOCOL_VERSION, Since, TooOld};

pub use crate::coded::Code;
pub use change::MapChange;
pub use compact::CompactTables;
pub use outdated::{Epochs, MissedWrites};
pub use pools::{DEFAULT_NAME, Group, MAX_COPIES, MAX_POOLS, Pool, PoolRecord, Pools, Redundancy};
pub use tolerance::Tolerance;

/// The most credentials that a cluster can revoke. Each takes 16 bytes of the map.
pub const MAX_REVOKED: usize = 10_000;

/// How far a rolled-back namespace advances the map epoch and the chain epochs beyond the highest known ones.
///
/// The lost state may have issued epochs that no brick has seen. Each brick or session that comes or goes can cause a
/// new map, and bricks see a map within a second. The gap covers a thousand maps a second for a quarter of an hour.
pub const ROLLBACK_EPOCH_GAP: u64 = 1 << 20;

/// The session ids that a rollback skips and blocks, because the lost state may have issued them: a thousand a second
/// for seven weeks.
pub const LOST_SESSIONS: u64 = 1 << 32;

/// The state of one brick in one chain, modelled on the public target states of 3FS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ReplicaState {
    /// The replica holds all acknowledged writes, and accepts reads and writes.
    Serving,
    /// The replica receives every new write while it is resynced. It serves no reads.
    Syncing,
    /// The replica is alive but out of date, and no other replica can resync it yet.
    Waiting,
    /// The replica is down, and was the last to hold all acknowledged writes, or one of several that failed together.
    /// The chain waits for one such replica to return.
    LastServing,
    /// The replica is down.
    Offline,
    /// The replica is about to stop serving. Clients no longer read from it, but every write waits for it until it is
    /// known to have seen this state. A client that reads from it with an older map thus misses no acknowledged
    /// write.
    Leaving,
}

/// One replica of a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// The brick.
    pub brick: BrickId,
    /// The brick's state in this chain.
    pub state: ReplicaState,
}

/// An ordered group of bricks that hold the same chunks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chain {
    /// The chain's id.
    pub id: ChainId,
    /// Increases with every change of `members`.
    pub epoch: ChainEpoch,
    /// The replicas, serving ones first.
    pub members: Vec<Replica>,
}

impl Chain {
    /// The replica that orders writes: the first serving one.
    pub fn head(&self) -> Option<BrickId> {
        self.serving().next()
    }

    /// Whether the chain's data is lost for good. Such a chain has no replicas, and reads and writes of it fail.
    pub fn is_lost(&self) -> bool {
        self.members.is_empty()
    }

    /// The serving replicas, head first.
    pub fn serving(&self) -> impl Iterator<Item = BrickId> + '_ {
        self.with_state(ReplicaState::Serving)
    }

    /// The serving and last-serving replicas. Each of them holds all acknowledged writes, but may be down.
    pub fn with_all(&self) -> impl Iterator<Item = BrickId> + '_ {
        let has_all = |m: &&Replica| matches!(m.state, ReplicaState::Serving | ReplicaState::LastServing);
        self.members.iter().filter(has_all).map(|m| m.brick)
    }

    /// The replicas that are being resynced.
    pub fn syncing(&self) -> impl Iterator<Item = BrickId> + '_ {
        self.with_state(ReplicaState::Syncing)
    }

    /// The replicas in the state [`ReplicaState::Leaving`].
    pub fn leaving(&self) -> impl Iterator<Item = BrickId> + '_ {
        self.with_state(ReplicaState::Leaving)
    }

    /// The state of `brick`, if it is a replica of this chain.
    pub fn state_of(&self, brick: BrickId) -> Option<ReplicaState> {
        self.members.iter().find(|m| m.brick == brick).map(|m| m.state)
    }

    fn with_state(&self, state: ReplicaState) -> impl Iterator<Item = BrickId> + '_ {
        self.members.iter().filter(move |m| m.state == state).map(|m| m.brick)
    }
}

/// The map's entry for a brick.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrickInfo {
    /// The brick's id.
    pub id: BrickId,
    /// The store that the brick registered with. Another store under the same brick id is a replacement disk.
    pub store: StoreId,
    /// The node in the certificate of the brick's server.
    pub node: NodeId,
    /// The name of the brick's machine. The replicas of a chain are on different machines if there are enough.
    pub host: String,
    /// The brick's address.
    pub endpoint: Endpoint,
    /// The brick's current incarnation. 0 if it has not reported since the namespace started.
    pub boot: BootId,
    /// Whether the namespace receives the brick's heartbeats.
    pub alive: bool,
}

/// The whole map. Versioned by `epoch`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMap {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// Increases with every change.
    pub epoch: MapEpoch,
    /// The copies of the pool `default`. See [`ClusterMap::replicas_of`].
    pub replicas: u8,
    /// All bricks, including dead ones.
    pub bricks: BTreeMap<BrickId, BrickInfo>,
    /// All chains.
    pub chains: BTreeMap<ChainId, Chain>,
    /// The tables of the pool `default` that list their chains. A table never changes. [`ClusterMap::table`] finds
    /// every table.
    pub tables: BTreeMap<TableVersion, Vec<ChainId>>,
    /// The sessions that may no longer write, each with the epoch at which it was blocked.
    pub blocked: EndedSessions,
    /// The table for new files of the pool `default`.
    pub current: Option<TableVersion>,
    /// An upper bound on the inode numbers issued so far, exclusive. 0 means unknown.
    pub inodes_below: u64,
    /// The leader nonce: a random number that each new leader draws. The maps of a rolled-back namespace therefore
    /// differ from the lost ones, even at the same epoch and with the same content.
    pub reign: u64,
    /// The tables of the pool `default` that are stored as differences.
    pub compact_tables: CompactTables,
    /// The holders of revoked credentials.
    pub revoked: BTreeSet<NodeId>,
    /// The cluster version, once an upgrade has been finalized. See [`ClusterMap::version`].
    #[serde(serialize_with = "serialize_finalized")]
    pub finalized: Since<4, Option<u16>>,
    /// The other pools, their placement groups, and the disk classes of bricks.
    pub pools: Since<4, Pools>,
    /// The writes that replicas and chains have missed.
    pub missed: Since<5, MissedWrites>,
    /// The administrator's limit on background work.
    pub background: Since<5, BackgroundRate>,
    /// The administrator's limits on jobs and users, sorted by target.
    pub io_limits: Since<5, Vec<IoLimit>>,
}

fn serialize_finalized<S: Serializer>(version: &Since<4, Option<u16>>, to: S) -> Result<S::Ok, S::Error> {
    crate::version::serialize_naming(version.unwrap_or(FORMAT_BASE), version, to)
}

impl ClusterMap {
    /// The map of a cluster without bricks, at this program's version.
    pub fn new(cluster: ClusterId, replicas: u8) -> Self {
        Self::with_version(cluster, replicas, PROTOCOL_VERSION)
    }

    /// A count that grows with every rollback of the namespace.
    pub fn rollbacks(&self) -> u64 {
        self.blocked.each().last().map_or(0, |(_, last, _)| last.0 / LOST_SESSIONS)
    }

    /// The map of a cluster without bricks, at a cluster version.
    pub fn with_version(cluster: ClusterId, replicas: u8, version: u16) -> Self {
        Self {
            cluster,
            epoch: MapEpoch(1),
            replicas,
            bricks: BTreeMap::new(),
            chains: BTreeMap::new(),
            tables: BTreeMap::new(),
            blocked: EndedSessions::default(),
            current: None,
            inodes_below: 0,
            reign: 0,
            compact_tables: CompactTables::default(),
            revoked: BTreeSet::new(),
            finalized: Since((version > FORMAT_BASE).then_some(version)),
            pools: Since::default(),
            missed: Since::default(),
            background: Since::default(),
            io_limits: Since::default(),
        }
    }

    /// Checks that this program can work under the map. Its own leaders raise an older version before they serve, so only a
    /// leader of the previous release sends such a map.
    ///
    /// # Errors
    /// The cluster version is below [`OLDEST_VERSION`].
    pub fn check_version(&self) -> Result<(), TooOld> {
        if self.version() < OLDEST_VERSION { Err(TooOld(self.version())) } else { Ok(()) }
    }

    /// The cluster version. No program sends or stores anything that a later protocol version has added.
    pub fn version(&self) -> u16 {
        self.finalized.unwrap_or(FORMAT_BASE)
    }

    /// Raises the cluster version. A lower one changes nothing.
    pub fn raise_version(&mut self, version: u16) {
        if version > self.version() {
            self.finalized = Since(Some(version));
        }
    }

    /// The chain in each slot of a table.
    pub fn table(&self, version: TableVersion) -> Option<&[ChainId]> {
        self.pool(version.pool())?.table(version)
    }

    /// The table for new files of the pool `default`. `None` until the cluster has chains.
    pub fn current_table(&self) -> Option<&[ChainId]> {
        self.table(self.current?)
    }

    /// Adds a table to the pool `default`, and makes it the table for new files.
    pub fn add_table(&mut self, chains: Vec<ChainId>) {
        self.add_table_to(PoolId::DEFAULT, chains);
    }

    /// Adds a compact table to the pool `default`, and makes it the table for new files.
    pub fn add_compact_table(&mut self, chains: &BTreeSet<ChainId>) {
        self.add_compact_table_to(PoolId::DEFAULT, chains);
    }

    /// Whether a caller's credential is revoked. A namespace server has the authority's key, so revoking its credential
    /// would protect nothing, and could cost the majority.
    pub fn refuses(&self, caller: &Identity) -> bool {
        caller.role != Role::Namespace && self.revoked.contains(&caller.node)
    }

    /// The address of a brick.
    pub fn endpoint_of(&self, brick: BrickId) -> Option<&Endpoint> {
        self.bricks.get(&brick).map(|b| &b.endpoint)
    }

    /// The chains that have a replica on `brick`.
    pub fn chains_of(&self, brick: BrickId) -> impl Iterator<Item = &Chain> + '_ {
        self.chains.values().filter(move |c| c.state_of(brick).is_some())
    }

    /// The epoch of a chain, if the map has the chain.
    pub fn epoch_of(&self, chain: ChainId) -> Option<ChainEpoch> {
        self.chains.get(&chain).map(|chain| chain.epoch)
    }

    /// Whether a brick is in the map and not declared dead.
    pub fn is_alive(&self, brick: BrickId) -> bool {
        self.bricks.get(&brick).is_some_and(|info| info.alive)
    }

    /// Checks the invariants in the module's documentation.
    ///
    /// # Errors
    /// A description of the first violation.
    pub fn verify(&self) -> Result<(), String> {
        for chain in self.chains.values() {
            if self.pool(chain.id.pool()).is_none() {
                return Err(format!("chain {}: its pool is not in the map", chain.id));
            }
            let mut seen = BTreeSet::new();
            let mut serving_over = false;
            for member in &chain.members {
                if !self.bricks.contains_key(&member.brick) {
                    return Err(format!("chain {}: brick {} is not in the map", chain.id, member.brick));
                }
                if !seen.insert(member.brick) {
                    return Err(format!("chain {}: brick {} appears twice", chain.id, member.brick));
                }
                match member.state {
                    ReplicaState::Serving if serving_over => {
                        return Err(format!("chain {}: a serving replica is out of order", chain.id));
                    }
                    ReplicaState::Serving => {}
                    _ => serving_over = true,
                }
            }
            if chain.head().is_some() && chain.members.iter().any(|m| m.state == ReplicaState::LastServing) {
                return Err(format!("chain {}: has both serving and last-serving replicas", chain.id));
            }
            if chain.head().is_none() && chain.leaving().next().is_some() {
                return Err(format!("chain {}: has a leaving replica but no serving one", chain.id));
            }
        }
        self.all_pools().try_for_each(|pool| self.verify_tables(&pool))?;
        self.verify_groups()
    }

    fn verify_tables(&self, pool: &Pool<'_>) -> Result<(), String> {
        let listed = pool.tables.iter().map(|(version, chains)| (*version, chains.as_slice()));
        for (table, chains) in listed.chain(pool.compact_tables.differences()) {
            if let Some(missing) = chains.iter().find(|c| !self.chains.contains_key(c)) {
                return Err(format!("table {}: chain {missing} does not exist", table.0));
            }
        }
        if pool.current_table().is_none() && pool.newest_table().is_some() {
            return Err(format!("the table for new files, {:?}, does not exist", pool.current));
        }
        Ok(())
    }
}
