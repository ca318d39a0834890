//! A Raft cluster of namespace servers in one process, with faults of links and disks, and callers that follow the
//! leader.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use namespace::config::{ServerConfig, Timing};
use namespace::disk::{Disk, RealDisk};
use namespace::fsck::scan::verify;
use namespace::store::Read;
use namespace::store::db::Db;
use namespace::{Config, Running, start};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use wire::id::{CallSeq, Ino, NodeId, SessionId};
use wire::meta::*;
use wire::net::{
    Authority, CallError, Endpoint, Fate, FaultSchedule, Identity, MemoryHub, Net, NetConfig, Role,
};
use wire::status::Status;
use wire::version::PROTOCOL_VERSION;

use crate::cluster::until;
use crate::harness::{CLUSTER, name, new};

/// The longest wait for an answer from a cluster that has a quorum.
pub(crate) const LONG: Duration = Duration::from_secs(60);

/// The network's faults: partitions, and lost or delayed messages.
#[derive(Default)]
pub(crate) struct Links {
    /// The blocked links, by sending node and destination address.
    pub(crate) partitioned: Mutex<HashSet<(NodeId, u64)>>,
    /// Out of a thousand RPCs, this many lose their request, and as many lose their reply.
    pub(crate) lost: AtomicU64,
    pub(crate) calls: AtomicU64,
    /// The round trip of RPCs between servers, by destination address.
    pub(crate) round_trips: Mutex<BTreeMap<u64, Duration>>,
}

impl FaultSchedule for Links {
    fn fate(&self, from: &Identity, to: u64) -> Fate {
        if self.partitioned.lock().unwrap().contains(&(from.node, to)) {
            return Fate { arrives_after: None, ..Fate::default() };
        }
        if let Some(round_trip) =
            self.round_trips.lock().unwrap().get(&to).filter(|_| from.role == Role::Namespace)
        {
            return Fate {
                arrives_after: Some(*round_trip / 2),
                reply_after: *round_trip / 2,
                breaks_after: None,
            };
        }
        let call = self.calls.fetch_add(1, Ordering::Relaxed);
        // The faults are deterministic, given the order of the RPCs.
        let random =
            call.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407) >> 33;
        let lost = self.lost.load(Ordering::Relaxed);
        let delay = Duration::from_millis(if lost == 0 { 0 } else { random % 7 });
        match random % 1000 {
            n if n < lost => {
                Fate { arrives_after: None, breaks_after: Some(Duration::from_millis(20)), ..Fate::default() }
            }
            n if n < 2 * lost => Fate {
                arrives_after: Some(delay),
                reply_after: LONG,
                breaks_after: Some(Duration::from_millis(20)),
            },
            _ => Fate { arrives_after: Some(delay), ..Fate::default() },
        }
    }
}

/// A disk that tests can fill, slow down or stall.
#[derive(Default)]
pub(crate) struct FaultyDisk {
    pub(crate) is_full: AtomicBool,
    /// Syncs block while a test holds this lock.
    pub(crate) flushing: tokio::sync::Mutex<()>,
    /// Each sync takes this much longer.
    pub(crate) sync_delay: Mutex<Duration>,
}

impl Disk for FaultyDisk {
    fn write(&self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        if self.is_full.load(Ordering::SeqCst) {
            return Err(io::Error::from(io::ErrorKind::StorageFull));
        }
        RealDisk.write(file, bytes, offset)
    }

    fn sync(&self, file: &File) -> io::Result<()> {
        drop(self.flushing.blocking_lock());
        let delay = *self.sync_delay.lock().unwrap();
        std::thread::sleep(delay);
        RealDisk.sync(file)
    }
}

pub(crate) fn node(server: usize) -> NodeId {
    NodeId([100 + server as u8; 16])
}

pub(crate) fn address(server: usize) -> u64 {
    1000 + server as u64
}

pub(crate) struct RaftCluster {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) hub: MemoryHub,
    pub(crate) links: Arc<Links>,
    pub(crate) authority: Authority,
    pub(crate) configs: Vec<Config>,
    pub(crate) disks: Vec<Arc<FaultyDisk>>,
    pub(crate) running: Vec<Option<Running>>,
    pub(crate) admin: Arc<Caller>,
}

impl RaftCluster {
    pub(crate) async fn new(count: usize, tune: impl Fn(&mut Timing)) -> Self {
        Self::speaking(PROTOCOL_VERSION, count, tune).await
    }

    /// A cluster that servers with this protocol version have created.
    pub(crate) async fn speaking(version: u16, count: usize, tune: impl Fn(&mut Timing)) -> Self {
        let links = Arc::new(Links::default());
        let hub = MemoryHub::with_weather(links.clone());
        let authority = Authority::create(CLUSTER).unwrap();
        let mut timing = Timing::default();
        tune(&mut timing);
        let dir = tempfile::tempdir().unwrap();
        let mut configs = Vec::new();
        let mut disks = Vec::new();
        for server in 0..count {
            let endpoint = Endpoint::Memory(address(server));
            let mut config = Config::new(dir.path().join(server.to_string()), endpoint);
            config.brick_dead_after = Duration::from_secs(3);
            let disk = Arc::new(FaultyDisk::default());
            let own = ServerConfig::new(1 + server as u64, endpoint, server == 0);
            config.server = Some(ServerConfig { timing, disk: disk.clone(), ..own });
            configs.push(config);
            disks.push(disk);
        }
        let endpoints = (0..count).map(|server| Endpoint::Memory(address(server))).collect();
        let admin = Arc::new(Caller::new(&authority, &hub, Role::Admin, 250, endpoints));
        let running = (0..count).map(|_| None).collect();
        let mut this = Self { dir, hub, links, authority, configs, disks, running, admin };
        this.start_speaking(0, version).await;
        for server in 1..count {
            this.start_speaking(server, version).await;
            this.add(server).await;
        }
        this
    }

    pub(crate) async fn start(&mut self, server: usize) {
        self.start_speaking(server, PROTOCOL_VERSION).await;
    }

    pub(crate) async fn start_speaking(&mut self, server: usize, version: u16) {
        let net = self.net(Role::Namespace, node(server), version);
        self.running[server] = Some(start(self.configs[server].clone(), net).await.unwrap());
    }

    fn net(&self, role: Role, node: NodeId, protocol_version: u16) -> Net {
        let config = NetConfig { protocol_version, ..NetConfig::default() };
        Net::new(&self.authority.issue(role, node).unwrap(), self.hub.clone(), config).unwrap()
    }

    async fn add(&self, server: usize) {
        let request =
            ClusterRequest::AddServer { id: 1 + server as u64, endpoint: Endpoint::Memory(address(server)) };
        assert_eq!(self.admin.cluster(request).await, Ok(ClusterReply::Done));
    }

    pub(crate) async fn kill(&mut self, server: usize) {
        self.running[server].take().unwrap().kill().await;
    }

    pub(crate) async fn leader(&self) -> usize {
        until("a server leads", async || {
            self.running.iter().position(|running| running.as_ref().is_some_and(Running::leads))
        })
        .await
    }

    /// A caller without a session, which speaks this protocol version.
    pub(crate) fn program(&self, role: Role, node: u8, version: u16) -> Caller {
        let endpoints = self.configs.iter().map(|config| config.listen).collect();
        let caller = Caller::new(&self.authority, &self.hub, role, node, endpoints);
        Caller { net: self.net(role, NodeId([node; 16]), version), ..caller }
    }

    pub(crate) async fn caller(&self, client: u8) -> Caller {
        self.mount(client, PROTOCOL_VERSION).await
    }

    /// A caller with a session, which speaks this protocol version.
    pub(crate) async fn mount(&self, client: u8, version: u16) -> Caller {
        let mut caller = self.program(Role::Client, client, version);
        let request = ClusterRequest::OpenSession {
            client: NodeId([client; 16]),
            host: format!("host{client}"),
            mount: "/mnt".into(),
            sharing: Sharing::Shared,
            class: SessionClass::Standard,
            attempt: SessionAttempt::next(),
        };
        let ClusterReply::Session(grant) = caller.cluster(request).await.unwrap() else { panic!() };
        caller.session = Some(grant.session);
        caller
    }

    /// Partitions a server from all other servers, or heals the partition.
    pub(crate) fn isolate(&self, server: usize, partitioned: bool) {
        let mut links = self.links.partitioned.lock().unwrap();
        for other in (0..self.configs.len()).filter(|other| *other != server) {
            for link in [(node(server), address(other)), (node(other), address(server))] {
                if partitioned {
                    links.insert(link);
                } else {
                    links.remove(&link);
                }
            }
        }
    }

    /// Waits until all running servers have applied the leader's whole log.
    pub(crate) async fn await_replicated(&self) {
        let leader = self.leader().await;
        until("all servers have applied the whole log", async || {
            let progress: Vec<_> =
                self.running.iter().flatten().map(|running| running.raft().unwrap().progress()).collect();
            let last = self.running[leader].as_ref()?.raft()?.progress().1;
            progress.iter().all(|(_, appended, applied)| *appended == last && *applied == last).then_some(())
        })
        .await;
    }

    /// Waits until a server has applied the entries that the leader has now.
    pub(crate) async fn await_caught_up(&self, server: usize) {
        let leader = self.leader().await;
        let goal = self.running[leader].as_ref().unwrap().raft().unwrap().progress().1;
        until("the server has caught up", async || {
            (self.running[server].as_ref()?.raft()?.progress().2 >= goal).then_some(())
        })
        .await;
    }

    pub(crate) fn id_of(server: usize) -> u64 {
        1 + server as u64
    }

    /// The cluster's servers, as `server` lists them.
    pub(crate) async fn servers_listed_by(&self, server: usize) -> Vec<ServerInfo> {
        let request = MetaRequest::Cluster(ClusterRequest::Servers);
        match self.admin.call_once(Endpoint::Memory(address(server)), 0, request).await {
            Ok(MetaReply::Cluster(ClusterReply::Servers(servers))) => servers,
            other => panic!("{other:?}"),
        }
    }

    /// How long a server has been down, according to the leader.
    pub(crate) async fn downtime(&self, server: usize) -> Option<Downtime> {
        let listed = self.servers_listed_by(self.leader().await).await;
        listed.into_iter().find(|info| info.id == Self::id_of(server))?.down
    }

    pub(crate) async fn remove(&self, server: usize) -> Result<ClusterReply, Status> {
        self.admin.cluster(ClusterRequest::RemoveServer { id: Self::id_of(server) }).await
    }

    /// Stops all servers. Checks that their states are identical and hold exactly the acknowledged names.
    pub(crate) async fn stop_and_compare(mut self, acknowledged: &BTreeSet<String>) {
        self.await_replicated().await;
        let mut dumps: Vec<BTreeMap<Vec<u8>, Vec<u8>>> = Vec::new();
        let servers: Vec<usize> = (0..self.running.len()).filter(|m| self.running[*m].is_some()).collect();
        let stopping: JoinSet<()> = self.running.drain(..).flatten().map(Running::stop).collect();
        stopping.join_all().await;
        for server in servers {
            let db = Db::open(&self.configs[server].dir).unwrap();
            let report = verify(&db).unwrap();
            assert_eq!(report.problems, Vec::<String>::new(), "server {server}");
            for name in acknowledged {
                let key = namespace::store::keys::entry(Ino::ROOT, &crate::harness::name(name));
                assert!(db.get(&key).unwrap().is_some(), "server {server} lost {name}");
            }
            assert_eq!(
                report.entries as usize,
                acknowledged.len(),
                "server {server} has entries that were not acknowledged"
            );
            let records = (0..=255u8).flat_map(|tag| db.all(&[tag]).unwrap_or_default());
            // The servers that stop last may have elected another leader. Its first entry is blank and changes only
            // this key.
            dumps.push(records.filter(|(key, _)| key != namespace::store::keys::RAFT).collect());
        }
        let first = dumps.remove(0);
        for (at, dump) in dumps.iter().enumerate() {
            for (key, value) in &first {
                assert_eq!(dump.get(key), Some(value), "servers differ ({at}) at {}", key.escape_ascii());
            }
            assert_eq!(dump.len(), first.len());
        }
    }
}

/// A caller that follows the leader and retries until it gets an answer.
pub(crate) struct Caller {
    pub(crate) net: Net,
    pub(crate) endpoints: Vec<Endpoint>,
    pub(crate) target: Mutex<Endpoint>,
    pub(crate) session: Option<SessionId>,
    pub(crate) seq: AtomicU64,
    /// The server may drop its stored replies below this number.
    answered_below: AtomicU64,
    /// The timeout of one attempt.
    pub(crate) timeout: Duration,
}

impl Caller {
    pub(crate) fn new(
        authority: &Authority,
        hub: &MemoryHub,
        role: Role,
        node: u8,
        endpoints: Vec<Endpoint>,
    ) -> Self {
        let credential = authority.issue(role, NodeId([node; 16])).unwrap();
        let net = Net::new(&credential, hub.clone(), NetConfig::default()).unwrap();
        let target = Mutex::new(endpoints[0]);
        // Administrative requests wait for other servers, so they take longer.
        let timeout = Duration::from_secs(if role == Role::Admin { 30 } else { 2 });
        Self {
            net,
            endpoints,
            target,
            session: None,
            seq: AtomicU64::new(0),
            answered_below: AtomicU64::new(0),
            timeout,
        }
    }

    pub(crate) async fn call_once(
        &self,
        to: Endpoint,
        seq: u64,
        request: MetaRequest,
    ) -> Result<MetaReply, CallError> {
        let answered_below = CallSeq(self.answered_below.load(Ordering::SeqCst));
        let call = MetaCall { session: self.session, seq: CallSeq(seq), answered_below, request };
        let deadline = Instant::now() + self.timeout;
        Ok(self.net.request::<MetaProtocol>(&to, &call, Bytes::new(), deadline).await?.0)
    }

    pub(crate) async fn call(&self, seq: u64, request: MetaRequest) -> Result<MetaReply, Status> {
        let deadline = Instant::now() + LONG;
        loop {
            let to = *self.target.lock().unwrap();
            let failed = match self.call_once(to, seq, request.clone()).await {
                Ok(reply) => return Ok(reply),
                Err(failed) => failed,
            };
            let next = match failed.status() {
                Some(Status::NotLeader(Some(leader))) => leader,
                Some(Status::NotLeader(None) | Status::Busy | Status::NoMajority) | None => {
                    let position = self.endpoints.iter().position(|e| *e == to).unwrap_or(0);
                    self.endpoints[(position + 1) % self.endpoints.len()]
                }
                Some(status) => return Err(status),
            };
            *self.target.lock().unwrap() = next;
            assert!(Instant::now() < deadline, "no server answered in time: {failed}");
            sleep(Duration::from_millis(10)).await;
        }
    }

    pub(crate) async fn cluster(&self, request: ClusterRequest) -> Result<ClusterReply, Status> {
        match self.call(0, MetaRequest::Cluster(request)).await? {
            MetaReply::Cluster(reply) => Ok(reply),
            other => panic!("{other:?}"),
        }
    }

    pub(crate) async fn fs(&self, request: FsRequest) -> Result<FsReply, Status> {
        let seq = self.seq.fetch_add(1, Ordering::SeqCst) + 1;
        match self.call(seq, MetaRequest::Fs(request)).await? {
            MetaReply::Fs(reply) => Ok(reply),
            other => panic!("{other:?}"),
        }
    }

    /// Acknowledges all replies so far. No request may be in flight. A session that never does this gets `Busy` after
    /// [`namespace::config::REPLIES_PER_SESSION`] mutations.
    fn acknowledge(&self) {
        self.answered_below.store(self.seq.load(Ordering::SeqCst) + 1, Ordering::SeqCst);
    }

    pub(crate) async fn mkdir(&self, text: &str) -> Result<FsReply, Status> {
        self.fs(FsRequest::Mkdir { parent: Ino::ROOT, name: name(text), new: new(0o755) }).await
    }

    pub(crate) async fn lookup(&self, text: &str) -> Result<FsReply, Status> {
        self.fs(FsRequest::Lookup { parent: Ino::ROOT, name: name(text) }).await
    }
}

/// Workers that create directories with unique names until they are stopped, and check that reads see them.
pub(crate) struct Load {
    pub(crate) stop: Arc<AtomicBool>,
    pub(crate) created: Arc<Mutex<Vec<String>>>,
    pub(crate) longest: Arc<Mutex<Duration>>,
    pub(crate) workers: JoinSet<()>,
}

impl Load {
    pub(crate) async fn start(servers: &RaftCluster, workers: u8) -> Self {
        let mut this = Self {
            stop: Arc::default(),
            created: Arc::default(),
            longest: Arc::default(),
            workers: JoinSet::new(),
        };
        for worker in 0..workers {
            let caller = servers.caller(1 + worker).await;
            let (stop, created, longest) = (this.stop.clone(), this.created.clone(), this.longest.clone());
            this.workers.spawn(async move {
                for n in 0.. {
                    if stop.load(Ordering::SeqCst) {
                        return;
                    }
                    // A read must see every mutation that was acknowledged to any caller before the read began.
                    let seen = created.lock().unwrap().last().cloned();
                    if let Some(seen) = seen {
                        assert!(caller.lookup(&seen).await.is_ok(), "a read did not see {seen}");
                    }
                    let text = format!("w{worker}-{n}");
                    let started = Instant::now();
                    // A second execution would fail with `EEXIST`.
                    assert!(matches!(caller.mkdir(&text).await, Ok(FsReply::Attr(_))), "{text}");
                    caller.acknowledge();
                    let mut longest = longest.lock().unwrap();
                    *longest = started.elapsed().max(*longest);
                    created.lock().unwrap().push(text);
                }
            });
        }
        this
    }

    /// Waits until `count` more directories have been created.
    pub(crate) async fn await_more(&self, count: usize) {
        let goal = self.created.lock().unwrap().len() + count;
        let deadline = Instant::now() + LONG;
        while self.created.lock().unwrap().len() < goal {
            assert!(Instant::now() < deadline, "the load makes no progress");
            sleep(Duration::from_millis(10)).await;
        }
    }

    pub(crate) async fn finish(self) -> BTreeSet<String> {
        self.stop.store(true, Ordering::SeqCst);
        self.workers.join_all().await;
        println!("longest call: {:?}", self.longest.lock().unwrap());
        let created = self.created.lock().unwrap();
        let all: BTreeSet<String> = created.iter().cloned().collect();
        assert_eq!(all.len(), created.len());
        all
    }
}
