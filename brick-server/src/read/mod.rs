//! Reads and listings, and the state that decides whether a replica may show its copy of a chunk.
//!
//! | State | Kept by | Meaning |
//! |---|---|---|
//! | [`pending`] | the other replicas | The head has not confirmed this version. |
//! | [`divergent`] | the head | The replicas of this chunk may differ. |
//! | [`in_flight`] | the head | This session has an unfinished write. |

pub mod data;
pub mod divergent;
pub mod in_flight;
pub mod layers;
pub mod list;
pub mod pending;
pub mod remote;
pub mod stale;
pub mod version_query;

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use wire::brick::{ChainRef, RemoteReader};
use wire::chunk::ChunkKey;
use wire::id::{ChainId, ChunkVersion, MapEpoch};

use crate::cluster::Cluster;
use crate::config::Config;
use crate::disk::Disk;
use crate::metrics::Metrics;
use crate::repair::Repair;
use divergent::Divergent;
use in_flight::InFlightWrites;
use pending::PendingVersions;

/// The state of the read path.
pub struct Reads {
    pub divergent: Divergent,
    pub in_flight: InFlightWrites,
    pending: Mutex<PendingVersions>,
    /// For each chain, the map epoch at which its head had no unresolved write of an ended session.
    cleared: Mutex<BTreeMap<ChainId, MapEpoch>>,
    remote_reader: Option<Arc<dyn RemoteReader>>,
    disk: Arc<Disk>,
    cluster: Arc<Cluster>,
    repair: Arc<Repair>,
    metrics: Arc<Metrics>,
}

impl Reads {
    pub fn new(
        config: &Config,
        disk: Arc<Disk>,
        cluster: Arc<Cluster>,
        repair: Arc<Repair>,
        metrics: Arc<Metrics>,
    ) -> Reads {
        Reads {
            divergent: Divergent::new(cluster.maps.clone()),
            in_flight: InFlightWrites::default(),
            pending: Mutex::default(),
            cleared: Mutex::default(),
            remote_reader: config.remote_reader.clone(),
            disk,
            cluster,
            repair,
            metrics,
        }
    }

    /// Makes readers of a chunk ask the head first whether all replicas have `version`.
    pub fn set_pending(&self, key: ChunkKey, chain: ChainRef, version: ChunkVersion) {
        if !self.pending.lock().set(key, chain.id, version) {
            self.cluster.maps.set_unpeered(chain.id);
        }
    }
}
