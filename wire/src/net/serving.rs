//! A running service: the state that its listener, connections and calls share, and its shutdown.
//!
//! A service has three phases. While *running*, it accepts connections and calls. While *draining*, it accepts no
//! connections, declines new calls and finishes running ones. Once *closed*, it ends its connections and aborts the
//! remaining calls.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tracing::{debug, error, info};

use crate::endpoint::Endpoint;
use crate::frame::{Frame, MAX_PAYLOAD_BYTES};
use crate::handshake::{Answer, HandshakeServer, Identity, Service};
use crate::net::config::NetConfig;
use crate::net::counters::Counters;
use crate::net::error::NetError;
use crate::net::{Arriving, Context, CutShort, Handler, Holder, JoinHandler, Peer, quic_server, tls_server};

/// The time limit for each step of closing a connection gracefully.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

static NEXT_CONNECTION: AtomicU64 = AtomicU64::new(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    Running,
    Draining,
    Closed,
}

/// Waits until the service is in phase `this` or a later one.
pub(crate) async fn wait_for_phase(phase: &mut watch::Receiver<Phase>, this: Phase) {
    // The returned guard must be dropped at once. An error means that the service no longer exists.
    let _ = phase.wait_for(|phase| *phase >= this).await;
}

/// The outcome of a call that was begun.
#[derive(Debug)]
pub(crate) enum Outcome {
    Reply(Frame),
    /// The handler panicked, or its reply exceeds the frame limits.
    Lost,
    /// The service closed before the handler finished, or the connection closed before the request was complete.
    Stopped,
}

/// The state that the listener, the connections and the calls of one service share.
pub(crate) struct ServingShared {
    context: Arc<Context>,
    service: Service,
    handler: Arc<dyn Handler>,
    joiner: Option<Arc<dyn JoinHandler>>,
    phase: watch::Sender<Phase>,
    active: AtomicUsize,
    idle: Notify,
}

impl ServingShared {
    pub(crate) fn context(&self) -> &Arc<Context> {
        &self.context
    }

    pub(crate) fn config(&self) -> &NetConfig {
        &self.context.config
    }

    /// The handler of join requests, if the service accepts them.
    pub(crate) fn joiner(&self) -> Option<Arc<dyn JoinHandler>> {
        self.joiner.clone()
    }

    pub(crate) fn counters(&self) -> &Counters {
        &self.context.counters
    }

    /// Whether the cluster version has risen above the version of a connection.
    pub(crate) fn is_outdated(&self, peer: &Peer) -> bool {
        peer.version < *self.context.cluster_version.borrow()
    }

    /// Waits until the cluster version is above `version`.
    pub(crate) async fn until_outdated(&self, version: u16) {
        // The wait cannot fail, because the context owns the sender.
        let _ = self.context.cluster_version.subscribe().wait_for(|cluster| version < *cluster).await;
    }

    pub(crate) fn phase(&self) -> watch::Receiver<Phase> {
        self.phase.subscribe()
    }

    pub(crate) fn is_running(&self) -> bool {
        *self.phase.borrow() == Phase::Running
    }

    /// Answers a hello in a protocol version, and logs a rejection. `None` means that the caller gets no answer: the
    /// bytes are not a hello, or the service is stopping.
    pub(crate) fn answer_hello(
        &self,
        hello: &[u8],
        certified: &Identity,
        from: &str,
    ) -> Option<(Answer, u16)> {
        if !self.is_running() {
            return None;
        }
        let server = HandshakeServer {
            version: self.config().protocol_version,
            oldest: *self.context.cluster_version.borrow(),
            identity: self.context.identity,
            service: self.service,
        };
        let answer = server.answer_hello(hello, certified);
        match &answer {
            Ok(Answer::Welcome(_)) => {}
            Ok(Answer::Refused(refusal)) => {
                info!(from, node = %certified.node, role = %certified.role, ?refusal,
                    service = %self.service, "rejected a caller");
                self.counters().callers_refused.add(1);
            }
            Err(error) => {
                info!(from, %error, "rejected a caller");
                self.counters().callers_refused.add(1);
            }
        }
        Some((answer.ok()?, server.version_for(hello)))
    }

    /// Logs a failed TLS handshake. A caller that disconnects is not counted as rejected, because it may be a
    /// [`Net::probe`](crate::net::Net::probe).
    pub(crate) fn handshake_failed(&self, from: SocketAddr, error: &io::Error) {
        if error.kind() == io::ErrorKind::UnexpectedEof {
            debug!(%from, service = %self.service, "a caller disconnected during the handshake");
        } else {
            self.reject(from, &error.to_string());
        }
    }

    /// Counts and logs a caller that failed before its hello.
    pub(crate) fn reject(&self, from: SocketAddr, why: &str) {
        self.counters().callers_refused.add(1);
        info!(%from, why, service = %self.service, "rejected a caller");
    }

    pub(crate) fn new_peer(&self, holder: Holder, address: String, version: u16) -> Arc<Peer> {
        let Holder { identity, restrictions, expires_s } = holder;
        let connection = NEXT_CONNECTION.fetch_add(1, Ordering::Relaxed);
        self.counters().connections_taken.add(1);
        debug!(connection, address, node = %identity.node, role = %identity.role,
            service = %self.service, "accepted a connection");
        Arc::new(Peer { identity, restrictions, expires_s, address, connection, version })
    }

    /// Begins a call, unless the service is stopping or the connection is outdated.
    pub(crate) fn begin(self: &Arc<Self>, peer: &Peer) -> Option<Work> {
        // This increments the count and then reads the phase. `stop` sets the phase and then reads the count. At
        // least one of them therefore sees the other.
        self.active.fetch_add(1, Ordering::SeqCst);
        let work = Work { shared: self.clone() };
        self.counters().serving_now.add(1);
        if self.is_running() && !self.is_outdated(peer) {
            return Some(work);
        }
        self.counters().calls_declined.add(1);
        None
    }

    /// Runs the handler to completion, or until the service closes.
    pub(crate) async fn run(&self, peer: Arc<Peer>, request: Frame) -> Outcome {
        self.guard(peer.connection, request.len(), async {
            Ok(self.handler.clone().handle(peer, request).await)
        })
        .await
    }

    /// Like `run`, while the payload is still arriving.
    pub(crate) async fn run_arriving(&self, peer: Arc<Peer>, header: Bytes, payload: Arriving) -> Outcome {
        let (connection, bytes) = (peer.connection, header.len() + payload.total_bytes());
        self.guard(connection, bytes, async {
            self.handler.clone().handle_arriving(peer, header, payload).await
        })
        .await
    }

    async fn guard(
        &self,
        connection: u64,
        bytes: usize,
        call: impl Future<Output = Result<Frame, CutShort>>,
    ) -> Outcome {
        let counters = self.counters();
        counters.calls_served.add(1);
        counters.bytes_received.add(bytes as u64);
        let mut phase = self.phase();
        let mut call = std::pin::pin!(call);
        // A panic ends this call and nothing else.
        let guarded = poll_fn(|cx| match catch_unwind(AssertUnwindSafe(|| call.as_mut().poll(cx))) {
            Ok(Poll::Pending) => Poll::Pending,
            Ok(Poll::Ready(reply)) => Poll::Ready(Some(reply)),
            Err(_) => Poll::Ready(None),
        });
        let reply = tokio::select! {
            biased;
            reply = guarded => reply,
            () = wait_for_phase(&mut phase, Phase::Closed) => return Outcome::Stopped,
        };
        let reply = match reply {
            Some(Ok(reply)) => reply,
            Some(Err(CutShort)) => return Outcome::Stopped,
            None => return self.lost(connection, "a handler panicked"),
        };
        match reply.check() {
            Ok(()) => {
                counters.bytes_sent.add(reply.len() as u64);
                Outcome::Reply(reply)
            }
            Err(error) => self.lost(connection, &error.to_string()),
        }
    }

    fn lost(&self, connection: u64, why: &str) -> Outcome {
        error!(connection, service = %self.service, why, "a call ended without a reply");
        Outcome::Lost
    }
}

/// A call in progress, until its reply is sent. Draining waits for it.
pub(crate) struct Work {
    shared: Arc<ServingShared>,
}

impl Drop for Work {
    fn drop(&mut self) {
        self.shared.counters().serving_now.subtract(1);
        if self.shared.active.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.shared.idle.notify_waiters();
        }
    }
}

/// Counts a connection in `connections_now` until dropped.
pub(crate) struct ConnectionCount<'a>(&'a ServingShared);

impl<'a> ConnectionCount<'a> {
    pub(crate) fn new(shared: &'a ServingShared) -> ConnectionCount<'a> {
        shared.counters().connections_now.add(1);
        ConnectionCount(shared)
    }
}

impl Drop for ConnectionCount<'_> {
    fn drop(&mut self) {
        self.0.counters().connections_now.subtract(1);
    }
}

/// A listener and its connections. Dropping it closes them without draining.
pub struct Serving {
    endpoint: Endpoint,
    shared: Arc<ServingShared>,
    listener: Option<JoinHandle<()>>,
}

impl std::fmt::Debug for Serving {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Serving").field("endpoint", &self.endpoint).finish_non_exhaustive()
    }
}

/// The result of stopping a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Drained {
    /// The number of calls that were still running at the deadline and were aborted.
    pub calls_given_up: usize,
}

impl Serving {
    /// The service's address, with the actual port if port 0 was requested.
    pub fn endpoint(&self) -> Endpoint {
        self.endpoint
    }

    /// Stops accepting connections and calls, waits up to `patience` for running calls, and closes the connections.
    /// It takes at most four seconds longer than `patience`.
    pub async fn stop(mut self, patience: Duration) -> Drained {
        self.shared.phase.send_replace(Phase::Draining);
        self.unregister();
        let all_done = async {
            loop {
                let idle = self.shared.idle.notified();
                tokio::pin!(idle);
                idle.as_mut().enable();
                if self.shared.active.load(Ordering::SeqCst) == 0 {
                    return;
                }
                idle.await;
            }
        };
        // A timeout is not an error: the result reports the calls that still run.
        let _ = timeout(patience, all_done).await;
        let calls_given_up = self.shared.active.load(Ordering::SeqCst);
        self.shared.phase.send_replace(Phase::Closed);
        if let Some(mut listener) = self.listener.take()
            && timeout(4 * CLOSE_TIMEOUT, &mut listener).await.is_err()
        {
            listener.abort();
        }
        Drained { calls_given_up }
    }

    fn unregister(&self) {
        if let Endpoint::Memory(number) = self.endpoint {
            self.shared.context.hub.remove(number, &self.shared);
        }
    }
}

impl Drop for Serving {
    fn drop(&mut self) {
        self.unregister();
        self.shared.phase.send_replace(Phase::Closed);
        if let Some(listener) = &self.listener {
            listener.abort();
        }
    }
}

pub(crate) async fn serve(
    context: Arc<Context>,
    listen: &Endpoint,
    service: Service,
    handler: Arc<dyn Handler>,
    joiner: Option<Arc<dyn JoinHandler>>,
) -> Result<Serving, NetError> {
    let shared = Arc::new(ServingShared {
        service,
        handler,
        joiner,
        phase: watch::Sender::new(Phase::Running),
        active: AtomicUsize::new(0),
        idle: Notify::new(),
        context: context.clone(),
    });
    let (endpoint, listener) = match *listen {
        Endpoint::Memory(number) => {
            let number = context
                .hub
                .insert(number, shared.clone())
                .ok_or(NetError::AddressInUse { listen: *listen })?;
            (Endpoint::Memory(number), None)
        }
        Endpoint::Tls(address) => {
            let (address, listener) =
                tls_server::listen(shared.clone(), address).map_err(|e| listen_error(listen, &e))?;
            (Endpoint::Tls(address), Some(listener))
        }
        Endpoint::Quic(address) => {
            let (address, listener) =
                quic_server::listen(shared.clone(), address).map_err(|e| listen_error(listen, &e))?;
            (Endpoint::Quic(address), Some(listener))
        }
    };
    debug!(%endpoint, %service, "listening");
    Ok(Serving { endpoint, shared, listener })
}

/// Checks that a listener could be opened at `listen` now, by binding the address and releasing it.
///
/// # Errors
/// The same as [`Net::serve`](crate::net::Net::serve).
pub fn check_listen(listen: &Endpoint) -> Result<(), NetError> {
    let tried = match listen {
        Endpoint::Tls(address) => std::net::TcpListener::bind(address).map(drop),
        Endpoint::Quic(address) => std::net::UdpSocket::bind(address).map(drop),
        Endpoint::Memory(_) => Ok(()),
    };
    tried.map_err(|error| listen_error(listen, &error))
}

fn listen_error(listen: &Endpoint, error: &std::io::Error) -> NetError {
    if error.kind() == std::io::ErrorKind::AddrInUse {
        return NetError::AddressInUse { listen: *listen };
    }
    let detail = match error.kind() {
        std::io::ErrorKind::AddrNotAvailable => {
            "this host has no such address: give one that `ip address` shows".to_owned()
        }
        std::io::ErrorKind::PermissionDenied => {
            "ports below 1024 are for root: choose another port or run it as root".to_owned()
        }
        _ => error.to_string(),
    };
    NetError::Listen { listen: *listen, detail }
}

/// The limits on one connection's calls in progress: their number, and the size of their payloads.
pub(crate) struct Budget {
    calls: Arc<Semaphore>,
    kibibytes: Arc<Semaphore>,
}

/// One call's part of a [`Budget`], released when dropped.
pub(crate) struct Share {
    _call: OwnedSemaphorePermit,
    _kibibytes: OwnedSemaphorePermit,
}

/// Converts bytes to KiB, the unit of budgets, rounding up.
pub(crate) fn kibibytes(bytes: usize) -> u32 {
    // A frame has at most a few MiB, so this cannot overflow.
    bytes.div_ceil(1024) as u32
}

impl Budget {
    pub(crate) fn new(config: &NetConfig) -> Budget {
        let bytes = config.payload_in_progress_bytes.max(MAX_PAYLOAD_BYTES);
        Budget {
            calls: Arc::new(Semaphore::new(config.calls_in_progress.max(1))),
            kibibytes: Arc::new(Semaphore::new(bytes / 1024)),
        }
    }

    /// Takes a share if one is available at once.
    pub(crate) fn try_take(&self, payload_bytes: usize) -> Option<Share> {
        Some(Share {
            _call: self.calls.clone().try_acquire_owned().ok()?,
            _kibibytes: self.kibibytes.clone().try_acquire_many_owned(kibibytes(payload_bytes)).ok()?,
        })
    }

    /// Waits for a share.
    pub(crate) async fn take(&self, payload_bytes: usize) -> Share {
        loop {
            let call = self.calls.clone().acquire_owned().await;
            let bytes = self.kibibytes.clone().acquire_many_owned(kibibytes(payload_bytes)).await;
            // Neither semaphore is ever closed.
            if let (Ok(call), Ok(bytes)) = (call, bytes) {
                return Share { _call: call, _kibibytes: bytes };
            }
        }
    }
}
