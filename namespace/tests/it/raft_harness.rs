//! Several members in one process, whose links and disks fail when they are told to, and callers that look for the one that leads.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use namespace::config::{MemberConfig, Timing};
use namespace::disk::{Disk, RealDisk};
use namespace::fsck::scan::verify;
use namespace::store::Read;
use namespace::store::db::Db;
use namespace::{Config, Running, start};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use wire::id::{CallSeq, Ino, NodeId, SessionId};
use wire::meta::*;
use wire::net::{Authority, CallError, Endpoint, Fate, Identity, MemoryHub, Net, NetConfig, Role, Weather};
use wire::status::Status;

use crate::cluster::until;
use crate::harness::{CLUSTER, name, new};

/// Longest wait for a cluster to answer that can.
pub(crate) const LONG: Duration = Duration::from_secs(60);

/// Links that are cut, and messages that are lost and late.
#[derive(Default)]
pub(crate) struct Links {
    pub(crate) cut: Mutex<HashSet<(NodeId, u64)>>,
    /// Of a thousand calls, so many are lost, and as many lose their reply.
    pub(crate) lost: AtomicU64,
    pub(crate) calls: AtomicU64,
}

impl Weather for Links {
    fn fate(&self, from: &Identity, to: u64) -> Fate {
        if self.cut.lock().unwrap().contains(&(from.node, to)) {
            return Fate { arrives_after: None, ..Fate::default() };
        }
        let call = self.calls.fetch_add(1, Ordering::Relaxed);
        // The same sequence each time, as far as the order of calls is.
        let dice = call.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407) >> 33;
        let lost = self.lost.load(Ordering::Relaxed);
        let late = Duration::from_millis(if lost == 0 { 0 } else { dice % 7 });
        match dice % 1000 {
            n if n < lost => {
                Fate { arrives_after: None, breaks_after: Some(Duration::from_millis(20)), ..Fate::default() }
            }
            n if n < 2 * lost => Fate {
                arrives_after: Some(late),
                reply_after: LONG,
                breaks_after: Some(Duration::from_millis(20)),
            },
            _ => Fate { arrives_after: Some(late), ..Fate::default() },
        }
    }
}

/// A disk that is full, or slow, when it is told to be.
#[derive(Default)]
pub(crate) struct Moody {
    pub(crate) is_full: AtomicBool,
    /// Who holds it holds flushes up.
    pub(crate) flushing: tokio::sync::Mutex<()>,
}

impl Disk for Moody {
    fn write(&self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        if self.is_full.load(Ordering::SeqCst) {
            return Err(io::Error::from(io::ErrorKind::StorageFull));
        }
        RealDisk.write(file, bytes, offset)
    }

    fn sync(&self, file: &File) -> io::Result<()> {
        drop(self.flushing.blocking_lock());
        RealDisk.sync(file)
    }
}

pub(crate) fn node(member: usize) -> NodeId {
    NodeId([100 + member as u8; 16])
}

pub(crate) fn number(member: usize) -> u64 {
    1000 + member as u64
}

pub(crate) struct Members {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) hub: MemoryHub,
    pub(crate) links: Arc<Links>,
    pub(crate) authority: Authority,
    pub(crate) configs: Vec<Config>,
    pub(crate) disks: Vec<Arc<Moody>>,
    pub(crate) running: Vec<Option<Running>>,
    pub(crate) admin: Arc<Caller>,
}

impl Members {
    pub(crate) async fn new(count: usize, tune: impl Fn(&mut Timing)) -> Self {
        let links = Arc::new(Links::default());
        let hub = MemoryHub::with_weather(links.clone());
        let authority = Authority::create(CLUSTER).unwrap();
        let mut timing = Timing::default();
        tune(&mut timing);
        let dir = tempfile::tempdir().unwrap();
        let mut configs = Vec::new();
        let mut disks = Vec::new();
        for member in 0..count {
            let endpoint = Endpoint::Memory(number(member));
            let mut config = Config::new(dir.path().join(member.to_string()), endpoint);
            config.brick_dead_after = Duration::from_secs(3);
            let disk = Arc::new(Moody::default());
            let own = MemberConfig::new(1 + member as u64, endpoint, member == 0);
            config.member = Some(MemberConfig { timing, disk: disk.clone(), ..own });
            configs.push(config);
            disks.push(disk);
        }
        let endpoints = (0..count).map(|member| Endpoint::Memory(number(member))).collect();
        let admin = Arc::new(Caller::new(&authority, &hub, Role::Admin, 250, endpoints));
        let running = (0..count).map(|_| None).collect();
        let mut this = Self { dir, hub, links, authority, configs, disks, running, admin };
        this.start(0).await;
        for member in 1..count {
            this.join(member).await;
        }
        this
    }

    pub(crate) async fn start(&mut self, member: usize) {
        let credential = self.authority.issue(Role::Namespace, node(member)).unwrap();
        let net = Net::new(&credential, self.hub.clone(), NetConfig::default()).unwrap();
        self.running[member] = Some(start(self.configs[member].clone(), net).await.unwrap());
    }

    pub(crate) async fn join(&mut self, member: usize) {
        self.start(member).await;
        let request =
            ClusterRequest::AddMember { id: 1 + member as u64, endpoint: Endpoint::Memory(number(member)) };
        assert_eq!(self.admin.cluster(request).await, Ok(ClusterReply::Done));
    }

    pub(crate) async fn kill(&mut self, member: usize) {
        self.running[member].take().unwrap().kill().await;
    }

    pub(crate) async fn leader(&self) -> usize {
        until("somebody leads", async || {
            self.running.iter().position(|running| running.as_ref().is_some_and(Running::leads))
        })
        .await
    }

    pub(crate) async fn caller(&self, number_of: u8) -> Caller {
        let endpoints = self.configs.iter().map(|config| config.listen).collect();
        let mut caller = Caller::new(&self.authority, &self.hub, Role::Client, number_of, endpoints);
        let request = ClusterRequest::OpenSession {
            client: NodeId([number_of; 16]),
            host: format!("host{number_of}"),
            mount: "/mnt".into(),
            sharing: Sharing::Shared,
            class: SessionClass::Standard,
            attempt: Attempt::next(),
        };
        let ClusterReply::Session(grant) = caller.cluster(request).await.unwrap() else { panic!() };
        caller.session = Some(grant.session);
        caller
    }

    /// Cuts or mends all links between a member and the other members.
    pub(crate) fn isolate(&self, member: usize, cut: bool) {
        let mut links = self.links.cut.lock().unwrap();
        for other in (0..self.configs.len()).filter(|other| *other != member) {
            for link in [(node(member), number(other)), (node(other), number(member))] {
                if cut {
                    links.insert(link);
                } else {
                    links.remove(&link);
                }
            }
        }
    }

    /// Returns when all that run have applied everything.
    pub(crate) async fn settle(&self) {
        let leader = self.leader().await;
        until("all members have everything", async || {
            let progress: Vec<_> =
                self.running.iter().flatten().map(|running| running.raft().unwrap().progress()).collect();
            let last = self.running[leader].as_ref()?.raft()?.progress().1;
            progress.iter().all(|(_, has, applied)| *has == last && *applied == last).then_some(())
        })
        .await;
    }

    pub(crate) async fn settle_one(&self, member: usize) {
        let leader = self.leader().await;
        let goal = self.running[leader].as_ref().unwrap().raft().unwrap().progress().1;
        until("a member has caught up", async || {
            (self.running[member].as_ref()?.raft()?.progress().2 >= goal).then_some(())
        })
        .await;
    }

    pub(crate) fn number_of(member: usize) -> u64 {
        1 + member as u64
    }

    /// Who the members are, by this one.
    pub(crate) async fn told_by(&self, member: usize) -> Vec<MemberInfo> {
        let request = MetaRequest::Cluster(ClusterRequest::Members);
        match self.admin.once(Endpoint::Memory(number(member)), 0, request).await {
            Ok(MetaReply::Cluster(ClusterReply::Members(members))) => members,
            other => panic!("{other:?}"),
        }
    }

    /// How long a member is away, by the one that leads.
    pub(crate) async fn away(&self, member: usize) -> Option<Away> {
        let told = self.told_by(self.leader().await).await;
        told.into_iter().find(|info| info.id == Self::number_of(member))?.away
    }

    pub(crate) async fn remove(&self, member: usize) -> Result<ClusterReply, Status> {
        self.admin.cluster(ClusterRequest::RemoveMember { id: Self::number_of(member) }).await
    }

    /// Stops all, and compares their states byte for byte and with what was acknowledged.
    pub(crate) async fn agree(mut self, acknowledged: &BTreeSet<String>) {
        self.settle().await;
        let mut dumps: Vec<BTreeMap<Vec<u8>, Vec<u8>>> = Vec::new();
        let members: Vec<usize> = (0..self.running.len()).filter(|m| self.running[*m].is_some()).collect();
        let stopping: JoinSet<()> = self.running.drain(..).flatten().map(Running::stop).collect();
        stopping.join_all().await;
        for member in members {
            let db = Db::open(&self.configs[member].dir).unwrap();
            let report = verify(&db).unwrap();
            assert_eq!(report.problems, Vec::<String>::new(), "member {member}");
            for name in acknowledged {
                let key = namespace::store::keys::entry(Ino::ROOT, &crate::harness::name(name));
                assert!(db.get(&key).unwrap().is_some(), "member {member} lost {name}");
            }
            assert_eq!(
                report.entries as usize,
                acknowledged.len(),
                "member {member} has more than was asked for"
            );
            let records = (0..=255u8).flat_map(|tag| db.all(&[tag]).unwrap_or_default());
            // Those who stop last may have elected another leader, whose first entry says nothing.
            dumps.push(records.filter(|(key, _)| key != namespace::store::keys::RAFT).collect());
        }
        let first = dumps.remove(0);
        for (at, dump) in dumps.iter().enumerate() {
            for (key, value) in &first {
                assert_eq!(dump.get(key), Some(value), "members differ ({at}) at {}", key.escape_ascii());
            }
            assert_eq!(dump.len(), first.len());
        }
    }
}

/// Somebody who calls whoever leads, and asks again until there is an answer.
pub(crate) struct Caller {
    pub(crate) net: Net,
    pub(crate) endpoints: Vec<Endpoint>,
    pub(crate) at: Mutex<Endpoint>,
    pub(crate) session: Option<SessionId>,
    pub(crate) seq: AtomicU64,
    /// Longest wait for one answer.
    pub(crate) patience: Duration,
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
        let at = Mutex::new(endpoints[0]);
        // Orders of the administrator wait for others themselves.
        let patience = Duration::from_secs(if role == Role::Admin { 30 } else { 2 });
        Self { net, endpoints, at, session: None, seq: AtomicU64::new(0), patience }
    }

    pub(crate) async fn once(
        &self,
        to: Endpoint,
        seq: u64,
        request: MetaRequest,
    ) -> Result<MetaReply, CallError> {
        let call = MetaCall { session: self.session, seq: CallSeq(seq), answered_below: CallSeq(0), request };
        let deadline = Instant::now() + self.patience;
        Ok(self.net.request::<MetaProtocol>(&to, &call, Bytes::new(), deadline).await?.0)
    }

    pub(crate) async fn call(&self, seq: u64, request: MetaRequest) -> Result<MetaReply, Status> {
        let deadline = Instant::now() + LONG;
        loop {
            let to = *self.at.lock().unwrap();
            let failed = match self.once(to, seq, request.clone()).await {
                Ok(reply) => return Ok(reply),
                Err(failed) => failed,
            };
            let next = match failed.status() {
                Some(Status::NotLeader(Some(leader))) => leader,
                Some(Status::NotLeader(None) | Status::Busy | Status::NoMajority) | None => {
                    let at = self.endpoints.iter().position(|e| *e == to).unwrap_or(0);
                    self.endpoints[(at + 1) % self.endpoints.len()]
                }
                Some(status) => return Err(status),
            };
            *self.at.lock().unwrap() = next;
            assert!(Instant::now() < deadline, "nobody answered for too long: {failed}");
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

    pub(crate) async fn mkdir(&self, text: &str) -> Result<FsReply, Status> {
        self.fs(FsRequest::Mkdir { parent: Ino::ROOT, name: name(text), new: new(0o755) }).await
    }

    pub(crate) async fn lookup(&self, text: &str) -> Result<FsReply, Status> {
        self.fs(FsRequest::Lookup { parent: Ino::ROOT, name: name(text) }).await
    }
}

/// Makes directories until told to stop, each once, and looks at what was made.
pub(crate) struct Load {
    pub(crate) stop: Arc<AtomicBool>,
    pub(crate) made: Arc<Mutex<Vec<String>>>,
    pub(crate) longest: Arc<Mutex<Duration>>,
    pub(crate) workers: JoinSet<()>,
}

impl Load {
    pub(crate) async fn begin(members: &Members, workers: u8) -> Self {
        let this = Self {
            stop: Arc::default(),
            made: Arc::default(),
            longest: Arc::default(),
            workers: JoinSet::new(),
        };
        let mut this = this;
        for worker in 0..workers {
            let caller = members.caller(1 + worker).await;
            let (stop, made, longest) = (this.stop.clone(), this.made.clone(), this.longest.clone());
            this.workers.spawn(async move {
                for n in 0.. {
                    if stop.load(Ordering::SeqCst) {
                        return;
                    }
                    // What was answered before this read began, to anybody, is seen by it.
                    let seen = made.lock().unwrap().last().cloned();
                    if let Some(seen) = seen {
                        assert!(caller.lookup(&seen).await.is_ok(), "a read did not see {seen}");
                    }
                    let text = format!("w{worker}-{n}");
                    let begun = Instant::now();
                    // A second execution would find the name taken.
                    assert!(matches!(caller.mkdir(&text).await, Ok(FsReply::Attr(_))), "{text}");
                    let mut longest = longest.lock().unwrap();
                    *longest = begun.elapsed().max(*longest);
                    made.lock().unwrap().push(text);
                }
            });
        }
        this
    }

    /// Returns when so many more were made.
    pub(crate) async fn more(&self, count: usize) {
        let goal = self.made.lock().unwrap().len() + count;
        let deadline = Instant::now() + LONG;
        while self.made.lock().unwrap().len() < goal {
            assert!(Instant::now() < deadline, "the load does not get on");
            sleep(Duration::from_millis(10)).await;
        }
    }

    pub(crate) async fn end(self) -> BTreeSet<String> {
        self.stop.store(true, Ordering::SeqCst);
        self.workers.join_all().await;
        println!("longest call: {:?}", self.longest.lock().unwrap());
        let made = self.made.lock().unwrap();
        let all: BTreeSet<String> = made.iter().cloned().collect();
        assert_eq!(all.len(), made.len());
        all
    }
}
