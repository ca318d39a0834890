//! The high-water marks that live bricks report in their heartbeats. See [`crate::bricks::replicated::high_water`].
//!
//! 1. A disk counts as rolled back only if its journal ends below a mark that it has reported itself
//!    (`disk_below_its_reported_mark_is_rolled_back`).

use wire::id::{BrickId, StoreId};
use wire::map::ClusterMap;

use crate::bricks::replicated::high_water::merge;
use crate::command::bricks::HighWaterMarks;

/// The highest mark that each brick has reported in this leader term.
#[derive(Debug, Default)]
pub struct ReportedMarks {
    reported: HighWaterMarks,
}

impl ReportedMarks {
    /// Records the mark that a brick reports for its disk.
    pub fn record(&mut self, brick: BrickId, store: StoreId, records: u64) {
        merge(&mut self.reported, &HighWaterMarks::from([(brick, (store, records))]));
    }

    /// Forgets a brick's mark, because the brick was admitted with a lower one.
    pub fn forget(&mut self, brick: BrickId) {
        self.reported.remove(&brick);
    }

    /// Whether `records` is below the reported or the stored mark of this disk.
    pub fn is_rolled_back(
        &self,
        stored: &HighWaterMarks,
        brick: BrickId,
        store: StoreId,
        records: u64,
    ) -> bool {
        let known = [self.reported.get(&brick), stored.get(&brick)].into_iter().flatten();
        known.filter(|(of, _)| *of == store).any(|(_, known)| *known > records)
    }

    /// The reported marks that are not stored yet, for the disks in the map.
    pub fn unstored(&self, map: &ClusterMap, stored: &HighWaterMarks) -> HighWaterMarks {
        let is_stored = |brick: &BrickId, (store, records): &(StoreId, u64)| {
            stored.get(brick).is_some_and(|(of, stored)| of == store && stored >= records)
        };
        let is_in_map =
            |brick: &BrickId, store: StoreId| map.bricks.get(brick).is_some_and(|info| info.store == store);
        let unstored = self
            .reported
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
    fn disk_below_its_reported_mark_is_rolled_back() {
        let (brick, one, other) = (BrickId(3), StoreId([1; 16]), StoreId([2; 16]));
        let (mut marks, none, map) = (ReportedMarks::default(), HighWaterMarks::new(), map(brick, one));
        assert!(!marks.is_rolled_back(&none, brick, one, 0) && marks.unstored(&map, &none).is_empty());
        marks.record(brick, one, 0);
        assert!(marks.unstored(&map, &none).is_empty(), "nothing was committed");
        marks.record(brick, one, 7);
        marks.record(brick, one, 5);
        assert!(marks.is_rolled_back(&none, brick, one, 6) && !marks.is_rolled_back(&none, brick, one, 7));
        assert!(!marks.is_rolled_back(&none, brick, other, 0), "that is another disk");
        let unstored = marks.unstored(&map, &none);
        assert_eq!(unstored, HighWaterMarks::from([(brick, (one, 7))]));
        assert!(marks.unstored(&map, &unstored).is_empty());
        // The next leader has only the stored marks.
        let next = ReportedMarks::default();
        assert!(
            next.is_rolled_back(&unstored, brick, one, 6) && !next.is_rolled_back(&unstored, brick, one, 8)
        );
        marks.record(brick, other, 1);
        assert!(marks.unstored(&map, &none).is_empty(), "the map names another disk");
        assert!(!marks.is_rolled_back(&none, brick, other, 1) && !marks.is_rolled_back(&none, brick, one, 1));
    }
}
