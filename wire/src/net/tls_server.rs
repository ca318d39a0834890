//! The server's end of the TLS transport.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::OwnedWriteHalf;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;
use tokio_rustls::{LazyConfigAcceptor, TlsAcceptor};
use tracing::{debug, error, warn};

use crate::frame::{Frame, FrameKind};
use crate::handshake::{Answer, Role};
use crate::join::{
    JOIN_VERSION, JoinAnswer, JoinMessageError, JoinRejection, JoinRequest, MAX_JOIN_BYTES, decode, encode,
};
use crate::net::crypto::{ALPN_JOIN, peer_holder};
use crate::net::memory::Decrement;
use crate::net::outbox::{Outbox, Outgoing};
use crate::net::records::{ByRecord, Secrets, take_over};
use crate::net::serving::{
    Budget, CLOSE_TIMEOUT, ConnectionCount, Outcome, Phase, ServingShared, Share, Work, wait_for_phase,
};
use crate::net::stream::{
    Liveness, read_body, read_head, read_header, read_in_pieces, read_message, read_message_up_to,
    write_message,
};
use crate::net::tcp::tune;
use crate::net::tls::Halves;
use crate::net::{Arriving, CUT_THROUGH_BYTES, JoinHandler, Peer};

/// The length of the kernel's queue of connections that wait to be accepted.
const BACKLOG: i32 = 1024;
/// The pause after a failed accept, for example when the process has no free descriptors.
const ACCEPT_RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The limit on one listener's concurrent join requests. Each may cost a disk flush.
const MAX_CONCURRENT_JOINS: usize = 16;
/// A listener keeps its connections divided by this for namespace servers and administrators.
const RESERVE_DIVISOR: usize = 64;

/// A connection before it has completed the handshake.
type HandshakeStream = TlsStream<ByRecord<TcpStream>>;

/// Opens the listener and serves it in a separate task.
pub(crate) fn listen(
    shared: Arc<ServingShared>,
    address: SocketAddr,
) -> io::Result<(SocketAddr, JoinHandle<()>)> {
    let socket = socket2::Socket::new(
        socket2::Domain::for_address(address),
        socket2::Type::STREAM,
        Some(socket2::Protocol::TCP),
    )?;
    // A restarted service can bind its port while old connections linger. Binding still fails if another socket
    // listens there.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    let listener = TcpListener::from_std(socket.into())?;
    let address = listener.local_addr()?;
    Ok((address, tokio::spawn(accept(shared, listener))))
}

async fn accept(shared: Arc<ServingShared>, listener: TcpListener) {
    let acceptor = Acceptor {
        certified: shared.context().crypto.server(),
        joiners: shared.joiner().map(|joiner| (shared.context().crypto.joining(), joiner)),
        joining: Arc::new(Semaphore::new(MAX_CONCURRENT_JOINS)),
        permits: Arc::new(Semaphore::new(shared.config().connections_most.max(1))),
    };
    let permits = acceptor.permits.clone();
    let mut connections = JoinSet::new();
    let mut phase = shared.phase();
    loop {
        tokio::select! {
            () = wait_for_phase(&mut phase, Phase::Draining) => break,
            _ = connections.join_next(), if !connections.is_empty() => {}
            accepted = listener.accept() => match accepted {
                Ok((stream, from)) => match permits.clone().try_acquire_owned() {
                    Ok(permit) => {
                        let (shared, acceptor) = (shared.clone(), acceptor.clone());
                        connections.spawn(async move {
                            serve_connection(shared, acceptor, stream, from).await;
                            drop(permit);
                        });
                    }
                    Err(_) => shared.reject(from, "too many connections"),
                },
                Err(error) => {
                    warn!(%error, "could not accept a connection");
                    tokio::time::sleep(ACCEPT_RETRY_PAUSE).await;
                }
            },
        }
    }
    drop(listener);
    // Each connection watches the phase and closes itself in bounded time.
    while connections.join_next().await.is_some() {}
}

/// Accepts TLS connections from certified peers and from joining machines.
#[derive(Clone)]
struct Acceptor {
    certified: Arc<ServerConfig>,
    joiners: Option<(Arc<ServerConfig>, Arc<dyn JoinHandler>)>,
    joining: Arc<Semaphore>,
    /// One for each connection that the listener may still accept.
    permits: Arc<Semaphore>,
}

/// How a connection ended that will carry no calls.
enum NotAdmitted {
    /// The caller was rejected, which is already logged. The socket is closed.
    Closed,
    /// The server has sent its last message: a rejection, or the answer to a join request. The socket must linger.
    Answered(ByRecord<TcpStream>),
}

impl Acceptor {
    /// Performs the TLS handshake. A join request is served to its end here.
    async fn accept(
        self,
        shared: &ServingShared,
        stream: ByRecord<TcpStream>,
        secrets: &Arc<Secrets>,
        from: SocketAddr,
    ) -> Result<HandshakeStream, NotAdmitted> {
        let certified = secrets.server(&self.certified);
        let failed = |(error, socket): (io::Error, _)| {
            shared.handshake_failed(from, &error);
            NotAdmitted::Answered(socket)
        };
        let Some((config, joiner)) = self.joiners else {
            return TlsAcceptor::from(certified).accept(stream).into_fallible().await.map_err(failed);
        };
        let mut hello = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream);
        let start = match (&mut hello).await {
            Ok(start) => start,
            Err(error) => {
                shared.handshake_failed(from, &error);
                return Err(hello.take_io().map_or(NotAdmitted::Closed, NotAdmitted::Answered));
            }
        };
        let joins = start.client_hello().alpn().is_some_and(|mut names| names.any(|name| name == ALPN_JOIN));
        if !joins {
            return start.into_stream(certified).into_fallible().await.map_err(failed);
        }
        let Ok(_permit) = self.joining.try_acquire() else {
            shared.reject(from, "too many concurrent join requests");
            return Err(NotAdmitted::Closed);
        };
        let mut stream = start.into_stream(config).into_fallible().await.map_err(failed)?;
        match serve_join(&mut stream, joiner, from).await {
            Ok(()) => Err(NotAdmitted::Answered(stream.into_inner().0)),
            Err(error) => {
                shared.reject(from, &error.to_string());
                Err(NotAdmitted::Closed)
            }
        }
    }
}

/// Reads one join request and answers it.
async fn serve_join(
    stream: &mut HandshakeStream,
    joiner: Arc<dyn JoinHandler>,
    from: SocketAddr,
) -> io::Result<()> {
    let message = read_message_up_to(stream, MAX_JOIN_BYTES).await?;
    let answer = match decode::<JoinRequest>(&message) {
        // A separate task completes the request, so the token's use is recorded even if the caller disconnects.
        Ok(request) => tokio::spawn(joiner.join(request, from.to_string())).await.unwrap_or_else(|error| {
            error!(%error, "could not answer a join request");
            JoinAnswer::Refused(JoinRejection::Busy)
        }),
        Err(JoinMessageError::OtherVersion { .. }) => {
            JoinAnswer::Refused(JoinRejection::OtherVersion { theirs: JOIN_VERSION })
        }
        Err(JoinMessageError::Malformed) => JoinAnswer::Refused(JoinRejection::Malformed),
        Err(error @ JoinMessageError::NotBrickyard) => return Err(io::Error::other(error)),
    };
    write_message(stream, &encode(&answer).map_err(io::Error::other)?).await?;
    stream.shutdown().await
}

async fn serve_connection(
    shared: Arc<ServingShared>,
    acceptor: Acceptor,
    stream: TcpStream,
    from: SocketAddr,
) {
    let mut phase = shared.phase();
    let limit = shared.config().handshake_timeout;
    let result = tokio::select! {
        result = timeout(limit, handshake(&shared, acceptor, stream, from)) => result,
        () = wait_for_phase(&mut phase, Phase::Closed) => return,
    };
    match result {
        Ok(Ok((halves, peer))) => {
            let _counted = ConnectionCount::new(&shared);
            let why = drive(&shared, halves, peer.clone()).await;
            debug!(connection = peer.connection, why, "a connection ended");
        }
        // This is outside the handshake's timeout, so that a caller that is slow to close is not counted twice.
        Ok(Err(NotAdmitted::Answered(socket))) => linger(socket.into_inner()).await,
        Ok(Err(NotAdmitted::Closed)) => {}
        Err(_) => shared.reject(from, "the handshake timed out"),
    }
}

/// Performs the TLS handshake and Brickyard's.
async fn handshake(
    shared: &Arc<ServingShared>,
    acceptor: Acceptor,
    stream: TcpStream,
    from: SocketAddr,
) -> Result<(Halves, Arc<Peer>), NotAdmitted> {
    let reject = |why: &dyn std::fmt::Display| shared.reject(from, &why.to_string());
    if let Err(error) = tune(&stream) {
        reject(&error);
        return Err(NotAdmitted::Closed);
    }
    let secrets = Arc::default();
    let uses_reserve =
        acceptor.permits.available_permits() < shared.config().connections_most / RESERVE_DIVISOR;
    let mut stream = acceptor.accept(shared, ByRecord::new(stream), &secrets, from).await?;
    let certified = match peer_holder(stream.get_ref().1.peer_certificates()) {
        Ok(holder) => holder,
        Err(error) => {
            reject(&error);
            return Err(NotAdmitted::Closed);
        }
    };
    if uses_reserve && !matches!(certified.identity.role, Role::Namespace | Role::Admin) {
        reject(&"too many connections; raise the limit on open files");
        return Err(NotAdmitted::Closed);
    }
    let exchange = async {
        let hello = read_message(&mut stream).await?;
        let answer = shared.answer_hello(&hello, &certified.identity, &from.to_string());
        if let Some((answer, version)) = answer {
            write_message(&mut stream, &answer.encode(version)).await?;
        }
        if !matches!(answer, Some((Answer::Welcome(_), _))) {
            stream.shutdown().await?;
        }
        io::Result::Ok(answer)
    };
    let halves = match exchange.await {
        Ok(Some((Answer::Welcome(_), version))) => {
            take_over(stream.into_inner(), &secrets, TcpStream::into_split).map(|halves| (halves, version))
        }
        Ok(_) => return Err(NotAdmitted::Answered(stream.into_inner().0)),
        Err(error) => Err(error),
    };
    match halves {
        Ok((halves, version)) => Ok((halves, shared.new_peer(certified, from.to_string(), version))),
        Err(error) => {
            reject(&error);
            Err(NotAdmitted::Closed)
        }
    }
}

/// Waits briefly for the caller to close. Closing a socket with unread bytes sends a reset, which could destroy the
/// server's last message.
async fn linger(mut socket: TcpStream) {
    let drain = async {
        let _ = socket.shutdown().await;
        let mut scratch = [0; 1024];
        let mut left: usize = 64 << 10;
        while let Ok(read @ 1..) = socket.read(&mut scratch).await {
            left = left.saturating_sub(read);
            if left == 0 {
                break;
            }
        }
    };
    let _ = timeout(CLOSE_TIMEOUT, drain).await;
}

/// Owns the connection until it ends. Returns the reason why it ended.
async fn drive(shared: &Arc<ServingShared>, (reader, sealer): Halves, peer: Arc<Peer>) -> String {
    let config = shared.config();
    let alive = Arc::new(Liveness::new());
    let (replies, mut writer) = Outbox::open(sealer, alive.clone(), config);
    let mut phase = shared.phase();
    let outdated = shared.until_outdated(peer.version);
    // The reader and the calls that it starts own the outbox.
    let reading = read_requests(shared, reader, peer, Arc::new(replies), &alive);
    tokio::select! {
        ended = reading => match ended {
            Ok(()) => return "the peer closed it".to_owned(),
            Err(error) => return error.to_string(),
        },
        why = writer.ended() => return why,
        () = alive.timed_out(config.idle_timeout) => {
            return format!("nothing was received for {} ms", config.idle_timeout.as_millis());
        }
        () = outdated => return "its protocol version is below the cluster version".to_owned(),
        () = wait_for_phase(&mut phase, Phase::Closed) => {}
    }
    // Send the queued replies, with a time limit because the peer may be dead.
    let _ = timeout(CLOSE_TIMEOUT, writer.ended()).await;
    "the service stopped".to_owned()
}

/// Starts a task for each incoming call, as fast as the budget allows.
async fn read_requests<R: AsyncRead + Unpin>(
    shared: &Arc<ServingShared>,
    mut reader: R,
    peer: Arc<Peer>,
    replies: Arc<Outbox<OwnedWriteHalf>>,
    alive: &Liveness,
) -> io::Result<()> {
    let budget = Budget::new(shared.config());
    while let Some(head) = read_head(&mut reader, alive).await? {
        match head.kind {
            FrameKind::Request => {}
            FrameKind::Alive => continue,
            FrameKind::Reply | FrameKind::Declined | FrameKind::Lost => {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "the caller sent a reply"));
            }
        }
        let share = match budget.try_take(head.payload_bytes) {
            Some(share) => share,
            None => {
                alive.pause();
                let share = budget.take(head.payload_bytes).await;
                alive.resume();
                share
            }
        };
        let (service, peer, replies) = (shared.clone(), peer.clone(), replies.clone());
        if head.payload_bytes < CUT_THROUGH_BYTES {
            let request = read_body(&mut reader, &head, alive).await?;
            let work = shared.begin(&peer);
            let run = async move { service.run(peer, request).await };
            tokio::spawn(answer(head.call, work, run, replies, share));
        } else {
            let header = read_header(&mut reader, head.header_bytes, alive).await?;
            let (sender, payload) = Arriving::expect(head.payload_bytes);
            let work = shared.begin(&peer);
            let run = async move { service.run_arriving(peer, header, payload).await };
            tokio::spawn(answer(head.call, work, run, replies, share));
            // Sending fails if the call was declined. Its payload is then discarded.
            read_in_pieces(&mut reader, head.payload_bytes, alive, |piece| _ = sender.send(piece)).await?;
        }
    }
    Ok(())
}

/// Runs a call unless it was declined, and sends the reply.
async fn answer(
    call: u64,
    work: Option<Work>,
    run: impl Future<Output = Outcome>,
    replies: Arc<Outbox<OwnedWriteHalf>>,
    _share: Share,
) {
    replies.calls.fetch_add(1, Ordering::Relaxed);
    let _counted = Decrement(&replies.calls);
    let (kind, frame) = match &work {
        None => (FrameKind::Declined, Frame::default()),
        Some(_) => match run.await {
            Outcome::Reply(reply) => (FrameKind::Reply, reply),
            Outcome::Lost => (FrameKind::Lost, Frame::default()),
            Outcome::Stopped => return,
        },
    };
    // Fails if the connection has ended.
    let _ = replies.send(Outgoing { kind, call, frame, stage: None, _work: work }).await;
}
