//! The caller's end of the TLS transport. Many calls share one TCP connection, and an id identifies each.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_rustls::TlsConnector;

use crate::endpoint::Endpoint;
use crate::frame::{Frame, FrameKind};
use crate::handshake::Hello;
use crate::net::Context;
use crate::net::crypto::{Failure, peer_holder};
use crate::net::error::{Delivery, NetError};
use crate::net::memory::Decrement;
use crate::net::outbox::{Outbox, Outgoing, Stage, WriterTask};
use crate::net::pool::check_answer;
use crate::net::records::{ByRecord, Opener, Sealer, Secrets, take_over};
use crate::net::stream::{Liveness, read_body, read_head, read_message, write_message};
use crate::net::tcp::tune;

/// The interval between parallel attempts to connect. It exceeds a handshake on any link that suits file access.
const ATTEMPT_INTERVAL: Duration = Duration::from_secs(1);

/// The two halves of a connection that has completed the handshake.
pub(crate) type Halves = (Opener<OwnedReadHalf>, Sealer<OwnedWriteHalf>);

/// The TLS failure inside an I/O error, if there is one.
pub(crate) fn tls_failure(error: &io::Error) -> Option<Failure> {
    error.get_ref()?.downcast_ref::<rustls::Error>().map(Failure::from)
}

/// Calls that wait for their replies.
struct Calls {
    waiting: Mutex<Waiting>,
    /// Whether the connection has ended, or the service has declined a call because it is stopping.
    is_closing: AtomicBool,
}

struct Waiting {
    calls: HashMap<u64, oneshot::Sender<Replied>>,
    /// Why the connection ended, once it has.
    ended: Option<String>,
}

enum Replied {
    Reply(Frame),
    Declined,
    Lost,
    Ended(String),
}

impl Calls {
    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock()
    }

    fn answer(&self, call: u64, replied: Replied) {
        let waiter = self.waiting().calls.remove(&call);
        if let Some(waiter) = waiter {
            // Fails if the caller has just abandoned the call.
            let _ = waiter.send(replied);
        }
    }

    fn end(&self, why: String) {
        self.is_closing.store(true, Ordering::Relaxed);
        let calls = {
            let mut waiting = self.waiting();
            waiting.ended.get_or_insert_with(|| why.clone());
            std::mem::take(&mut waiting.calls)
        };
        for waiter in calls.into_values() {
            let _ = waiter.send(Replied::Ended(why.clone()));
        }
    }
}

/// The caller's end of a TLS connection.
pub(crate) struct TlsLink {
    to: Endpoint,
    calls: Arc<Calls>,
    outbox: Outbox<OwnedWriteHalf>,
    next_call: AtomicU64,
    driver: JoinHandle<()>,
}

impl Drop for TlsLink {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

impl TlsLink {
    /// Connects and performs the handshake. The caller sets the time limit.
    ///
    /// TCP retransmits with exponential backoff, so one attempt notices a restored link late. A further attempt
    /// therefore begins after each [`ATTEMPT_INTERVAL`], up to three, and the first one to finish decides.
    pub(crate) async fn connect(
        context: &Context,
        address: SocketAddr,
        hello: &Hello,
    ) -> Result<TlsLink, NetError> {
        let later = |turns: u32| async move {
            sleep(ATTEMPT_INTERVAL * turns).await;
            Self::attempt(context, address, hello).await
        };
        tokio::select! {
            biased;
            done = Self::attempt(context, address, hello) => done,
            done = later(1) => done,
            done = later(2) => done,
        }
    }

    async fn attempt(context: &Context, address: SocketAddr, hello: &Hello) -> Result<TlsLink, NetError> {
        let to = Endpoint::Tls(address);
        let tcp = TcpStream::connect(address)
            .await
            .map_err(|error| NetError::Unreachable { to, detail: error.to_string() })?;
        let (crypto, verdict) = context.crypto.client();
        let broken = |error: io::Error| match tls_failure(&error) {
            Some(failure) => context.crypto.explain(&to, &verdict, failure),
            None if error.kind() == io::ErrorKind::InvalidData => {
                context.crypto.explain(&to, &verdict, Failure::Other(error.to_string()))
            }
            None if error.kind() == io::ErrorKind::UnexpectedEof => NetError::Unreachable {
                to,
                detail: "it closed the connection during the handshake".to_owned(),
            },
            None => NetError::Unreachable { to, detail: error.to_string() },
        };
        tune(&tcp).map_err(broken)?;
        let name = ServerName::try_from(context.crypto.server_name())
            .map_err(|error| NetError::Tls { to, detail: error.to_string() })?;
        let secrets = Arc::<Secrets>::default();
        let connector = TlsConnector::from(secrets.client(&crypto));
        let mut stream = connector.connect(name, ByRecord::new(tcp)).await.map_err(broken)?;
        write_message(&mut stream, &hello.encode()).await.map_err(broken)?;
        let answer = read_message(&mut stream).await.map_err(broken)?;
        let certified = peer_holder(stream.get_ref().1.peer_certificates())?.identity;
        check_answer(&to, hello, &answer, Some(&certified))?;
        let (reader, sealer) =
            take_over(stream.into_inner(), &secrets, TcpStream::into_split).map_err(broken)?;

        let calls = Arc::new(Calls {
            waiting: Mutex::new(Waiting { calls: HashMap::new(), ended: None }),
            is_closing: AtomicBool::new(false),
        });
        let alive = Arc::new(Liveness::new());
        let (outbox, writer) = Outbox::open(sealer, alive.clone(), &context.config);
        let driver = tokio::spawn(drive(reader, writer, calls.clone(), alive, context.config.idle_timeout));
        Ok(TlsLink { to, calls, outbox, next_call: AtomicU64::new(1), driver })
    }

    pub(crate) fn is_open(&self) -> bool {
        self.outbox.is_open() && !self.calls.is_closing.load(Ordering::Relaxed)
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.outbox.calls.load(Ordering::Relaxed)
    }

    pub(crate) async fn call(&self, request: Frame, deadline: Instant) -> Result<Frame, NetError> {
        self.outbox.calls.fetch_add(1, Ordering::Relaxed);
        let _count = Decrement(&self.outbox.calls);
        let to = self.to;
        if deadline <= Instant::now() {
            return Err(NetError::Deadline { to, delivery: Delivery::NotSent });
        }
        let call = self.next_call.fetch_add(1, Ordering::Relaxed);
        let (waiter, reply) = oneshot::channel();
        {
            let mut waiting = self.calls.waiting();
            if let Some(why) = &waiting.ended {
                let detail = why.clone();
                return Err(NetError::Closed { to, delivery: Delivery::NotSent, detail });
            }
            waiting.calls.insert(call, waiter);
        }
        let pending = PendingCall { calls: &self.calls, call, stage: Arc::default() };
        let delivery = || match pending.stage.withdraw() {
            true => Delivery::NotSent,
            false => Delivery::Sent,
        };
        let outgoing = Outgoing {
            kind: FrameKind::Request,
            call,
            frame: request,
            stage: Some(pending.stage.clone()),
            _work: None,
        };
        let exchange = async {
            if self.outbox.send(outgoing).await.is_err() {
                return Replied::Ended("it ended before the call was sent".to_owned());
            }
            match reply.await {
                Ok(replied) => replied,
                Err(_) => Replied::Ended("it ended before the reply".to_owned()),
            }
        };
        match timeout_at(deadline, exchange).await {
            Err(_) => Err(NetError::Deadline { to, delivery: delivery() }),
            Ok(Replied::Reply(frame)) => Ok(frame),
            Ok(Replied::Declined) => Err(NetError::Stopping { to }),
            Ok(Replied::Lost) => Err(NetError::Closed {
                to,
                delivery: Delivery::Sent,
                detail: "the service lost the call".to_owned(),
            }),
            Ok(Replied::Ended(detail)) => Err(NetError::Closed { to, delivery: delivery(), detail }),
        }
    }
}

/// Withdraws a call and removes it from the waiting calls when dropped.
struct PendingCall<'a> {
    calls: &'a Calls,
    call: u64,
    stage: Arc<Stage>,
}

impl Drop for PendingCall<'_> {
    fn drop(&mut self) {
        self.stage.withdraw();
        self.calls.waiting().calls.remove(&self.call);
    }
}

/// Owns the connection: reads replies until the stream fails, the writer ends or the idle timeout expires.
async fn drive(
    mut reader: Opener<OwnedReadHalf>,
    mut writer: WriterTask,
    calls: Arc<Calls>,
    alive: Arc<Liveness>,
    idle_timeout: Duration,
) {
    let why = tokio::select! {
        error = read_replies(&mut reader, &calls, &alive) => error.to_string(),
        why = writer.ended() => why,
        () = alive.timed_out(idle_timeout) => {
            format!("nothing was received for {} ms", idle_timeout.as_millis())
        }
    };
    calls.end(why);
}

/// Passes replies to their callers until the stream fails, and returns the error.
async fn read_replies<R: tokio::io::AsyncRead + Unpin>(
    reader: &mut R,
    calls: &Calls,
    alive: &Liveness,
) -> io::Error {
    loop {
        let frame = async {
            let head = read_head(reader, alive)
                .await?
                .ok_or_else(|| io::Error::new(io::ErrorKind::ConnectionReset, "the peer closed it"))?;
            Ok((head, read_body(reader, &head, alive).await?))
        };
        match frame.await {
            Err(error) => return error,
            Ok((head, frame)) => match head.kind {
                FrameKind::Reply => calls.answer(head.call, Replied::Reply(frame)),
                FrameKind::Declined => {
                    calls.is_closing.store(true, Ordering::Relaxed);
                    calls.answer(head.call, Replied::Declined);
                }
                FrameKind::Lost => calls.answer(head.call, Replied::Lost),
                FrameKind::Alive => {}
                FrameKind::Request => {
                    return io::Error::new(io::ErrorKind::InvalidData, "the peer sent a request");
                }
            },
        }
    }
}
