//! Requests about the session and the cluster map, and the two tasks that keep both current.
//!
//! 1. A renewal waits for no other request of the client (`recall_outlasts_overloaded_bricks`).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use wire::id::{BootId, BrickId, CallSeq, MapEpoch, SessionId};
use wire::meta::{
    ClusterReply, ClusterRequest, DiskSpace, MetaCall, MetaReply, MetaRequest, RenewalNews, RenewalQuery,
    ServerInfo, Timestamp,
};
use wire::net::CallError;
use wire::status::{Advice, Status};

use super::retry::Retry;
use super::session::{self, RequestTime};
use super::{LongPoll, Rpc, Service};
use crate::error::Error;
use crate::metrics::add;

/// Longest wait for the map by a call that has failed, and is to be tried again.
const REFRESH_WAIT: Duration = Duration::from_secs(2);
/// Longest wait for the namespace to take note of a brick that does not answer.
const SUSPECT_WAIT: Duration = Duration::from_millis(300);
/// The duration of the shortest poll for a newer map.
const MAP_POLL: Duration = Duration::from_secs(2);
/// A client that holds a write lease or a delegation renews its session after this time.
const RENEW_GRANTS_AFTER: Duration = Duration::from_millis(800);

impl Rpc {
    /// One attempt of one request, outside the metrics. Also returns the reply's payload.
    pub(crate) async fn meta_with_payload(
        &self,
        call: &MetaCall,
        payload: Bytes,
        deadline: Instant,
    ) -> Result<(MetaReply, Bytes), CallError> {
        self.net.raise_cluster_version(self.map().version());
        let reply = self.members.request(&self.net, call, payload, deadline).await;
        if matches!(reply, Err(CallError::Status(Status::Revoked))) {
            self.session.revoke();
        }
        self.overloads.note_answer(Service::Namespace, &reply);
        reply
    }

    /// One attempt of one call.
    pub(crate) async fn meta_once(&self, call: &MetaCall, deadline: Instant) -> Result<MetaReply, CallError> {
        add(&self.metrics.meta_calls, 1);
        self.meta_with_payload(call, Bytes::new(), deadline).await.map(|(reply, _)| reply)
    }

    /// A call about the cluster, within the session.
    pub(crate) fn cluster_call(&self, request: ClusterRequest) -> MetaCall {
        MetaCall {
            session: Some(self.session.id()).filter(|id| *id != super::session::NO_SESSION),
            seq: CallSeq(0),
            answered_below: self.session.answered_below(),
            request: MetaRequest::Cluster(request),
        }
    }

    /// One attempt of such a call.
    pub(crate) async fn cluster_once(
        &self,
        request: ClusterRequest,
        deadline: Instant,
    ) -> Result<ClusterReply, Error> {
        match self.meta_once(&self.cluster_call(request), deadline).await {
            Ok(MetaReply::Cluster(reply)) => Ok(reply),
            Ok(_) => Err(Error::unexpected("the namespace", "a cluster reply")),
            Err(error) => Err(Error::of_call("the namespace", error)),
        }
    }

    /// Reports an unresponsive brick to the namespace, which probes it.
    pub(crate) async fn suspect(&self, brick: BrickId, boot: BootId) {
        let deadline = Instant::now() + SUSPECT_WAIT;
        if let Err(error) = self.cluster_once(ClusterRequest::Suspect { brick, boot }, deadline).await {
            tracing::debug!(%brick, %error, "could not report an unreachable brick to the namespace");
        }
    }

    /// Waits before the retry of a request that failed under the map `seen`: for the pause, or until there is a newer
    /// map.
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
        // The retries of all clients would pass the overload on to the leader. The long poll still brings new maps.
        if !retry.take_overload() {
            self.refresh_map(seen).await;
        }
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
        // One task fetches for all that wait meanwhile, so any newer map would have arrived.
        if self.map().epoch > seen || last_asked.is_some_and(|asked| asked >= entered) {
            return;
        }
        *last_asked = Some(Instant::now());
        self.fetch_map(seen, 0, Instant::now() + REFRESH_WAIT).await;
    }

    /// Asks for the map once, and passes on the recalls that come instead. Returns `None` after a failure, and otherwise
    /// whether the next request should follow at once.
    async fn fetch_map(&self, after: MapEpoch, wait_ms: u32, deadline: Instant) -> Option<bool> {
        let (reign, session) = (self.map().reign, self.session.id());
        let mut reply = self.cluster_once(ClusterRequest::GetMap { after, wait_ms }, deadline).await;
        if let Ok(ClusterReply::MapChanges(changes)) = &reply
            && !changes.is_empty()
        {
            let whole = ClusterRequest::GetMap { after: MapEpoch(0), wait_ms: 0 };
            reply = match self.map().with_changes(changes) {
                Some(map) => Ok(ClusterReply::Map(map)),
                None => self.cluster_once(whole, deadline).await,
            };
        }
        match reply {
            Ok(ClusterReply::Map(map)) => self.session.absorb_map(map),
            Ok(ClusterReply::MapChanges(_)) => {}
            Ok(ClusterReply::LockRecalls { map, recalls }) => {
                self.session.absorb_map(map);
                self.listener()?.locks_broken(recalls);
            }
            Ok(ClusterReply::LeaseRecalls { files, delegations: estates }) => {
                self.listener()?.recalled(session, files, &estates);
                return Some(true);
            }
            // The caller tries again, and reports its own failure.
            Ok(_) | Err(_) => return None,
        }
        if self.map().reign != reign {
            // A new leader waits for the list of open files, which goes with a renewal.
            self.session.hurry.notify_one();
        }
        Some(self.map().epoch != after)
    }

    /// Returns when the client has this map. Every brick that it asks afterwards knows whom that map blocks.
    pub(crate) async fn reach_map(&self, wanted: MapEpoch) -> Result<(), Error> {
        let mut retry = self.retry();
        while self.map().epoch < wanted {
            let known = self.map().epoch;
            self.refresh_map(known).await;
            if self.map().epoch == known {
                retry
                    .pause("the namespace", &format!("the map is at {known}, and {wanted} is needed"))
                    .await?;
            }
        }
        Ok(())
    }

    /// Opens a new session in place of one that has ended.
    pub(super) async fn reopen_session(&self, gone: SessionId, deadline: Instant) -> Result<(), Error> {
        let _one = self.session.reopening.lock().await;
        self.session.until_thawed().await;
        if self.session.id() != gone {
            return Ok(());
        }
        if self.is_stopping() {
            return Err(Error::Stopping);
        }
        tracing::warn!(session = %gone, "the session has ended; opening a new one");
        let mut config = self.config.clone();
        if self.is_detached.get().is_some_and(|is_detached| is_detached()) {
            // A new mount at the same place has the same id, and would lose its session and its locks.
            config.client = config.client.for_purpose(&format!("detached after session {gone}"));
        }
        let (grant, asked) =
            session::open((&config, &self.metrics), (&self.members, &self.net), &self.overloads, deadline)
                .await?;
        self.session.absorb_map(grant.map.clone());
        let listener = self.listener().ok_or(Error::Stopping)?;
        listener.clone().session_ended(grant.session);
        self.session.replace(&grant, asked);
        listener.session_began();
        self.session.renewed.notify_waiters();
        Ok(())
    }

    /// Fetches the list of namespace servers, so that the client finds another one when this one fails.
    pub(super) async fn learn_members(&self) {
        // Renewals come after this.
        let deadline = Instant::now() + self.renewal_limit();
        match self.cluster_once(ClusterRequest::Servers, deadline).await {
            Ok(ClusterReply::Servers(servers)) => self.absorb_servers(&servers),
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "could not fetch the list of namespace servers"),
        }
    }

    fn absorb_servers(&self, servers: &[ServerInfo]) {
        self.voters.store(servers.iter().filter(|server| server.votes).count(), Ordering::Relaxed);
        *self.namespace_space.lock() = DiskSpace::of_voters(servers);
        self.members.learn(servers.iter().map(|server| server.endpoint));
    }

    /// Records whether the client holds a write lease or a delegation. Other clients then wait for it to get their recalls.
    /// Only a request that is late reveals a leader that hangs, so such a client renews its session more often.
    pub(crate) fn note_grants(&self, has_any: bool) {
        self.has_grants.store(has_any, Ordering::Relaxed);
        if has_any && self.members.count() > 1 && self.session.unheard_for() >= RENEW_GRANTS_AFTER {
            self.session.hurry.notify_one();
        }
    }

    /// How long a renewal may take.
    pub(super) fn renewal_limit(&self) -> Duration {
        self.session.renew_every().max(Duration::from_millis(500))
    }

    /// Keeps the session alive until the client stops.
    pub(crate) async fn keep_session(self: Arc<Self>) {
        let (mut tell, mut map) = (false, self.map().epoch);
        let (mut silent, mut warned) = (false, false);
        loop {
            let pause = match (silent, tell) {
                // Another server may lead by now.
                (true, _) => self.session.renew_every() / 4,
                (false, true) => Duration::ZERO,
                (false, false) => self.session.renew_every(),
            };
            let goes_on = tokio::select! {
                goes_on = self.sleep_unless_stopping(pause) => goes_on,
                // An unresponsive server is retried often enough already.
                () = self.session.hurry.notified(), if !silent => !self.is_stopping(),
            };
            if !goes_on {
                return;
            }
            let session = self.session.id();
            // The number is taken first, so that a request with a later number closes each listed file.
            let number = tell.then(|| self.session.take_number());
            let open = self.listener().filter(|_| tell).map(|listener| listener.open_files());
            let query = Some(RenewalQuery { clock_offset_ms: self.clock.offset_ms() });
            let (asked, system) = (RequestTime::now(), Timestamp::now());
            let deadline = asked.at + self.renewal_limit();
            let call = MetaCall {
                session: Some(session),
                seq: CallSeq(number.map_or(0, |number| number.1)),
                answered_below: self.session.answered_below(),
                request: MetaRequest::Cluster(ClusterRequest::Renew { map, open, query: query.into() }),
            };
            match self.meta_once(&call, deadline).await {
                Ok(MetaReply::Cluster(ClusterReply::Renewed {
                    map: now,
                    send_open_files: tell_open,
                    has_space: has_room,
                    news,
                })) => {
                    map = now;
                    self.has_room.store(has_room, Ordering::Relaxed);
                    if warned {
                        tracing::info!("the namespace answers again");
                    }
                    (silent, warned) = (false, false);
                    if self.session.is_in_jeopardy()
                        && let Some(listener) = self.listener()
                    {
                        listener.renewed_late();
                    }
                    self.session.note_heard(asked);
                    self.is_led();
                    // If this request carried the list, another demand for it means that it was lost.
                    tell = tell_open && !tell;
                    if let Some(RenewalNews { clock, servers }) = news.0 {
                        self.clock.absorb(clock, asked, system);
                        self.absorb_servers(&servers);
                    }
                }
                Ok(_) => tracing::error!("the namespace sent an unexpected reply to a session renewal"),
                // It was under way when the session was ended.
                Err(_) if self.is_stopping() => return,
                Err(error) if error.advice() == Advice::NewSession => {
                    if let Err(error) = self.reopen_session(session, self.deadline()).await {
                        tracing::warn!(%error, "could not open a new session; trying again");
                    }
                }
                Err(error) => {
                    silent = true;
                    // A new or restarted leader has replied within this time.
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
        let (mut pause, mut poll) = (Duration::ZERO, LongPoll::new(MAP_POLL));
        while self.sleep_unless_stopping(pause).await {
            let (begun, wait) = (Instant::now(), poll.begin());
            let deadline = begun + wait + self.config.attempt_timeout;
            let fetched = tokio::select! {
                fetched = self.fetch_map(self.map().epoch, wait.as_millis() as u32, deadline) => fetched,
                () = self.stopped() => return,
            };
            if fetched == Some(false) && !self.has_grants.load(Ordering::Relaxed) {
                poll.was_quiet(wait);
            }
            // A server that answers at once without news must not be asked in a tight loop.
            pause = match fetched {
                Some(false) => Duration::from_millis(100).saturating_sub(begun.elapsed()),
                Some(true) => Duration::ZERO,
                None => Duration::from_millis(200),
            };
        }
    }

    /// Ends the session. It retries until `deadline`, because an idle client may not know the current leader.
    pub(crate) async fn close_session(&self, deadline: Instant) -> Result<(), Error> {
        let call = self.cluster_call(ClusterRequest::CloseSession);
        let mut retry = Retry::until(&self.metrics, deadline);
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
