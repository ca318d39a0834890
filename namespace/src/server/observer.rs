//! Passes the effects of each applied batch to the leader state of the concepts.
//!
//! The log owns an observer and the context owns the log. The observer therefore holds no context: it has to exist before
//! the log starts, and a reference cycle would keep the database open.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::Instant;
use wire::id::Ino;
use wire::map::ClusterMap;
use wire::meta::Timestamp;
use wire::net::Net;

use crate::clock::ClusterClock;
use crate::command::effects::Effects;
use crate::config::Config;
use crate::context::map_cache::MapCache;
use crate::{bricks, coherence, tree};

/// The volatile state that follows the log, on the leader and on followers.
#[derive(Clone)]
pub struct Observer {
    net: Net,
    pub store_failure: Arc<OnceLock<String>>,
    pub maps: Arc<MapCache>,
    pub clock: Arc<Mutex<ClusterClock>>,
    pub bricks: Arc<bricks::leader::State>,
    pub tree: Arc<tree::leader::State>,
    pub coherence: Arc<coherence::leader::State>,
}

impl Observer {
    /// The state of a server that has just opened its directory and found `map` there.
    pub fn new(config: &Config, net: Net, map: Arc<ClusterMap>, truncation_queue: mpsc::Sender<Ino>) -> Self {
        net.raise_cluster_version(map.version());
        Self {
            net,
            store_failure: Arc::default(),
            maps: Arc::new(MapCache::new(map)),
            bricks: Arc::new(bricks::leader::State::new(config, truncation_queue)),
            clock: Arc::default(),
            tree: Arc::default(),
            coherence: Arc::new(coherence::leader::State::new(config)),
        }
    }

    /// Applies the effects of a batch. The log calls this before it replies to the batch's commands.
    pub fn observe(&self, effects: &Effects) {
        let now = Instant::now();
        if let Some(failure) = &effects.failed {
            self.store_failure.get_or_init(|| failure.clone());
        }
        if let Some(time) = effects.time {
            self.clock.lock().observe(time, Timestamp::now(), std::time::Instant::now());
        }
        self.coherence.observe_sessions(effects, now);
        if let Some(map) = &effects.map {
            self.net.raise_cluster_version(map.version());
            self.maps.set(map);
        }
        self.bricks.observe(effects);
        self.coherence.observe_conflicts(effects, now);
        self.tree.observe(effects);
    }
}
