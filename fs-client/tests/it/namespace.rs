//! A namespace in memory as clients reach it: sessions, answers, and knobs to break them.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use wire::id::{Ino, SessionId};
use wire::meta::{
    Access, Attr, ClusterReply, ClusterRequest, FsReply, FsRequest, MetaCall, MetaProtocol, MetaReply,
    MetaRequest, Recall, SessionGrant,
};
use wire::net::typed::TypedHandler;
use wire::net::{BoxFuture, Peer};
use wire::status::Status;

use crate::cluster::{World, until};
use crate::namespace_state::{Answer, Inner};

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

type IsCall = fn(&FsRequest) -> bool;

pub struct FakeNamespace {
    world: Arc<World>,
    pub inner: Mutex<Inner>,
    /// Answers to so many changing calls get lost.
    pub lose_replies: AtomicU64,
    /// So many calls are answered with "busy".
    pub busy: AtomicU64,
    /// So many renewals.
    pub deaf: AtomicU64,
    /// All questions for names.
    pub no_names: AtomicBool,
    /// All that is told of estates.
    pub no_steps: AtomicBool,
    /// Nobody is given the end of a file.
    pub no_ends: AtomicBool,
    /// Nobody is given a session.
    pub no_sessions: AtomicBool,
    /// What all content that is to be kept is answered.
    pub no_keeping: Mutex<Option<Status>>,
    /// See [`FakeNamespace::end_session_at`].
    last_call: Mutex<Option<(IsCall, Fate)>>,
    /// All directories that are to be made.
    pub no_dirs: AtomicBool,
    /// All questions for the cuts of files.
    pub no_cuts: AtomicBool,
    /// So many ends of sessions are answered as by a member that does not lead.
    pub refused_ends: AtomicU64,
    /// Files of this size use up a quota.
    pub most_bytes: AtomicU64,
    /// Asks clients to tell what they have open.
    pub tell_open: AtomicU64,
    /// Looks carried out and not answered.
    pub looks_under_way: AtomicU64,
    /// Answers to looks are kept back while somebody writes here.
    pub held_looks: tokio::sync::RwLock<()>,
    /// The same of lists of names.
    pub held_lists: tokio::sync::RwLock<()>,
    /// Changes of sizes, and notes of holes, that have come.
    pub cuts_under_way: AtomicU64,
    /// Reports of what was written that have come.
    pub reports_under_way: AtomicU64,
    /// Files opened for writing, without being made, of which that has come.
    pub opens_under_way: AtomicU64,
    /// Who has this alone keeps both from being made, and files from being opened for writing.
    pub held_cuts: tokio::sync::RwLock<()>,
    /// Somebody broke a lock.
    recalled: Notify,
    /// Every changing call that was carried out.
    pub log: Mutex<Vec<FsRequest>>,
    pub told: Mutex<Vec<(Ino, Access)>>,
}

fn take_one(counter: &AtomicU64) -> bool {
    counter.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1)).is_ok()
}

impl FakeNamespace {
    pub fn new(world: Arc<World>) -> Self {
        Self {
            world,
            inner: Mutex::new(Inner::with_root()),
            lose_replies: AtomicU64::new(0),
            busy: AtomicU64::new(0),
            cuts_under_way: AtomicU64::new(0),
            reports_under_way: AtomicU64::new(0),
            opens_under_way: AtomicU64::new(0),
            held_cuts: tokio::sync::RwLock::default(),
            deaf: AtomicU64::new(0),
            no_names: AtomicBool::new(false),
            no_steps: AtomicBool::new(false),
            no_ends: AtomicBool::new(false),
            no_sessions: AtomicBool::new(false),
            no_keeping: Mutex::default(),
            last_call: Mutex::default(),
            no_dirs: AtomicBool::new(false),
            no_cuts: AtomicBool::new(false),
            refused_ends: AtomicU64::new(0),
            most_bytes: AtomicU64::new(u64::MAX),
            tell_open: AtomicU64::new(0),
            looks_under_way: AtomicU64::new(0),
            held_looks: tokio::sync::RwLock::default(),
            held_lists: tokio::sync::RwLock::default(),
            recalled: Notify::new(),
            log: Mutex::default(),
            told: Mutex::default(),
        }
    }

    /// Forgets every session.
    pub fn expire_sessions(&self) {
        let mut inner = self.inner.lock().unwrap();
        inner.sessions.clear();
        inner.open.clear();
        inner.locks.clear();
        inner.recalls.clear();
        inner
            .nodes
            .values_mut()
            .filter_map(|node| node.content.as_mut())
            .for_each(|(_, taken_by)| *taken_by = None);
    }

    /// Forgets one, which holds nothing but open files.
    pub fn expire_session(&self, session: SessionId) {
        let mut inner = self.inner.lock().unwrap();
        inner.sessions.retain(|other| *other != session);
        let Inner { open, nodes, left_at, .. } = &mut *inner;
        for (_, ino, _) in open.iter().filter(|(by, _, access)| (*by, *access) == (session, Access::Write)) {
            left_at.insert((session, *ino), nodes[ino].attr.size);
        }
        open.retain(|(by, ..)| *by != session);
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
        self.inner.lock().unwrap().sessions.len()
    }

    /// How many locks are held.
    pub fn locks(&self) -> usize {
        self.inner.lock().unwrap().locks.len()
    }

    /// How many answers to changing calls are kept, since they may be asked for again.
    pub fn answers(&self) -> usize {
        self.inner.lock().unwrap().replies.len()
    }

    /// Loses a file, with whoever has it open.
    pub fn forget(&self, ino: Ino) {
        let mut inner = self.inner.lock().unwrap();
        inner.nodes.remove(&ino);
        inner.open.retain(|(_, open, _)| *open != ino);
    }

    pub fn is_open(&self, ino: Ino, access: Access) -> bool {
        self.inner.lock().unwrap().open.iter().any(|(_, i, a)| *i == ino && *a == access)
    }

    pub fn size_of(&self, ino: Ino) -> u64 {
        self.inner.lock().unwrap().nodes[&ino].attr.size
    }

    /// Content that is kept here.
    pub fn content_of(&self, ino: Ino) -> Option<Vec<u8>> {
        let inner = self.inner.lock().unwrap();
        let node = &inner.nodes[&ino];
        node.content.as_ref().map(|(content, _)| {
            let mut content = content.to_vec();
            content.resize(node.attr.size as usize, 0);
            content
        })
    }

    pub fn attr_of(&self, ino: Ino) -> Attr {
        self.inner.lock().unwrap().nodes[&ino].attr.clone()
    }

    fn fs(&self, call: &MetaCall, request: &FsRequest) -> Answer {
        let mut inner = self.inner.lock().unwrap();
        let session = call.session.filter(|s| inner.sessions.contains(s)).ok_or(Status::SessionGone)?;
        if !request.is_change() {
            return match request {
                FsRequest::Open { .. } | FsRequest::Close { .. } | FsRequest::CloseAll(_) => {
                    inner.change(&self.world, session, request)
                }
                _ => inner.look(session, request),
            };
        }
        assert!(call.seq >= call.answered_below, "a call below what was said to be answered");
        if let Some(known) = inner.replies.get(&(session, call.seq)) {
            return known.clone();
        }
        let writes =
            matches!(request, FsRequest::ReportWrite { .. } | FsRequest::Open { access: Access::Write, .. });
        let answer = match inner.change(&self.world, session, request) {
            Ok(FsReply::Attr(attr)) if writes && attr.size >= self.most_bytes.load(Ordering::SeqCst) => {
                Ok(FsReply::Full(attr))
            }
            answer => answer,
        };
        self.recalled.notify_waiters();
        inner.replies.insert((session, call.seq), answer.clone());
        inner.replies.retain(|(s, seq), _| *s != session || *seq >= call.answered_below);
        self.log.lock().unwrap().push(request.clone());
        answer
    }

    /// The end of a file, once nobody else has it.
    async fn end(&self, call: &MetaCall, ino: Ino, appended_in: Option<SessionId>) -> Answer {
        for _ in 0..100 {
            if let Some(end) = self.inner.lock().unwrap().take_end(call.session, ino, appended_in)? {
                return Ok(end);
            }
            self.recalled.notify_waiters();
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        Err(Status::Busy)
    }

    async fn cluster(&self, call: &MetaCall, request: &ClusterRequest) -> Result<ClusterReply, Status> {
        match request {
            ClusterRequest::OpenSession { .. } if self.no_sessions.load(Ordering::SeqCst) => {
                Err(Status::Busy)
            }
            ClusterRequest::OpenSession { .. } => {
                let mut inner = self.inner.lock().unwrap();
                inner.next_session += 1;
                let session = SessionId(inner.next_session);
                inner.sessions.insert(session);
                let map = self.world.map.borrow().clone();
                // Where a session may be over nothing is done in estates.
                let ttl_ms = if inner.gives_estates { 60_000 } else { 1000 };
                Ok(ClusterReply::Session(SessionGrant { session, ttl_ms, renew_ms: 50, map }))
            }
            ClusterRequest::Renew { .. } if take_one(&self.deaf) => Err(Status::Busy),
            ClusterRequest::Renew { open, .. } => {
                let inner = self.inner.lock().unwrap();
                call.session.filter(|s| inner.sessions.contains(s)).ok_or(Status::SessionGone)?;
                if let Some(open) = open {
                    *self.told.lock().unwrap() = open.clone();
                }
                let map = self.world.map.borrow().epoch;
                Ok(ClusterReply::Renewed { map, tell_open: take_one(&self.tell_open) })
            }
            ClusterRequest::GetMap { after, wait_ms } => {
                let mut changes = self.world.map.subscribe();
                let until = Instant::now() + Duration::from_millis(u64::from(*wait_ms));
                loop {
                    let recalled = self.recalled.notified();
                    let mut ends = Vec::new();
                    self.inner.lock().unwrap().wanted_ends.retain(|(of, ino), turn| {
                        let is_own = Some(*of) == call.session;
                        if is_own {
                            ends.push((*ino, *turn));
                        }
                        !is_own
                    });
                    if !ends.is_empty() {
                        let map = self.world.map.borrow().clone();
                        return Ok(ClusterReply::Wanted { map, ends, estates: Vec::new() });
                    }
                    let recalls: Vec<Recall> = {
                        let inner = self.inner.lock().unwrap();
                        let own = inner.recalls.iter().filter(|(session, _)| call.session == Some(*session));
                        own.map(|(_, recall)| *recall).collect()
                    };
                    if !recalls.is_empty() {
                        return Ok(ClusterReply::Recalls { map: self.world.map.borrow().clone(), recalls });
                    }
                    tokio::select! {
                        _ = timeout_at(until, changes.wait_for(|map| map.epoch > *after)) => break,
                        () = recalled => {}
                    }
                }
                Ok(ClusterReply::Map(self.world.map.borrow().clone()))
            }
            ClusterRequest::CloseSession if take_one(&self.refused_ends) => Err(Status::NotLeader(None)),
            ClusterRequest::CloseSession => {
                let mut inner = self.inner.lock().unwrap();
                if let Some(session) = call.session {
                    inner.sessions.remove(&session);
                    inner.open.retain(|(s, _, _)| *s != session);
                }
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
        Box::pin(async move {
            let answer = match &call.request {
                MetaRequest::Fs(request) => {
                    let asks_for_name = matches!(request, FsRequest::Lookup { .. });
                    let tells_steps = matches!(request, FsRequest::FollowOnce { .. });
                    let makes_dir = matches!(request, FsRequest::Mkdir { .. });
                    let asks_for_cuts = matches!(request, FsRequest::GetCuts { .. });
                    let is_refused = asks_for_name && self.no_names.load(Ordering::SeqCst)
                        || makes_dir && self.no_dirs.load(Ordering::SeqCst)
                        || asks_for_cuts && self.no_cuts.load(Ordering::SeqCst)
                        || tells_steps && self.no_steps.load(Ordering::SeqCst);
                    if take_one(&self.busy) || is_refused {
                        return (Err(Status::Busy), Bytes::new());
                    }
                    let keeps = matches!(request, FsRequest::KeepContent { .. });
                    let refusal = self.no_keeping.lock().unwrap().filter(|_| keeps);
                    if let Some(status) = refusal.or_else(|| self.end_session(&call, request)) {
                        return (Err(status), Bytes::new());
                    }
                    let resizes =
                        matches!(request, FsRequest::SetAttr { changes, .. } if changes.size.is_some());
                    if resizes || matches!(request, FsRequest::NoteHole { .. }) {
                        self.cuts_under_way.fetch_add(1, Ordering::SeqCst);
                        drop(self.held_cuts.read().await);
                    }
                    if matches!(request, FsRequest::ReportWrite { .. }) {
                        self.reports_under_way.fetch_add(1, Ordering::SeqCst);
                        drop(self.held_cuts.read().await);
                    }
                    if matches!(request, FsRequest::Open { access: Access::Write, .. }) {
                        self.opens_under_way.fetch_add(1, Ordering::SeqCst);
                        drop(self.held_cuts.read().await);
                    }
                    let answer = match request {
                        FsRequest::TakeEnd { .. } if self.no_ends.load(Ordering::SeqCst) => Err(Status::Busy),
                        FsRequest::TakeEnd { ino, appended_in } => self.end(&call, *ino, *appended_in).await,
                        _ => self.fs(&call, request),
                    };
                    if matches!(request, FsRequest::GetAttr { .. } | FsRequest::Lookup { .. }) {
                        self.looks_under_way.fetch_add(1, Ordering::SeqCst);
                        drop(self.held_looks.read().await);
                        self.looks_under_way.fetch_sub(1, Ordering::SeqCst);
                    }
                    if matches!(request, FsRequest::ReadDir { .. }) {
                        drop(self.held_lists.read().await);
                    }
                    if matches!(request, FsRequest::AwaitLock { .. }) {
                        tokio::time::sleep(Duration::from_millis(5)).await;
                    }
                    if request.is_change() && take_one(&self.lose_replies) {
                        tokio::time::sleep(Duration::from_secs(3600)).await;
                    }
                    answer.map(MetaReply::Fs)
                }
                MetaRequest::Cluster(request) => self.cluster(&call, request).await.map(MetaReply::Cluster),
                MetaRequest::Check(_) | MetaRequest::LookBack(_) | MetaRequest::Peer => {
                    Err(Status::Malformed)
                }
            };
            (answer, Bytes::new())
        })
    }
}
