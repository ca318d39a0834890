//! A brick's view of the cluster: the map, its state in each chain, whether it may serve, and its connections to the
//! namespace and to other bricks.
//!
//! Every request for a chain starts with [`Cluster::admit`]. It repeats the check with [`Cluster::admit_now`] after each
//! long wait.

pub mod fence;
pub mod grants;
pub mod heartbeat;
pub mod holdings;
pub mod maps;
pub mod namespace;
pub mod probe;
pub mod reachability;
pub mod relay;
pub mod roles;
pub mod rules;
pub mod saved_map;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use store::{ChunkStore, Pressure, StoreError};
use tokio::time::Instant;
use wire::brick::{BrickCall, BrickProtocol, BrickReply, BrickRequest, ChainRef};
use wire::fingerprint::MapFingerprint;
use wire::id::{BootId, BrickId, ClusterId, MapEpoch, SessionId};
use wire::map::{Chain, ClusterMap, ReplicaState};
use wire::meta::{BrickRegistration, ClusterRequest, SeenMap};
use wire::net::{CallError, Identity, Net, NetError};
use wire::rate_limit::RateLimit;
use wire::status::{FsError, Status};

use crate::config::{Config, PEER_DEADLINE, PEER_PATIENCE, SUSPECT_AGAIN, SYNCING_DEADLINE};
use crate::disk::{Cost, Disk};
use crate::error::status_of;
use crate::metrics::Metrics;
use fence::Fence;
use grants::Grants;
use maps::Maps;
use namespace::NamespaceClient;
use reachability::Reachability;
use rules::{Access, LocalReplicas};
use saved_map::SavedMap;

/// A chain as it was when a request was admitted.
#[derive(Debug, Clone)]
pub struct ChainView {
    pub map: Arc<ClusterMap>,
    pub chain: ChainRef,
}

impl ChainView {
    /// The chain's replicas.
    pub fn chain(&self) -> Result<&Chain, Status> {
        rules::find(&self.map, self.chain)
    }

    /// The replicas other than `me` that get every write: serving ones, then leaving and syncing ones.
    pub fn others(&self, me: BrickId) -> Result<Vec<BrickId>, Status> {
        let chain = self.chain()?;
        Ok(chain.serving().chain(chain.leaving()).chain(chain.syncing()).filter(|b| *b != me).collect())
    }

    /// Rejects an ended session with [`Status::SessionGone`].
    pub fn check_session(&self, session: SessionId) -> Result<(), Status> {
        if self.map.blocked.contains_key(&session) { Err(Status::SessionGone) } else { Ok(()) }
    }
}

/// One incarnation of a brick as a part of its cluster.
pub struct Cluster {
    pub id: BrickId,
    pub boot: BootId,
    pub registration: BrickRegistration,
    pub maps: Arc<Maps>,
    pub saved_map: SavedMap,
    pub fence: Fence,
    pub reachability: Reachability,
    pub namespace: NamespaceClient,
    pub net: Net,
    grants: Grants,
    cluster: ClusterId,
    heartbeat: Duration,
    /// For log lines.
    dir: PathBuf,
    disk: Arc<Disk>,
    metrics: Arc<Metrics>,
    /// Held by the one task that fetches a map.
    fetching: tokio::sync::Mutex<()>,
    /// When this brick last reported another one as suspect.
    last_suspicion: Mutex<Option<Instant>>,
    /// Why the namespace rejects this brick, and since when.
    rejection: Mutex<Option<(Status, Instant)>>,
}

impl Cluster {
    /// `saved` is the map in the brick's directory. The brick serves nothing until the namespace gives it a map.
    pub fn new(
        config: &Config,
        registration: BrickRegistration,
        saved: Option<ClusterMap>,
        net: Net,
        disk: Arc<Disk>,
        metrics: Arc<Metrics>,
    ) -> Cluster {
        if let Some(saved) = &saved {
            net.raise_cluster_version(saved.version());
        }
        Cluster {
            id: registration.brick,
            boot: registration.boot,
            registration,
            maps: Arc::new(Maps::new(config.cluster, config.brick)),
            saved_map: SavedMap::new(saved),
            fence: Fence::new(config.fence_after),
            reachability: Reachability::default(),
            namespace: NamespaceClient::new(net.clone(), config.namespaces.clone()),
            net,
            grants: Grants::default(),
            cluster: config.cluster,
            heartbeat: config.heartbeat,
            dir: config.dir.clone(),
            disk,
            metrics,
            fetching: tokio::sync::Mutex::default(),
            last_suspicion: Mutex::default(),
            rejection: Mutex::default(),
        }
    }

    /// The current map.
    pub fn map(&self) -> Arc<ClusterMap> {
        self.maps.map()
    }

    /// The brick's replica state in each of its chains.
    pub fn states(&self) -> LocalReplicas {
        self.maps.with_states(|_, states| states.clone())
    }

    /// Whether the brick has peered in every chain in which it serves.
    pub fn is_peered(&self) -> bool {
        self.maps.with_states(|_, states| states.values().all(|state| state.peered || !state.serving))
    }

    /// The newest map that any incarnation has seen.
    fn newest_map(&self) -> Option<Arc<ClusterMap>> {
        let now = self.map();
        if now.epoch > MapEpoch(0) { Some(now) } else { self.saved_map.earlier.clone() }
    }

    /// Whether a caller's credential is revoked, by the newest map that any incarnation has seen.
    pub fn has_revoked(&self, caller: &Identity) -> bool {
        self.newest_map().is_some_and(|map| map.refuses(caller))
    }

    /// The epoch and fingerprint of [`Cluster::newest_map`].
    fn newest_fingerprint(&self) -> Option<SeenMap> {
        let map = self.newest_map()?;
        Some(SeenMap { epoch: map.epoch, fingerprint: MapFingerprint::of(&map) })
    }

    /// Counts bytes of background work, and waits for its own limit and for the administrator's. The caller must hold no lock.
    pub async fn pace(&self, own: &RateLimit, bytes: u64) {
        own.passed(bytes).await;
        self.maps.background.passed(bytes).await;
    }

    /// Installs a map if it is valid and newer.
    pub async fn install(&self, map: ClusterMap) {
        if map.cluster != self.cluster {
            tracing::error!(brick = %self.id, theirs = %map.cluster, "rejected another cluster's map");
        } else if let Err(wrong) = map.verify() {
            tracing::error!(brick = %self.id, wrong, "rejected an inconsistent cluster map");
        } else if let Err(too_old) = map.check_version() {
            tracing::error!(brick = %self.id, "cannot serve: {too_old}");
        } else if map.epoch >= self.saved_map.least() {
            self.net.raise_cluster_version(map.version());
            self.maps.take(map).await;
        }
    }

    /// Fetches a map of at least this epoch. Concurrent callers share one request.
    ///
    /// # Errors
    /// [`Status::MapBehind`] if the namespace does not supply one.
    pub async fn need_map(&self, at_least: MapEpoch) -> Result<(), Status> {
        if self.map().epoch >= at_least {
            return Ok(());
        }
        let _one = self.fetching.lock().await;
        if self.map().epoch < at_least {
            match self.namespace.map_after(self.id, self.newest_map().as_deref()).await {
                Ok(map) => self.install(map).await,
                Err(error) => {
                    tracing::debug!(brick = %self.id, %error, "could not fetch a newer cluster map")
                }
            }
        }
        if self.map().epoch >= at_least { Ok(()) } else { Err(Status::MapBehind) }
    }

    /// Admits a request, after fetching the caller's map if necessary. An error says what the caller has to refresh.
    pub async fn admit(&self, map: MapEpoch, chain: ChainRef, access: Access) -> Result<ChainView, Status> {
        self.need_map(map).await?;
        self.admit_now(chain, access)
    }

    /// [`Cluster::admit`] under the current map.
    pub fn admit_now(&self, chain: ChainRef, access: Access) -> Result<ChainView, Status> {
        if self.disk.store.failure().is_some() {
            return Err(Status::DiskFailed);
        }
        if access != Access::Inspect && self.fence.is_closed() {
            return Err(Status::Busy);
        }
        self.maps.with_states(|map, states| {
            let found = rules::find(map, chain)?;
            rules::may(found, states.get(&chain.id), self.id, access)?;
            Ok(ChainView { map: map.clone(), chain })
        })
    }

    /// Admits a stale read, but only while the brick has lost the namespace. A brick that never had contact in this
    /// incarnation, or that is shutting down, answers [`Status::Busy`].
    pub fn admit_stale(&self, chain: ChainRef) -> Result<ChainView, Status> {
        if self.disk.store.failure().is_some() {
            return Err(Status::DiskFailed);
        }
        if !self.fence.has_expired() {
            return Err(Status::Busy);
        }
        self.maps.with_states(|map, states| {
            // A newer chain epoch than the caller's is fine. In an older one this replica may have been dropped since.
            let found = map.chains.get(&chain.id).filter(|found| found.epoch >= chain.epoch);
            let found = found.ok_or(Status::MapBehind)?;
            rules::may(found, states.get(&chain.id), self.id, Access::Read)?;
            Ok(ChainView { map: map.clone(), chain: ChainRef { id: found.id, epoch: found.epoch } })
        })
    }

    /// Runs a disk job if the chain is at its epoch. The epoch cannot change while the job runs.
    pub async fn run_in_epoch<T: Send + 'static>(
        &self,
        chain: ChainRef,
        job: impl FnOnce(&dyn ChunkStore) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, Status> {
        self.run_in_session((chain, None), Cost::Small, job).await
    }

    /// The same if a session has not ended either. No write of a session therefore becomes visible after this brick knows
    /// of its end.
    pub async fn run_in_session<T: Send + 'static>(
        &self,
        (chain, session): (ChainRef, Option<SessionId>),
        cost: Cost,
        job: impl FnOnce(&dyn ChunkStore) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, Status> {
        let maps = self.maps.clone();
        let cost = if maps.is_switching() { Cost::Small } else { cost };
        let job = move |store: &dyn ChunkStore| {
            maps.while_current(|map| {
                if let Err(status) = rules::find(map, chain) {
                    return Ok(Err(status));
                }
                if session.is_some_and(|session| map.blocked.contains_key(&session)) {
                    return Ok(Err(Status::SessionGone));
                }
                job(store).map(Ok)
            })
        };
        self.disk.try_run_as(cost, job).await?.map_err(|e| status_of(&e))?
    }

    /// Waits for a commit if too much is unstable.
    pub async fn throttle(&self) -> Result<(), Status> {
        match self.disk.store.pressure() {
            Pressure::TooMuch => match self.disk.commit().await {
                // Other replicas will take over soon.
                Err(Status::Fs(FsError::NoSpace)) if !rules::stays_when_full(&self.map(), self.id) => {
                    Err(Status::Busy)
                }
                done => done,
            },
            Pressure::Much => {
                self.disk.committer.hurry();
                Ok(())
            }
            Pressure::Some | Pressure::Clean => Ok(()),
        }
    }

    /// Fences the brick and tells the namespace, so that other replicas take over at once. Admitted requests run to
    /// their end.
    pub async fn say_goodbye(&self) {
        self.fence.leave();
        let farewell = ClusterRequest::BrickStopping { brick: self.id, boot: self.boot };
        if let Err(error) = self.namespace.ask(farewell).await {
            tracing::info!(brick = %self.id, %error, "could not announce the shutdown; the namespace will notice the missing heartbeats");
        }
    }

    /// Records why the namespace rejects the brick, or that it has admitted it.
    fn set_rejection(&self, rejection: Option<Status>) {
        let mut known = self.rejection.lock();
        if known.map(|(why, _)| why) != rejection {
            *known = rejection.map(|why| (why, Instant::now()));
        }
    }

    /// Why the namespace rejects the brick, and for how long it has done so.
    pub fn rejection(&self) -> Option<(Status, Duration)> {
        self.rejection.lock().map(|(why, since)| (why, since.elapsed()))
    }

    /// Sends a request to another replica.
    ///
    /// # Errors
    /// The error of the network or of that replica. [`Status::Busy`] if the chain changes first, and at once for a
    /// syncing replica that is unreachable.
    pub async fn ask(
        &self,
        view: &ChainView,
        to: BrickId,
        request: BrickRequest,
        payload: Bytes,
    ) -> Result<(BrickReply, Bytes), CallError> {
        let Some(endpoint) = view.map.endpoint_of(to).copied() else {
            return Err(CallError::Status(Status::MapBehind));
        };
        let is_syncing = view.chain().is_ok_and(|chain| chain.state_of(to) == Some(ReplicaState::Syncing));
        if is_syncing && self.reachability.is_out(to) {
            return Err(CallError::Status(Status::Busy));
        }
        let call = BrickCall::new(to, view.map.epoch, request);
        let deadline = Instant::now() + if is_syncing { SYNCING_DEADLINE } else { PEER_DEADLINE };
        let reply = tokio::select! {
            biased;
            reply = self.net.request::<BrickProtocol>(&endpoint, &call, payload, deadline) => {
                if matches!(reply, Ok(_) | Err(CallError::Status(_))) {
                    // Any answer counts as an answer to a ping, which a saturated link may lose.
                    self.reachability.answered(to);
                }
                reply
            }
            () = self.maps.chain_changed(view.chain) => Err(CallError::Status(Status::Busy)),
            () = self.suspect_if_slow(to) => Err(CallError::Status(Status::Busy)),
        };
        if let Err(CallError::Net(error)) = &reply {
            self.reachability.suspect(to);
            if !matches!(error, NetError::Deadline { .. }) {
                self.report_suspect(&view.map, to).await;
            }
        }
        reply
    }

    /// Suspects a brick each time that a request has waited for [`PEER_PATIENCE`]. Never returns.
    pub async fn suspect_if_slow(&self, to: BrickId) {
        loop {
            tokio::time::sleep(PEER_PATIENCE).await;
            self.reachability.suspect(to);
        }
    }

    /// Reports a brick that does not answer. The namespace then probes it, and detects an exited process before its
    /// heartbeat deadline.
    async fn report_suspect(&self, map: &ClusterMap, brick: BrickId) {
        let Some(boot) = map.bricks.get(&brick).map(|info| info.boot) else { return };
        {
            let mut suspected = self.last_suspicion.lock();
            if suspected.is_some_and(|at| at.elapsed() < SUSPECT_AGAIN) {
                return;
            }
            *suspected = Some(Instant::now());
        }
        let set_rejection = self.namespace.ask(ClusterRequest::Suspect { brick, boot });
        if tokio::time::timeout(SUSPECT_AGAIN, set_rejection).await.is_err() {
            tracing::debug!(brick = %self.id, suspected = %brick, "reporting a suspect brick timed out");
        }
    }
}
