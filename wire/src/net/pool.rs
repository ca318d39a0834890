//! The connection pool of a `Net`. It connects on demand, shares connections among calls, and reconnects after a
//! failure.
//!
//! 1. Concurrent calls that need the same connection dial it once (`concurrent_first_calls_connect_once`).
//! 2. A cancelled call does not abort the attempt for the others: dialling is a separate task, bounded by
//!    `connect_timeout`.
//! 3. During the backoff after a failed attempt, a call fails at once with the last error, so that a caller with an
//!    alternative loses no time. The backoff counts from the start of the attempt, so a slow attempt adds little.
//! 4. A lane has more than two connections only while it is crowded, because a listener accepts a limited number
//!    (`connections_follow_the_load`).

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::debug;

use crate::endpoint::Endpoint;
use crate::frame::Frame;
use crate::handshake::{Answer, HandshakeError, Hello, Identity, Service};
use crate::net::error::{Delivery, NetError};
use crate::net::memory::MemoryLink;
use crate::net::quic::QuicLink;
use crate::net::tls::TlsLink;
use crate::net::{BULK_BYTES, Context};

/// At this number of entries, the pool evicts those that have been unused for long.
const MAX_PEERS: usize = 1024;
/// The connections of a lane that stay open without load.
const LASTING: usize = 2;

/// One open connection, whatever its transport.
pub(crate) enum Link {
    Memory(MemoryLink),
    Quic(QuicLink),
    Tls(TlsLink),
}

impl Link {
    /// Connects in the newest version that the server speaks, and returns that version too.
    pub(crate) async fn connect(
        context: &Context,
        to: &Endpoint,
        service: Service,
    ) -> Result<(Link, u16), NetError> {
        let newest = context.config.protocol_version;
        match Link::connect_in(context, to, service, newest).await {
            Ok(link) => Ok((link, newest)),
            Err(error) => {
                let older = context.fall_back(error)?;
                Ok((Link::connect_in(context, to, service, older).await?, older))
            }
        }
    }

    async fn connect_in(
        context: &Context,
        to: &Endpoint,
        service: Service,
        version: u16,
    ) -> Result<Link, NetError> {
        let hello = Hello { version, service, caller: context.identity };
        Ok(match *to {
            Endpoint::Memory(number) => Link::Memory(MemoryLink::connect(context, number, &hello)?),
            Endpoint::Quic(address) => Link::Quic(QuicLink::connect(context, address, &hello).await?),
            Endpoint::Tls(address) => Link::Tls(TlsLink::connect(context, address, &hello).await?),
        })
    }

    fn is_open(&self) -> bool {
        match self {
            Link::Memory(link) => link.is_open(),
            Link::Quic(link) => link.is_open(),
            Link::Tls(link) => link.is_open(),
        }
    }

    fn in_flight(&self) -> usize {
        match self {
            Link::Memory(link) => link.in_flight(),
            Link::Quic(link) => link.in_flight(),
            Link::Tls(link) => link.in_flight(),
        }
    }

    async fn call(&self, request: Frame, deadline: Instant) -> Result<Frame, NetError> {
        match self {
            Link::Memory(link) => link.call(request, deadline).await,
            Link::Quic(link) => link.call(request, deadline).await,
            Link::Tls(link) => link.call(request, deadline).await,
        }
    }
}

type Dialled = Option<Result<Arc<Link>, NetError>>;

/// The state of one of the connections to a peer.
#[derive(Default)]
enum Slot {
    #[default]
    Empty,
    Dialling {
        result: watch::Receiver<Dialled>,
        /// The pause after this attempt, if it fails.
        backoff: Duration,
    },
    Open(Arc<Link>),
    Failed {
        error: NetError,
        retry_at: Instant,
        backoff: Duration,
    },
}

struct Slots {
    slots: Vec<Slot>,
    last_use: Instant,
    /// When the lane last had enough calls to crowd its lasting connections.
    last_crowded: Instant,
    /// Whether [`close_extra_connections`] runs for the lane.
    has_extra: bool,
}

/// Calls in different lanes share no TCP connection, so a small call never waits behind the bytes of a large one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Lane {
    Small,
    Bulk,
    /// Heartbeats. A service stops reading from a connection that has too many calls in progress.
    Liveness,
}

impl Lane {
    const ALL: [Lane; 3] = [Lane::Small, Lane::Bulk, Lane::Liveness];

    /// The lane of a call whose request or reply has a payload of this size.
    pub(crate) fn of(payload_bytes: usize) -> Lane {
        if payload_bytes < BULK_BYTES { Lane::Small } else { Lane::Bulk }
    }

    /// The calls in progress that crowd one connection.
    fn crowd(self) -> usize {
        match self {
            Lane::Small | Lane::Liveness => 64,
            Lane::Bulk => 4,
        }
    }
}

type Key = (Endpoint, Service, Lane);

pub(crate) struct Pool {
    context: Arc<Context>,
    peers: Arc<Mutex<HashMap<Key, Slots>>>,
}

/// An open connection, or an attempt to wait for.
enum Found {
    Open(Arc<Link>),
    Dialling(watch::Receiver<Dialled>),
}

impl Pool {
    pub(crate) fn new(context: Arc<Context>) -> Pool {
        Pool { context, peers: Arc::default() }
    }

    fn peers(&self) -> MutexGuard<'_, HashMap<Key, Slots>> {
        self.peers.lock()
    }

    pub(crate) fn clear(&self) {
        self.peers().clear();
    }

    /// Clears the cached failures to connect to a peer.
    pub(crate) fn try_again(&self, to: &Endpoint, service: Service) {
        for lane in Lane::ALL {
            if let Some(entry) = self.peers().get_mut(&(*to, service, lane)) {
                entry.slots.retain(|slot| !matches!(slot, Slot::Failed { .. }));
            }
        }
    }

    pub(crate) async fn call(
        &self,
        to: &Endpoint,
        (service, lane): (Service, Lane),
        request: Frame,
        deadline: Instant,
    ) -> Result<Frame, NetError> {
        request.check().map_err(NetError::TooLarge)?;
        // The other transports do not queue one call behind another.
        let lane = if matches!(to, Endpoint::Tls(_)) { lane } else { Lane::Small };
        let link = match self.find((*to, service, lane))? {
            Found::Open(link) => link,
            Found::Dialling(mut result) => {
                let late = |_| NetError::Deadline { to: *to, delivery: Delivery::NotSent };
                let dialled = timeout_at(deadline, result.wait_for(Option::is_some))
                    .await
                    .map_err(late)?
                    .ok()
                    .and_then(|dialled| dialled.clone());
                // The sender is dropped without a result only when the runtime shuts down.
                dialled.ok_or_else(|| NetError::Closed {
                    to: *to,
                    delivery: Delivery::NotSent,
                    detail: "the attempt to connect was aborted".to_owned(),
                })??
            }
        };
        link.call(request, deadline).await
    }

    /// The least busy connection to a peer, or the attempt to open one. It never waits for I/O.
    fn find(&self, key: Key) -> Result<Found, NetError> {
        let ((to, service, lane), now) = (&key, Instant::now());
        let mut peers = self.peers();
        if peers.len() >= MAX_PEERS && !peers.contains_key(&key) {
            let unused = 12 * self.context.config.idle_timeout;
            peers.retain(|_, slots| now.duration_since(slots.last_use) < unused);
        }
        let wanted = match to {
            Endpoint::Tls(_) if *lane != Lane::Liveness => self.context.config.tls_connections.clamp(1, 16),
            Endpoint::Tls(_) | Endpoint::Quic(_) | Endpoint::Memory(_) => 1,
        };
        let entry = peers.entry(key).or_insert_with(|| Slots {
            slots: Vec::new(),
            last_use: now,
            last_crowded: now,
            has_extra: false,
        });
        entry.last_use = now;
        entry.slots.resize_with(wanted, Slot::default);

        // The order of preference: the least busy connection, an attempt in progress, a cached failure, a new
        // attempt. If all connections are busy, a free slot is dialled in the background.
        let mut best: Option<(usize, Arc<Link>)> = None;
        let mut free: Option<(usize, Duration)> = None;
        let mut dialling: Option<watch::Receiver<Dialled>> = None;
        let mut failure: Option<NetError> = None;
        let (mut open, mut calls) = (0, 0);
        for (index, slot) in entry.slots.iter_mut().enumerate() {
            match slot {
                Slot::Open(link) if link.is_open() => {
                    let load = link.in_flight();
                    (open, calls) = (open + 1, calls + load);
                    if best.as_ref().is_none_or(|(least, _)| load < *least) {
                        best = Some((load, link.clone()));
                    }
                }
                Slot::Open(_) | Slot::Empty => {
                    *slot = Slot::Empty;
                    free.get_or_insert((index, self.context.config.backoff_first));
                }
                Slot::Dialling { result, .. } => {
                    dialling.get_or_insert_with(|| result.clone());
                }
                Slot::Failed { error, retry_at, backoff } => {
                    if now >= *retry_at {
                        let next = (*backoff * 2).min(self.context.config.backoff_most);
                        free.get_or_insert((index, next));
                    } else {
                        failure.get_or_insert_with(|| error.clone());
                    }
                }
            }
        }
        if calls >= LASTING * lane.crowd() {
            entry.last_crowded = now;
        }
        let needs_more = open < LASTING || calls >= open * lane.crowd();
        match (best, free, dialling, failure) {
            (Some((0, link)), ..) => Ok(Found::Open(link)),
            // More connections help only if the peer is reachable, so no attempt starts while another is in progress
            // or has failed.
            (Some((_, link)), Some((index, backoff)), None, None) if needs_more => {
                self.dial(&mut entry.slots[index], key, backoff);
                if index >= LASTING && !std::mem::replace(&mut entry.has_extra, true) {
                    let linger = self.context.config.extra_connections_linger;
                    tokio::spawn(close_extra_connections(Arc::downgrade(&self.peers), key, linger));
                }
                Ok(Found::Open(link))
            }
            (Some((_, link)), ..) => Ok(Found::Open(link)),
            (None, _, Some(result), _) => Ok(Found::Dialling(result)),
            (None, _, None, Some(error)) => Err(error),
            (None, Some((index, backoff)), None, None) if matches!(to, Endpoint::Memory(_)) => {
                // Connecting in memory is synchronous, which keeps concurrent calls in order.
                self.connect_in_memory(&mut entry.slots[index], to, *service, backoff).map(Found::Open)
            }
            (None, Some((index, backoff)), None, None) => {
                Ok(Found::Dialling(self.dial(&mut entry.slots[index], key, backoff)))
            }
            // Every slot is one of the above, and there is at least one.
            (None, None, None, None) => {
                Err(NetError::Unreachable { to: *to, detail: "no connection slot is available".to_owned() })
            }
        }
    }

    fn connect_in_memory(
        &self,
        slot: &mut Slot,
        to: &Endpoint,
        service: Service,
        backoff: Duration,
    ) -> Result<Arc<Link>, NetError> {
        let made = Link::connect(&self.context, to, service).now_or_never().unwrap_or_else(|| {
            Err(NetError::Unreachable { to: *to, detail: "not an in-memory endpoint".to_owned() })
        });
        match made {
            Ok((link, _)) => {
                self.context.counters.connections_made.add(1);
                let link = Arc::new(link);
                *slot = Slot::Open(link.clone());
                Ok(link)
            }
            Err(error) => {
                self.context.counters.connections_failed.add(1);
                *slot = Slot::Failed { error: error.clone(), retry_at: Instant::now() + backoff, backoff };
                Err(error)
            }
        }
    }

    /// Starts a task that connects. Both waiting and later calls use its result.
    fn dial(&self, slot: &mut Slot, key: Key, backoff: Duration) -> watch::Receiver<Dialled> {
        let (sender, result) = watch::channel(None);
        *slot = Slot::Dialling { result: result.clone(), backoff };
        let (context, (to, service, _), begun) = (self.context.clone(), key, Instant::now());
        let peers = Arc::downgrade(&self.peers);
        let ours = result.clone();
        tokio::spawn(async move {
            let limit = context.config.connect_timeout;
            let dialled = timeout(limit, Link::connect(&context, &to, service))
                .await
                .unwrap_or_else(|_| Err(NetError::no_answer(to, limit)))
                .map(|(link, _)| Arc::new(link));
            match &dialled {
                Ok(_) => context.counters.connections_made.add(1),
                Err(error) => {
                    context.counters.connections_failed.add(1);
                    debug!(%to, %service, %error, "could not connect");
                }
            }
            if let Some(peers) = peers.upgrade() {
                let mut peers = peers.lock();
                // `Net::disconnect` may have removed the slot meanwhile.
                let slot = peers.get_mut(&key).and_then(|entry| {
                    entry.slots.iter_mut().find(
                        |slot| matches!(slot, Slot::Dialling { result, .. } if result.same_channel(&ours)),
                    )
                });
                if let Some(slot) = slot {
                    let backoff = match slot {
                        Slot::Dialling { backoff, .. } => *backoff,
                        _ => backoff,
                    };
                    *slot = match &dialled {
                        Ok(link) => Slot::Open(link.clone()),
                        Err(error) => {
                            let retry_at =
                                (begun + backoff).max(Instant::now() + context.config.backoff_first);
                            Slot::Failed { error: error.clone(), retry_at, backoff }
                        }
                    };
                }
            }
            sender.send_replace(Some(dialled));
        });
        result
    }
}

/// Releases the connections of a lane beyond the lasting ones, once it has not been crowded for `linger`. Each closes when
/// its calls have ended.
async fn close_extra_connections(peers: Weak<Mutex<HashMap<Key, Slots>>>, key: Key, linger: Duration) {
    loop {
        sleep(linger).await;
        let Some(peers) = peers.upgrade() else { return };
        let mut peers = peers.lock();
        let Some(entry) = peers.get_mut(&key) else { return };
        if entry.last_crowded.elapsed() >= linger {
            entry.has_extra = false;
            return entry.slots.truncate(LASTING);
        }
    }
}

/// The caller's side of the handshake: checks the server's answer. `certified` is the identity in the server's
/// certificate, if the transport has certificates.
pub(crate) fn check_answer(
    to: &Endpoint,
    hello: &Hello,
    answer: &[u8],
    certified: Option<&Identity>,
) -> Result<(), NetError> {
    let violation = |detail: String| NetError::Protocol { to: *to, delivery: Delivery::NotSent, detail };
    match Answer::decode(answer, hello.version) {
        Ok(Answer::Welcome(identity)) => {
            if certified.is_some_and(|certified| *certified != identity) {
                return Err(violation("its answer contradicts its certificate".to_owned()));
            }
            if identity.cluster != hello.caller.cluster {
                return Err(NetError::OtherCluster {
                    to: *to,
                    ours: hello.caller.cluster,
                    theirs: Some(identity.cluster),
                });
            }
            if !hello.service.may_be_served_by(identity.role) {
                return Err(NetError::Impostor { to: *to, role: identity.role });
            }
            Ok(())
        }
        Ok(Answer::Refused(refusal)) => {
            Err(NetError::Refused { to: *to, refusal, explanation: refusal.explain(hello) })
        }
        Err(error @ (HandshakeError::NotBrickyard | HandshakeError::Malformed))
        | Err(error @ HandshakeError::OtherVersion { .. }) => Err(violation(error.to_string())),
    }
}
