//! Pools: sets of chains with one redundancy, on one class of disks (`docs/internals/pools.md`).
//!
//! The pool `default` has no record. It consists of the fields that the map had before there were pools. [`Pool`] shows
//! both kinds alike.
//!
//! 1. The number of a chain, table or placement group names its pool, and is never reused
//!    (`numbers_name_their_pool`).
//! 2. A map without other pools and disk classes has an empty [`Pools`] (`released_map_is_the_pool_default`).
//! 3. A placement group has k+m chains of its pool, and no chain is in two groups (`broken_groups_are_rejected`).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{BrickInfo, Chain, ClusterMap, CompactTables};
use crate::coded::Code;
use crate::id::{BrickId, ChainId, GroupId, PoolId, TableVersion};

/// The name of the first pool, and of the class of files without a setting above them.
pub const DEFAULT_NAME: &str = "default";
/// The most pools of a cluster, including `default`.
pub const MAX_POOLS: usize = 8;
/// The most copies of a pool.
pub const MAX_COPIES: u8 = 3;
/// How many numbers each pool has for its chains, for its tables and for its placement groups.
const NUMBERS_PER_POOL: u32 = 1_000_000;

impl PoolId {
    /// The pool that every cluster has.
    pub const DEFAULT: PoolId = PoolId(0);
    /// The last pool for which there are numbers.
    pub const LAST: PoolId = PoolId((u32::MAX / NUMBERS_PER_POOL - 1) as u16);

    /// The lowest number of this pool's chains, tables and placement groups.
    pub fn first_number(self) -> u32 {
        u32::from(self.0).saturating_mul(NUMBERS_PER_POOL)
    }

    fn last_number(self) -> u32 {
        self.first_number().saturating_add(NUMBERS_PER_POOL - 1)
    }

    fn of_number(number: u32) -> PoolId {
        // The quotient is below 4,295.
        PoolId((number / NUMBERS_PER_POOL) as u16)
    }
}

impl ChainId {
    /// The chain's pool.
    pub fn pool(self) -> PoolId {
        PoolId::of_number(self.0)
    }
}

impl TableVersion {
    /// The pool of the table's chains.
    pub fn pool(self) -> PoolId {
        PoolId::of_number(self.0)
    }
}

impl GroupId {
    /// The group's pool.
    pub fn pool(self) -> PoolId {
        PoolId::of_number(self.0)
    }
}

/// How a pool protects its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Redundancy {
    /// Each chain has this many replicas.
    Copies(u8),
    /// Each chain has one replica, and belongs to a placement group.
    Coded {
        /// The code.
        code: Code,
        /// The most chains of a group on one host.
        per_host: u8,
    },
}

impl Redundancy {
    /// The replicas of each chain.
    pub fn replicas(self) -> u8 {
        match self {
            Redundancy::Copies(copies) => copies.max(1),
            Redundancy::Coded { .. } => 1,
        }
    }

    /// The code of a coded pool.
    pub fn code(self) -> Option<Code> {
        match self {
            Redundancy::Copies(_) => None,
            Redundancy::Coded { code, .. } => Some(code),
        }
    }

    /// The bricks of a chain, or of a placement group.
    pub fn width(self) -> usize {
        self.code().map_or(self.replicas().into(), Code::width)
    }

    /// The bricks that a whole chain or group can lose.
    pub fn spare(self) -> u8 {
        self.code().map_or(self.replicas() - 1, |code| code.parity)
    }

    /// The bytes of files that fit into this many bytes of disks.
    pub fn usable_bytes(self, raw_bytes: u64) -> u64 {
        let data = self.code().map_or(1, |code| code.data);
        let usable = u128::from(raw_bytes) * u128::from(data) / self.width().max(1) as u128;
        u64::try_from(usable).unwrap_or(u64::MAX)
    }
}

/// A placement group: the chains that hold the fragments of a stripe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// The group's id.
    pub id: GroupId,
    /// Increases when a rebuild begins, finishes or is cancelled.
    pub epoch: u64,
    /// The chain of each position: k for data, then m for parity. Readers use only these.
    pub chains: Vec<ChainId>,
    /// The new chains that rebuilds fill, by the position that each will take.
    pub rebuilds: BTreeMap<u8, ChainId>,
}

impl Group {
    /// The number of positions whose chain has a serving replica.
    pub fn serving(&self, map: &ClusterMap) -> usize {
        self.chains.iter().filter(|id| map.is_served(**id)).count()
    }

    /// Whether every position is served, and none is being rebuilt.
    pub fn is_whole(&self, map: &ClusterMap) -> bool {
        self.rebuilds.is_empty() && self.serving(map) == self.chains.len()
    }

    /// Every chain with its position, including the new chains of rebuilds.
    pub fn positions(&self) -> impl Iterator<Item = (u8, ChainId)> + '_ {
        let rebuilt = self.rebuilds.iter().map(|(position, chain)| (*position, *chain));
        (0..=u8::MAX).zip(self.chains.iter().copied()).chain(rebuilt)
    }
}

/// The map's entry for a pool other than `default`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolRecord {
    /// The name.
    pub name: String,
    /// The disk class of its bricks. `None` accepts every brick.
    pub disks: Option<String>,
    /// Its copies or its code.
    pub redundancy: Redundancy,
    /// The number of its next chain.
    pub next_chain: ChainId,
    /// The table for new files. A coded pool has no tables.
    pub current: Option<TableVersion>,
    /// The tables that list their chains.
    pub tables: BTreeMap<TableVersion, Vec<ChainId>>,
    /// The tables that are stored as differences.
    pub compact_tables: CompactTables,
}

impl PoolRecord {
    /// A pool without chains.
    pub fn new(id: PoolId, name: String, disks: Option<String>, redundancy: Redundancy) -> Self {
        Self {
            name,
            disks,
            redundancy,
            next_chain: ChainId(id.first_number().saturating_add(1)),
            current: None,
            tables: BTreeMap::new(),
            compact_tables: CompactTables::default(),
        }
    }
}

/// The part of the map that describes pools and disk classes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Pools {
    /// The newest pool, which may have been removed.
    pub last: PoolId,
    /// The disk class of the pool `default`.
    pub default_disks: Option<String>,
    /// The other pools.
    pub records: BTreeMap<PoolId, PoolRecord>,
    /// The placement groups of all coded pools.
    pub groups: BTreeMap<GroupId, Group>,
    /// The disk class of each brick that has one.
    pub disk_classes: BTreeMap<BrickId, String>,
    /// The id of the last segment of the conversion log, or 0. A rolled-back namespace replays the log up to it.
    pub last_segment: u64,
}

impl Pools {
    /// Its approximate size, counted in bricks and chains.
    pub(super) fn entries(&self) -> usize {
        let in_tables = self.records.values().map(|pool| {
            let compact = pool.compact_tables.differences().map(|(_, chains)| chains.len());
            pool.tables.values().map(Vec::len).chain(compact).sum::<usize>()
        });
        let in_groups = self.groups.values().map(|group| group.chains.len());
        self.disk_classes.len() + in_tables.chain(in_groups).sum::<usize>()
    }
}

/// A pool of a map.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pool<'a> {
    /// The pool's id.
    pub id: PoolId,
    /// The name.
    pub name: &'a str,
    /// The disk class of its bricks. `None` accepts every brick.
    pub disks: Option<&'a str>,
    /// Its copies or its code.
    pub redundancy: Redundancy,
    /// The table for new files.
    pub current: Option<TableVersion>,
    /// The tables that list their chains.
    pub tables: &'a BTreeMap<TableVersion, Vec<ChainId>>,
    /// The tables that are stored as differences.
    pub compact_tables: &'a CompactTables,
}

impl<'a> Pool<'a> {
    /// The chain in each slot of one of its tables.
    pub fn table(&self, version: TableVersion) -> Option<&'a [ChainId]> {
        self.tables.get(&version).map(Vec::as_slice).or_else(|| self.compact_tables.get(version))
    }

    /// The table for new files.
    pub fn current_table(&self) -> Option<&'a [ChainId]> {
        self.table(self.current?)
    }

    pub(super) fn newest_table(&self) -> Option<TableVersion> {
        self.tables.keys().next_back().copied().max(self.compact_tables.newest())
    }
}

/// The fields of a map that hold one pool's tables.
struct TablesMut<'a> {
    current: &'a mut Option<TableVersion>,
    listed: &'a mut BTreeMap<TableVersion, Vec<ChainId>>,
    compact: &'a mut CompactTables,
}

impl ClusterMap {
    /// Whether the cluster has a pool besides `default`.
    pub fn has_pools(&self) -> bool {
        !self.pools.records.is_empty()
    }

    /// Whether the cluster has ever had such a pool. Only then can data have moved between pools.
    pub fn has_had_pools(&self) -> bool {
        self.pools.last != PoolId::DEFAULT
    }

    /// The pool `default`.
    pub fn default_pool(&self) -> Pool<'_> {
        Pool {
            id: PoolId::DEFAULT,
            name: DEFAULT_NAME,
            disks: self.pools.default_disks.as_deref(),
            redundancy: Redundancy::Copies(self.replicas),
            current: self.current,
            tables: &self.tables,
            compact_tables: &self.compact_tables,
        }
    }

    /// The pool with this id.
    pub fn pool(&self, id: PoolId) -> Option<Pool<'_>> {
        if id == PoolId::DEFAULT {
            return Some(self.default_pool());
        }
        self.pools.records.get(&id).map(|record| Pool {
            id,
            name: &record.name,
            disks: record.disks.as_deref(),
            redundancy: record.redundancy,
            current: record.current,
            tables: &record.tables,
            compact_tables: &record.compact_tables,
        })
    }

    /// All pools, `default` first.
    pub fn all_pools(&self) -> impl Iterator<Item = Pool<'_>> {
        let others = self.pools.records.keys().filter_map(|id| self.pool(*id));
        std::iter::once(self.default_pool()).chain(others)
    }

    /// The pool with this name.
    pub fn pool_named(&self, name: &str) -> Option<Pool<'_>> {
        self.all_pools().find(|pool| pool.name == name)
    }

    /// The chains of a pool.
    pub fn chains_in(&self, pool: PoolId) -> impl DoubleEndedIterator<Item = &Chain> {
        self.chains.range(ChainId(pool.first_number())..=ChainId(pool.last_number())).map(|(_, chain)| chain)
    }

    /// The placement groups of a pool.
    pub fn groups_in(&self, pool: PoolId) -> impl Iterator<Item = &Group> {
        let numbers = GroupId(pool.first_number())..=GroupId(pool.last_number());
        self.pools.groups.range(numbers).map(|(_, group)| group)
    }

    /// The placement group with this id.
    pub fn group(&self, id: GroupId) -> Option<&Group> {
        self.pools.groups.get(&id)
    }

    /// The group of a chain, and the position that the chain has or is being rebuilt for. It searches the pool's groups.
    pub fn group_of(&self, chain: ChainId) -> Option<(&Group, u8)> {
        self.groups_in(chain.pool())
            .find_map(|group| Some((group, group.positions().find(|(_, id)| *id == chain)?.0)))
    }

    /// The disk class of a brick.
    pub fn disk_class(&self, brick: BrickId) -> Option<&str> {
        self.pools.disk_classes.get(&brick).map(String::as_str)
    }

    /// Whether a brick has the disk class of a pool.
    pub fn accepts(&self, pool: PoolId, brick: BrickId) -> bool {
        self.pool(pool).is_some_and(|pool| pool.disks.is_none() || pool.disks == self.disk_class(brick))
    }

    /// The bricks that have the disk class of a pool, including dead ones.
    pub fn bricks_for(&self, pool: PoolId) -> impl Iterator<Item = &BrickInfo> {
        self.bricks.values().filter(move |brick| self.accepts(pool, brick.id))
    }

    /// The number of replicas that a chain should have.
    pub fn replicas_of(&self, chain: ChainId) -> u8 {
        self.pool(chain.pool()).map_or(1, |pool| pool.redundancy.replicas())
    }

    /// The most copies of any pool.
    pub fn most_copies(&self) -> u8 {
        self.all_pools().map(|pool| pool.redundancy.replicas()).max().unwrap_or(1)
    }

    /// Whether the rules for chains with one replica apply to a pool. They keep its failures away from other pools, so
    /// they do not apply in a cluster with one pool.
    pub fn is_unreplicated(&self, pool: PoolId) -> bool {
        self.has_pools() && self.pool(pool).is_some_and(|pool| pool.redundancy.replicas() == 1)
    }

    /// Whether a chain's data is gone for good: the chain is [lost](Chain::is_lost), or has been removed.
    pub fn is_lost(&self, chain: ChainId) -> bool {
        self.chains.get(&chain).map_or_else(|| self.has_removed(chain), Chain::is_lost)
    }

    /// Whether an earlier map had this chain, and this one has not.
    fn has_removed(&self, chain: ChainId) -> bool {
        match self.pools.records.get(&chain.pool()) {
            Some(pool) => chain < pool.next_chain,
            None => chain.pool() != PoolId::DEFAULT && chain.pool() <= self.pools.last,
        }
    }

    /// Whether a chain exists and has a serving replica.
    pub fn is_served(&self, chain: ChainId) -> bool {
        self.chains.get(&chain).is_some_and(|chain| chain.head().is_some())
    }

    /// Adds a table to a pool, and makes it the pool's table for new files.
    pub fn add_table_to(&mut self, pool: PoolId, chains: Vec<ChainId>) {
        if let Some((version, tables)) = self.next_table(pool) {
            tables.listed.insert(version, chains);
            *tables.current = Some(version);
        }
    }

    /// Adds a compact table to a pool, and makes it the pool's table for new files.
    pub fn add_compact_table_to(&mut self, pool: PoolId, chains: &BTreeSet<ChainId>) {
        if let Some((version, tables)) = self.next_table(pool) {
            tables.compact.push(version, chains);
            *tables.current = Some(version);
        }
    }

    /// Makes an existing table its pool's table for new files.
    pub fn use_table(&mut self, version: TableVersion) {
        if let Some(tables) = self.tables_mut(version.pool()) {
            *tables.current = Some(version);
        }
    }

    fn next_table(&mut self, pool: PoolId) -> Option<(TableVersion, TablesMut<'_>)> {
        let newest = self.pool(pool)?.newest_table();
        let version = TableVersion(newest.map_or(pool.first_number(), |newest| newest.0 + 1));
        Some((version, self.tables_mut(pool)?))
    }

    fn tables_mut(&mut self, pool: PoolId) -> Option<TablesMut<'_>> {
        if pool == PoolId::DEFAULT {
            let Self { current, tables, compact_tables, .. } = self;
            return Some(TablesMut { current, listed: tables, compact: compact_tables });
        }
        let PoolRecord { current, tables, compact_tables, .. } = self.pools.records.get_mut(&pool)?;
        Some(TablesMut { current, listed: tables, compact: compact_tables })
    }

    /// Checks invariant 3.
    pub(super) fn verify_groups(&self) -> Result<(), String> {
        let mut seen = BTreeSet::new();
        for group in self.pools.groups.values() {
            let code = self.pool(group.id.pool()).and_then(|pool| pool.redundancy.code());
            if code.map(Code::width) != Some(group.chains.len()) {
                return Err(format!("group {}: does not fit the code of its pool", group.id));
            }
            for (position, chain) in group.positions() {
                let fits = usize::from(position) < group.chains.len() && chain.pool() == group.id.pool();
                if !fits || !self.chains.contains_key(&chain) || !seen.insert(chain) {
                    return Err(format!("group {}: chain {chain} is missing or misplaced", group.id));
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(crate) mod tests {
    use super::*;
    use crate::endpoint::Endpoint;
    use crate::id::{BootId, ChainEpoch, ClusterId, NodeId, StoreId};
    use crate::map::{Replica, ReplicaState};

    pub(crate) const SCRATCH: PoolId = PoolId(1);
    pub(crate) const ARCHIVE: PoolId = PoolId(2);

    fn add_chain(map: &mut ClusterMap, id: u32, bricks: &[u32]) -> ChainId {
        let serving = |brick: &u32| Replica { brick: BrickId(*brick), state: ReplicaState::Serving };
        let members = bricks.iter().map(serving).collect();
        map.chains.insert(ChainId(id), Chain { id: ChainId(id), epoch: ChainEpoch(1), members });
        ChainId(id)
    }

    /// Six bricks on three hosts, with one chain of two copies.
    fn released() -> ClusterMap {
        let mut map = ClusterMap::with_version(ClusterId([1; 16]), 2, crate::version::FORMAT_BASE);
        for id in (0..6).map(BrickId) {
            let info = BrickInfo {
                id,
                store: StoreId([1; 16]),
                node: NodeId([1; 16]),
                host: format!("h{}", id.0 / 2),
                endpoint: Endpoint::Memory(1),
                boot: BootId(1),
                alive: true,
            };
            map.bricks.insert(id, info);
        }
        let chain = add_chain(&mut map, 1, &[0, 2]);
        map.add_table(vec![chain]);
        map
    }

    /// The same with a pool of one copy, and a 4+2 pool with one group.
    pub(crate) fn with_pools() -> ClusterMap {
        let mut map = released();
        map.raise_version(4);
        let coded = Redundancy::Coded { code: Code { data: 4, parity: 2 }, per_host: 2 };
        let scratch = PoolRecord::new(SCRATCH, "scratch".into(), Some("ssd".into()), Redundancy::Copies(1));
        map.pools.records =
            [(SCRATCH, scratch), (ARCHIVE, PoolRecord::new(ARCHIVE, "archive".into(), None, coded))].into();
        map.pools.last = ARCHIVE;
        map.pools.disk_classes.insert(BrickId(5), "ssd".into());
        let chain = add_chain(&mut map, 1_000_001, &[5]);
        map.add_table_to(SCRATCH, vec![chain]);
        map.add_compact_table_to(SCRATCH, &[chain].into());
        let chains = (0..6).map(|brick| add_chain(&mut map, 2_000_001 + brick, &[brick])).collect();
        let id = GroupId(2_000_001);
        map.pools.groups.insert(id, Group { id, epoch: 1, chains, rebuilds: BTreeMap::new() });
        map.verify().unwrap();
        map
    }

    #[test]
    fn released_map_is_the_pool_default() {
        let map = released();
        let pools: Vec<_> = map.all_pools().map(|pool| (pool.name, pool.redundancy, pool.disks)).collect();
        assert_eq!(pools, [("default", Redundancy::Copies(2), None)]);
        assert_eq!(map.default_pool().current_table(), Some(&[ChainId(1)][..]));
        assert_eq!((map.chains_in(PoolId::DEFAULT).count(), map.bricks_for(PoolId::DEFAULT).count()), (1, 6));
        assert_eq!(crate::codec::encode_body(&map, |_| Vec::new()).unwrap().1, 3, "it needs no new version");
    }

    #[test]
    fn numbers_name_their_pool() {
        let mut map = with_pools();
        map.add_table(vec![ChainId(1)]);
        let current = |pool| map.pool(pool).unwrap().current;
        assert_eq!(current(PoolId::DEFAULT), Some(TableVersion(1)));
        assert_eq!((current(SCRATCH), current(ARCHIVE)), (Some(TableVersion(1_000_001)), None));
        for version in [1_000_000, 1_000_001].map(TableVersion) {
            assert_eq!(map.table(version), Some(&[ChainId(1_000_001)][..]));
        }
        assert_eq!([1, 1_000_001, 2_000_001].map(|chain| map.replicas_of(ChainId(chain))), [2, 1, 1]);
        assert_eq!(map.group_of(ChainId(2_000_003)).map(|(_, position)| position), Some(2));
        assert_eq!(map.bricks_for(SCRATCH).map(|brick| brick.id).collect::<Vec<_>>(), [BrickId(5)]);
        assert_eq!(ChainId(PoolId::LAST.last_number()).pool(), PoolId::LAST);
        assert_eq!(map.chains_in(PoolId(u16::MAX)).count(), 0);
    }

    #[test]
    fn chain_of_a_later_map_is_not_lost() {
        let mut map = with_pools();
        map.pools.records.get_mut(&ARCHIVE).unwrap().next_chain = ChainId(2_000_008);
        map.pools.records.remove(&SCRATCH);
        map.chains.remove(&ChainId(1_000_001));
        map.chains.get_mut(&ChainId(2_000_001)).unwrap().members.clear();
        for (chain, is_lost) in [(1, false), (2, false), (1_000_001, true), (3_000_001, false)] {
            assert_eq!(map.is_lost(ChainId(chain)), is_lost, "{chain}");
        }
        let of_archive = [1, 2, 7, 8].map(|chain| map.is_lost(ChainId(2_000_000 + chain)));
        assert_eq!(of_archive, [true, false, true, false]);
    }

    #[test]
    fn broken_groups_are_rejected() {
        let damages: [fn(&mut Group); 4] = [
            |group| group.chains.truncate(5),
            |group| group.chains[0] = group.chains[1],
            |group| group.chains[0] = ChainId(1),
            |group| group.rebuilds = [(0, ChainId(2_000_099))].into(),
        ];
        for damage in damages {
            let mut map = with_pools();
            map.pools.groups.values_mut().for_each(damage);
            assert!(map.verify().is_err());
        }
    }
}
