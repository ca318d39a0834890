//! The newest cluster map in memory, with the changes that led to it.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;
use wire::id::MapEpoch;
use wire::map::{ClusterMap, MapChange};

use super::map_changes::MapChanges;

/// Publishes each new map to the requests and loops.
pub struct MapCache {
    current: watch::Sender<Arc<ClusterMap>>,
    /// The changes up to `current`. Its lock is held while `current` is replaced.
    changes: Mutex<MapChanges>,
}

impl MapCache {
    /// A cache that holds `map` and no changes.
    pub fn new(map: Arc<ClusterMap>) -> Self {
        Self { current: watch::Sender::new(map), changes: Mutex::default() }
    }

    /// The newest map.
    pub fn current(&self) -> Arc<ClusterMap> {
        self.current.borrow().clone()
    }

    /// A receiver of the newest map.
    pub fn subscribe(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.current.subscribe()
    }

    /// The changes since a map, if the cache still has all of them.
    pub fn changes_since(&self, known: MapEpoch) -> Option<Vec<MapChange>> {
        self.changes.lock().since(known)
    }

    /// Publishes the map that the state machine has written.
    pub fn set(&self, map: &Arc<ClusterMap>) {
        let mut changes = self.changes.lock();
        changes.record(&self.current.send_replace(map.clone()), map);
    }

    /// Publishes a map that was read from the database, unless the state machine has published a newer one since.
    pub fn set_if_newer(&self, map: &Arc<ClusterMap>) {
        let mut changes = self.changes.lock();
        if map.epoch > self.current.borrow().epoch {
            changes.record(&self.current.send_replace(map.clone()), map);
        }
    }
}
