//! From rustls to here: its secrets, the numbers of its next records, and what it has read and not handed out.

use std::io::{self, IoSlice, Read};
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};

use aws_lc_rs::hkdf::Prk;
use rustls::{ClientConfig, Connection, KeyLog, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::keys::{Keys, secret_of};
use super::{HEAD_BYTES, Opener, Sealer, invalid, length_of};

/// The first traffic secrets of one connection, the client's and the server's. Later keys are derived from them, and rustls tells them to
/// nobody but a log of keys.
#[derive(Debug, Default)]
pub(crate) struct Secrets(Mutex<[Option<Prk>; 2]>);

impl Secrets {
    /// The configuration for the one connection whose secrets these are to be.
    pub(crate) fn client(self: &Arc<Self>, config: &ClientConfig) -> Arc<ClientConfig> {
        let mut config = config.clone();
        (config.key_log, config.enable_secret_extraction) = (self.clone(), true);
        Arc::new(config)
    }

    /// The same at the other end.
    pub(crate) fn server(self: &Arc<Self>, config: &ServerConfig) -> Arc<ServerConfig> {
        let mut config = config.clone();
        (config.key_log, config.enable_secret_extraction) = (self.clone(), true);
        Arc::new(config)
    }
}

impl KeyLog for Secrets {
    fn log(&self, label: &str, _client_random: &[u8], secret: &[u8]) {
        let labels = ["CLIENT_TRAFFIC_SECRET_0", "SERVER_TRAFFIC_SECRET_0"];
        if let Some(whose) = labels.iter().position(|known| *known == label) {
            self.0.lock().unwrap_or_else(PoisonError::into_inner)[whose] = Some(secret_of(secret));
        }
    }
}

/// Takes a connection over whose last read has returned, and which is flushed. `split` makes two halves of its socket.
///
/// # Errors
/// If the peer has said something else than data since the handshake.
pub(crate) fn take_over<S, R: AsyncRead + Unpin, W: AsyncWrite + Unpin>(
    (socket, session): (ByRecord<S>, impl Into<Connection>),
    secrets: &Secrets,
    split: impl FnOnce(S) -> (R, W),
) -> io::Result<(Opener<R>, Sealer<W>)> {
    let mut session = session.into();
    if socket.of_head > 0 || socket.left > 0 {
        return Err(invalid("a record was cut in two by the end of the greeting"));
    }
    let mut first = Vec::new();
    match session.reader().read_to_end(&mut first) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
        Err(error) => return Err(error),
        Ok(_) => return Err(io::ErrorKind::UnexpectedEof.into()),
    }
    let both = std::mem::take(&mut *secrets.0.lock().unwrap_or_else(PoisonError::into_inner));
    let (ours, theirs) = match (&session, both) {
        (Connection::Client(_), [Some(ours), Some(theirs)]) => (ours, theirs),
        (Connection::Server(_), [Some(theirs), Some(ours)]) => (ours, theirs),
        _ => return Err(invalid("the handshake left no secrets")),
    };
    let state = session.dangerous_extract_secrets().map_err(|error| invalid(&error.to_string()))?;
    let (ours, theirs) = (Keys::resume(ours, state.tx)?, Keys::resume(theirs, state.rx)?);
    let ((reader, writer), asked) = (split(socket.socket), Arc::new(AtomicBool::new(false)));
    Ok((Opener::new(reader, theirs, asked.clone(), &first), Sealer::new(writer, ours, asked)))
}

/// A socket of which no read goes beyond the end of a record: what rustls has read it does not give back.
#[derive(Debug)]
pub(crate) struct ByRecord<S> {
    socket: S,
    /// The head that is being read, and how much of it is.
    head: [u8; HEAD_BYTES],
    of_head: usize,
    /// Bytes that are left of the record after that.
    left: usize,
}

impl<S> ByRecord<S> {
    pub(crate) fn new(socket: S) -> Self {
        ByRecord { socket, head: [0; HEAD_BYTES], of_head: 0, left: 0 }
    }

    pub(crate) fn into_inner(self) -> S {
        self.socket
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ByRecord<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let most = if this.left > 0 { this.left } else { HEAD_BYTES - this.of_head };
        let mut part = ReadBuf::new(out.initialize_unfilled_to(most.min(out.remaining())));
        ready!(Pin::new(&mut this.socket).poll_read(cx, &mut part))?;
        let read = part.filled().len();
        if this.left > 0 {
            this.left -= read;
        } else {
            this.head[this.of_head..][..read].copy_from_slice(part.filled());
            this.of_head += read;
            if this.of_head == HEAD_BYTES {
                (this.of_head, this.left) = (0, length_of(&this.head));
            }
        }
        out.advance(read);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ByRecord<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
