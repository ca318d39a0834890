//! The last renewal of each session, and the sessions that block other clients.
//!
//! 1. An unresponsive session is evicted only while another client waits for something that it holds. After a long
//!    silence it is evicted anyway, so that the open files of dead clients are freed
//!    (`unresponsive_session_is_evicted_on_demand`).
//! 2. An unresponsive session that blocks others only by its delegations loses only these
//!    (`unresponsive_session_loses_delegations_first`).
//! 3. Time in which the leader could accept no renewal makes no session unresponsive
//!    (`sessions_survive_the_loss_of_the_quorum`).
//! 4. An attempt to open a session that reaches this leader after a later attempt ends no session
//!    (`late_open_attempt_ends_no_session`).
//! 5. A list of open files that was made for an earlier leader term does not count as the session's report
//!    (`open_files_survive_a_restart`).
//! 6. The worker of a brick server has no data to lose, so it is evicted as soon as it is unresponsive. Its jobs then go
//!    to other workers (`dead_worker_is_evicted_at_once`).

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;
use wire::id::{MapEpoch, NodeId, SessionId};
use wire::meta::{SessionAttempt, SessionClass};
use wire::timing::REQUEST_APPLIED_WITHIN;

use crate::config::Ttls;

#[derive(Debug, Clone, Copy)]
struct LiveSession {
    class: SessionClass,
    /// The time of the last renewal.
    renewed: Instant,
    /// Whether this leader knows the files that the session has open.
    has_reported_opens: bool,
    /// Whether it can run merges: it polls for them, and its credential is not restricted.
    is_worker: bool,
    /// Whether it also runs conversions and rebuilds: it is the worker of a brick server.
    copies: bool,
    /// The session is evicted if it is unresponsive before this time.
    evict_until: Option<Instant>,
    /// The session loses its delegations if it is unresponsive before this time.
    revoke_until: Option<Instant>,
}

impl LiveSession {
    fn new(class: SessionClass, renewed: Instant, has_reported_opens: bool) -> Self {
        Self {
            class,
            renewed,
            has_reported_opens,
            is_worker: false,
            copies: false,
            evict_until: None,
            revoke_until: None,
        }
    }
}

/// The last renewal of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastRenewal {
    /// The session.
    pub session: SessionId,
    /// The time since the renewal.
    pub age: Duration,
    /// Whether that time is less than the session's time to live.
    pub is_alive: bool,
}

/// The sessions that have not ended.
#[derive(Debug, Default)]
pub struct Sessions {
    ttls: Ttls,
    /// The epoch of the map with which this leader term began.
    since: MapEpoch,
    live: HashMap<SessionId, LiveSession>,
    /// The latest attempt of each client to open a session, and its time of arrival.
    attempts: HashMap<NodeId, (SessionAttempt, Instant)>,
}

impl Sessions {
    /// An empty table for a leader term that begins with the map of epoch `since`.
    pub fn new(ttls: Ttls, since: MapEpoch) -> Self {
        Self { ttls, since, ..Self::default() }
    }

    /// Records an attempt to open a session. Returns false if a later attempt of the same process has arrived.
    pub fn is_latest(&mut self, client: NodeId, attempt: SessionAttempt, now: Instant) -> bool {
        self.attempts.retain(|_, (_, arrived)| now < *arrived + REQUEST_APPLIED_WITHIN);
        let is_later = |(known, _): &(SessionAttempt, Instant)| {
            known.incarnation == attempt.incarnation && known.number > attempt.number
        };
        let is_latest = !self.attempts.get(&client).is_some_and(is_later);
        if is_latest {
            self.attempts.insert(client, (attempt, now));
        }
        is_latest
    }

    /// Adds a session that began before this leader term. It gets a full time to live, and must report its open files.
    pub fn restore(&mut self, session: SessionId, class: SessionClass, now: Instant) {
        self.live.insert(session, LiveSession::new(class, now, false));
    }

    /// Adds a new session, which has no open files.
    pub fn began(&mut self, session: SessionId, class: SessionClass, now: Instant) {
        self.live.insert(session, LiveSession::new(class, now, true));
    }

    /// Removes a session.
    pub fn ended(&mut self, session: SessionId) {
        self.live.remove(&session);
    }

    /// Whether a session has begun and not ended.
    pub fn exists(&self, session: SessionId) -> bool {
        self.live.contains_key(&session)
    }

    /// Records a renewal. If it lists the open files, `reported_at` is the epoch of the map for which the client made
    /// the list. Returns whether the session has yet to report its open files, or `None` if it has ended.
    pub fn renew(&mut self, session: SessionId, now: Instant, reported_at: Option<MapEpoch>) -> Option<bool> {
        let live = self.live.get_mut(&session)?;
        live.renewed = now;
        live.has_reported_opens |= reported_at.is_some_and(|epoch| epoch >= self.since);
        Some(!live.has_reported_opens)
    }

    /// Whether all sessions have reported their open files.
    pub fn have_all_reported_opens(&self) -> bool {
        self.live.values().all(|live| live.has_reported_opens)
    }

    /// Whether all responsive sessions have reported their open files.
    pub fn have_responsive_reported_opens(&self, now: Instant) -> bool {
        self.live.values().all(|live| live.has_reported_opens || self.is_past_ttl(live, now))
    }

    /// Marks a session for eviction if it is unresponsive before `until`.
    pub fn request_eviction(&mut self, session: SessionId, until: Instant) {
        if let Some(live) = self.live.get_mut(&session) {
            live.evict_until = live.evict_until.max(Some(until));
        }
    }

    /// Marks a session for eviction before `until` if it has not been renewed for `patience`. Returns whether it did.
    pub fn evict_if_silent_for(
        &mut self,
        session: SessionId,
        patience: Duration,
        now: Instant,
        until: Instant,
    ) -> bool {
        let is_silent = |live: &LiveSession| now.saturating_duration_since(live.renewed) >= patience;
        let is_due = self.live.get(&session).is_some_and(is_silent);
        if is_due {
            self.request_eviction(session, until);
        }
        is_due
    }

    /// Records that a session can run merges.
    pub fn add_worker(&mut self, session: SessionId) {
        if let Some(live) = self.live.get_mut(&session) {
            live.is_worker = true;
        }
    }

    /// Records that a session is the worker of a brick server, which runs all kinds of jobs. Returns whether that is new.
    pub fn add_copy_worker(&mut self, session: SessionId) -> bool {
        let Some(live) = self.live.get_mut(&session) else { return false };
        live.is_worker = true;
        !std::mem::replace(&mut live.copies, true)
    }

    /// The responsive sessions that can run conversions and rebuilds.
    pub fn copy_workers(&self, now: Instant) -> Vec<SessionId> {
        let workers = self.live.iter().filter(|(_, live)| live.copies && !self.is_past_ttl(live, now));
        workers.map(|(session, _)| *session).collect()
    }

    /// The responsive sessions that can run merges.
    pub fn workers(&self, now: Instant) -> Vec<SessionId> {
        let workers = self.live.iter().filter(|(_, live)| live.is_worker && !self.is_past_ttl(live, now));
        workers.map(|(session, _)| *session).collect()
    }

    /// Marks a session for the loss of its delegations if it is unresponsive before `until`.
    pub fn request_revocation(&mut self, session: SessionId, until: Instant) {
        if let Some(live) = self.live.get_mut(&session) {
            live.revoke_until = live.revoke_until.max(Some(until));
        }
    }

    /// Returns the unresponsive sessions that are marked for the loss of their delegations, and clears their marks.
    pub fn take_revocations(&mut self, now: Instant) -> Vec<SessionId> {
        let mut revoked = self.unresponsive(now);
        revoked.retain(|session| {
            let needed = self.live.get_mut(session).and_then(|live| live.revoke_until.take());
            needed.is_some_and(|until| until >= now)
        });
        revoked
    }

    /// Like [`Sessions::request_eviction`], for every session that has not reported its open files.
    pub fn request_eviction_of_unreported(&mut self, until: Instant) {
        for live in self.live.values_mut().filter(|live| !live.has_reported_opens) {
            live.evict_until = live.evict_until.max(Some(until));
        }
    }

    /// Whether a session has not been renewed for its time to live.
    pub fn is_unresponsive(&self, session: SessionId, now: Instant) -> bool {
        self.live.get(&session).is_some_and(|live| self.is_past_ttl(live, now))
    }

    /// Whether a session has not been renewed for half its time to live, in which a client renews twice.
    pub fn has_missed_renewals(&self, session: SessionId, now: Instant) -> bool {
        let is_late =
            |live: &LiveSession| now.saturating_duration_since(live.renewed) >= self.ttls.of(live.class) / 2;
        self.live.get(&session).is_some_and(is_late)
    }

    /// All sessions that have not been renewed for their time to live.
    pub fn unresponsive(&self, now: Instant) -> Vec<SessionId> {
        self.live
            .iter()
            .filter(|(_, live)| self.is_past_ttl(live, now))
            .map(|(session, _)| *session)
            .collect()
    }

    fn is_past_ttl(&self, live: &LiveSession, now: Instant) -> bool {
        now.saturating_duration_since(live.renewed) >= self.ttls.of(live.class)
    }

    /// The sessions to evict: the unresponsive ones that are marked or are workers of brick servers, or have not been
    /// renewed for `max_silence`.
    pub fn due_for_eviction(&self, now: Instant, max_silence: Duration) -> Vec<SessionId> {
        let is_due = |live: &LiveSession| {
            let is_marked = live.evict_until.is_some_and(|until| until >= now);
            let is_abandoned = now.saturating_duration_since(live.renewed) >= max_silence;
            self.is_past_ttl(live, now) && (is_marked || is_abandoned || live.copies)
        };
        self.live.iter().filter(|(_, live)| is_due(live)).map(|(session, _)| *session).collect()
    }

    /// Extends every session by the length of a stall that has just ended. One that was renewed since gains nothing.
    pub fn extend(&mut self, by: Duration, now: Instant) {
        for live in self.live.values_mut() {
            live.renewed = now.min(live.renewed + by);
        }
    }

    /// The last renewal of each session.
    pub fn last_renewals(&self, now: Instant) -> Vec<LastRenewal> {
        let one = |(session, live): (&SessionId, &LiveSession)| LastRenewal {
            session: *session,
            age: now.saturating_duration_since(live.renewed),
            is_alive: !self.is_past_ttl(live, now),
        };
        self.live.iter().map(one).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(12);
    const MAX_SILENCE: Duration = Duration::from_secs(3600);
    const STANDARD: SessionClass = SessionClass::Standard;

    fn no_sessions() -> Sessions {
        Sessions::new(Ttls { standard: TTL, ha: Duration::from_secs(5) }, MapEpoch(1))
    }

    /// The time to live counts from the last renewal, and a stall of this process extends it.
    #[test]
    fn sessions_expire_when_not_renewed() {
        let start = Instant::now();
        let mut sessions = no_sessions();
        sessions.began(SessionId(1), STANDARD, start);
        sessions.began(SessionId(2), STANDARD, start);
        let later = start + Duration::from_secs(10);
        let soon = |at: Instant| at + Duration::from_secs(60);
        for session in 1..4 {
            sessions.request_eviction(SessionId(session), soon(start));
        }
        assert_eq!(sessions.renew(SessionId(2), later, None), Some(false));
        assert!(sessions.due_for_eviction(later, MAX_SILENCE).is_empty());
        let mut renewals = sessions.last_renewals(start + TTL);
        renewals.sort_by_key(|renewal| renewal.session);
        let ago = |renewal: &LastRenewal| (renewal.age.as_secs(), renewal.is_alive);
        assert_eq!(renewals.iter().map(ago).collect::<Vec<_>>(), [(12, false), (2, true)]);
        sessions.began(SessionId(3), SessionClass::Ha, later);
        sessions.request_eviction(SessionId(3), soon(start));
        assert_eq!(sessions.due_for_eviction(start + TTL, MAX_SILENCE), [SessionId(1)]);
        assert_eq!(
            sessions.due_for_eviction(later + Duration::from_secs(5), MAX_SILENCE).len(),
            2,
            "the HA class has a shorter time to live"
        );
        sessions.ended(SessionId(3));
        sessions.extend(Duration::from_secs(1), start + TTL);
        assert!(sessions.due_for_eviction(start + TTL, MAX_SILENCE).is_empty());
        sessions.ended(SessionId(1));
        assert_eq!(sessions.renew(SessionId(1), later, None), None);
    }

    #[test]
    fn dead_worker_is_evicted_at_once() {
        let (start, mut sessions) = (Instant::now(), no_sessions());
        let [mount, worker] = [1, 2].map(SessionId);
        [mount, worker].into_iter().for_each(|session| sessions.began(session, STANDARD, start));
        sessions.add_worker(mount);
        sessions.add_copy_worker(worker);
        assert!(sessions.due_for_eviction(start + TTL / 2, MAX_SILENCE).is_empty());
        assert_eq!(sessions.due_for_eviction(start + TTL, MAX_SILENCE), [worker]);
    }

    /// After a restart, the leader asks a session for its open files until it reports them.
    #[test]
    fn restored_session_must_report_open_files() {
        let start = Instant::now();
        let mut sessions = no_sessions();
        sessions.restore(SessionId(1), STANDARD, start);
        assert!(!sessions.have_all_reported_opens());
        assert_eq!(sessions.renew(SessionId(1), start, None), Some(true));
        assert_eq!(sessions.renew(SessionId(1), start, Some(MapEpoch(1))), Some(false));
        assert!(sessions.have_all_reported_opens());
    }

    /// Invariant 1.
    #[test]
    fn unresponsive_session_is_evicted_on_demand() {
        let start = Instant::now();
        let mut sessions = no_sessions();
        sessions.began(SessionId(1), STANDARD, start);
        let late = start + TTL * 2;
        let second = Duration::from_secs(1);
        assert!(
            sessions.is_unresponsive(SessionId(1), late)
                && !sessions.is_unresponsive(SessionId(1), start + second)
        );
        assert_eq!(sessions.unresponsive(late), [SessionId(1)]);
        assert!(sessions.due_for_eviction(late, MAX_SILENCE).is_empty());
        sessions.request_eviction(SessionId(1), late + second);
        assert_eq!(sessions.due_for_eviction(late, MAX_SILENCE), [SessionId(1)]);
        // The waiting client has left.
        assert!(sessions.due_for_eviction(late + second * 2, MAX_SILENCE).is_empty());
        sessions.request_eviction(SessionId(1), late + second);
        assert_eq!(sessions.renew(SessionId(1), late, None), Some(false));
        assert!(
            sessions.due_for_eviction(late, MAX_SILENCE).is_empty()
                && !sessions.is_unresponsive(SessionId(1), late)
        );
        assert_eq!(sessions.due_for_eviction(late + MAX_SILENCE, MAX_SILENCE), [SessionId(1)]);
        sessions.restore(SessionId(2), STANDARD, start);
        sessions.request_eviction_of_unreported(late);
        assert_eq!(
            sessions.due_for_eviction(late, MAX_SILENCE),
            [SessionId(2)],
            "its open files are unknown"
        );
    }

    /// Invariant 2.
    #[test]
    fn unresponsive_session_loses_delegations_first() {
        let start = Instant::now();
        let mut sessions = no_sessions();
        sessions.began(SessionId(1), STANDARD, start);
        let (late, second) = (start + TTL * 2, Duration::from_secs(1));
        assert!(sessions.take_revocations(late).is_empty(), "no client waits for the delegations");
        sessions.request_revocation(SessionId(1), late);
        assert!(sessions.take_revocations(start + second).is_empty(), "the session is responsive");
        assert!(sessions.due_for_eviction(late, MAX_SILENCE).is_empty());
        assert_eq!(sessions.take_revocations(late), [SessionId(1)]);
        assert!(sessions.take_revocations(late).is_empty(), "the mark is cleared");
        sessions.request_revocation(SessionId(1), late);
        assert!(sessions.take_revocations(late + second).is_empty(), "the mark has expired");
        assert!(sessions.exists(SessionId(1)));
    }
}
