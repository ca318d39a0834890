//! The brick's cluster map, and its replica state in each chain under that map.
//!
//! 1. The brick installs no map while a job publishes under the current one ([`Maps::while_current`]). A comparison in
//!    the next epoch therefore sees everything that was published in this one.
//! 2. No async task blocks on that lock, so a hung disk delays only its own brick
//!    (`a_job_that_hangs_holds_up_no_other_brick`).

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::{Notify, watch};
use wire::brick::ChainRef;
use wire::fingerprint::MapFingerprint;
use wire::id::{BrickId, ChainId, ClusterId, MapEpoch};
use wire::map::{Chain, ClusterMap};
use wire::rate_limit::BackgroundLimit;

use super::rules::{self, LocalReplicas};

/// What it knows of the cluster.
struct View {
    map: Arc<ClusterMap>,
    /// The map's fingerprint; `None` before the first map.
    mark: Option<MapFingerprint>,
    states: LocalReplicas,
}

/// The current map.
pub(crate) struct Maps {
    brick: BrickId,
    /// Disk jobs hold this for reading, and the installation of a map holds it for writing.
    switch: RwLock<()>,
    /// Never held across a wait.
    view: Mutex<View>,
    epoch: watch::Sender<MapEpoch>,
    /// Notified when a map is installed.
    pub(crate) changed: Notify,
    /// Notified when peering or resync may have new work.
    pub(crate) wake: Notify,
    /// The map's limit on background work. All such work of the brick shares it.
    pub(crate) background: BackgroundLimit,
}

impl Maps {
    /// Starts with an empty map of epoch 0.
    pub(crate) fn new(cluster: ClusterId, brick: BrickId) -> Maps {
        let mut map = ClusterMap::with_version(cluster, 0, wire::version::OLDEST_VERSION);
        map.epoch = MapEpoch(0);
        Maps {
            brick,
            switch: RwLock::new(()),
            view: Mutex::new(View { map: Arc::new(map), mark: None, states: LocalReplicas::new() }),
            epoch: watch::Sender::new(MapEpoch(0)),
            changed: Notify::new(),
            wake: Notify::new(),
            background: BackgroundLimit::default(),
        }
    }

    fn view(&self) -> MutexGuard<'_, View> {
        self.view.lock()
    }

    /// The newest map.
    pub(crate) fn map(&self) -> Arc<ClusterMap> {
        self.view().map.clone()
    }

    /// The epoch and the fingerprint of the current map.
    pub(crate) fn has(&self) -> (MapEpoch, Option<MapFingerprint>) {
        let view = self.view();
        (view.map.epoch, view.mark)
    }

    /// Calls `by` with the map and the replica states that belong to it.
    pub(crate) fn with_states<T>(&self, by: impl FnOnce(&Arc<ClusterMap>, &LocalReplicas) -> T) -> T {
        let view = self.view();
        by(&view.map, &view.states)
    }

    /// Runs `job` while no newer map can be installed. It blocks while [`Maps::is_switching`].
    pub(crate) fn while_current<T>(&self, job: impl FnOnce(&ClusterMap) -> T) -> T {
        let _switch = self.switch.read();
        let map = self.map();
        job(&map)
    }

    /// Whether a newer map waits for running jobs, which may hang.
    pub(crate) fn is_switching(&self) -> bool {
        self.switch.try_read().is_none()
    }

    /// Subscribes to the map's epoch.
    pub(crate) fn epochs(&self) -> watch::Receiver<MapEpoch> {
        self.epoch.subscribe()
    }

    /// Installs a verified map if it is newer. It waits for the jobs that run under the current map. The installation
    /// also completes if the future is dropped.
    pub(crate) async fn take(self: &Arc<Self>, map: ClusterMap) {
        let Some(map) = self.take_at_once(map) else { return };
        let maps = self.clone();
        let waiting = tokio::task::spawn_blocking(move || {
            let _alone = maps.switch.write();
            maps.replace(map);
        });
        if let Err(error) = waiting.await {
            tracing::error!(brick = %self.brick, %error, "could not install a cluster map");
        }
    }

    /// Installs the map if no job is running, and returns it otherwise.
    fn take_at_once(&self, map: ClusterMap) -> Option<ClusterMap> {
        let Some(_alone) = self.switch.try_write() else { return Some(map) };
        self.replace(map);
        None
    }

    /// The caller holds `switch` for writing.
    fn replace(&self, map: ClusterMap) {
        let mut view = self.view();
        if map.epoch <= view.map.epoch {
            return;
        }
        let epoch = map.epoch;
        self.background.set(*map.background);
        view.states = rules::next_states(&view.states, &map, self.brick);
        view.mark = Some(MapFingerprint::of(&map));
        view.map = Arc::new(map);
        drop(view);
        tracing::debug!(brick = %self.brick, %epoch, "installed a cluster map");
        self.epoch.send_replace(epoch);
        self.changed.notify_waiters();
        self.wake.notify_waiters();
    }

    /// Records that the brick has peered in this epoch of the chain.
    pub(crate) fn set_peered(&self, chain: ChainRef) {
        let mut view = self.view();
        if let Some(state) = view.states.get_mut(&chain.id).filter(|s| s.epoch == chain.epoch) {
            state.peered = state.serving;
        }
    }

    /// Makes the brick peer again, unless it is the only serving replica.
    pub(crate) fn set_unpeered(&self, chain: ChainId) {
        let mut view = self.view();
        let alone = view.map.chains.get(&chain).is_some_and(|c: &Chain| c.serving().count() <= 1);
        if let Some(state) = view.states.get_mut(&chain) {
            state.peered = alone && state.serving;
        }
        drop(view);
        self.wake.notify_waiters();
    }

    /// Returns when the chain is not at this epoch any more.
    pub(crate) async fn chain_changed(&self, chain: ChainRef) {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            if self.map().epoch_of(chain.id) != Some(chain.epoch) {
                return;
            }
            changed.await;
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    fn map(epoch: u64) -> ClusterMap {
        let mut map = ClusterMap::new(ClusterId([1; 16]), 2);
        map.epoch = MapEpoch(epoch);
        map
    }

    /// The runtime has one thread. Other tasks keep running with the old map while an installation waits for a hung
    /// job.
    #[tokio::test]
    async fn a_job_that_hangs_holds_up_no_other_brick() {
        let maps = Arc::new(Maps::new(ClusterId([1; 16]), BrickId(1)));
        maps.take(map(1)).await;
        let (begun, has_begun) = tokio::sync::oneshot::channel();
        let (go_on, may_go_on) = mpsc::channel();
        let inner = maps.clone();
        let job = std::thread::spawn(move || {
            inner.while_current(|map| {
                begun.send(()).unwrap();
                may_go_on.recv().unwrap();
                map.epoch
            })
        });
        has_begun.await.unwrap();
        let taking = tokio::spawn({
            let maps = maps.clone();
            async move { maps.take(map(2)).await }
        });
        for _ in 0..10 {
            tokio::time::sleep(Duration::from_millis(1)).await;
            assert_eq!(maps.map().epoch, MapEpoch(1));
        }
        assert!(!taking.is_finished());
        go_on.send(()).unwrap();
        taking.await.unwrap();
        assert_eq!((maps.map().epoch, job.join().unwrap()), (MapEpoch(2), MapEpoch(1)));
        maps.take(map(1)).await;
        assert_eq!(maps.map().epoch, MapEpoch(2), "never back");
    }
}
