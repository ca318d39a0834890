//! The cluster map on the brick's disk, for rollback detection.
//!
//! 1. A brick installs no map that is older than one that any incarnation has seen. A namespace that offers one was
//!    rolled back (`an_older_map_is_not_taken_after_a_restart`).
//! 2. A brick serves only under a map that the namespace has given to this incarnation.
//!
//! The loop saves each new map. If that fails, as on a full disk, it logs once and retries every [`PAUSE`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use wire::id::MapEpoch;
use wire::map::ClusterMap;

use super::Cluster;

/// Which map is on the disk.
#[derive(Debug, Default)]
pub(crate) struct SavedMap {
    /// The map that an earlier incarnation saved.
    pub earlier: Option<Arc<ClusterMap>>,
    /// Epoch of the map that is on the disk.
    saved: AtomicU64,
    /// Notified when a map is saved.
    changed: Notify,
}

impl SavedMap {
    /// Starts with the map that was found on the disk.
    pub(crate) fn new(earlier: Option<ClusterMap>) -> SavedMap {
        let saved = earlier.as_ref().map_or(0, |map| map.epoch.0);
        SavedMap { earlier: earlier.map(Arc::new), saved: AtomicU64::new(saved), changed: Notify::new() }
    }

    /// The lowest epoch that the brick installs.
    pub(crate) fn least(&self) -> MapEpoch {
        self.earlier.as_ref().map_or(MapEpoch(0), |map| map.epoch)
    }

    /// Whether a map of this epoch, or a later one, is on its disk.
    pub(crate) fn is_saved(&self, epoch: MapEpoch) -> bool {
        self.saved.load(Ordering::Acquire) >= epoch.0
    }

    /// Waits until [`SavedMap::is_saved`].
    pub(crate) async fn until_saved(&self, epoch: MapEpoch) {
        loop {
            let changed = self.changed.notified();
            if self.is_saved(epoch) {
                return;
            }
            changed.await;
        }
    }
}

/// The pause before a retry.
const PAUSE: Duration = Duration::from_secs(1);

/// Runs until `stop`, and saves the last map then.
pub async fn run(cluster: Arc<Cluster>, mut stop: watch::Receiver<bool>) {
    let mut logged = false;
    loop {
        // A watch channel would wake its receivers in random order, and a simulation must be repeatable.
        let mut changed = std::pin::pin!(cluster.maps.changed.notified());
        changed.as_mut().enable();
        let saved = save(&cluster, &mut logged).await;
        if *stop.borrow() {
            return;
        }
        let pause = async { if saved { changed.await } else { tokio::time::sleep(PAUSE).await } };
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => {}
            () = pause => {}
        }
    }
}

/// Saves the current map. Returns whether it is on the disk.
async fn save(cluster: &Arc<Cluster>, logged: &mut bool) -> bool {
    let map = cluster.map();
    let epoch = map.epoch;
    if cluster.saved_map.is_saved(epoch) {
        return true;
    }
    let saving = cluster.disk.clone();
    match cluster.disk.pool.run(move || saving.save_map(&map)).await {
        Ok(Ok(())) => {
            cluster.saved_map.saved.fetch_max(epoch.0, Ordering::AcqRel);
            cluster.saved_map.changed.notify_waiters();
            *logged = false;
            true
        }
        Ok(Err(error)) => {
            let is_news = !std::mem::replace(logged, true);
            if is_news && error.kind() == std::io::ErrorKind::StorageFull {
                // The full disk itself is logged elsewhere.
                tracing::info!(brick = %cluster.id, "no space to save the cluster map; no chunks are freed under it until it is saved");
            } else if is_news {
                tracing::warn!(
                    brick = %cluster.id, %error,
                    "could not save the cluster map; retrying, and no chunks are freed under it until it is saved"
                );
            }
            false
        }
        Err(error) => {
            tracing::debug!(brick = %cluster.id, ?error, "too busy to save the cluster map");
            false
        }
    }
}
