//! The difference between two cluster maps, which the namespace sends instead of the whole map.
//!
//! 1. A change applies only to the map that it was computed from. Epoch and leader nonce identify that map, also
//!    after a rollback of the namespace (`change_applies_only_to_its_base_map`).

use serde::{Deserialize, Serialize};

use super::{BrickInfo, Chain, ClusterMap, MissedWrites, Pools};
use crate::ended::EndedSessions;
use crate::id::{BrickId, ChainId, MapEpoch, NodeId, PoolId, TableVersion};
use crate::version::Since;

/// The difference between a map and a later one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapChange {
    /// The epoch and the leader nonce of the earlier map.
    from: (MapEpoch, u64),
    /// The epoch and the leader nonce of the later map.
    to: (MapEpoch, u64),
    inodes_below: u64,
    current: Option<TableVersion>,
    blocked: Option<EndedSessions>,
    bricks: Vec<BrickInfo>,
    removed_bricks: Vec<BrickId>,
    chains: Vec<Chain>,
    tables: Vec<(TableVersion, Vec<ChainId>)>,
    compact_tables: Vec<(TableVersion, Vec<ChainId>)>,
    revoked: Vec<NodeId>,
    removed_chains: Since<4, Vec<ChainId>>,
    pools: Since<4, Option<Box<Pools>>>,
    missed: Since<5, Option<Box<MissedWrites>>>,
}

impl MapChange {
    /// The change from `old` to `new`. `None` if `new` does not descend from `old`, as after an adoption, or
    /// has another cluster version.
    pub fn between(old: &ClusterMap, new: &ClusterMap) -> Option<MapChange> {
        let bricks = new.bricks.values().filter(|brick| old.bricks.get(&brick.id) != Some(brick));
        let chains = new.chains.values().filter(|chain| old.chains.get(&chain.id) != Some(chain));
        let tables = new.tables.iter().skip(old.tables.len());
        let compact_tables = new.compact_tables.differences().skip(old.compact_tables.differences().len());
        // Only other pools lose chains, so a change of the pool `default` needs no new protocol version.
        let is_removed = |id: &&ChainId| id.pool() != PoolId::DEFAULT && !new.chains.contains_key(id);
        let removed_chains = old.chains.keys().filter(is_removed);
        let change = MapChange {
            from: (old.epoch, old.reign),
            to: (new.epoch, new.reign),
            inodes_below: new.inodes_below,
            current: new.current,
            blocked: (new.blocked != old.blocked).then(|| new.blocked.clone()),
            bricks: bricks.cloned().collect(),
            removed_bricks: old.bricks.keys().filter(|id| !new.bricks.contains_key(id)).copied().collect(),
            chains: chains.cloned().collect(),
            tables: tables.map(|(version, chains)| (*version, chains.clone())).collect(),
            compact_tables: compact_tables.map(|(version, chains)| (version, chains.to_vec())).collect(),
            revoked: new.revoked.difference(&old.revoked).copied().collect(),
            removed_chains: Since(removed_chains.copied().collect()),
            pools: Since((new.pools != old.pools).then(|| Box::new(new.pools.0.clone()))),
            missed: Since((new.missed != old.missed).then(|| Box::new(new.missed.0.clone()))),
        };
        // This comparison fails for any difference that a change cannot express.
        (old.with_changes(std::slice::from_ref(&change))? == *new).then_some(change)
    }

    /// The epoch of the map that it applies to.
    pub fn base(&self) -> MapEpoch {
        self.from.0
    }

    /// Its approximate size, counted in bricks, chains and other entries of a map.
    pub fn entries(&self) -> usize {
        let tables: usize =
            self.tables.iter().chain(&self.compact_tables).map(|(_, table)| table.len()).sum();
        let blocked = self.blocked.as_ref().map_or(0, EndedSessions::ranges);
        let pools = self.removed_chains.len() + self.pools.as_deref().map_or(0, Pools::entries);
        let missed = self.missed.as_deref().map_or(0, |missed| missed.replicas.len() + missed.gaps.len());
        1 + self.bricks.len() + self.chains.len() + self.revoked.len() + tables + blocked + pools + missed
    }

    fn apply(&self, map: &mut ClusterMap) -> Option<()> {
        if self.from != (map.epoch, map.reign) {
            return None;
        }
        (map.epoch, map.reign) = self.to;
        (map.inodes_below, map.current) = (self.inodes_below, self.current);
        if let Some(blocked) = &self.blocked {
            map.blocked.clone_from(blocked);
        }
        map.bricks.retain(|id, _| !self.removed_bricks.contains(id));
        map.bricks.extend(self.bricks.iter().map(|brick| (brick.id, brick.clone())));
        map.chains.extend(self.chains.iter().map(|chain| (chain.id, chain.clone())));
        map.tables.extend(self.tables.iter().cloned());
        for (version, difference) in &self.compact_tables {
            if map.compact_tables.newest() >= Some(*version) {
                return None;
            }
            map.compact_tables.push_difference(*version, difference.clone());
        }
        map.revoked.extend(&self.revoked);
        for chain in self.removed_chains.iter() {
            map.chains.remove(chain);
        }
        if let Some(pools) = self.pools.as_deref() {
            map.pools.0.clone_from(pools);
        }
        if let Some(missed) = self.missed.as_deref() {
            map.missed.0.clone_from(missed);
        }
        Some(())
    }
}

impl ClusterMap {
    /// Returns this map with the newer ones of `changes` applied. `None` if they do not apply to it: the caller then
    /// requests the whole map.
    pub fn with_changes(&self, changes: &[MapChange]) -> Option<ClusterMap> {
        let mut map = self.clone();
        for change in changes.iter().filter(|change| change.to.0 > self.epoch) {
            change.apply(&mut map)?;
        }
        Some(map)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::id::ClusterId;

    fn map(epoch: u64, reign: u64) -> ClusterMap {
        ClusterMap { epoch: MapEpoch(epoch), reign, ..ClusterMap::new(ClusterId([1; 16]), 2) }
    }

    #[test]
    fn change_applies_only_to_its_base_map() {
        let maps = [map(1, 7), map(2, 7), map(4, 8)];
        let changes = [0, 1].map(|at| MapChange::between(&maps[at], &maps[at + 1]).unwrap());
        for known in &maps {
            assert_eq!(known.with_changes(&changes).as_ref(), Some(&maps[2]));
        }
        assert_eq!(map(2, 9).with_changes(&changes), None, "a map with another leader nonce");
        assert_eq!(map(3, 8).with_changes(&changes), None, "a map in the middle of a change");
    }

    #[test]
    fn removal_of_a_pool_is_a_change() {
        let old = crate::map::pools::tests::with_pools();
        let mut new = ClusterMap { epoch: MapEpoch(2), ..old.clone() };
        new.pools.records.remove(&PoolId(1));
        new.chains.remove(&ChainId(1_000_001));
        let change = MapChange::between(&old, &new).unwrap();
        assert_eq!(old.with_changes(&[change]), Some(new));
    }

    #[test]
    fn removed_table_cannot_be_expressed_as_change() {
        let mut old = map(1, 7);
        old.add_table(Vec::new());
        assert_eq!(MapChange::between(&old, &map(2, 7)), None);
    }
}
