//! Detects a rollback of the namespace from the maps that bricks have seen. If the state does not know one of these
//! maps, it was restored from a backup, or from a server that had missed the last changes. The bricks then know better
//! which data they hold.
//!
//! ```text
//!          a brick has seen an unknown map               all awaited bricks have reported
//! normal ─────────────────────────────────> rolled back ──────────────────────────────────> the newest map is adopted
//! ```
//!
//! 1. The state counts as rolled back from the first report of an unknown map until a map is adopted
//!    (`one_unknown_map_proves_a_rollback`).
//! 2. The leader adopts a map only when no brick can have seen a newer one: every brick that is alive in the newest map
//!    has reported (`adoption_waits_for_live_bricks_of_the_newest_map`). A brick that is dead in that map knows no
//!    later map which all of those lack, because one of them had to learn it before the cluster could continue without
//!    them.
//!
//! Only the leader's memory holds this table. Bricks report again to the next leader.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use wire::id::{BrickId, MapEpoch, StoreId};
use wire::map::{BrickInfo, ClusterMap};
use wire::meta::{BrickRegistration, Rollback};
use wire::net::Endpoint;

/// The reports of the bricks on the maps that they have seen.
#[derive(Debug, Default)]
pub struct SeenMaps {
    /// The bricks that have reported, each with its disk if the report named it.
    reported: BTreeMap<BrickId, Option<StoreId>>,
    /// The epoch of the newest unknown map, and the brick that reported it.
    newest: Option<(MapEpoch, BrickId)>,
    /// The newest unknown map that a brick has sent.
    received: Option<ClusterMap>,
    /// The address at which each disk has last tried to register.
    endpoints: HashMap<(BrickId, StoreId), Endpoint>,
}

impl SeenMaps {
    /// Records the epoch of the last map that a brick has seen, if any, and whether the state knows that map. Returns
    /// whether it is the newest unknown map so far.
    pub fn record(
        &mut self,
        brick: BrickId,
        store: Option<StoreId>,
        seen: Option<MapEpoch>,
        is_known: bool,
    ) -> bool {
        let reported = self.reported.entry(brick).or_insert(store);
        // A report without a disk comes from the disk that was admitted.
        *reported = store.or(*reported);
        let Some(epoch) = seen.filter(|_| !is_known) else { return false };
        let newer = self.newest.is_none_or(|(newest, _)| newest < epoch);
        if newer {
            self.newest = Some((epoch, brick));
        }
        newer
    }

    /// Records the address of a brick that registers. No map gets it while the state is rolled back.
    pub fn record_endpoint(&mut self, brick: &BrickRegistration) {
        self.endpoints.insert((brick.brick, brick.store), brick.endpoint);
    }

    /// A copy of a map with the addresses at which its bricks listen now.
    pub fn with_present_endpoints(&self, map: &ClusterMap) -> ClusterMap {
        let mut map = map.clone();
        for brick in map.bricks.values_mut() {
            brick.endpoint = self.endpoints.get(&(brick.id, brick.store)).copied().unwrap_or(brick.endpoint);
        }
        map
    }

    fn has(&self, epoch: MapEpoch) -> bool {
        self.received.as_ref().is_some_and(|map| map.epoch == epoch)
    }

    /// Whether a brick that has seen this map should send it.
    pub fn wants(&self, seen: MapEpoch) -> bool {
        self.newest.is_some_and(|(newest, _)| newest == seen) && !self.has(seen)
    }

    /// Keeps the map that a brick has sent, unless the leader did not ask for it.
    pub fn receive(&mut self, map: ClusterMap) {
        if self.wants(map.epoch) {
            self.received = Some(map);
        }
    }

    /// Whether a brick has reported an unknown map.
    pub fn is_rolled_back(&self) -> bool {
        self.newest.is_some()
    }

    /// The details of the rollback, if there is one.
    pub fn rollback(&self) -> Option<Rollback> {
        let (newest, by) = self.newest?;
        let live = self.received.iter().flat_map(|map| map.bricks.values()).filter(|brick| brick.alive);
        // A replacement disk cannot report for the disk that was lost.
        let has_reported = |brick: &BrickInfo| {
            self.reported.get(&brick.id).is_some_and(|store| store.is_none_or(|store| store == brick.store))
        };
        let mut waits_for: BTreeSet<BrickId> =
            live.filter(|brick| !has_reported(brick)).map(|brick| brick.id).collect();
        if !self.has(newest) {
            waits_for.insert(by);
        }
        Some(Rollback { newest, by, waits_for, lacks_conversions: false.into() })
    }

    /// The map to adopt, if the leader awaits no bricks except those in `without`.
    ///
    /// # Errors
    /// The awaited bricks. The set is empty if there is no rollback.
    pub fn map_to_adopt(&self, without: &BTreeSet<BrickId>) -> Result<&ClusterMap, BTreeSet<BrickId>> {
        let Some(rollback) = self.rollback() else { return Err(BTreeSet::new()) };
        match &self.received {
            Some(map) if rollback.waits_for.is_subset(without) => Ok(map),
            // Without a map there is nothing to adopt, even if `without` has all awaited bricks.
            _ => Err(rollback.waits_for),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use wire::id::{BootId, ClusterId, NodeId};

    fn map(epoch: u64, bricks: &[(u32, bool)]) -> ClusterMap {
        let mut map = ClusterMap { epoch: MapEpoch(epoch), ..ClusterMap::new(ClusterId([1; 16]), 2) };
        for &(id, alive) in bricks {
            let brick = BrickInfo {
                id: BrickId(id),
                store: StoreId([1; 16]),
                node: NodeId([1; 16]),
                host: "h".into(),
                endpoint: Endpoint::Memory(1),
                boot: BootId(1),
                alive,
            };
            map.bricks.insert(brick.id, brick);
        }
        map
    }

    fn set(bricks: &[u32]) -> BTreeSet<BrickId> {
        bricks.iter().copied().map(BrickId).collect()
    }

    fn at(epoch: u64) -> Option<MapEpoch> {
        Some(MapEpoch(epoch))
    }

    /// Invariant 1.
    #[test]
    fn one_unknown_map_proves_a_rollback() {
        let mut maps = SeenMaps::default();
        assert!(!maps.record(BrickId(0), None, at(9), true) && !maps.record(BrickId(1), None, None, true));
        assert!(!maps.is_rolled_back() && maps.rollback().is_none());
        assert_eq!(maps.map_to_adopt(&set(&[])), Err(set(&[])), "there is nothing to adopt");
        assert!(maps.record(BrickId(2), None, at(12), false), "the first report is new");
        assert!(!maps.record(BrickId(2), None, at(12), false), "the second is not");
        maps.record(BrickId(0), None, at(10), true);
        assert_eq!(
            maps.rollback().unwrap(),
            Rollback {
                newest: MapEpoch(12),
                by: BrickId(2),
                waits_for: set(&[2]),
                lacks_conversions: false.into()
            }
        );
        assert_eq!(maps.map_to_adopt(&set(&[2])), Err(set(&[2])), "no brick has sent the map yet");
    }

    /// Invariant 2.
    #[test]
    fn adoption_waits_for_live_bricks_of_the_newest_map() {
        let mut maps = SeenMaps::default();
        maps.record(BrickId(0), None, at(5), true);
        maps.record(BrickId(2), None, at(12), false);
        assert!(maps.wants(MapEpoch(12)) && !maps.wants(MapEpoch(5)));
        maps.receive(map(11, &[(2, true)]));
        assert!(maps.wants(MapEpoch(12)), "the leader did not ask for that map");
        maps.receive(map(12, &[(0, true), (1, false), (2, true), (3, true), (4, true)]));
        assert!(!maps.wants(MapEpoch(12)));
        assert_eq!(maps.rollback().unwrap().waits_for, set(&[3, 4]), "0 and 2 have reported, 1 was dead");
        assert_eq!(maps.map_to_adopt(&set(&[])), Err(set(&[3, 4])));
        assert_eq!(maps.map_to_adopt(&set(&[3])), Err(set(&[3, 4])));
        assert_eq!(maps.map_to_adopt(&set(&[3, 4, 7])).unwrap().epoch, MapEpoch(12));
        // Brick 3 has seen a newer map, in which brick 4 is dead.
        assert!(maps.record(BrickId(3), None, at(15), false));
        assert_eq!(
            maps.rollback().unwrap(),
            Rollback {
                newest: MapEpoch(15),
                by: BrickId(3),
                waits_for: set(&[3, 4]),
                lacks_conversions: false.into()
            }
        );
        assert_eq!(
            maps.map_to_adopt(&set(&[3, 4])).unwrap().epoch,
            MapEpoch(12),
            "brick 3 is lost before it sends its map"
        );
        maps.receive(map(15, &[(0, false), (2, true), (3, true), (4, false)]));
        assert_eq!(maps.map_to_adopt(&set(&[])).unwrap().epoch, MapEpoch(15));
        // A report from another disk does not count.
        maps.record(BrickId(2), Some(StoreId([9; 16])), None, true);
        assert_eq!(maps.rollback().unwrap().waits_for, set(&[2]));
        maps.record(BrickId(2), Some(StoreId([1; 16])), at(15), false);
        // An older map changes nothing.
        maps.record(BrickId(4), None, at(14), false);
        assert_eq!(maps.map_to_adopt(&set(&[])).unwrap().epoch, MapEpoch(15));
    }
}
