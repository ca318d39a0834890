//! The receiving half.

use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use aws_lc_rs::aead::Aad;
use rustls::AlertDescription;
use tokio::io::{AsyncRead, ReadBuf};

use super::keys::Keys;
use super::{
    ALERT, BUFFER_BYTES, CLOSE_NOTIFY, CONTENT_BYTES, DATA, HANDSHAKE, HEAD_BYTES, KEY_UPDATE,
    KEY_UPDATE_REQUESTED, TAG_BYTES, TAIL_BYTES, head_of, invalid, length_of,
};
use crate::buffer::Buffer;

/// Reads records.
pub(crate) struct Opener<R> {
    socket: R,
    keys: Keys,
    /// Signals the sending half that the peer has requested a key update.
    update_requested: Arc<AtomicBool>,
    pub(super) buffer: Buffer,
    /// The range of `buffer` that is decrypted but not yet returned.
    plain: Range<usize>,
    /// The range of `buffer` that is received but not yet decrypted.
    sealed: Range<usize>,
    /// How the stream ended. No record is decrypted after that.
    end: Option<io::Result<()>>,
}

/// The content of an authentic record.
enum Content {
    /// This many bytes of application data, at the start of the plaintext.
    Data(usize),
    KeyUpdate {
        requested: bool,
    },
    Closed,
}

impl Content {
    /// Parses a plaintext: the content, its type, and optional zero padding.
    fn parse(plain: &[u8]) -> io::Result<Content> {
        let length =
            plain.iter().rposition(|byte| *byte != 0).ok_or_else(|| invalid("a record has no type"))?;
        match (plain[length], &plain[..length]) {
            (DATA, _) => Ok(Content::Data(length)),
            (HANDSHAKE, message) if message == KEY_UPDATE => Ok(Content::KeyUpdate { requested: false }),
            (HANDSHAKE, message) if message == KEY_UPDATE_REQUESTED => {
                Ok(Content::KeyUpdate { requested: true })
            }
            (ALERT, message) if message == CLOSE_NOTIFY => Ok(Content::Closed),
            (ALERT, [_, what]) => {
                Err(invalid(&format!("the peer sent the alert {:?}", AlertDescription::from(*what))))
            }
            _ => Err(invalid("an unexpected message")),
        }
    }
}

impl<R: AsyncRead + Unpin> Opener<R> {
    /// `first` is plaintext that precedes all records.
    pub(super) fn new(socket: R, keys: Keys, update_requested: Arc<AtomicBool>, first: &[u8]) -> Self {
        let mut buffer = Buffer::unzeroed(BUFFER_BYTES.max(first.len()));
        buffer[..first.len()].copy_from_slice(first);
        Opener { socket, keys, update_requested, buffer, plain: 0..first.len(), sealed: 0..0, end: None }
    }

    /// Decrypts the next record, directly into `out` if it fits. Returns `false` if the record is incomplete.
    fn open(&mut self, out: &mut ReadBuf<'_>) -> io::Result<bool> {
        let Some((&mut head, rest)) = self.buffer[self.sealed.clone()].split_first_chunk_mut() else {
            return Ok(false);
        };
        let length = length_of(&head);
        if head != head_of(length) || !(TAIL_BYTES..=CONTENT_BYTES + TAIL_BYTES).contains(&length) {
            return Err(invalid("an invalid record head"));
        }
        let Some(body) = rest.get_mut(..length) else { return Ok(false) };
        let (text, tag) = body.split_at_mut(length - TAG_BYTES);
        let ((key, nonce), head) = (self.keys.next(), Aad::from(head));
        let fits = text.len() <= out.remaining();
        let plain = if fits {
            let plain = out.initialize_unfilled_to(text.len());
            key.open_separate_gather(nonce, head, text, tag, plain).map(|()| plain)
        } else {
            key.open_in_place_separate_tag(nonce, head, tag, text)
        };
        let content = Content::parse(plain.map_err(|_| invalid("a record failed authentication"))?)?;
        let start = self.sealed.start + HEAD_BYTES;
        self.sealed.start = start + length;
        match content {
            Content::Data(bytes) if fits => out.advance(bytes),
            Content::Data(bytes) => self.plain = start..start + bytes,
            Content::KeyUpdate { requested } => {
                self.update_requested.fetch_or(requested, Ordering::Relaxed);
                self.keys.update()?;
            }
            Content::Closed => self.end = Some(Ok(())),
        }
        Ok(true)
    }

    /// Fills `out` from the records that have arrived.
    fn deliver(&mut self, out: &mut ReadBuf<'_>) {
        while out.remaining() > 0 {
            if !self.plain.is_empty() {
                let bytes = self.plain.len().min(out.remaining());
                out.put_slice(&self.buffer[self.plain.start..][..bytes]);
                self.plain.start += bytes;
            } else if self.end.is_some() {
                return;
            } else {
                match self.open(out) {
                    Ok(true) => {}
                    Ok(false) => return,
                    Err(error) => self.end = Some(Err(error)),
                }
            }
        }
    }

    /// Reads more bytes from the socket. The buffer holds less than one record.
    fn poll_more(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.buffer.is_empty() {
            self.buffer = Buffer::unzeroed(BUFFER_BYTES);
        }
        if self.sealed.start > 0 {
            self.buffer.copy_within(self.sealed.clone(), 0);
            self.sealed = 0..self.sealed.len();
        }
        let mut free = ReadBuf::new(&mut self.buffer[self.sealed.end..]);
        let polled = Pin::new(&mut self.socket).poll_read(cx, &mut free);
        let read = free.filled().len();
        self.sealed.end += read;
        if self.sealed.is_empty() {
            self.buffer = Buffer::default();
        }
        ready!(polled)?;
        if read == 0 {
            self.end =
                Some(Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the peer closed the connection")));
        }
        Poll::Ready(Ok(()))
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for Opener<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = out.filled().len();
        loop {
            self.deliver(out);
            if out.filled().len() > before || out.remaining() == 0 {
                return Poll::Ready(Ok(()));
            }
            match &self.end {
                None => ready!(self.poll_more(cx))?,
                Some(Ok(())) => return Poll::Ready(Ok(())),
                Some(Err(error)) => return Poll::Ready(Err(io::Error::new(error.kind(), error.to_string()))),
            }
        }
    }
}
