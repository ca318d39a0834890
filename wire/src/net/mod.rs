//! RPC between the programs of a cluster, over any transport.
//!
//! A [`Net`] holds a program's credential and its connections. [`Net::serve`] offers a service at an [`Endpoint`].
//! [`Net::call`] sends one request, and connects if necessary. QUIC, TLS over TCP and memory give the same
//! guarantees:
//!
//! 1. If a call fails with [`Delivery::NotSent`], the service has not begun it and never will
//!    (`unsent_call_is_never_executed`).
//! 2. A service runs every call that it begins to completion, even if the connection is lost
//!    (`cancelled_call_leaves_connection_usable`). A stopping service also waits for a call whose payload is still
//!    [`Arriving`]. If that payload is truncated, the call ends without a reply.
//! 3. A truncated message is never taken for a complete one: the head states the lengths, and an abandoned stream is
//!    reset (`truncated_request_is_never_executed`).
//! 4. Every wait is bounded: a call by its deadline, connecting and the handshake by their timeouts, and a silent
//!    connection by `idle_timeout` (`unresponsive_peer_is_detected`).
//! 5. A caller without a certificate of the cluster gets no reply (`uncertified_callers_get_no_reply`), except to a
//!    join request (`join_connection_serves_only_join_requests`).
//!
//! Retries belong to the caller, which knows what is safe to repeat. Authorisation beyond
//! [`Service::may_be_called_by`] belongs to the handler.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::Instant;

pub use crate::endpoint::{Endpoint, moved_along};
use crate::frame::Frame;
pub use crate::handshake::{HandshakeRejection, Identity, Role, Service};
use crate::version::OLDEST_VERSION;

mod arriving;
mod config;
mod counters;
mod crypto;
mod error;
mod holder;
mod joining;
mod memory;
mod outbox;
pub mod pki;
mod pool;
mod presented;
mod probe;
mod quic;
mod quic_server;
mod records;
mod serving;
mod signing;
mod stream;
mod tcp;
mod tls;
mod tls_server;
pub mod typed;
mod versions;

pub use arriving::{Arriving, CUT_THROUGH_BYTES, CutShort};
pub use config::NetConfig;
pub use counters::{Counter, Counters};
pub use error::{Delivery, NetError, Whose};
pub use holder::{Holder, Restrictions};
pub use joining::{JoinError, JoinHandler, forward_join, join, join_in_place_of};
pub use memory::{Fate, FaultSchedule, MemoryHub, Observed};
pub use pki::{Authority, Credential, CredentialError, JoinKey};
pub use probe::Probed;
pub use serving::{Drained, Serving, check_listen};
pub use typed::{CallError, Protocol, TypedHandler};

use crypto::Crypto;
use pool::{Lane, Pool};
use quic::QuicDialer;

/// A call with a payload of at least this size is a bulk transfer. Smaller calls do not queue behind bulk transfers.
pub const BULK_BYTES: usize = 64 << 10;

/// A boxed future that can move between threads.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Handles the calls of one service.
pub trait Handler: Send + Sync + 'static {
    /// Handles one call. It runs to completion even if the caller disconnects. If the reply exceeds the frame limits
    /// or the handler panics, the call fails at once at the caller.
    fn handle(self: Arc<Self>, peer: Arc<Peer>, request: Frame) -> BoxFuture<'static, Frame>;

    /// Handles a call whose payload may still be arriving. The default waits for the whole payload. An implementation
    /// must not execute the request before the payload is complete.
    fn handle_arriving(
        self: Arc<Self>,
        peer: Arc<Peer>,
        header: Bytes,
        payload: Arriving,
    ) -> BoxFuture<'static, Result<Frame, CutShort>> {
        Box::pin(
            async move { Ok(self.handle(peer, Frame { header, payload: payload.whole().await? }).await) },
        )
    }
}

/// A caller, authenticated by its certificate or by being in the same process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// Cluster, node and role.
    pub identity: Identity,
    /// The restrictions in its certificate.
    pub restrictions: Restrictions,
    /// The end of that certificate's validity, in seconds since 1970.
    pub expires_s: i64,
    /// The caller's address, for messages and logs.
    pub address: String,
    /// The connection's id, unique within this process.
    pub connection: u64,
    /// The protocol version of the connection: the newest one that both programs speak.
    pub version: u16,
}

/// A program's handle for calling and serving. Clones are cheap and share the connections, which close with the last
/// clone. It needs a tokio runtime with time and I/O enabled.
#[derive(Clone)]
pub struct Net {
    inner: Arc<NetInner>,
}

/// The state that the transports share.
pub(crate) struct Context {
    pub(crate) identity: Identity,
    /// The content of the certificate that the program started with.
    pub(crate) holder: Holder,
    pub(crate) config: NetConfig,
    pub(crate) crypto: Crypto,
    pub(crate) counters: Counters,
    pub(crate) hub: MemoryHub,
    pub(crate) quic: QuicDialer,
    /// The highest cluster version that the program has seen. No connection has a lower version.
    pub(crate) cluster_version: watch::Sender<u16>,
    /// Whether the program may have a connection to a server of an older version.
    pub(crate) has_fallen_back: AtomicBool,
}

struct NetInner {
    context: Arc<Context>,
    pool: Pool,
}

impl std::fmt::Debug for Net {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Net").field("identity", &self.identity()).finish_non_exhaustive()
    }
}

impl Net {
    /// Creates a `Net` from a credential. `memory` resolves in-memory endpoints: only instances that share a hub can
    /// reach each other in memory.
    pub fn new(credential: &Credential, memory: MemoryHub, config: NetConfig) -> Result<Net, NetError> {
        let crypto = Crypto::new(credential, config.protocol_version)?;
        let context = Arc::new(Context {
            identity: credential.identity(),
            holder: credential.holder(),
            quic: QuicDialer::default(),
            crypto,
            counters: Counters::default(),
            hub: memory,
            cluster_version: watch::Sender::new(OLDEST_VERSION),
            has_fallen_back: AtomicBool::new(false),
            config,
        });
        Ok(Net { inner: Arc::new(NetInner { pool: Pool::new(context.clone()), context }) })
    }

    /// A `Net` with the same credential but separate connections, so that its calls do not queue behind this one's.
    /// Use it to probe a peer while the link is saturated.
    #[must_use]
    pub fn apart(&self) -> Net {
        let context = self.inner.context.clone();
        Net { inner: Arc::new(NetInner { pool: Pool::new(context.clone()), context }) }
    }

    /// This program's identity.
    pub fn identity(&self) -> Identity {
        self.inner.context.identity
    }

    /// The content of the certificate that this program started with.
    pub fn holder(&self) -> Holder {
        self.inner.context.holder
    }

    /// Presents a renewed certificate in all new connections, incoming and outgoing.
    ///
    /// # Errors
    /// The credential has another holder or other restrictions.
    pub fn present(&self, renewed: &Credential) -> Result<(), CredentialError> {
        let (old, new) = (self.holder(), renewed.holder());
        if (old.identity, old.restrictions) != (new.identity, new.restrictions) {
            return Err(pki::malformed("credential", "it is not a renewal of the one in use"));
        }
        self.inner.context.crypto.present(renewed)
    }

    /// The counters of calls, bytes and connections.
    pub fn counters(&self) -> &Counters {
        &self.inner.context.counters
    }

    /// Makes one call: connects if necessary, sends the request, and waits for the reply until `deadline`.
    ///
    /// Concurrent calls may be reordered. Dropping the future abandons the call, but the service may still execute
    /// it. This never retries: [`NetError::delivery`] says whether a retry is safe. After a failed attempt to
    /// connect, calls fail at once for a short time, so a caller should pause between retries.
    pub async fn call(
        &self,
        to: &Endpoint,
        service: Service,
        request: Frame,
        deadline: Instant,
    ) -> Result<Frame, NetError> {
        self.call_in(to, (service, Lane::of(request.payload.len())), request, deadline).await
    }

    async fn call_in(
        &self,
        to: &Endpoint,
        route: (Service, Lane),
        request: Frame,
        deadline: Instant,
    ) -> Result<Frame, NetError> {
        let counters = &self.inner.context.counters;
        counters.calls_made.add(1);
        let sent = request.len() as u64;
        let _wait = crate::trace::wait(route.0.name());
        let reply = self.inner.pool.call(to, route, request, deadline).await;
        match &reply {
            Ok(reply) => {
                counters.bytes_sent.add(sent);
                counters.bytes_received.add(reply.len() as u64);
            }
            Err(_) => counters.calls_failed.add(1),
        }
        reply
    }

    /// Offers a service at `listen`. Port 0 picks a free port, which [`Serving::endpoint`] reports. The listener is
    /// open when this returns.
    ///
    /// Fails with [`NetError::AddressInUse`] or [`NetError::Listen`].
    pub async fn serve(
        &self,
        listen: &Endpoint,
        service: Service,
        handler: Arc<dyn Handler>,
    ) -> Result<Serving, NetError> {
        serving::serve(self.inner.context.clone(), listen, service, handler, None).await
    }

    /// Like [`Net::serve`], but also passes join requests at the same address to `joiner`. Only TLS endpoints accept
    /// join requests.
    pub async fn serve_and_take_in(
        &self,
        listen: &Endpoint,
        service: Service,
        handler: Arc<dyn Handler>,
        joiner: Arc<dyn JoinHandler>,
    ) -> Result<Serving, NetError> {
        serving::serve(self.inner.context.clone(), listen, service, handler, Some(joiner)).await
    }

    /// Clears the backoff for a peer, so that the next call connects at once. A caller that tests reachability must
    /// not get a cached failure.
    pub fn try_again(&self, to: &Endpoint, service: Service) {
        self.inner.pool.try_again(to, service);
    }

    /// Releases every connection that [`Net::call`] has made. Each closes when its running calls have ended, and
    /// later calls reconnect.
    pub fn disconnect(&self) {
        self.inner.pool.clear();
    }
}
