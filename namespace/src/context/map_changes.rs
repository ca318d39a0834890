//! The latest changes of the cluster map, for callers that have a recent map.

use std::collections::VecDeque;

use wire::id::MapEpoch;
use wire::map::{ClusterMap, MapChange};

/// Changes are kept up to the size of the map, plus this many entries.
const SPARE_ENTRIES: usize = 1024;

/// Consecutive changes that lead to the newest map.
#[derive(Debug, Default)]
pub struct MapChanges {
    changes: VecDeque<MapChange>,
    entries: usize,
}

impl MapChanges {
    /// Records that `new` has replaced `old`.
    pub fn record(&mut self, old: &ClusterMap, new: &ClusterMap) {
        let Some(change) = MapChange::between(old, new).filter(|_| new.epoch > old.epoch) else {
            *self = MapChanges::default();
            return;
        };
        self.entries += change.entries();
        self.changes.push_back(change);
        while self.entries > SPARE_ENTRIES + new.bricks.len() + new.chains.len()
            && let Some(oldest) = self.changes.pop_front()
        {
            self.entries -= oldest.entries();
        }
    }

    /// The changes since a map, if they are all kept.
    pub fn since(&self, known: MapEpoch) -> Option<Vec<MapChange>> {
        let first = self.changes.iter().rposition(|change| change.base() == known)?;
        Some(self.changes.range(first..).cloned().collect())
    }
}
