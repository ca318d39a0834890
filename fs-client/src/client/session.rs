//! Calls to the namespace: the session, its numbered calls, and the map.
//!
//! 1. A changing call keeps its number through every retry, so that it is done once
//!    (`lost_replies_do_not_repeat_changes`).
//! 2. What gives or takes names, or sets attributes, a size or content, is not done again in another session, where nobody knows its number: others
//!    may have changed the same since (`names_are_not_changed_again_in_another_session`, `attributes_are_not_changed_again_in_another_session`).
//!    What is certainly not done is done there (the same). So is all but names by the only mount, which has nobody's work to undo
//!    (`the_only_mount_cuts_and_sets_again_in_another_session`).
//! 3. `answered_below` never passes a call whose answer is still awaited: numbers are handed
//!    out and looked at under one lock.
//! 4. A new session is told what is open until the namespace knows it, with the inode's gate held: nothing that is closed meanwhile is opened
//!    again (`a_new_session_knows_what_is_open`).
//! 5. In a new session nothing that was written is told before it is noted of every file what may have been cut with the last one
//!    (`nothing_is_told_before_a_session_is_settled`).
//! 6. Between two sessions the mount that made an empty file may have given it content that the namespace keeps. What is written here goes above that
//!    (`what_is_written_lies_above_content_kept_meanwhile`).

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use wire::id::{BootId, BrickId, CallSeq, MapEpoch, SessionId};
use wire::map::ClusterMap;
use wire::meta::{
    Access, Attempt, ClusterReply, ClusterRequest, FsReply, FsRequest, MetaCall, MetaReply, MetaRequest,
    Recall, SessionGrant,
};
use wire::net::{CallError, Delivery};
use wire::status::{Advice, Status};

use super::inode::{OpenInode, Told};
use super::leases::{Asking, slept};
use super::retry::Retry;
use super::{Shared, guards};
use crate::config::Sharing;
use crate::error::Error;
use crate::locked;
use crate::metrics::add;

/// Longest wait for the map by a call that has failed, and is to be tried again.
const REFRESH_WAIT: Duration = Duration::from_secs(2);
/// Longest wait for the namespace to take note of a brick that does not answer.
const SUSPECT_WAIT: Duration = Duration::from_millis(300);
/// How long the background fetch of the map waits for a newer one. A namespace that stops lets
/// calls it has begun come to their end, so this is also what a client can add to that.
const MAP_POLL_MS: u32 = 2_000;

/// Numbers of calls.
#[derive(Debug)]
struct Numbers {
    next: u64,
    awaited: BTreeSet<u64>,
}

/// When something was asked for.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Asked {
    at: Instant,
    /// How long the machine had slept by then.
    slept: Duration,
}

impl Asked {
    pub(crate) fn now() -> Self {
        // First: what it sleeps in between counts.
        let slept = slept();
        Self { at: Instant::now(), slept }
    }

    /// How long ago that was, on a machine that has `slept` so long by now: its clock stood still then, and the namespace's did not.
    fn ago(&self, slept: Duration) -> Duration {
        self.at.elapsed() + slept.saturating_sub(self.slept)
    }
}

/// What is known of the session.
#[derive(Debug)]
pub(crate) struct Session {
    current: Mutex<(SessionId, Duration)>,
    /// Number of the last one of which rule 5 is kept.
    settled: AtomicU64,
    numbers: Mutex<Numbers>,
    /// How long it lives without being heard, and when the last call was made that kept it alive.
    trust: Mutex<(Duration, Asked)>,
    /// When steps in estates were told last that were taken: who is at work there is heard by that, though it does not keep the session alive.
    told: Mutex<Asked>,
    /// It was heard, or another one has taken its place.
    pub(crate) renewed: Notify,
    /// Somebody wants to know now whether it is heard.
    pub(crate) hurry: Notify,
    map: watch::Sender<Arc<ClusterMap>>,
    /// One fetch of the map at a time; when the namespace was asked last.
    refreshing: tokio::sync::Mutex<Option<Instant>>,
    /// One opening of a session at a time.
    reopening: tokio::sync::Mutex<()>,
}

impl Session {
    /// One that was `asked` for then.
    pub(crate) fn new((grant, asked): (SessionGrant, Asked)) -> Self {
        Self {
            trust: Mutex::new((ttl_of(&grant), asked)),
            settled: AtomicU64::new(grant.session.0),
            told: Mutex::new(asked),
            renewed: Notify::new(),
            hurry: Notify::new(),
            current: Mutex::new((grant.session, Duration::from_millis(u64::from(grant.renew_ms.max(10))))),
            numbers: Mutex::new(Numbers { next: 1, awaited: BTreeSet::new() }),
            map: watch::Sender::new(Arc::new(grant.map)),
            refreshing: tokio::sync::Mutex::default(),
            reopening: tokio::sync::Mutex::default(),
        }
    }

    pub(crate) fn id(&self) -> SessionId {
        locked(&self.current).0
    }

    /// Another one takes its place.
    fn replace(&self, session: SessionId, renew_ms: u32) {
        *locked(&self.current) = (session, Duration::from_millis(u64::from(renew_ms.max(10))));
    }

    /// What may have been cut with the one before is noted.
    fn settle(&self) {
        self.settled.store(self.id().0, Ordering::Release);
    }

    /// Whether it can be told in this session what was written.
    pub(crate) fn is_settled(&self, session: SessionId) -> bool {
        // An older one is refused by the namespace.
        session.0 <= self.settled.load(Ordering::Acquire)
    }

    /// The namespace has answered a call that keeps the session alive and was made then.
    fn note_heard(&self, asked: Asked) {
        let mut trust = locked(&self.trust);
        if asked.at > trust.1.at {
            trust.1 = asked;
        }
        drop(trust);
        self.renewed.notify_waiters();
    }

    /// The namespace has taken steps that it was told then.
    pub(crate) fn note_told(&self, asked: Asked) {
        *locked(&self.told) = asked;
        self.renewed.notify_waiters();
    }

    /// How long ago the last call was made of which it is known that the namespace has heard it.
    pub(crate) fn silent_for(&self) -> Duration {
        let told = *locked(&self.told);
        told.ago(slept()).min(self.unheard_for())
    }

    /// Whether the namespace may be about to give the session up: what it holds cannot be relied on any more.
    pub(crate) fn is_in_jeopardy(&self) -> bool {
        let (ttl, heard) = *locked(&self.trust);
        heard.ago(slept()) >= ttl * 3 / 4
    }

    /// For how long the namespace is certain to keep the session, with a tenth off for clocks that run at different rates.
    pub(crate) fn guaranteed_for(&self) -> Duration {
        let (ttl, heard) = *locked(&self.trust);
        (ttl * 9 / 10).saturating_sub(heard.ago(slept()))
    }

    /// How long ago the last call was made that kept it alive.
    pub(crate) fn unheard_for(&self) -> Duration {
        let heard = locked(&self.trust).1;
        heard.ago(slept())
    }

    pub(crate) fn renew_every(&self) -> Duration {
        locked(&self.current).1
    }

    pub(crate) fn map(&self) -> Arc<ClusterMap> {
        self.map.borrow().clone()
    }

    pub(crate) fn map_changes(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.map.subscribe()
    }

    /// Takes a map if it is newer than the one known.
    pub(crate) fn absorb_map(&self, map: ClusterMap) {
        if let Err(broken) = map.verify() {
            tracing::error!(epoch = %map.epoch, broken, "refused a map that contradicts itself");
            return;
        }
        self.map.send_if_modified(|known| {
            let newer = map.epoch > known.epoch;
            if newer {
                *known = Arc::new(map);
            }
            newer
        });
    }

    fn take_number(&self) -> u64 {
        let mut numbers = locked(&self.numbers);
        let number = numbers.next;
        numbers.next += 1;
        numbers.awaited.insert(number);
        number
    }

    fn answered_below(&self) -> CallSeq {
        let numbers = locked(&self.numbers);
        CallSeq(numbers.awaited.first().copied().unwrap_or(numbers.next))
    }
}

/// A number whose answer is awaited while this lives.
struct Awaited<'a>(&'a Session, u64);

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        locked(&self.0.numbers).awaited.remove(&self.1);
    }
}

fn ttl_of(grant: &SessionGrant) -> Duration {
    Duration::from_millis(u64::from(grant.ttl_ms))
}

/// Opens a session; tries until `deadline` unless something has to be mended. Also when it was asked for.
pub(crate) async fn open_session(
    shared: &super::Outside,
    deadline: Instant,
) -> Result<(SessionGrant, Asked), Error> {
    let config = &shared.config;
    let call = || MetaCall {
        session: None,
        seq: CallSeq(0),
        answered_below: CallSeq(0),
        request: MetaRequest::Cluster(ClusterRequest::OpenSession {
            client: config.client,
            host: config.host.clone(),
            mount: config.mount.clone(),
            sharing: config.sharing,
            class: config.class,
            attempt: Attempt::next(),
        }),
    };
    let mut retry = Retry::until(&shared.metrics, deadline);
    loop {
        if shared.members.count() == 0 {
            return Err(no_namespace());
        }
        add(&shared.metrics.meta_calls, 1);
        let attempt = retry.attempt(config.attempt_timeout);
        let asked = Asked::now();
        match shared.members.ask(&shared.net, &call(), Bytes::new(), attempt).await {
            Ok((MetaReply::Cluster(ClusterReply::Session(grant)), _)) => {
                add(&shared.metrics.sessions, 1);
                tracing::info!(session = %grant.session, map = %grant.map.epoch, "opened a session");
                return Ok((grant, asked));
            }
            Ok(_) => return Err(Error::unexpected("the namespace", "a session")),
            Err(error) if error.advice() == Advice::GiveUp => {
                return Err(Error::of_call("the namespace", error));
            }
            Err(error) => retry.pause("the namespace", &error).await?,
        }
    }
}

fn no_namespace() -> Error {
    Error::Protocol { who: "the configuration".to_owned(), detail: "it names no namespace".to_owned() }
}

/// Whether the namespace has to know which call it is: also of what is open for reading, so that a close that comes late closes nothing.
fn is_numbered(request: &FsRequest) -> bool {
    request.is_change()
        || matches!(request, FsRequest::Open { .. } | FsRequest::Close { .. } | FsRequest::CloseAll(_))
}

/// Whether a request must not be done twice: it would undo what others did in between, or end in an error though it was done.
fn is_for_once(request: &FsRequest, sharing: Sharing) -> bool {
    use FsRequest as F;
    match request {
        F::Create { exclusive, .. } => *exclusive,
        F::Mkdir { .. }
        | F::Mknod { .. }
        | F::Symlink { .. }
        | F::Link { .. }
        | F::Unlink { .. }
        | F::Rmdir { .. }
        | F::Rename { .. } => true,
        _ if sharing == Sharing::Sole => false,
        F::ReportWrite { then, .. } => then.is_some(),
        F::SetAttr { .. } | F::SetXattr { .. } | F::RemoveXattr { .. } | F::KeepContent { .. } => true,
        _ => false,
    }
}

/// Whether what was asked may be done though this came of it. A member that does not lead may have led when it began, and one that stops says
/// that it is busy, whatever it has done.
fn may_be_done(error: &CallError) -> bool {
    let has_not_begun = matches!(error, CallError::Status(Status::NamespaceBehind));
    !has_not_begun && error.delivery() == Delivery::Sent
}

/// What comes of a request that may have been done in a session that is over.
fn not_again(request: &MetaRequest) -> Error {
    // What is in files and their extended attributes is not for the log.
    let request = match request {
        MetaRequest::Fs(FsRequest::KeepContent { ino, .. }) => format!("content of inode {ino}"),
        MetaRequest::Fs(FsRequest::SetXattr { ino, name, .. }) => {
            format!("attribute {name:?} of inode {ino}")
        }
        request => format!("{request:?}"),
    };
    tracing::warn!(
        %request,
        "the session ended before this was answered: it may have been done, and is not done again; look at what is there"
    );
    Error::InDoubt
}

impl Shared {
    /// The map as known now.
    pub(crate) fn map(&self) -> Arc<ClusterMap> {
        self.session.map()
    }

    /// Whether nobody has answered for the namespace for most of the time that an operation may take.
    pub(super) fn is_namespace_silent(&self) -> bool {
        self.session.unheard_for() >= self.outside.config.deadline / 2
    }

    /// One call about files, tried until it has a final answer or the deadline is over.
    pub(crate) async fn fs(&self, request: FsRequest) -> Result<FsReply, Error> {
        self.fs_until(request, Instant::now() + self.outside.config.deadline).await
    }

    /// The same with a deadline.
    pub(crate) async fn fs_until(&self, request: FsRequest, deadline: Instant) -> Result<FsReply, Error> {
        self.fs_while(request, deadline, || Ok(()), &mut false).await
    }

    /// The same in one session, and in no other: [`Error::SessionOver`] then.
    pub(super) async fn fs_in(&self, session: SessionId, request: FsRequest) -> Result<FsReply, Error> {
        let may = || if self.session.id() == session { Ok(()) } else { Err(Error::SessionOver) };
        self.fs_while(request, Instant::now() + self.outside.config.deadline, may, &mut false).await
    }

    /// The same as long as it `may` be asked; looked at in every session that it is tried in. `in_doubt` is set by an attempt that may have been
    /// carried out and was not answered.
    ///
    /// # Errors
    /// Among others [`Error::InDoubt`]: see rule 2.
    pub(crate) async fn fs_while(
        &self,
        request: FsRequest,
        deadline: Instant,
        may: impl Fn() -> Result<(), Error>,
        in_doubt: &mut bool,
    ) -> Result<FsReply, Error> {
        self.may_ask(&request)?;
        let calling = self.before_call(&request, deadline).await?;
        let answer = self.ask_fs_while(request, deadline, may, in_doubt).await;
        match (&answer, calling) {
            (Ok(reply), Some(calling)) => calling.answered(Some(reply)),
            (Err(Error::Fs(_)), Some(calling)) => calling.answered(None),
            // Nobody knows what came of it.
            _ => {}
        }
        answer
    }

    /// The same of what has nothing to do with steps in estates, or was preceded by them.
    pub(super) async fn ask_fs(&self, request: FsRequest, deadline: Instant) -> Result<FsReply, Error> {
        self.ask_fs_while(request, deadline, || Ok(()), &mut false).await
    }

    async fn ask_fs_while(
        &self,
        request: FsRequest,
        deadline: Instant,
        may: impl Fn() -> Result<(), Error>,
        in_doubt: &mut bool,
    ) -> Result<FsReply, Error> {
        self.may_ask(&request)?;
        let is_for_once = is_for_once(&request, self.outside.config.sharing);
        let number = is_numbered(&request).then(|| self.session.take_number());
        // Answers are kept of changes only.
        let _awaited = number.map(|number| Awaited(&self.session, number)).filter(|_| request.is_change());
        // What was made here is known better than by leases.
        let is_own = request.inode().is_some_and(|ino| self.is_own(ino));
        let asking = if is_own { None } else { self.leases.ask(&request) };
        let beside = asking.as_ref().map(Asking::payload).unwrap_or_default();
        let mut call = MetaCall {
            session: None,
            seq: CallSeq(number.unwrap_or(0)),
            answered_below: CallSeq(0),
            request: MetaRequest::Fs(request),
        };
        let mut retry = Retry::until(&self.outside.metrics, deadline);
        loop {
            if let MetaRequest::Fs(request) = &call.request
                && let Some(answer) = self.look_back(request, deadline).await
            {
                return answer;
            }
            let session = self.session.id();
            // After its number was read: what is lost with a session is so before another one takes its place.
            let is_another = call.session.is_some_and(|asked| asked != session);
            let was_once = is_for_once && *in_doubt;
            let may_send = || match &call.request {
                MetaRequest::Fs(request) => may().and_then(|()| guards::before_request(request, session)),
                _ => may(),
            };
            let allowed = match may_send() {
                Ok(()) if is_another && was_once => Err(not_again(&call.request)),
                // A lost lock says more: what belongs to it is given up.
                Err(Error::SessionOver) if was_once => Err(not_again(&call.request)),
                allowed => allowed,
            };
            if let Err(error) = allowed {
                // What was asked in a session that is over is not done any more.
                if let (Some(asking), MetaRequest::Fs(request)) = (asking, &call.request)
                    && call.session != Some(session)
                {
                    asking.answered(request, None, &[]);
                }
                return Err(error);
            }
            call.session = Some(session);
            call.answered_below = self.session.answered_below();
            add(&self.outside.metrics.meta_calls, 1);
            let attempt = retry.attempt(self.outside.config.attempt_timeout);
            let error =
                match self.outside.members.ask(&self.outside.net, &call, beside.clone(), attempt).await {
                    Ok((MetaReply::Fs(reply), beside)) => {
                        self.is_led();
                        if let (Some(asking), MetaRequest::Fs(request)) = (asking, &call.request) {
                            let is_whole = self.is_told_all(request, &reply);
                            asking.answered(request, Some(&reply), if is_whole { &beside } else { &[] });
                        }
                        return Ok(reply);
                    }
                    Ok(_) => return Err(Error::unexpected("the namespace", "one about files")),
                    Err(error) => error,
                };
            match error.advice() {
                Advice::GiveUp => {
                    if let (Some(asking), MetaRequest::Fs(request), CallError::Status(Status::Fs(_))) =
                        (asking, &call.request, &error)
                    {
                        asking.answered(request, None, &[]);
                    }
                    return Err(Error::of_call("the namespace", error));
                }
                Advice::NewSession => self.reopen_session(session, deadline).await?,
                Advice::Retry | Advice::RefreshMap | Advice::TryOtherCopy => {
                    *in_doubt |= may_be_done(&error);
                    retry.pause("the namespace", &error).await?;
                }
            }
        }
    }

    /// One attempt of one call.
    pub(crate) async fn meta_once(&self, call: &MetaCall, deadline: Instant) -> Result<MetaReply, CallError> {
        add(&self.outside.metrics.meta_calls, 1);
        self.outside
            .members
            .ask(&self.outside.net, call, Bytes::new(), deadline)
            .await
            .map(|(reply, _)| reply)
    }

    /// A call about the cluster, within the session.
    fn cluster_call(&self, request: ClusterRequest) -> MetaCall {
        MetaCall {
            session: Some(self.session.id()),
            seq: CallSeq(0),
            answered_below: self.session.answered_below(),
            request: MetaRequest::Cluster(request),
        }
    }

    /// One attempt of such a call.
    async fn cluster_once(&self, request: ClusterRequest, deadline: Instant) -> Result<ClusterReply, Error> {
        match self.meta_once(&self.cluster_call(request), deadline).await {
            Ok(MetaReply::Cluster(reply)) => Ok(reply),
            Ok(_) => Err(Error::unexpected("the namespace", "one about the cluster")),
            Err(error) => Err(Error::of_call("the namespace", error)),
        }
    }

    /// Tells the namespace that a brick does not answer; it looks for itself.
    pub(crate) async fn suspect(&self, brick: BrickId, boot: BootId) {
        let deadline = Instant::now() + SUSPECT_WAIT;
        if let Err(error) = self.cluster_once(ClusterRequest::Suspect { brick, boot }, deadline).await {
            tracing::debug!(%brick, %error, "could not tell the namespace of a brick that is away");
        }
    }

    /// Waits before the next attempt of what has failed by the map `seen`: for the pause, or until there is a newer map.
    ///
    /// # Errors
    /// As [`Retry::pause`].
    pub(crate) async fn pause_for_map(
        &self,
        retry: &mut Retry<'_>,
        seen: MapEpoch,
        what: &str,
        last: &str,
    ) -> Result<(), Error> {
        let mut maps = self.session.map_changes();
        tokio::select! {
            biased;
            paused = retry.pause(what, last) => paused?,
            // The sender lives in `self`.
            _ = maps.wait_for(|map| map.epoch > seen) => {}
        }
        self.refresh_map(seen).await;
        Ok(())
    }

    /// Has the map be newer than `seen` if there is such a one. None is waited for: a brick may be busy under the newest map
    /// (`a_brick_that_is_busy_for_a_moment_is_asked_again_at_once`).
    pub(crate) async fn refresh_map(&self, seen: MapEpoch) {
        if self.map().epoch > seen {
            return;
        }
        let entered = Instant::now();
        let mut last_asked = self.session.refreshing.lock().await;
        // One asks for all who wait meanwhile: were there a newer map, it would be here.
        if self.map().epoch > seen || last_asked.is_some_and(|asked| asked >= entered) {
            return;
        }
        *last_asked = Some(Instant::now());
        // Broken locks are told to the one who always asks, too.
        self.fetch_map(seen, 0, Instant::now() + REFRESH_WAIT).await;
    }

    /// Asks for the map once; what broken locks are to be given up, if that worked.
    async fn fetch_map(&self, after: MapEpoch, wait_ms: u32, deadline: Instant) -> Option<Vec<Recall>> {
        match self.cluster_once(ClusterRequest::GetMap { after, wait_ms }, deadline).await {
            Ok(ClusterReply::Map(map)) => {
                self.session.absorb_map(map);
                Some(Vec::new())
            }
            Ok(ClusterReply::Recalls { map, recalls }) => {
                self.session.absorb_map(map);
                Some(recalls)
            }
            Ok(ClusterReply::Wanted { map, ends, estates }) => {
                self.session.absorb_map(map);
                self.wanted_ends.ask(ends);
                self.want_estates(&estates);
                Some(Vec::new())
            }
            // The caller tries again and reports the failure it has itself.
            Ok(_) | Err(_) => None,
        }
    }

    /// Opens a new session in place of one that is gone, and says in it what is open.
    pub(crate) async fn reopen_session(&self, gone: SessionId, deadline: Instant) -> Result<(), Error> {
        let _one = self.session.reopening.lock().await;
        if self.session.id() != gone {
            return Ok(());
        }
        if self.is_stopping() {
            return Err(Error::Stopping);
        }
        tracing::warn!(session = %gone, "the session is gone; opening a new one");
        let (grant, asked) = open_session(&self.outside, deadline).await?;
        let (session, ttl) = (grant.session, ttl_of(&grant));
        self.session.absorb_map(grant.map);
        // Before anything is done in the new one.
        self.leases.forget();
        self.lose_estates(session);
        self.lose_locks(session);
        self.doubt_untold();
        *locked(&self.session.trust) = (ttl, asked);
        self.session.replace(session, grant.renew_ms);
        // Once more: what was acknowledged in between.
        self.doubt_untold();
        self.session.settle();
        self.session.renewed.notify_waiters();
        for inode in self.doubt_told() {
            // Not awaited: whoever has it may be the one who waits for this session.
            if let Ok(told) = inode.gate.try_lock() {
                self.open_again(&inode, &told, deadline).await;
            }
        }
        Ok(())
    }

    /// Says in the session that there is now what of an inode is open, if the namespace was told that before it began; with the gate held.
    /// What fails is tried again with time.
    pub(crate) async fn open_again(&self, inode: &Arc<OpenInode>, told: &Told, deadline: Instant) {
        // First: another session may begin meanwhile.
        if !inode.told_before.swap(false, Ordering::AcqRel) {
            return;
        }
        let (readers, writers) = {
            let state = locked(&inode.state);
            (state.readers, state.writers)
        };
        let mut is_known = true;
        for (access, handles, told) in
            [(Access::Read, readers, told.read), (Access::Write, writers, told.write)]
        {
            // What has no handle any more is about to be closed; who opens it before that has to tell.
            is_known &= if handles > 0 { self.open_once(inode, access, deadline).await } else { !told };
        }
        if !is_known {
            self.open_later(inode);
        }
    }

    /// One attempt to say that an inode is open; whether there is nothing more to be said.
    async fn open_once(&self, inode: &OpenInode, access: Access, deadline: Instant) -> bool {
        let (ino, number) = (inode.ino, self.session.take_number());
        let _awaited = Awaited(&self.session, number);
        let call = MetaCall {
            session: Some(self.session.id()),
            seq: CallSeq(number),
            answered_below: self.session.answered_below(),
            request: MetaRequest::Fs(FsRequest::Open { ino, access }),
        };
        let attempt = deadline.min(Instant::now() + self.outside.config.attempt_timeout);
        match self.meta_once(&call, attempt).await {
            Ok(MetaReply::Fs(FsReply::Attr(attr) | FsReply::Full(attr))) if attr.kept => {
                // Rule 6.
                let mut state = locked(&inode.state);
                state.absorb(&attr);
                if !state.held.is_empty() {
                    state.session_over(self.stamps.load(Ordering::SeqCst));
                }
                true
            }
            Ok(_) => true,
            Err(error) => {
                tracing::debug!(inode = %ino, %error, "could not open again in the new session");
                // Its handles find out by themselves if the inode is gone.
                matches!(error, CallError::Status(Status::Fs(_)))
            }
        }
    }

    /// What the namespace was not told in a session that is over may have been cut with it.
    fn doubt_untold(&self) {
        for inode in self.dirty_inodes() {
            locked(&inode.state).session_over(self.stamps.load(Ordering::SeqCst));
        }
    }

    /// Asks who the members of the namespace are, so that another one is found when this one goes.
    pub(super) async fn learn_members(&self) {
        // Renewals come after this.
        let deadline = Instant::now() + self.renewal_limit();
        match self.cluster_once(ClusterRequest::Members, deadline).await {
            Ok(ClusterReply::Members(members)) => {
                self.voters.store(members.iter().filter(|member| member.votes).count(), Ordering::Relaxed);
                self.outside.members.learn(members.into_iter().map(|member| member.endpoint));
            }
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "could not ask for the namespace's members"),
        }
    }

    /// How long a renewal may take.
    fn renewal_limit(&self) -> Duration {
        self.session.renew_every().max(Duration::from_millis(500))
    }

    /// Keeps the session alive until the client stops.
    pub(crate) async fn keep_session(self: Arc<Self>) {
        let (mut tell, mut map) = (false, self.map().epoch);
        let (mut silent, mut warned) = (false, false);
        loop {
            let pause = match (silent, tell) {
                // Another member may lead by now.
                (true, _) => self.session.renew_every() / 4,
                (false, true) => Duration::ZERO,
                (false, false) => self.session.renew_every(),
            };
            let goes_on = tokio::select! {
                goes_on = self.sleep_unless_stopping(pause) => goes_on,
                // Who does not answer is asked often enough.
                () = self.session.hurry.notified(), if !silent => !self.is_stopping(),
            };
            if !goes_on {
                return;
            }
            let session = self.session.id();
            // First: what is in the list is closed by a later call.
            let number = tell.then(|| Awaited(&self.session, self.session.take_number()));
            let open = tell.then(|| self.open_inodes());
            let asked = Asked::now();
            let deadline = asked.at + self.renewal_limit();
            let call = MetaCall {
                session: Some(session),
                seq: CallSeq(number.map_or(0, |number| number.1)),
                answered_below: self.session.answered_below(),
                request: MetaRequest::Cluster(ClusterRequest::Renew { map, open }),
            };
            match self.meta_once(&call, deadline).await {
                Ok(MetaReply::Cluster(ClusterReply::Renewed { map: now, tell_open })) => {
                    map = now;
                    if warned {
                        tracing::info!("the namespace answers again");
                    }
                    (silent, warned) = (false, false);
                    if self.session.is_in_jeopardy() {
                        // The session lives, but others may have got its estates since it was heard last.
                        self.give_all_estates();
                    }
                    self.session.note_heard(asked);
                    self.is_led();
                    // Told in this very call: asking again means it was lost on the way.
                    tell = tell_open && !tell;
                    self.learn_members().await;
                }
                Ok(_) => tracing::error!("the namespace answered a renewal with something else"),
                // It was under way when the session was ended.
                Err(_) if self.is_stopping() => return,
                Err(error) if error.advice() == Advice::NewSession => {
                    let deadline = Instant::now() + self.outside.config.deadline;
                    if let Err(error) = self.reopen_session(session, deadline).await {
                        tracing::warn!(%error, "could not open a new session; trying again");
                    }
                }
                Err(error) => {
                    silent = true;
                    // Whoever takes over from a leader, or starts again, has answered by then.
                    if !warned && self.session.unheard_for() >= self.session.renew_every() * 2 {
                        tracing::warn!(%error, "could not renew the session; trying again");
                        warned = true;
                    }
                }
            }
        }
    }

    /// Keeps the map fresh until the client stops.
    pub(crate) async fn keep_map(self: Arc<Self>) {
        let mut pause = Duration::ZERO;
        while self.sleep_unless_stopping(pause).await {
            let deadline = Instant::now()
                + Duration::from_millis(u64::from(MAP_POLL_MS))
                + self.outside.config.attempt_timeout;
            let (known, asked) = (self.map().epoch, self.wanted_ends.asked());
            let fetch = self.fetch_map(known, MAP_POLL_MS, deadline);
            let begun = Instant::now();
            let mut stop = self.stopping.subscribe();
            let fetched = tokio::select! {
                fetched = fetch => fetched,
                _ = stop.wait_for(|stop| *stop) => return,
            };
            // A service that answers at once without news must not be asked in a tight loop.
            let is_news = self.map().epoch != known || self.wanted_ends.asked() != asked;
            let quick = begun.elapsed() < Duration::from_millis(100) && !is_news;
            pause = match (fetched.is_some(), quick) {
                (true, false) => Duration::ZERO,
                (true, true) => Duration::from_millis(100),
                (false, _) => Duration::from_millis(500),
            };
            self.recall(fetched.unwrap_or_default());
        }
    }

    /// Ends the session. Tried until `deadline`: who was idle may not know yet that another member leads.
    pub(crate) async fn close_session(&self, deadline: Instant) -> Result<(), Error> {
        let call = self.cluster_call(ClusterRequest::CloseSession);
        let mut retry = Retry::until(&self.outside.metrics, deadline);
        loop {
            match self.meta_once(&call, deadline).await {
                Ok(MetaReply::Cluster(ClusterReply::Done)) => return Ok(()),
                Ok(_) => return Err(Error::unexpected("the namespace", "done")),
                Err(error) if error.advice() == Advice::GiveUp => {
                    return Err(Error::of_call("the namespace", error));
                }
                Err(error) => retry.pause("the namespace", &error).await?,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use wire::id::ClusterId;

    use super::*;

    /// Rule 5.
    #[test]
    fn nothing_is_told_before_a_session_is_settled() {
        let map = ClusterMap::new(ClusterId([7; 16]), 1);
        let grant = SessionGrant { session: SessionId(3), ttl_ms: 1000, renew_ms: 50, map };
        let session = Session::new((grant, Asked::now()));
        assert!(session.is_settled(session.id()));
        session.replace(SessionId(5), 50);
        assert!(session.is_settled(SessionId(3)) && !session.is_settled(session.id()));
        session.settle();
        assert!(session.is_settled(session.id()));
    }

    /// Who tells steps need not ask whether it is heard, but has to renew its session all the same.
    #[tokio::test(start_paused = true)]
    async fn whoever_tells_steps_is_heard() {
        let map = ClusterMap::new(ClusterId([1; 16]), 1);
        let grant = SessionGrant { session: SessionId(1), ttl_ms: 12_000, renew_ms: 3_000, map };
        let session = Session::new((grant, Asked::now()));
        let long = Duration::from_secs(9);
        tokio::time::advance(long).await;
        assert!(session.silent_for() >= long);
        session.note_told(Asked::now());
        assert!(session.silent_for() < long && session.unheard_for() >= long && session.is_in_jeopardy());
    }

    /// Others do not wait longer for a machine because it sleeps.
    #[test]
    fn time_asleep_counts() {
        let hour = Duration::from_secs(3600);
        let asked = Asked { at: Instant::now(), slept: hour };
        assert!(asked.ago(hour) < hour);
        assert!(asked.ago(hour * 2) >= hour);
    }
}
