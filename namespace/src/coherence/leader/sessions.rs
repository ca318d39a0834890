//! When each session was heard last, and who is in somebody's way.
//!
//! 1. A session that is silent is given up when somebody needs what it has, not before, and not any more when nobody does; in the end
//!    all the same, so that what the dead had open is freed (`sessions_are_given_up_for_somebody`).
//! 2. One that has directories for itself that others need loses these and nothing else (`who_is_silent_loses_its_estates_first`).
//! 3. Nobody becomes silent by time in which nobody could be heard (`sessions_outlive_a_leader_without_a_majority`).
//! 4. An attempt to open a session that comes to this leader after a later one ends nothing (`namespace/tests`: `a_late_opening_ends_no_session`).
//! 5. A list of open files that was made for an earlier reign does not count as having told (`namespace/tests`: `open_files_survive_a_restart`).

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;
use wire::id::{MapEpoch, NodeId, SessionId};
use wire::meta::{Attempt, SessionClass};

use crate::config::Ttls;

/// Longer than a call can be on its way.
const ATTEMPTS_KEPT: Duration = Duration::from_secs(120);

#[derive(Debug, Clone, Copy)]
struct Live {
    class: SessionClass,
    heard: Instant,
    told: bool,
    /// Until when somebody needs what it has.
    needed: Option<Instant>,
    /// The same of directories that it has for itself.
    estates_needed: Option<Instant>,
}

impl Live {
    fn heard(class: SessionClass, heard: Instant, told: bool) -> Self {
        Self { class, heard, told, needed: None, estates_needed: None }
    }
}

/// When a session was heard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Heard {
    /// Which.
    pub session: SessionId,
    /// Time since then.
    pub ago: Duration,
    /// Whether that was within its time to live.
    pub lives: bool,
}

/// Sessions that live.
#[derive(Debug, Default)]
pub struct Sessions {
    ttls: Ttls,
    /// Of the map with which this reign began.
    since: MapEpoch,
    live: HashMap<SessionId, Live>,
    /// The latest of each mount, and when it came.
    attempts: HashMap<NodeId, (Attempt, Instant)>,
}

impl Sessions {
    /// None yet, in a reign that begins with this map.
    pub fn new(ttls: Ttls, since: MapEpoch) -> Self {
        Self { ttls, since, ..Self::default() }
    }

    /// A mount wants a session. Whether no later attempt of the same process has come.
    pub fn is_latest(&mut self, client: NodeId, attempt: Attempt, now: Instant) -> bool {
        self.attempts.retain(|_, (_, came)| now < *came + ATTEMPTS_KEPT);
        let is_later =
            |(known, _): &(Attempt, Instant)| known.life == attempt.life && known.number > attempt.number;
        let is_latest = !self.attempts.get(&client).is_some_and(is_later);
        if is_latest {
            self.attempts.insert(client, (attempt, now));
        }
        is_latest
    }

    /// One that is known from before the start: it has a full time to live, and is asked what it
    /// has open.
    pub fn known(&mut self, session: SessionId, class: SessionClass, now: Instant) {
        self.live.insert(session, Live::heard(class, now, false));
    }

    /// One that began now, with nothing open.
    pub fn began(&mut self, session: SessionId, class: SessionClass, now: Instant) {
        self.live.insert(session, Live::heard(class, now, true));
    }

    /// One is over.
    pub fn ended(&mut self, session: SessionId) {
        self.live.remove(&session);
    }

    /// Whether it lives.
    pub fn lives(&self, session: SessionId) -> bool {
        self.live.contains_key(&session)
    }

    /// It was heard; `told` if it said what it has open, when it was asked with that map. Gives whether it has to be asked
    /// for that, or nothing if it does not live.
    pub fn renew(&mut self, session: SessionId, now: Instant, told: Option<MapEpoch>) -> Option<bool> {
        let live = self.live.get_mut(&session)?;
        live.heard = now;
        live.told |= told.is_some_and(|asked| asked >= self.since);
        Some(!live.told)
    }

    /// Whether all have said what they have open.
    pub fn all_told(&self) -> bool {
        self.live.values().all(|live| live.told)
    }

    /// The same, leaving out unresponsive sessions.
    pub fn have_responsive_told(&self, now: Instant) -> bool {
        self.live.values().all(|live| live.told || self.is_late(live, now))
    }

    /// Somebody needs what it has, until then.
    pub fn need(&mut self, session: SessionId, until: Instant) {
        if let Some(live) = self.live.get_mut(&session) {
            live.needed = live.needed.max(Some(until));
        }
    }

    /// Somebody needs a directory that it has for itself, until then.
    pub fn need_estates(&mut self, session: SessionId, until: Instant) {
        if let Some(live) = self.live.get_mut(&session) {
            live.estates_needed = live.estates_needed.max(Some(until));
        }
    }

    /// Silent ones that have directories for themselves which somebody needs, each once for whoever said so.
    pub fn losing_estates(&mut self, now: Instant) -> Vec<SessionId> {
        let mut losing = self.silent(now);
        losing.retain(|session| {
            let needed = self.live.get_mut(session).and_then(|live| live.estates_needed.take());
            needed.is_some_and(|until| until >= now)
        });
        losing
    }

    /// Somebody has to know what those have open that have not said so, until then.
    pub fn need_untold(&mut self, until: Instant) {
        for live in self.live.values_mut().filter(|live| !live.told) {
            live.needed = live.needed.max(Some(until));
        }
    }

    /// Whether it is not heard for its time to live.
    pub fn is_silent(&self, session: SessionId, now: Instant) -> bool {
        self.live.get(&session).is_some_and(|live| self.is_late(live, now))
    }

    /// All that are.
    pub fn silent(&self, now: Instant) -> Vec<SessionId> {
        self.live.iter().filter(|(_, live)| self.is_late(live, now)).map(|(session, _)| *session).collect()
    }

    fn is_late(&self, live: &Live, now: Instant) -> bool {
        now.saturating_duration_since(live.heard) >= self.ttls.of(live.class)
    }

    /// Those to be given up: silent, and somebody needs what they have, or silent for `longest`.
    pub fn expired(&self, now: Instant, longest: Duration) -> Vec<SessionId> {
        let late = |live: &Live| {
            let needed = live.needed.is_some_and(|until| until >= now);
            let forgotten = now.saturating_duration_since(live.heard) >= longest;
            self.is_late(live, now) && (needed || forgotten)
        };
        self.live.iter().filter(|(_, live)| late(live)).map(|(session, _)| *session).collect()
    }

    /// Whether any is not heard for half of its time to live.
    pub fn is_any_missed(&self, now: Instant) -> bool {
        self.live.values().any(|live| self.is_late(live, now + self.ttls.of(live.class) / 2))
    }

    /// Nobody can be heard now: all have at least half of their time left.
    pub fn reprieve(&mut self, now: Instant) {
        for live in self.live.values_mut() {
            let half = self.ttls.of(live.class) / 2;
            live.heard += now.saturating_duration_since(live.heard).saturating_sub(half);
        }
    }

    /// This process stood still for that long: nobody could be heard.
    pub fn extend(&mut self, by: Duration) {
        for live in self.live.values_mut() {
            live.heard += by;
        }
    }

    /// All, and when they were heard.
    pub fn heard(&self, now: Instant) -> Vec<Heard> {
        let one = |(session, live): (&SessionId, &Live)| Heard {
            session: *session,
            ago: now.saturating_duration_since(live.heard),
            lives: !self.is_late(live, now),
        };
        self.live.iter().map(one).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(12);
    const LONGEST: Duration = Duration::from_secs(3600);
    const STANDARD: SessionClass = SessionClass::Standard;

    fn none() -> Sessions {
        Sessions::new(Ttls { standard: TTL, ha: Duration::from_secs(5) }, MapEpoch(1))
    }

    /// A session lives for its time from the last renewal, longer when this process stood still.
    #[test]
    fn sessions_expire_when_not_renewed() {
        let start = Instant::now();
        let mut sessions = none();
        sessions.began(SessionId(1), STANDARD, start);
        sessions.began(SessionId(2), STANDARD, start);
        let later = start + Duration::from_secs(10);
        let soon = |at: Instant| at + Duration::from_secs(60);
        for session in 1..4 {
            sessions.need(SessionId(session), soon(start));
        }
        assert_eq!(sessions.renew(SessionId(2), later, None), Some(false));
        assert!(sessions.expired(later, LONGEST).is_empty());
        let mut heard = sessions.heard(start + TTL);
        heard.sort_by_key(|heard| heard.session);
        let ago = |heard: &Heard| (heard.ago.as_secs(), heard.lives);
        assert_eq!(heard.iter().map(ago).collect::<Vec<_>>(), [(12, false), (2, true)]);
        sessions.began(SessionId(3), SessionClass::Ha, later);
        sessions.need(SessionId(3), soon(start));
        assert_eq!(sessions.expired(start + TTL, LONGEST), [SessionId(1)]);
        assert_eq!(
            sessions.expired(later + Duration::from_secs(5), LONGEST).len(),
            2,
            "its class has less time"
        );
        sessions.ended(SessionId(3));
        sessions.extend(Duration::from_secs(1));
        assert!(sessions.expired(start + TTL, LONGEST).is_empty());
        sessions.ended(SessionId(1));
        assert_eq!(sessions.renew(SessionId(1), later, None), None);
    }

    /// After a restart a session is asked what it has open until it says so.
    #[test]
    fn known_sessions_are_asked() {
        let start = Instant::now();
        let mut sessions = none();
        sessions.known(SessionId(1), STANDARD, start);
        assert!(!sessions.all_told());
        assert_eq!(sessions.renew(SessionId(1), start, None), Some(true));
        assert_eq!(sessions.renew(SessionId(1), start, Some(MapEpoch(1))), Some(false));
        assert!(sessions.all_told());
    }

    /// Invariant 1.
    #[test]
    fn sessions_are_given_up_for_somebody() {
        let start = Instant::now();
        let mut sessions = none();
        sessions.began(SessionId(1), STANDARD, start);
        let late = start + TTL * 2;
        let second = Duration::from_secs(1);
        assert!(sessions.is_silent(SessionId(1), late) && !sessions.is_silent(SessionId(1), start + second));
        assert_eq!(sessions.silent(late), [SessionId(1)]);
        assert!(sessions.expired(late, LONGEST).is_empty());
        sessions.need(SessionId(1), late + second);
        assert_eq!(sessions.expired(late, LONGEST), [SessionId(1)]);
        // Whoever needed it has gone.
        assert!(sessions.expired(late + second * 2, LONGEST).is_empty());
        sessions.need(SessionId(1), late + second);
        assert_eq!(sessions.renew(SessionId(1), late, None), Some(false));
        assert!(sessions.expired(late, LONGEST).is_empty() && !sessions.is_silent(SessionId(1), late));
        assert_eq!(sessions.expired(late + LONGEST, LONGEST), [SessionId(1)]);
        sessions.known(SessionId(2), STANDARD, start);
        sessions.need_untold(late);
        assert_eq!(sessions.expired(late, LONGEST), [SessionId(2)], "what it has open nobody knows");
    }

    /// Invariant 2.
    #[test]
    fn who_is_silent_loses_its_estates_first() {
        let start = Instant::now();
        let mut sessions = none();
        sessions.began(SessionId(1), STANDARD, start);
        let (late, second) = (start + TTL * 2, Duration::from_secs(1));
        assert!(sessions.losing_estates(late).is_empty(), "nobody needs them");
        sessions.need_estates(SessionId(1), late);
        assert!(sessions.losing_estates(start + second).is_empty(), "it is heard");
        assert!(sessions.expired(late, LONGEST).is_empty());
        assert_eq!(sessions.losing_estates(late), [SessionId(1)]);
        assert!(sessions.losing_estates(late).is_empty(), "that was done");
        sessions.need_estates(SessionId(1), late);
        assert!(sessions.losing_estates(late + second).is_empty(), "whoever needed them has gone");
        assert!(sessions.lives(SessionId(1)));
    }
}
