//! Sessions: opened, renewed, closed.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use wire::id::{CallSeq, Ino, MapEpoch, SessionId};
use wire::meta::{Access, Attempt, ClusterReply, SessionClass, SessionGrant, SessionStatus};
use wire::net::Peer;
use wire::status::Status;

use crate::bricks::free_space;
use crate::coherence::Coherence;
use crate::coherence::leader::sessions::Heard;
use crate::coherence::replicated::sessions::class;
use crate::command::{NewSession, Op, Outcome};
use crate::error::Error;
use crate::store::keys;
use crate::store::records::Session;
use crate::sync::lock;
use crate::txn::load;

/// Longest text of a session, in bytes.
const MAX_TEXT_BYTES: usize = 4096;
/// How long somebody waits for the end of a session that nobody hears and that is in the way.
const PATIENCE: Duration = Duration::from_secs(2);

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
        attempt: Attempt,
    ) -> Result<ClusterReply, Status> {
        let (ttl, renew) = match new.class {
            SessionClass::Standard => (self.ctx.config.session_ttl, self.ctx.config.session_renew),
            SessionClass::Ha => (self.ctx.config.ha_session_ttl, self.ctx.config.ha_session_renew),
        };
        let begin = async || {
            if !lock(&self.leader.sessions).is_latest(new.client, attempt, Instant::now()) {
                return Err(Status::Busy);
            }
            self.ctx.propose(Op::BeginOwnedSession { new: new.clone(), owner: peer.identity.node }).await
        };
        let mut begun = begin().await;
        if begun == Err(Status::NotAlone) && self.end_silent(|_| true).await {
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
    ) -> Result<ClusterReply, Status> {
        let told = open.is_some().then_some(map);
        // First what is open: once all have told, orphans are freed.
        for (ino, access) in open.into_iter().flatten() {
            if !lock(&self.leader.opens).open(session, seq, ino, access) {
                tracing::warn!(%session, %ino, "a session told too late that it has a removed file open");
            }
        }
        let renewed = lock(&self.leader.sessions).renew(session, Instant::now(), told);
        let Some(tell_open) = renewed else {
            lock(&self.leader.opens).end(session);
            return Err(Status::SessionGone);
        };
        if told.is_some() {
            // Writers of executable files wait for this after an election.
            self.leader.releases.send_modify(|n| *n += 1);
        }
        let (map, reports) = (self.ctx.map(), self.bricks.heartbeats().reports());
        Ok(ClusterReply::Renewed {
            map: map.epoch,
            tell_open,
            has_room: free_space::is_ample(&map, &reports),
        })
    }

    /// Ends those sessions that were not heard for their time to live, since somebody needs what they have; whether there were any. The
    /// loop that knows whether this process stood still does it.
    pub(super) async fn end_silent(&self, which: impl Fn(SessionId) -> bool) -> bool {
        let (now, mut ended) = (Instant::now(), self.leader.releases.subscribe());
        let silent: Vec<SessionId> = {
            let mut sessions = lock(&self.leader.sessions);
            let silent = sessions.silent(now).into_iter().filter(|session| which(*session)).collect();
            for session in &silent {
                let session: &SessionId = session;
                sessions.need(*session, now + PATIENCE);
            }
            silent
        };
        if silent.is_empty() {
            return false;
        }
        self.ctx.liveness_check.notify_one();
        let over = |session: &SessionId| !lock(&self.leader.sessions).is_silent(*session, Instant::now());
        while !silent.iter().all(over) {
            match timeout_at(now + PATIENCE, ended.changed()).await {
                Ok(Ok(())) => {}
                _ => break,
            }
        }
        true
    }

    /// Ends a session that says goodbye.
    pub(crate) async fn close_session(&self, session: SessionId) -> Result<ClusterReply, Status> {
        self.ctx.propose(Op::EndSession { session, clean: true }).await?;
        Ok(ClusterReply::Done)
    }

    /// Ends the session of a mount because somebody says so.
    pub(crate) async fn end_session(&self, session: SessionId) -> Result<ClusterReply, Status> {
        self.ctx.propose(Op::EndSession { session, clean: false }).await?;
        tracing::warn!(%session, "a session was ended by the administrator");
        Ok(ClusterReply::Done)
    }

    /// The session of a call, which must live.
    ///
    /// # Errors
    /// If there is none or it is over.
    pub(crate) fn session(&self, session: Option<SessionId>) -> Result<SessionId, Status> {
        let session = session.ok_or(Status::Malformed)?;
        if lock(&self.leader.sessions).lives(session) { Ok(session) } else { Err(Status::SessionGone) }
    }

    /// The status of each session, in the order of their numbers.
    pub(crate) fn session_statuses(&self) -> Result<Vec<SessionStatus>, Error> {
        let heard = lock(&self.leader.sessions).heard(Instant::now());
        let mut sessions = Vec::with_capacity(heard.len());
        for Heard { session, ago, lives } in heard {
            let Some(record) = load::<Session>(&*self.ctx.db, &keys::session(session))? else { continue };
            sessions.push(SessionStatus {
                session,
                host: record.host,
                mount: record.mount,
                since: record.since,
                class: class(&*self.ctx.db, session)?,
                heard_ms: u64::try_from(ago.as_millis()).unwrap_or(u64::MAX),
                lives,
            });
        }
        sessions.sort_by_key(|s| s.session);
        Ok(sessions)
    }
}
