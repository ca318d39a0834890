//! One namespace server on an in-memory network, with fake bricks that record the truncations they receive.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use namespace::{Config, Running, start};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use wire::brick::{BrickCall, BrickProtocol, BrickReply, BrickRequest, Truncated, Truncation};
use wire::chunk::{ChunkKey, LastChunks};
use wire::id::{BootId, BrickId, CallSeq, Ino, MapEpoch, NodeId, SessionId};
use wire::map::ClusterMap;
use wire::meta::*;
use wire::net::typed::Typed;
use wire::net::{
    Authority, BoxFuture, CallError, Endpoint, MemoryHub, Net, NetConfig, Peer, Role, Service, Serving,
    TypedHandler,
};
use wire::status::Status;
use wire::version::Added;

use crate::harness::{CLUSTER, registration};

pub const LONG: Duration = Duration::from_secs(20);

/// A brick that stores no data. It records truncations, and tests can delay them or make them fail.
pub struct FakeBrick {
    pub id: u32,
    pub boot: AtomicU64,
    pub sends_heartbeats: AtomicBool,
    /// The boot id of the last heartbeat that the namespace accepted.
    pub acknowledged_boot: AtomicU64,
    /// Truncations wait while this is false.
    pub may_truncate: watch::Sender<bool>,
    /// Incoming requests wait while this is false. Heartbeats are not affected.
    pub reachable: watch::Sender<bool>,
    /// Whether truncated chunks reappear at once, as if a client wrote them again.
    pub rewrites_chunks: AtomicBool,
    /// The inode whose truncation fails.
    pub failing_ino: AtomicU64,
    /// The brick answers `Busy` to every truncation request that includes this inode.
    pub busy_ino: AtomicU64,
    /// Counts truncation requests.
    pub truncate_requests: AtomicU64,
    /// After this many requests, each one that covers several files waits.
    pub request_limit: watch::Sender<u64>,
    /// Whether each truncation takes a time that depends on its inode.
    pub slow: AtomicBool,
    /// How long each truncation occupies the disk, which serves one at a time.
    pub disk: tokio::sync::Mutex<Option<Duration>>,
    /// The bytes that the next truncation reports as freed.
    pub next_freed_bytes: AtomicU64,
    /// The inode and new size of each completed truncation.
    pub truncations: Mutex<Vec<(Ino, u64)>>,
    /// The chunks that the brick lists. Truncations remove them.
    pub chunks: Mutex<BTreeSet<ChunkKey>>,
    /// Counts requests for the first page of the listing.
    pub listings: AtomicU64,
    /// The free space that heartbeats report, out of 1000 GiB.
    pub free_bytes: AtomicU64,
    /// The number of chunks that heartbeats report.
    pub chunk_count: AtomicU64,
    /// The service time that heartbeats report, in microseconds.
    pub service_time_us: AtomicU64,
    /// Whether the leader has asked for a worker.
    pub has_worker: AtomicBool,
    /// Counts the requests to check access grants again. Such a request fails while `rejects_rechecks` is set.
    pub rechecks: AtomicU64,
    pub rejects_rechecks: AtomicBool,
    /// The segments of the conversion log.
    pub segments: Mutex<BTreeMap<u64, Bytes>>,
}

impl TypedHandler<BrickProtocol> for FakeBrick {
    fn handle(
        self: Arc<Self>,
        _peer: Arc<Peer>,
        call: BrickCall,
        _payload: Bytes,
    ) -> BoxFuture<'static, (Result<BrickReply, Status>, Bytes)> {
        Box::pin(async move {
            self.reachable.subscribe().wait_for(|reachable| *reachable).await.unwrap();
            (self.serve(call.request).await, Bytes::new())
        })
    }
}

impl FakeBrick {
    pub fn new(id: u32) -> Self {
        Self {
            id,
            boot: AtomicU64::new(1),
            sends_heartbeats: AtomicBool::new(true),
            acknowledged_boot: AtomicU64::new(0),
            may_truncate: watch::Sender::new(true),
            reachable: watch::Sender::new(true),
            rewrites_chunks: AtomicBool::new(false),
            failing_ino: AtomicU64::new(0),
            busy_ino: AtomicU64::new(0),
            truncate_requests: AtomicU64::new(0),
            request_limit: watch::Sender::new(u64::MAX),
            slow: AtomicBool::new(false),
            disk: tokio::sync::Mutex::default(),
            next_freed_bytes: AtomicU64::new(0),
            truncations: Mutex::new(Vec::new()),
            chunks: Mutex::new(BTreeSet::new()),
            listings: AtomicU64::new(0),
            free_bytes: AtomicU64::new(500 << 30),
            service_time_us: AtomicU64::new(0),
            chunk_count: AtomicU64::new(0),
            has_worker: AtomicBool::new(false),
            rechecks: AtomicU64::new(0),
            rejects_rechecks: AtomicBool::new(false),
            segments: Mutex::default(),
        }
    }

    async fn serve(&self, request: BrickRequest) -> Result<BrickReply, Status> {
        match request {
            BrickRequest::Truncate { truncations: cuts, .. } => {
                let number = self.truncate_requests.fetch_add(1, Ordering::SeqCst);
                self.request_limit
                    .subscribe()
                    .wait_for(|limit| number < *limit || cuts.len() == 1)
                    .await
                    .unwrap();
                if cuts.iter().any(|truncation| truncation.ino.0 == self.busy_ino.load(Ordering::SeqCst)) {
                    return Err(Status::Busy);
                }
                let mut results = Vec::new();
                for truncation in cuts {
                    results.push(self.truncate(truncation).await);
                }
                Ok(BrickReply::Truncated(results))
            }
            BrickRequest::Files { after, max, .. } => Ok(self.list(after, max)),
            BrickRequest::RecheckGrants(_) => {
                self.rechecks.fetch_add(1, Ordering::SeqCst);
                if self.rejects_rechecks.load(Ordering::SeqCst) {
                    Err(Status::Busy)
                } else {
                    Ok(BrickReply::Done)
                }
            }
            BrickRequest::StartWorker(_) => {
                self.has_worker.store(true, Ordering::SeqCst);
                Ok(BrickReply::Done)
            }
            BrickRequest::StoreSegment(Added((id, segment))) => {
                self.segments.lock().unwrap().insert(id, segment);
                Ok(BrickReply::Done)
            }
            BrickRequest::ReadSegment(Added(id)) => {
                Ok(BrickReply::Segment(Added(self.segments.lock().unwrap().get(&id).cloned())))
            }
            _ => Err(Status::Malformed),
        }
    }

    async fn truncate(&self, Truncation { ino, chunk_bytes, size }: Truncation) -> Result<Truncated, Status> {
        if ino.0 == self.failing_ino.load(Ordering::SeqCst) {
            return Err(Status::Malformed);
        }
        self.may_truncate.subscribe().wait_for(|open| *open).await.unwrap();
        if self.slow.load(Ordering::SeqCst) {
            tokio::time::sleep(Duration::from_millis(50 + ino.0 % 16 * 7)).await;
        }
        let disk = self.disk.lock().await;
        if let Some(time) = *disk {
            tokio::time::sleep(time).await;
        }
        self.truncations.lock().unwrap().push((ino, size));
        let mut chunks = self.chunks.lock().unwrap();
        let before = chunks.clone();
        chunks.retain(|key| key.ino != ino || key.index * u64::from(chunk_bytes) < size);
        let cut_chunks = (before.len() - chunks.len()) as u64;
        if self.rewrites_chunks.load(Ordering::SeqCst) {
            *chunks = before;
        }
        let freed_bytes = self.next_freed_bytes.swap(0, Ordering::SeqCst);
        Ok(Truncated { freed_bytes, truncated_chunks: cut_chunks })
    }

    fn list(&self, after: Option<ChunkKey>, max: u32) -> BrickReply {
        self.listings.fetch_add(u64::from(after.is_none()), Ordering::SeqCst);
        // Pages are small, so that a listing needs several.
        let max = max.min(2) as usize;
        let chunks = self.chunks.lock().unwrap();
        let rest: Vec<_> = chunks.iter().copied().filter(|key| after.is_none_or(|a| *key > a)).collect();
        BrickReply::Files {
            last_chunks: LastChunks::of(&rest[..max.min(rest.len())]),
            end: rest.len() <= max,
        }
    }
}

pub struct Cluster {
    pub dir: tempfile::TempDir,
    pub hub: MemoryHub,
    pub authority: Authority,
    pub config: Config,
    pub running: Option<Running>,
    pub bricks: Vec<Arc<FakeBrick>>,
    pub serving: Vec<Serving>,
    pub admin: Net,
    heartbeat_tasks: tokio::task::JoinSet<()>,
    heartbeat_handles: Vec<tokio::task::AbortHandle>,
}

impl Cluster {
    /// Starts a namespace server, and `count` bricks that are in its map and send heartbeats.
    pub async fn new(count: u32, tune: impl FnOnce(&mut Config)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let hub = MemoryHub::new();
        let authority = Authority::create(CLUSTER).unwrap();
        let admin = net(&authority, &hub, Role::Admin, 250);
        let mut config = Config::new(dir.path().join("ns"), Endpoint::Memory(1000));
        config.sweep = Duration::from_millis(50);
        config.tick = Duration::from_millis(20);
        // A loaded test machine can stall for longer than the default allows.
        config.brick_dead_after = Duration::from_secs(2);
        config.session_ttl = Duration::from_secs(60);
        tune(&mut config);
        let running = start(config.clone(), net(&authority, &hub, Role::Namespace, 251)).await.unwrap();
        let mut cluster = Self {
            dir,
            hub,
            authority,
            config,
            running: Some(running),
            bricks: Vec::new(),
            serving: Vec::new(),
            admin,
            heartbeat_tasks: tokio::task::JoinSet::new(),
            heartbeat_handles: Vec::new(),
        };
        cluster.add_bricks(count).await;
        cluster
    }

    async fn add_bricks(&mut self, count: u32) {
        let mut registrations = Vec::new();
        for id in 0..count {
            registrations.push(self.make_brick(id).await);
        }
        // A Raft server has to elect itself first.
        until("the bricks are added", async || {
            match self.request(ClusterRequest::AddBricks(registrations.clone())).await {
                Err(Status::NotLeader(_)) => None,
                answer => Some(answer.unwrap()),
            }
        })
        .await;
    }

    /// Starts a brick that sends heartbeats and is not in the map yet.
    async fn make_brick(&mut self, id: u32) -> BrickRegistration {
        let brick = Arc::new(FakeBrick::new(id));
        let net = self.net(Role::Brick, id as u8);
        let handler = Typed::<BrickProtocol, _>::handler(brick.clone());
        let serving = net.serve(&Endpoint::Memory(0), Service::Brick, handler).await.unwrap();
        let registration = registration(id, 1, serving.endpoint());
        self.serving.push(serving);
        self.bricks.push(brick.clone());
        self.heartbeat_handles.push(self.heartbeat_tasks.spawn(send_heartbeats(brick, net, self.endpoint())));
        registration
    }

    /// Adds one more brick and registers it.
    pub async fn join(&mut self) -> BrickId {
        self.join_on("host").await
    }

    /// The same on another host.
    pub async fn join_on(&mut self, host: &str) -> BrickId {
        let id = self.bricks.len() as u32;
        let registration = BrickRegistration { host: host.to_owned(), ..self.make_brick(id).await };
        let (store, node, host, endpoint) =
            (registration.store, registration.node, registration.host.clone(), registration.endpoint);
        let new = NewBrick { store, node, host, endpoint };
        assert_eq!(self.request(ClusterRequest::AddBrick(new)).await, Ok(ClusterReply::Added(BrickId(id))));
        self.request(ClusterRequest::Register {
            brick: registration,
            incarnations: Vec::new(),
            seen: None,
            records: 0,
        })
        .await
        .unwrap();
        BrickId(id)
    }

    pub fn endpoint(&self) -> Endpoint {
        self.config.listen
    }

    pub fn net(&self, role: Role, node: u8) -> Net {
        net(&self.authority, &self.hub, role, node)
    }

    pub async fn request(&self, request: ClusterRequest) -> Result<ClusterReply, Status> {
        match call(&self.admin, self.endpoint(), None, 0, MetaRequest::Cluster(request)).await? {
            MetaReply::Cluster(reply) => Ok(reply),
            other => panic!("{other:?}"),
        }
    }

    pub async fn map(&self) -> ClusterMap {
        match self.request(ClusterRequest::GetMap { after: MapEpoch(0), wait_ms: 0 }).await {
            Ok(ClusterReply::Map(map)) => map,
            other => panic!("{other:?}"),
        }
    }

    pub async fn status(&self) -> ClusterStatus {
        match self.request(ClusterRequest::Status).await {
            Ok(ClusterReply::Status(status)) => *status,
            other => panic!("{other:?}"),
        }
    }

    /// Registers a brick with a new boot id.
    pub async fn reboot(&self, id: u32, boot: u64) -> Result<ClusterReply, Status> {
        self.bricks[id as usize].boot.store(boot, Ordering::SeqCst);
        let endpoint = self.serving[id as usize].endpoint();
        self.request(ClusterRequest::Register {
            brick: registration(id, boot, endpoint),
            incarnations: Vec::new(),
            seen: None,
            records: 0,
        })
        .await
    }

    /// Like `reboot`, for a brick whose disk has recorded the boot ids `history`.
    pub async fn reboot_with_history(
        &self,
        id: u32,
        boot: u64,
        history: &[u64],
    ) -> Result<ClusterReply, Status> {
        let brick = registration(id, boot, self.serving[id as usize].endpoint());
        let lives = history.iter().map(|boot| BootId(*boot)).collect();
        let answer = self
            .request(ClusterRequest::Register { brick, incarnations: lives, seen: None, records: 0 })
            .await;
        if answer.is_ok() {
            self.bricks[id as usize].boot.store(boot, Ordering::SeqCst);
        }
        answer
    }

    /// Closes a brick's connections, as the death of its process would. The brick keeps listening.
    pub fn disconnect(&self, id: usize) {
        self.heartbeat_handles[id].abort();
    }

    /// Closes a brick's connections and its listener.
    pub async fn kill(&mut self, id: usize) {
        self.disconnect(id);
        self.serving.remove(id).stop(Duration::ZERO).await;
    }

    /// Reports for each chain's head that its syncing replicas are up to date.
    pub async fn finish_resyncs(&self) {
        for chain in self.map().await.chains.values() {
            for brick in chain.syncing() {
                let request = ClusterRequest::SyncDone { chain: chain.id, epoch: chain.epoch, brick };
                // The chain may have changed meanwhile.
                if let Err(status) = self.request(request).await {
                    assert!(matches!(status, Status::ChainChanged(_) | Status::WrongMember), "{status}");
                }
            }
        }
    }

    pub async fn stop(&mut self) {
        self.running.take().unwrap().stop().await;
    }

    pub async fn restart(&mut self) {
        self.stop().await;
        self.restart_stopped().await;
    }

    pub async fn restart_stopped(&mut self) {
        let net = self.net(Role::Namespace, 251);
        self.running = Some(start(self.config.clone(), net).await.unwrap());
    }

    pub async fn client(&self, node: u8) -> Client {
        self.try_client(node, Sharing::Shared).await.unwrap()
    }

    pub async fn try_client(&self, node: u8, sharing: Sharing) -> Result<Client, Status> {
        let net = self.net(Role::Client, node);
        let client = ClusterRequest::OpenSession {
            client: NodeId([node; 16]),
            host: format!("host{node}"),
            mount: "/mnt".into(),
            sharing,
            class: SessionClass::Standard,
            attempt: SessionAttempt::next(),
        };
        let reply = call(&net, self.endpoint(), None, 0, MetaRequest::Cluster(client)).await?;
        let MetaReply::Cluster(ClusterReply::Session(grant)) = reply else { panic!("{reply:?}") };
        Ok(Client { net, to: self.endpoint(), session: grant.session, seq: AtomicU64::new(0) })
    }

    pub async fn assert_consistent(&self) {
        let check = MetaRequest::Check(CheckRequest::Namespace);
        match call(&self.admin, self.endpoint(), None, 0, check).await {
            Ok(MetaReply::Check(CheckReply::Problems { problems, .. })) => {
                assert_eq!(problems, Vec::<String>::new());
            }
            other => panic!("{other:?}"),
        }
    }

    /// The bricks that have truncated `ino` to `size`.
    pub fn truncated_by(&self, ino: Ino, size: u64) -> BTreeSet<u32> {
        let has_truncated = |b: &&Arc<FakeBrick>| b.truncations.lock().unwrap().contains(&(ino, size));
        self.bricks.iter().filter(has_truncated).map(|b| b.id).collect()
    }
}

pub fn net(authority: &Authority, hub: &MemoryHub, role: Role, node: u8) -> Net {
    let credential = authority.issue(role, NodeId([node; 16])).unwrap();
    Net::new(&credential, hub.clone(), NetConfig::default()).unwrap()
}

pub async fn call(
    net: &Net,
    to: Endpoint,
    session: Option<SessionId>,
    seq: u64,
    request: MetaRequest,
) -> Result<MetaReply, Status> {
    send(net, to, MetaCall { session, seq: CallSeq(seq), answered_below: CallSeq(0), request }).await
}

async fn send(net: &Net, to: Endpoint, call: MetaCall) -> Result<MetaReply, Status> {
    match net.request::<MetaProtocol>(&to, &call, Bytes::new(), Instant::now() + LONG).await {
        Ok((reply, _)) => Ok(reply),
        Err(CallError::Status(status)) => Err(status),
        Err(error) => panic!("{error}"),
    }
}

/// Sends heartbeats with the brick's current boot id, while they are enabled.
async fn send_heartbeats(brick: Arc<FakeBrick>, net: Net, to: Endpoint) {
    let mut known_epoch = MapEpoch(0);
    loop {
        if brick.sends_heartbeats.load(Ordering::SeqCst) {
            let boot = brick.boot.load(Ordering::SeqCst);
            let request = MetaRequest::Cluster(ClusterRequest::Heartbeat {
                brick: BrickId(brick.id),
                boot: BootId(boot),
                map: known_epoch,
                fingerprint: None,
                report: BrickReport {
                    total_bytes: 1000 << 30,
                    free_bytes: brick.free_bytes.load(Ordering::SeqCst),
                    chunks: brick.chunk_count.load(Ordering::SeqCst),
                    service_time_us: (brick.service_time_us.load(Ordering::SeqCst) as u32).into(),
                    ..BrickReport::default()
                },
            });
            let call = MetaCall { session: None, seq: CallSeq(0), answered_below: CallSeq(0), request };
            // The namespace may be down for a moment.
            let reply = net.request::<MetaProtocol>(&to, &call, Bytes::new(), Instant::now() + LONG).await;
            let reply = match reply {
                Ok((MetaReply::Cluster(ClusterReply::Piggybacked { map, requests: calls }), _)) => {
                    for (number, call) in calls {
                        let (brick, net) = (brick.clone(), net.clone());
                        tokio::spawn(async move {
                            let piggybacked =
                                ClusterRequest::PiggybackedReply { number, answer: brick.serve(call).await };
                            // The namespace may have stopped.
                            let _ =
                                crate::cluster::call(&net, to, None, 0, MetaRequest::Cluster(piggybacked))
                                    .await;
                        });
                    }
                    Some(map)
                }
                Ok((MetaReply::Cluster(ClusterReply::Heartbeat { register: false, map }), _)) => Some(map),
                _ => None,
            };
            if let Some(map) = reply {
                known_epoch = map;
                let (id, boot_id) = (BrickId(brick.id), BootId(boot));
                let holdings = ClusterRequest::Holdings { brick: id, boot: boot_id, bytes: Vec::new() };
                let request = MetaRequest::Cluster(holdings);
                let call = MetaCall { session: None, seq: CallSeq(0), answered_below: CallSeq(0), request };
                // The next heartbeat repeats the report.
                let _ = net.request::<MetaProtocol>(&to, &call, Bytes::new(), Instant::now() + LONG).await;
                brick.acknowledged_boot.store(boot, Ordering::SeqCst);
            }
        }
        sleep(Duration::from_millis(20)).await;
    }
}

pub struct Client {
    pub net: Net,
    pub to: Endpoint,
    pub session: SessionId,
    pub seq: AtomicU64,
}

impl Client {
    pub fn next(&self) -> u64 {
        self.seq.fetch_add(1, Ordering::SeqCst) + 1
    }

    pub async fn fs_as(&self, seq: u64, request: FsRequest) -> Result<FsReply, Status> {
        match call(&self.net, self.to, Some(self.session), seq, MetaRequest::Fs(request)).await? {
            MetaReply::Fs(reply) => Ok(reply),
            other => panic!("{other:?}"),
        }
    }

    pub async fn fs(&self, request: FsRequest) -> Result<FsReply, Status> {
        self.fs_as(self.next(), request).await
    }

    /// Sends a request that acknowledges all earlier replies, so none may be in flight. An endless loop of mutations
    /// needs this, because it would reach [`namespace::config::REPLIES_PER_SESSION`].
    pub async fn fs_acknowledging(&self, request: FsRequest) -> Result<MetaReply, Status> {
        let seq = CallSeq(self.next());
        let request = MetaRequest::Fs(request);
        send(&self.net, self.to, MetaCall { session: Some(self.session), seq, answered_below: seq, request })
            .await
    }

    pub async fn attr(&self, request: FsRequest) -> Result<Attr, Status> {
        match self.fs(request).await? {
            FsReply::Attr(attr) | FsReply::Created { attr, .. } => Ok(attr),
            other => panic!("{other:?}"),
        }
    }

    pub async fn cluster(&self, request: ClusterRequest) -> Result<ClusterReply, Status> {
        match call(&self.net, self.to, Some(self.session), 0, MetaRequest::Cluster(request)).await? {
            MetaReply::Cluster(reply) => Ok(reply),
            other => panic!("{other:?}"),
        }
    }

    pub async fn renew(&self, open: Option<Vec<(Ino, Access)>>) -> Result<bool, Status> {
        match self
            .cluster(ClusterRequest::Renew { map: MapEpoch(u64::MAX), open, query: None.into() })
            .await?
        {
            ClusterReply::Renewed { send_open_files: tell_open, .. } => Ok(tell_open),
            other => panic!("{other:?}"),
        }
    }

    pub async fn create(&self, text: &str, access: Access) -> Ino {
        let request = FsRequest::Create {
            parent: Ino::ROOT,
            name: Name::new(text.as_bytes().to_vec()).unwrap(),
            new: NewInode { mode: 0o644, umask: 0, uid: 1, gid: 1, creator: None.into() },
            exclusive: true,
            access,
        };
        self.attr(request).await.unwrap().ino
    }

    pub async fn unlink(&self, text: &str) {
        let name = Name::new(text.as_bytes().to_vec()).unwrap();
        self.fs(FsRequest::Unlink { parent: Ino::ROOT, name, checked: Default::default() }).await.unwrap();
    }
}

/// Polls `condition` until it returns a value. Panics after a minute.
pub async fn until<T>(what: &str, mut condition: impl AsyncFnMut() -> Option<T>) -> T {
    let found = timeout(LONG * 3, async {
        loop {
            if let Some(found) = condition().await {
                return found;
            }
            sleep(Duration::from_millis(10)).await;
        }
    });
    found.await.unwrap_or_else(|_| panic!("timed out waiting until {what}"))
}

/// Copies a directory as it is now, which is what a crash would leave.
pub fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else if entry.file_name() != "LOCK" {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}
