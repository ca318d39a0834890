//! The session: its number, how long the namespace is certain to keep it, its request numbers, and the cluster map.
//!
//! 1. `answered_below` never passes a request whose answer is awaited: one lock covers taking and reading the numbers.
//! 2. While the session is frozen for a handover, no change is in flight, and no new session replaces it
//!    (`a_frozen_session_numbers_no_request`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use wire::id::{CallSeq, SessionId};
use wire::leader::NamespaceServers;
use wire::map::ClusterMap;
use wire::meta::{
    ClusterReply, ClusterRequest, MetaCall, MetaReply, MetaRequest, SessionAttempt, SessionGrant,
};
use wire::net::Net;
use wire::status::Advice;

use super::overloads::{Overloads, Service};
use super::retry::Retry;
use crate::config::ClientConfig;
use crate::error::Error;
use crate::metrics::{Counters, add};
use crate::saved::boot_time;

/// A successor skips this many request numbers, because the renewals of a frozen session may still take some.
const SKIPPED_NUMBERS: u64 = 1 << 16;
/// The id of a client that has opened no session. The namespace never issues it.
pub(super) const NO_SESSION: SessionId = SessionId(0);

/// How long this machine has been suspended since it booted.
pub(crate) fn slept() -> Duration {
    let read = |clock| Duration::try_from(clock_gettime(clock)).unwrap_or_default();
    read(ClockId::Boottime).saturating_sub(read(ClockId::Monotonic))
}

/// Numbers of calls.
#[derive(Debug)]
struct Numbers {
    next: u64,
    awaited: BTreeSet<u64>,
}

/// The time at which a request was sent.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestTime {
    pub(super) at: Instant,
    /// How long the machine had slept by then.
    slept: Duration,
}

impl RequestTime {
    pub(crate) fn now() -> Self {
        // Read first, so that a suspend between the two readings counts.
        let slept = slept();
        Self { at: Instant::now(), slept }
    }

    /// A form that another process can use.
    pub(super) fn since_boot(&self) -> Duration {
        boot_time().saturating_sub(self.ago(slept()))
    }

    /// Undoes [`RequestTime::since_boot`].
    pub(super) fn from_boot(since_boot: Duration) -> Self {
        let now = Self::now();
        Self { at: now.at - boot_time().saturating_sub(since_boot), ..now }
    }

    /// The time since the request, given the machine's total suspend time `slept`. Its clock stops during a suspend,
    /// and the namespace's does not.
    pub(super) fn ago(&self, slept: Duration) -> Duration {
        self.at.elapsed() + slept.saturating_sub(self.slept)
    }
}

/// The state of the session.
#[derive(Debug)]
pub(crate) struct Session {
    current: Mutex<(SessionId, Duration)>,
    numbers: Mutex<Numbers>,
    /// The session's lifetime without contact, and the time of the last request that renewed it.
    trust: Mutex<(Duration, RequestTime)>,
    /// The time of the last successful flush of delegated operations. It proves contact, but does not renew the
    /// session.
    told: Mutex<RequestTime>,
    is_revoked: AtomicBool,
    is_frozen: watch::Sender<bool>,
    /// Notified after contact with the namespace, or when a new session replaces this one.
    pub(crate) renewed: Notify,
    /// Notified to request a renewal at once.
    pub(crate) hurry: Notify,
    map: watch::Sender<Arc<ClusterMap>>,
    /// One fetch of the map at a time; when the namespace was asked last.
    pub(super) refreshing: tokio::sync::Mutex<Option<Instant>>,
    /// One opening of a session at a time.
    pub(super) reopening: tokio::sync::Mutex<()>,
}

impl Session {
    /// One that was `asked` for then.
    pub(crate) fn new((grant, asked): (SessionGrant, RequestTime)) -> Self {
        Self {
            trust: Mutex::new((ttl_of(&grant), asked)),
            told: Mutex::new(asked),
            is_revoked: AtomicBool::new(false),
            is_frozen: watch::Sender::new(false),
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
        self.current.lock().0
    }

    /// A new session takes the place of this one.
    pub(super) fn replace(&self, grant: &SessionGrant, asked: RequestTime) {
        *self.trust.lock() = (ttl_of(grant), asked);
        *self.current.lock() = (grant.session, Duration::from_millis(u64::from(grant.renew_ms.max(10))));
    }

    /// The client's credential is revoked, which has ended the session before its time.
    pub(super) fn revoke(&self) {
        self.trust.lock().0 = Duration::ZERO;
        self.is_revoked.store(true, Ordering::SeqCst);
        self.renewed.notify_waiters();
    }

    /// Whether it will never be renewed or replaced.
    pub(crate) fn is_revoked(&self) -> bool {
        self.is_revoked.load(Ordering::SeqCst)
    }

    /// The namespace has answered a call that keeps the session alive and was made then.
    pub(super) fn note_heard(&self, asked: RequestTime) {
        let mut trust = self.trust.lock();
        if asked.at > trust.1.at {
            trust.1 = asked;
        }
        drop(trust);
        self.renewed.notify_waiters();
    }

    /// Records that the namespace has applied the flush that was sent at `asked`.
    pub(crate) fn note_told(&self, asked: RequestTime) {
        *self.told.lock() = asked;
        self.renewed.notify_waiters();
    }

    /// The time since the last request that is known to have reached the namespace.
    pub(crate) fn silent_for(&self) -> Duration {
        let told = *self.told.lock();
        told.ago(slept()).min(self.unheard_for())
    }

    /// Whether the namespace may be about to evict the session, so that its leases and locks are unreliable.
    pub(crate) fn is_in_jeopardy(&self) -> bool {
        let (ttl, heard) = *self.trust.lock();
        heard.ago(slept()) >= ttl * 3 / 4
    }

    /// For how long the namespace is certain to keep the session, with a tenth off for clocks that run at different rates.
    pub(crate) fn guaranteed_for(&self) -> Duration {
        let (ttl, heard) = *self.trust.lock();
        (ttl * 9 / 10).saturating_sub(heard.ago(slept()))
    }

    /// How long ago the last call was made that kept it alive.
    pub(crate) fn unheard_for(&self) -> Duration {
        let heard = self.trust.lock().1;
        heard.ago(slept())
    }

    pub(crate) fn renew_every(&self) -> Duration {
        self.current.lock().1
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
            tracing::error!(epoch = %map.epoch, broken, "rejected an inconsistent cluster map");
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

    /// Numbers a request. The namespace keeps its answer until the number is dropped.
    pub(super) fn take_number(&self) -> Awaited<'_> {
        let mut numbers = self.numbers.lock();
        let number = numbers.next;
        numbers.next += 1;
        numbers.awaited.insert(number);
        Awaited(self, number)
    }

    pub(super) fn answered_below(&self) -> CallSeq {
        let numbers = self.numbers.lock();
        CallSeq(numbers.awaited.first().copied().unwrap_or(numbers.next))
    }
}

/// A session on its way to a successor process.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SavedSession {
    id: SessionId,
    ttl: Duration,
    renew_every: Duration,
    /// The time of the last renewal, since boot.
    renewed_at: Duration,
    next_number: u64,
}

impl Session {
    /// Rule 2. Returns false, and does nothing, while a change or the opening of a session is in flight.
    pub(crate) fn freeze(&self) -> bool {
        let numbers = self.numbers.lock();
        // Set first: a task that starts to open a session after the check sees it.
        self.is_frozen.send_replace(true);
        let is_idle = numbers.awaited.is_empty() && self.reopening.try_lock().is_ok();
        self.is_frozen.send_replace(is_idle);
        is_idle
    }

    pub(crate) fn thaw(&self) {
        self.is_frozen.send_replace(false);
    }

    pub(super) async fn until_thawed(&self) {
        // The sender lives in `self`.
        let _ = self.is_frozen.subscribe().wait_for(|is_frozen| !is_frozen).await;
    }

    /// As [`Session::take_number`], but waits while the session is frozen.
    pub(super) async fn take_number_unless_frozen(&self) -> Awaited<'_> {
        loop {
            let number = self.take_number();
            if !*self.is_frozen.borrow() {
                return number;
            }
            drop(number);
            self.until_thawed().await;
        }
    }

    pub(super) fn save(&self) -> SavedSession {
        let Session {
            current,
            numbers,
            trust,
            // A revoked session is in jeopardy, and is not handed over.
            is_revoked: _,
            told: _,
            is_frozen: _,
            renewed: _,
            hurry: _,
            map: _,
            refreshing: _,
            reopening: _,
        } = self;
        let ((id, renew_every), (ttl, heard)) = (*current.lock(), *trust.lock());
        SavedSession {
            id,
            ttl,
            renew_every,
            renewed_at: heard.since_boot(),
            next_number: numbers.lock().next,
        }
    }

    pub(super) fn restore(saved: &SavedSession, map: ClusterMap) -> Session {
        let ms = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        let grant =
            SessionGrant { session: saved.id, ttl_ms: ms(saved.ttl), renew_ms: ms(saved.renew_every), map };
        let session = Session::new((grant, RequestTime::from_boot(saved.renewed_at)));
        session.numbers.lock().next = saved.next_number.saturating_add(SKIPPED_NUMBERS);
        session
    }
}

/// A number whose answer is awaited while this lives.
pub(super) struct Awaited<'a>(&'a Session, pub(super) u64);

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        self.0.numbers.lock().awaited.remove(&self.1);
    }
}

fn ttl_of(grant: &SessionGrant) -> Duration {
    Duration::from_millis(u64::from(grant.ttl_ms))
}

/// Opens a session; tries until `deadline` unless something has to be mended. Also when it was asked for.
pub(super) async fn open(
    (config, metrics): (&ClientConfig, &Counters),
    (members, net): (&NamespaceServers, &Net),
    overloads: &Overloads,
    deadline: Instant,
) -> Result<(SessionGrant, RequestTime), Error> {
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
            attempt: SessionAttempt::next(),
        }),
    };
    let mut retry = Retry::until(metrics, deadline);
    loop {
        if members.count() == 0 {
            return Err(no_namespace());
        }
        add(&metrics.meta_calls, 1);
        let attempt = retry.attempt(config.attempt_timeout);
        let asked = RequestTime::now();
        let answer = members.request(net, &call(), Bytes::new(), attempt).await;
        overloads.note_answer(Service::Namespace, &answer);
        overloads.excuse(&mut retry, [Service::Namespace]);
        match answer {
            Ok((MetaReply::Cluster(ClusterReply::Session(grant)), _)) => {
                grant.map.check_version()?;
                add(&metrics.sessions, 1);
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

#[cfg(test)]
mod tests {
    use wire::id::ClusterId;

    use super::*;

    /// A flush proves contact with the namespace, but the session still needs its renewals.
    #[tokio::test(start_paused = true)]
    async fn whoever_tells_steps_is_heard() {
        let map = ClusterMap::new(ClusterId([1; 16]), 1);
        let grant = SessionGrant { session: SessionId(1), ttl_ms: 12_000, renew_ms: 3_000, map };
        let session = Session::new((grant, RequestTime::now()));
        let long = Duration::from_secs(9);
        tokio::time::advance(long).await;
        assert!(session.silent_for() >= long);
        session.note_told(RequestTime::now());
        assert!(session.silent_for() < long && session.unheard_for() >= long && session.is_in_jeopardy());
    }

    #[tokio::test(start_paused = true)]
    async fn a_frozen_session_numbers_no_request() {
        let map = || ClusterMap::new(ClusterId([1; 16]), 1);
        let grant = SessionGrant { session: SessionId(7), ttl_ms: 12_000, renew_ms: 3_000, map: map() };
        let session = Session::new((grant, RequestTime::now()));
        let in_flight = session.take_number_unless_frozen().await;
        assert!(!session.freeze());
        drop(in_flight);
        assert!(session.freeze());
        let next = || tokio::time::timeout(Duration::from_secs(5), session.take_number_unless_frozen());
        assert!(next().await.is_err());
        let successor = Session::restore(&session.save(), map());
        assert!(successor.id() == session.id() && successor.answered_below() > session.answered_below());
        assert!(successor.unheard_for() > Duration::from_secs(4), "the handover renews nothing");
        session.thaw();
        assert!(next().await.is_ok());
    }

    /// Others do not wait longer for a machine because it sleeps.
    #[test]
    fn time_asleep_counts() {
        let hour = Duration::from_secs(3600);
        let asked = RequestTime { at: Instant::now(), slept: hour };
        assert!(asked.ago(hour) < hour);
        assert!(asked.ago(hour * 2) >= hour);
    }
}
