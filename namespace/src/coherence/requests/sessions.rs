//! Opens, renews and ends sessions.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use wire::id::{CallSeq, Ino, MapEpoch, SessionId};
use wire::meta::{
    Access, ClusterReply, RenewalNews, SessionAttempt, SessionClass, SessionGrant, SessionStatus,
};
use wire::net::Peer;
use wire::status::Status;
use wire::version::HOST_EVENTS;

use crate::bricks::free_space;
use crate::coherence::Coherence;
use crate::coherence::leader::sessions::LastRenewal;
use crate::coherence::replicated::sessions::class;
use crate::command::{NewSession, Op, Outcome};
use crate::error::Error;
use crate::store::keys;
use crate::store::records::Session;
use crate::txn::load;

/// The longest host name or mount point of a session.
const MAX_TEXT_BYTES: usize = 4096;
/// How long a request waits for the eviction of an unresponsive session that blocks it.
const EVICTION_WAIT: Duration = Duration::from_secs(2);

/// Rejects a new session whose host name or mount point is too long.
pub(crate) fn validate(new: &NewSession) -> Result<(), Status> {
    let is_too_long = new.host.len() > MAX_TEXT_BYTES || new.mount.len() > MAX_TEXT_BYTES;
    if is_too_long { Err(Status::Malformed) } else { Ok(()) }
}

impl Coherence {
    /// Starts a session that has passed [`validate`].
    pub(crate) async fn open_session(
        &self,
        peer: &Peer,
        new: NewSession,
        attempt: SessionAttempt,
    ) -> Result<ClusterReply, Status> {
        let (ttl, renew) = match new.class {
            SessionClass::Standard => (self.ctx.config.session_ttl, self.ctx.config.session_renew),
            SessionClass::Ha => (self.ctx.config.ha_session_ttl, self.ctx.config.ha_session_renew),
        };
        let begin = async || {
            if !self.leader.sessions.lock().is_latest(new.client, attempt, Instant::now()) {
                return Err(Status::Busy);
            }
            self.ctx.propose(Op::BeginOwnedSession { new: new.clone(), owner: peer.identity.node }).await
        };
        let mut begun = begin().await;
        if begun == Err(Status::NotAlone) && self.await_eviction(|_| true).await {
            begun = begin().await;
        }
        let Outcome::Session(session) = begun? else { return Err(Status::Malformed) };
        let ms = |time: std::time::Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        Ok(ClusterReply::Session(SessionGrant {
            session,
            ttl_ms: ms(ttl),
            renew_ms: ms(renew),
            map: self.ctx.map().as_ref().clone(),
        }))
    }

    /// Keeps a session alive.
    pub(crate) fn renew(
        &self,
        session: SessionId,
        seq: CallSeq,
        map: MapEpoch,
        open: Option<Vec<(Ino, Access)>>,
        news: Option<RenewalNews>,
    ) -> Result<ClusterReply, Status> {
        let reported_at = open.is_some().then_some(map);
        // The open files are recorded first, because orphans are freed as soon as all sessions have reported.
        for (ino, access) in open.into_iter().flatten() {
            if !self.leader.opens.lock().open(session, seq, ino, access) {
                tracing::warn!(%session, %ino, "a session reported an open file that is already being freed");
            }
        }
        let renewed = self.leader.sessions.lock().renew(session, Instant::now(), reported_at);
        let Some(send_open_files) = renewed else {
            self.leader.opens.lock().end_session(session);
            return Err(Status::SessionGone);
        };
        if reported_at.is_some() {
            // Writers of executable files wait for this after an election.
            self.leader.releases.send_modify(|n| *n += 1);
        }
        let (map, reports) = (self.ctx.map(), self.bricks.heartbeats().reports());
        Ok(ClusterReply::Renewed {
            map: map.epoch,
            send_open_files,
            has_space: free_space::is_ample(&map, &reports),
            news: news.into(),
        })
    }

    /// Has the unresponsive sessions that match evicted, and waits for that. Returns whether there were any. The
    /// liveness loop does the eviction, because only it knows whether this process has stalled.
    pub(super) async fn await_eviction(&self, matches: impl Fn(SessionId) -> bool) -> bool {
        let (now, mut releases) = (Instant::now(), self.leader.releases.subscribe());
        let unresponsive: Vec<SessionId> = {
            let mut sessions = self.leader.sessions.lock();
            let unresponsive =
                sessions.unresponsive(now).into_iter().filter(|session| matches(*session)).collect();
            for session in &unresponsive {
                let session: &SessionId = session;
                sessions.request_eviction(*session, now + EVICTION_WAIT);
            }
            unresponsive
        };
        if unresponsive.is_empty() {
            return false;
        }
        self.ctx.liveness_check.notify_one();
        let is_resolved =
            |session: &SessionId| !self.leader.sessions.lock().is_unresponsive(*session, Instant::now());
        while !unresponsive.iter().all(is_resolved) {
            match timeout_at(now + EVICTION_WAIT, releases.changed()).await {
                Ok(Ok(())) => {}
                _ => break,
            }
        }
        true
    }

    /// Ends a session cleanly, at its client's request.
    pub(crate) async fn close_session(&self, session: SessionId) -> Result<ClusterReply, Status> {
        self.ctx.propose(Op::EndSession { session, clean: true }).await?;
        Ok(ClusterReply::Done)
    }

    /// Evicts a session at the administrator's request.
    pub(crate) async fn end_session(&self, session: SessionId) -> Result<ClusterReply, Status> {
        self.propose_after_deposits(session, Op::EndSession { session, clean: false }).await?;
        tracing::warn!(%session, "a session was ended by the administrator");
        Ok(ClusterReply::Done)
    }

    /// The session of a request, which must not have ended.
    ///
    /// # Errors
    /// The request has no session, or the session has ended.
    pub(crate) fn session(&self, session: Option<SessionId>) -> Result<SessionId, Status> {
        let session = session.ok_or(Status::Malformed)?;
        if self.leader.sessions.lock().exists(session) { Ok(session) } else { Err(Status::SessionGone) }
    }

    /// The status of each session, in the order of their numbers.
    pub(crate) fn session_statuses(&self) -> Result<Vec<SessionStatus>, Error> {
        let renewals = self.leader.sessions.lock().last_renewals(Instant::now());
        let mut sessions = Vec::with_capacity(renewals.len());
        for LastRenewal { session, age, is_alive } in renewals {
            let Some(record) = load::<Session>(&*self.ctx.db, &keys::session(session))? else { continue };
            let owner = crate::txn::load(&*self.ctx.db, &crate::store::keys::owner(session))?;
            sessions.push(SessionStatus {
                session,
                host: record.host,
                mount: record.mount,
                since: record.since,
                class: class(&*self.ctx.db, session)?,
                heartbeat_age_ms: u64::try_from(age.as_millis()).unwrap_or(u64::MAX),
                is_alive,
                credential: owner.filter(|_| self.ctx.map().version() >= HOST_EVENTS).into(),
            });
        }
        sessions.sort_by_key(|s| s.session);
        Ok(sessions)
    }
}
