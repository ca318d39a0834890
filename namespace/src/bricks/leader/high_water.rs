//! The high-water marks that live bricks report in their heartbeats. See [`crate::bricks::replicated::high_water`].
//!
//! 1. A disk counts as rolled back only if its journal ends below a mark that it has reported itself
//!    (`a_disk_that_lacks_what_it_told_was_set_back`).

use wire::id::{BrickId, StoreId};
use wire::map::ClusterMap;

use crate::bricks::replicated::high_water::merge;
use crate::command::bricks::Records;

/// The highest mark that each brick has reported in this leader term.
#[derive(Debug, Default)]
pub struct Reached {
    told: Records,
}

impl Reached {
    /// Records the mark that a brick reports for its disk.
    pub fn says(&mut self, brick: BrickId, store: StoreId, records: u64) {
        merge(&mut self.told, &Records::from([(brick, (store, records))]));
    }

    /// Forgets a brick's mark, because the brick was admitted with a lower one.
    pub fn forget(&mut self, brick: BrickId) {
        self.told.remove(&brick);
    }

    /// Whether `records` is below the reported or the stored mark of this disk.
    pub fn is_set_back(&self, stored: &Records, brick: BrickId, store: StoreId, records: u64) -> bool {
        let known = [self.told.get(&brick), stored.get(&brick)].into_iter().flatten();
        known.filter(|(of, _)| *of == store).any(|(_, known)| *known > records)
    }

    /// The reported marks that are not stored yet, for the disks in the map.
    pub fn news(&self, map: &ClusterMap, stored: &Records) -> Records {
        let is_stored = |brick: &BrickId, (store, records): &(StoreId, u64)| {
            stored.get(brick).is_some_and(|(of, stored)| of == store && stored >= records)
        };
        let is_in_map =
            |brick: &BrickId, store: StoreId| map.bricks.get(brick).is_some_and(|info| info.store == store);
        let unstored = self
            .told
            .iter()
            .filter(|(brick, of)| of.1 > 0 && is_in_map(brick, of.0) && !is_stored(brick, of));
        unstored.map(|(brick, of)| (*brick, *of)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::id::{BootId, ClusterId, NodeId};
    use wire::map::BrickInfo;
    use wire::net::Endpoint;

    fn map(brick: BrickId, store: StoreId) -> ClusterMap {
        let mut map = ClusterMap::new(ClusterId([1; 16]), 1);
        let info = BrickInfo {
            id: brick,
            store,
            node: NodeId([0; 16]),
            host: String::new(),
            endpoint: Endpoint::Memory(1),
            boot: BootId(1),
            alive: true,
        };
        map.bricks.insert(brick, info);
        map
    }

    /// Invariant 1.
    #[test]
    fn a_disk_that_lacks_what_it_told_was_set_back() {
        let (brick, one, other) = (BrickId(3), StoreId([1; 16]), StoreId([2; 16]));
        let (mut marks, none, map) = (Reached::default(), Records::new(), map(brick, one));
        assert!(!marks.is_set_back(&none, brick, one, 0) && marks.news(&map, &none).is_empty());
        marks.says(brick, one, 0);
        assert!(marks.news(&map, &none).is_empty(), "nothing was committed");
        marks.says(brick, one, 7);
        marks.says(brick, one, 5);
        assert!(marks.is_set_back(&none, brick, one, 6) && !marks.is_set_back(&none, brick, one, 7));
        assert!(!marks.is_set_back(&none, brick, other, 0), "that is another disk");
        let unstored = marks.news(&map, &none);
        assert_eq!(unstored, Records::from([(brick, (one, 7))]));
        assert!(marks.news(&map, &unstored).is_empty());
        // The next leader has only the stored marks.
        let next = Reached::default();
        assert!(next.is_set_back(&unstored, brick, one, 6) && !next.is_set_back(&unstored, brick, one, 8));
        marks.says(brick, other, 1);
        assert!(marks.news(&map, &none).is_empty(), "the map names another disk");
        assert!(!marks.is_set_back(&none, brick, other, 1) && !marks.is_set_back(&none, brick, one, 1));
    }
}
