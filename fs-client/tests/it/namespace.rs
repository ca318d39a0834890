//! The mock namespace as clients reach it: sessions, answers, and knobs to break them. Its state machine is the real one.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use namespace::coherence::replicated::locks;
use namespace::command::{Caller, NewSession, Op, Outcome};
use namespace::store::records::decode;
use namespace::store::{Read, keys};
use namespace::tree::replicated::{layers, usage};
use namespace::txn::{Txn, TxnResult};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use wire::id::{Ino, SessionId};
use wire::meta::{
    Access, Attr, ClockReading, ClusterReply, ClusterRequest, FsReply, FsRequest, LeaseRequest, Limits,
    LockHeld, MetaCall, MetaProtocol, MetaReply, MetaRequest, QuotaOf, RenewalNews, ServerDisk, ServerInfo,
    SessionGrant, Sharing, Timestamp, WriteMode,
};
use wire::net::typed::TypedHandler;
use wire::net::{BoxFuture, Peer};
use wire::status::Status;

use crate::bricks::{OVERLOADED, World};
use crate::cluster::{NAMESPACE, until};
use crate::holds::{Hold, Holds, IsCall, Stage, is_release};
use crate::namespace_jobs::Jobs;
use crate::namespace_leader::{Answer, Inner};
use crate::namespace_machine::State;
use crate::namespace_recalls::Questions;

/// What becomes of the call with which a session ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// It is carried out, and the answer does not say so.
    Done,
    /// It is not, and the answer does not say that either.
    Lost,
    /// The session is over when it comes.
    Refused,
}

pub struct FakeNamespace {
    pub world: Arc<World>,
    pub inner: Mutex<Inner>,
    /// The replies to so many changes get lost. Releases do not count, because the client sends them at any time.
    pub lose_replies: AtomicU64,
    /// So many calls are answered with "busy".
    pub busy: AtomicU64,
    /// So many renewals.
    pub deaf: AtomicU64,
    /// All questions for names.
    pub no_names: AtomicBool,
    /// All flushes of delegated operations.
    pub no_steps: AtomicBool,
    /// Nobody is given a session.
    pub no_sessions: AtomicBool,
    /// Requests that get this status and are not executed.
    pub refused: Mutex<Option<(IsCall, Status)>>,
    /// See [`FakeNamespace::end_session_at`].
    last_call: Mutex<Option<(IsCall, Fate)>>,
    /// All directories that are to be made.
    pub no_dirs: AtomicBool,
    /// So many ends of sessions are answered as by a member that does not lead.
    pub refused_ends: AtomicU64,
    /// The chains for which a rebuild was requested.
    pub refills: Mutex<Vec<wire::id::ChainId>>,
    /// Asks clients to tell what they have open.
    pub tell_open: AtomicU64,
    /// The disk that renewals report, if any.
    disk: Mutex<Option<ServerDisk>>,
    renewals: AtomicU64,
    /// When a client has last reported that overload delays a recall.
    overload_reported: Mutex<Option<Instant>>,
    /// How often clients have reported a brick as unreachable.
    pub suspicions: AtomicU64,
    holds: Holds,
    pub questions: Mutex<Questions>,
    pub jobs: Mutex<Jobs>,
    /// See [`FakeNamespace::partition`].
    partitioned: Mutex<Option<SessionId>>,
    /// The state or the questions have changed.
    pub changed: Notify,
    /// Every change that was executed, except releases.
    pub log: Mutex<Vec<FsRequest>>,
    /// Every request about files that has arrived.
    arrived: Mutex<Vec<FsRequest>>,
    pub told: Mutex<Vec<(Ino, Access)>>,
}

fn take_one(counter: &AtomicU64) -> bool {
    counter.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1)).is_ok()
}

impl FakeNamespace {
    pub fn new(world: Arc<World>) -> Self {
        Self {
            inner: Mutex::new(Inner::new(world.clone())),
            world,
            lose_replies: AtomicU64::new(0),
            busy: AtomicU64::new(0),
            deaf: AtomicU64::new(0),
            no_names: AtomicBool::new(false),
            no_steps: AtomicBool::new(false),
            no_sessions: AtomicBool::new(false),
            refused: Mutex::default(),
            last_call: Mutex::default(),
            no_dirs: AtomicBool::new(false),
            refused_ends: AtomicU64::new(0),
            refills: Mutex::default(),
            tell_open: AtomicU64::new(0),
            disk: Mutex::default(),
            overload_reported: Mutex::default(),
            renewals: AtomicU64::new(0),
            suspicions: AtomicU64::new(0),
            holds: Holds::default(),
            questions: Mutex::default(),
            jobs: Mutex::default(),
            partitioned: Mutex::default(),
            changed: Notify::new(),
            arrived: Mutex::default(),
            log: Mutex::default(),
            told: Mutex::default(),
        }
    }

    pub fn read<T>(&self, work: impl FnOnce(&State) -> T) -> T {
        work(&self.inner.lock().unwrap().state)
    }

    /// See [`State::edit`].
    pub fn edit<T>(&self, work: impl FnOnce(&mut Txn<'_>) -> TxnResult<T>) -> T {
        self.inner.lock().unwrap().state.edit(work)
    }

    /// Applies a command of the namespace itself.
    fn apply(&self, op: Op) -> Result<Outcome, Status> {
        let outcome = self.inner.lock().unwrap().apply(None, op);
        self.changed.notify_waiters();
        outcome
    }

    /// Returns when the clients have learned that so many percent of the namespace's disk are free.
    pub async fn report_free_percent(&self, percent: u64) {
        let disk = ServerDisk { total_bytes: 100 << 30, free_bytes: percent << 30, ..ServerDisk::default() };
        *self.disk.lock().unwrap() = Some(disk);
        // Each client sends a renewal only after it has handled the previous reply.
        self.until_renewed().await;
    }

    /// Returns when every client has the reply to a later renewal.
    pub async fn until_renewed(&self) {
        let renewed = self.renewals.load(Ordering::SeqCst) + 3 * self.sessions() as u64;
        until("the renewals", || self.renewals.load(Ordering::SeqCst) >= renewed).await;
    }

    fn news(&self) -> Option<RenewalNews> {
        let disk = (*self.disk.lock().unwrap())?;
        let server = ServerInfo {
            id: 1,
            endpoint: NAMESPACE,
            votes: true,
            leads: true,
            last_log_index: None,
            down: None,
            disk: Some(disk).into(),
        };
        let now = Timestamp::now();
        Some(RenewalNews { clock: ClockReading { time: now, system: now }, servers: vec![server] })
    }

    /// Ends every session.
    pub fn expire_sessions(&self) {
        self.read(State::sessions).into_iter().for_each(|session| self.expire_session(session));
    }

    /// Ends one session, with its opens, locks and leases.
    pub fn expire_session(&self, session: SessionId) {
        self.apply(Op::EndSession { session, clean: false }).unwrap();
    }

    /// Cuts a client off from the namespace until [`FakeNamespace::reconnect`]. Readers and glimpses do not wait for it,
    /// and a writer evicts it. No client gets a new session meanwhile.
    pub fn partition(&self, session: SessionId) {
        self.no_sessions.store(true, Ordering::SeqCst);
        *self.partitioned.lock().unwrap() = Some(session);
        self.changed.notify_waiters();
    }

    pub fn reconnect(&self) {
        *self.partitioned.lock().unwrap() = None;
        self.no_sessions.store(false, Ordering::SeqCst);
    }

    pub fn is_partitioned(&self, session: SessionId) -> bool {
        *self.partitioned.lock().unwrap() == Some(session)
    }

    /// Delays the execution of such requests.
    pub fn hold_requests(&self, is_call: IsCall) -> Hold {
        self.holds.add(Stage::Request, is_call)
    }

    /// Executes such requests, and delays their replies.
    pub fn hold_replies(&self, is_call: IsCall) -> Hold {
        self.holds.add(Stage::Reply, is_call)
    }

    /// How many such requests have arrived, retries included.
    pub fn count(&self, is_call: IsCall) -> usize {
        self.arrived.lock().unwrap().iter().filter(|request| is_call(request)).count()
    }

    /// The sessions that hold a file's write lease, and the mode of its last grant.
    pub fn holders(&self, ino: Ino) -> (Vec<SessionId>, WriteMode) {
        let lease = self.read(|state| state.lease(ino));
        (lease.grants.into_keys().collect(), lease.mode)
    }

    pub fn is_leased(&self, ino: Ino) -> bool {
        !self.holders(ino).0.is_empty()
    }

    /// The next such call is the last of its session, and there is no other one before [`FakeNamespace::between_sessions`] is through.
    pub fn end_session_at(&self, is_call: IsCall, fate: Fate) {
        *self.last_call.lock().unwrap() = Some((is_call, fate));
    }

    /// Does something when that session has ended, and before the next one begins.
    pub async fn between_sessions(&self, meanwhile: impl Future<Output = ()>) {
        until("the session to end", || self.no_sessions.load(Ordering::SeqCst)).await;
        meanwhile.await;
        self.no_sessions.store(false, Ordering::SeqCst);
    }

    /// What a call is answered if its session ends with it.
    fn end_session(&self, call: &MetaCall, request: &FsRequest) -> Option<Status> {
        let (_, fate) = self.last_call.lock().unwrap().take_if(|(is_call, _)| is_call(request))?;
        if fate == Fate::Done {
            self.fs(call, request).unwrap();
        }
        self.no_sessions.store(true, Ordering::SeqCst);
        self.expire_session(call.session.unwrap());
        Some(if fate == Fate::Refused { Status::SessionGone } else { Status::Busy })
    }

    /// How many sessions live.
    pub fn sessions(&self) -> usize {
        self.read(State::sessions).len()
    }

    pub fn is_live(&self, session: SessionId) -> bool {
        self.read(|state| state.is_live(session))
    }

    /// How many locks are held.
    pub fn locks(&self) -> usize {
        let records = self.read(|state| state.store().all(b"L").unwrap());
        records.iter().map(|(key, value)| decode::<Vec<LockHeld>>(key, value).unwrap().len()).sum()
    }

    /// How many answers to changing calls are kept, since they may be asked for again.
    pub fn answers(&self) -> usize {
        self.read(|state| state.store().all(b"U").unwrap().len())
    }

    pub fn is_delegated(&self, dir: Ino) -> bool {
        self.read(State::delegations).contains_key(&dir)
    }

    /// Sets or removes a quota for the whole filesystem.
    pub fn set_quota(&self, bytes: Option<u64>) {
        self.edit(|txn| usage::set(txn, QuotaOf::Dir(Ino::ROOT), Limits { bytes, files: None }));
    }

    /// Loses a file, with its leases and opens. Its name stays.
    pub fn forget(&self, ino: Ino) {
        let mut inner = self.inner.lock().unwrap();
        inner.forget_opens(ino);
        inner.state.edit(|txn| {
            for (key, _) in txn.all(&keys::writers(ino))? {
                txn.delete(key);
            }
            let inode = txn.inode(ino)?;
            txn.delete(keys::inode(ino));
            layers::forget_file(txn, ino, &inode)
        });
    }

    /// Whether a client has reported the file as open.
    pub fn is_open(&self, ino: Ino) -> bool {
        self.inner.lock().unwrap().is_open(ino)
    }

    pub fn size_of(&self, ino: Ino) -> u64 {
        self.attr_of(ino).size
    }

    /// The inline data of a file.
    pub fn content_of(&self, ino: Ino) -> Option<Vec<u8>> {
        let file = self.read(|state| state.describe(SessionId(0), ino)).unwrap();
        let mut content = file.inline?.to_vec();
        content.resize(file.attr.size as usize, 0);
        Some(content)
    }

    pub fn attr_of(&self, ino: Ino) -> Attr {
        self.read(|state| state.attr(ino)).unwrap()
    }

    /// Executes a request at once. A repeated change gets its first answer.
    pub fn fs(&self, call: &MetaCall, request: &FsRequest) -> Answer {
        let mut inner = self.inner.lock().unwrap();
        let session =
            call.session.filter(|session| inner.state.is_live(*session)).ok_or(Status::SessionGone)?;
        if let FsRequest::Lease(LeaseRequest::ReportJob(report)) = request {
            return Ok(self.jobs.lock().unwrap().record(&report.0));
        }
        let caller = Caller { session, seq: call.seq, answered_below: call.answered_below };
        if !request.is_mutation() {
            return inner.execute(caller, request);
        }
        assert!(call.seq >= call.answered_below, "a call below what was said to be answered");
        let is_repeated = inner.state.has_answer(session, call.seq);
        let answer = inner.execute(caller, request);
        if !is_repeated && inner.state.has_answer(session, call.seq) {
            self.changed.notify_waiters();
            if !is_release(request) {
                self.log.lock().unwrap().push(request.clone());
            }
        }
        answer
    }

    /// Applies the faults that a test has set, and answers a request about files.
    async fn serve(&self, call: &MetaCall, request: &FsRequest) -> Answer {
        self.arrived.lock().unwrap().push(request.clone());
        let is_refused = match request {
            FsRequest::Lookup { .. } => self.no_names.load(Ordering::SeqCst),
            FsRequest::Mkdir { .. } => self.no_dirs.load(Ordering::SeqCst),
            FsRequest::FlushDelegated { .. } => self.no_steps.load(Ordering::SeqCst),
            _ => false,
        };
        if take_one(&self.busy) || is_refused {
            return Err(Status::Busy);
        }
        let refusal = self.refused.lock().unwrap().filter(|(is_call, _)| is_call(request));
        if let Some(status) = refusal.map(|(_, status)| status).or_else(|| self.end_session(call, request)) {
            return Err(status);
        }
        let _passed = self.holds.pass(Stage::Request, request).await;
        if let FsRequest::Lease(LeaseRequest::Glimpsed(answers)) = request {
            self.questions.lock().unwrap().answers.extend(answers.iter().copied());
            self.changed.notify_waiters();
        }
        if matches!(request, FsRequest::ReportOverload(_)) {
            *self.overload_reported.lock().unwrap() = Some(Instant::now());
            return Ok(FsReply::Done);
        }
        let mut answer = self.after_recalls(call, request).await;
        let reported = *self.overload_reported.lock().unwrap();
        if answer == Err(Status::Busy) && reported.is_some_and(|at| at.elapsed() < Duration::from_secs(10)) {
            answer = Err(OVERLOADED);
        }
        self.holds.pass(Stage::Reply, request).await;
        if matches!(request, FsRequest::AwaitLock { .. }) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        if request.is_mutation() && !is_release(request) && take_one(&self.lose_replies) {
            tokio::time::sleep(Duration::from_secs(3600)).await;
        }
        answer
    }

    async fn cluster(&self, call: &MetaCall, request: &ClusterRequest) -> Result<ClusterReply, Status> {
        match request {
            ClusterRequest::OpenSession { .. } if self.no_sessions.load(Ordering::SeqCst) => {
                Err(Status::Busy)
            }
            ClusterRequest::OpenSession { client, host, mount, class, .. } => {
                let new = NewSession {
                    client: *client,
                    host: host.clone(),
                    mount: mount.clone(),
                    // Tests use other clients beside an exclusive one.
                    sharing: Sharing::Shared,
                    class: *class,
                };
                let Outcome::Session(session) = self.apply(Op::BeginSession(new))? else {
                    panic!("no session has begun")
                };
                let map = self.world.map.borrow().clone();
                // A client whose session may have ended does not use its delegations.
                let ttl_ms = if self.inner.lock().unwrap().gives_delegations { 60_000 } else { 1000 };
                Ok(ClusterReply::Session(SessionGrant { session, ttl_ms, renew_ms: 50, map }))
            }
            ClusterRequest::Renew { .. } if take_one(&self.deaf) => Err(Status::Busy),
            ClusterRequest::Renew { open, .. } => {
                call.session.filter(|session| self.is_live(*session)).ok_or(Status::SessionGone)?;
                if let Some(open) = open {
                    *self.told.lock().unwrap() = open.clone();
                }
                let map = self.world.map.borrow().epoch;
                self.renewals.fetch_add(1, Ordering::SeqCst);
                Ok(ClusterReply::Renewed {
                    map,
                    send_open_files: take_one(&self.tell_open),
                    has_space: true,
                    news: self.news().into(),
                })
            }
            ClusterRequest::GetMap { after, wait_ms } => {
                let mut changes = self.world.map.subscribe();
                let until = Instant::now() + Duration::from_millis(u64::from(*wait_ms));
                loop {
                    let recalled = self.changed.notified();
                    let is_served =
                        |session: &SessionId| self.is_live(*session) && !self.is_partitioned(*session);
                    let Some(session) = call.session.filter(is_served) else { break };
                    if let Some(files) = self.questions.lock().unwrap().unsent.remove(&session) {
                        return Ok(ClusterReply::LeaseRecalls { files, delegations: Vec::new() });
                    }
                    let recalls = self.read(|state| locks::recalls(state.store(), session).unwrap());
                    if !recalls.is_empty() {
                        return Ok(ClusterReply::LockRecalls {
                            map: self.world.map.borrow().clone(),
                            recalls,
                        });
                    }
                    tokio::select! {
                        _ = timeout_at(until, changes.wait_for(|map| map.epoch > *after)) => break,
                        () = recalled => {}
                    }
                }
                Ok(ClusterReply::Map(self.world.map.borrow().clone()))
            }
            ClusterRequest::Suspect { .. } => {
                self.suspicions.fetch_add(1, Ordering::SeqCst);
                Ok(ClusterReply::Done)
            }
            ClusterRequest::RefillChain(chain) => {
                self.refills.lock().unwrap().push(chain.0);
                Ok(ClusterReply::Done)
            }
            ClusterRequest::CloseSession if take_one(&self.refused_ends) => Err(Status::NotLeader(None)),
            ClusterRequest::CloseSession => {
                let session = call.session.ok_or(Status::Malformed)?;
                self.apply(Op::EndSession { session, clean: true })?;
                Ok(ClusterReply::Done)
            }
            _ => Err(Status::Malformed),
        }
    }
}

impl TypedHandler<MetaProtocol> for FakeNamespace {
    fn handle(
        self: Arc<Self>,
        _peer: Arc<Peer>,
        call: MetaCall,
        _payload: Bytes,
    ) -> BoxFuture<'static, (Result<MetaReply, Status>, Bytes)> {
        if matches!(call.request, MetaRequest::Fs(FsRequest::AwaitMoves(_))) {
            // Every mount sends this long poll, and the mock reports no move.
            return Box::pin(std::future::pending());
        }
        Box::pin(async move {
            let answer = match &call.request {
                _ if call.session.is_some_and(|session| self.is_partitioned(session)) => Err(Status::Busy),
                MetaRequest::Fs(request) => self.serve(&call, request).await.map(MetaReply::Fs),
                MetaRequest::Cluster(request) => self.cluster(&call, request).await.map(MetaReply::Cluster),
                MetaRequest::Check(_) | MetaRequest::StaleRead(_) | MetaRequest::Peer => {
                    Err(Status::Malformed)
                }
            };
            (answer, Bytes::new())
        })
    }
}
