//! Sessions: opened, renewed, closed.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use wire::id::{CallSeq, Ino, MapEpoch, SessionId};
use wire::meta::{Access, Attempt, ClusterReply, SessionClass, SessionGrant};
use wire::net::Peer;
use wire::status::Status;

use crate::machine::command::{NewSession, Op, Outcome};
use crate::namespace::{Namespace, lock};
use crate::ops::room;

/// Longest text of a session, in bytes.
const MAX_TEXT_BYTES: usize = 4096;
/// How long somebody waits for the end of a session that nobody hears and that is in the way.
const PATIENCE: Duration = Duration::from_secs(2);

impl Namespace {
    /// Starts a session.
    pub async fn open_session(
        &self,
        peer: &Peer,
        new: NewSession,
        attempt: Attempt,
    ) -> Result<ClusterReply, Status> {
        if new.host.len() > MAX_TEXT_BYTES || new.mount.len() > MAX_TEXT_BYTES {
            return Err(Status::Malformed);
        }
        self.note_caller(peer, &new.host).await;
        let (ttl, renew) = match new.class {
            SessionClass::Standard => (self.config.session_ttl, self.config.session_renew),
            SessionClass::Ha => (self.config.ha_session_ttl, self.config.ha_session_renew),
        };
        let begin = async || {
            if !lock(&self.watchers.sessions).is_latest(new.client, attempt, Instant::now()) {
                return Err(Status::Busy);
            }
            self.propose(Op::BeginOwnedSession { new: new.clone(), owner: peer.identity.node }).await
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
            map: self.map().as_ref().clone(),
        }))
    }

    /// Keeps a session alive.
    pub fn renew(
        &self,
        session: SessionId,
        seq: CallSeq,
        map: MapEpoch,
        open: Option<Vec<(Ino, Access)>>,
    ) -> Result<ClusterReply, Status> {
        let told = open.is_some().then_some(map);
        // First what is open: once all have told, orphans are freed.
        for (ino, access) in open.into_iter().flatten() {
            if !lock(&self.watchers.opens).open(session, seq, ino, access) {
                tracing::warn!(%session, %ino, "a session told too late that it has a removed file open");
            }
        }
        let renewed = lock(&self.watchers.sessions).renew(session, Instant::now(), told);
        let Some(tell_open) = renewed else {
            lock(&self.watchers.opens).end(session);
            return Err(Status::SessionGone);
        };
        if told.is_some() {
            // Writers of executable files wait for this after an election.
            self.watchers.ended.send_modify(|n| *n += 1);
        }
        let (map, reports) = (self.map(), lock(&self.watchers.bricks).reports());
        Ok(ClusterReply::Renewed { map: map.epoch, tell_open, has_room: room::is_ample(&map, &reports) })
    }

    /// Ends those sessions that were not heard for their time to live, since somebody needs what they have; whether there were any. The
    /// loop that knows whether this process stood still does it.
    pub async fn end_silent(&self, which: impl Fn(SessionId) -> bool) -> bool {
        let (now, mut ended) = (Instant::now(), self.watchers.ended.subscribe());
        let silent: Vec<SessionId> = {
            let mut sessions = lock(&self.watchers.sessions);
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
        self.watchers.suspected.notify_one();
        let over = |session: &SessionId| !lock(&self.watchers.sessions).is_silent(*session, Instant::now());
        while !silent.iter().all(over) {
            match timeout_at(now + PATIENCE, ended.changed()).await {
                Ok(Ok(())) => {}
                _ => break,
            }
        }
        true
    }

    /// Ends a session that says goodbye.
    pub async fn close_session(&self, session: SessionId) -> Result<ClusterReply, Status> {
        self.propose(Op::EndSession { session, clean: true }).await?;
        Ok(ClusterReply::Done)
    }

    /// Ends the session of a mount because somebody says so.
    pub async fn end_session(&self, session: SessionId) -> Result<ClusterReply, Status> {
        self.propose(Op::EndSession { session, clean: false }).await?;
        tracing::warn!(%session, "a session was ended by the administrator");
        Ok(ClusterReply::Done)
    }
}
