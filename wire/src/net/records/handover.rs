//! Takes a connection over from rustls: its secrets, its next sequence numbers, and its buffered plaintext.

use std::io::{self, IoSlice, Read};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::task::{Context, Poll, ready};

use aws_lc_rs::hkdf::Prk;
use parking_lot::Mutex;
use rustls::{ClientConfig, Connection, KeyLog, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::keys::{Keys, secret_of};
use super::{HEAD_BYTES, Opener, Sealer, invalid, length_of};

/// The first traffic secrets of one connection: the client's and the server's. Later keys derive from them, and
/// rustls reveals them only to a key log.
#[derive(Debug, Default)]
pub(crate) struct Secrets(Mutex<[Option<Prk>; 2]>);

impl Secrets {
    /// A configuration for one client connection, which records its secrets here.
    pub(crate) fn client(self: &Arc<Self>, config: &ClientConfig) -> Arc<ClientConfig> {
        let mut config = config.clone();
        (config.key_log, config.enable_secret_extraction) = (self.clone(), true);
        Arc::new(config)
    }

    /// A configuration for one server connection, which records its secrets here.
    pub(crate) fn server(self: &Arc<Self>, config: &ServerConfig) -> Arc<ServerConfig> {
        let mut config = config.clone();
        (config.key_log, config.enable_secret_extraction) = (self.clone(), true);
        Arc::new(config)
    }
}

impl KeyLog for Secrets {
    fn log(&self, label: &str, _client_random: &[u8], secret: &[u8]) {
        let labels = ["CLIENT_TRAFFIC_SECRET_0", "SERVER_TRAFFIC_SECRET_0"];
        if let Some(side) = labels.iter().position(|known| *known == label) {
            self.0.lock()[side] = Some(secret_of(secret));
        }
    }
}

/// Takes over a connection that is flushed and has no read in progress. `split` splits its socket into two halves.
///
/// # Errors
/// The peer has sent anything but data since the TLS handshake.
pub(crate) fn take_over<S, R: AsyncRead + Unpin, W: AsyncWrite + Unpin>(
    (socket, session): (ByRecord<S>, impl Into<Connection>),
    secrets: &Secrets,
    split: impl FnOnce(S) -> (R, W),
) -> io::Result<(Opener<R>, Sealer<W>)> {
    let mut session = session.into();
    if socket.head_filled > 0 || socket.left > 0 {
        return Err(invalid("the handshake ended in the middle of a record"));
    }
    let mut first = Vec::new();
    match session.reader().read_to_end(&mut first) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
        Err(error) => return Err(error),
        Ok(_) => return Err(io::ErrorKind::UnexpectedEof.into()),
    }
    let both = std::mem::take(&mut *secrets.0.lock());
    let (ours, theirs) = match (&session, both) {
        (Connection::Client(_), [Some(ours), Some(theirs)]) => (ours, theirs),
        (Connection::Server(_), [Some(theirs), Some(ours)]) => (ours, theirs),
        _ => return Err(invalid("the handshake left no secrets")),
    };
    let state = session.dangerous_extract_secrets().map_err(|error| invalid(&error.to_string()))?;
    let (ours, theirs) = (Keys::resume(ours, state.tx)?, Keys::resume(theirs, state.rx)?);
    let ((reader, writer), update_requested) = (split(socket.socket), Arc::new(AtomicBool::new(false)));
    Ok((
        Opener::new(reader, theirs, update_requested.clone(), &first),
        Sealer::new(writer, ours, update_requested),
    ))
}

/// A socket whose reads never cross a record boundary, because rustls cannot return bytes that it has read.
#[derive(Debug)]
pub(crate) struct ByRecord<S> {
    socket: S,
    /// The head that is being read. `head_filled` of its bytes have arrived.
    head: [u8; HEAD_BYTES],
    head_filled: usize,
    /// The unread bytes of the current record's body.
    left: usize,
}

impl<S> ByRecord<S> {
    pub(crate) fn new(socket: S) -> Self {
        ByRecord { socket, head: [0; HEAD_BYTES], head_filled: 0, left: 0 }
    }

    pub(crate) fn into_inner(self) -> S {
        self.socket
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ByRecord<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let limit = if this.left > 0 { this.left } else { HEAD_BYTES - this.head_filled };
        let mut part = ReadBuf::new(out.initialize_unfilled_to(limit.min(out.remaining())));
        ready!(Pin::new(&mut this.socket).poll_read(cx, &mut part))?;
        let read = part.filled().len();
        if this.left > 0 {
            this.left -= read;
        } else {
            this.head[this.head_filled..][..read].copy_from_slice(part.filled());
            this.head_filled += read;
            if this.head_filled == HEAD_BYTES {
                (this.head_filled, this.left) = (0, length_of(&this.head));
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
