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
    /// Tells the sending half that the other end has asked for a new key.
    asked: Arc<AtomicBool>,
    pub(super) buffer: Buffer,
    /// What of it was opened and is not handed out yet,
    plain: Range<usize>,
    /// and what has arrived after that.
    sealed: Range<usize>,
    /// Nothing more is opened.
    end: Option<io::Result<()>>,
}

/// What an authentic record says.
enum Said {
    /// So many bytes at its beginning are the stream's.
    Data(usize),
    NewKey {
        wants_one: bool,
    },
    Closed,
}

impl Said {
    /// Content, its type, and perhaps zeros.
    fn by(plain: &[u8]) -> io::Result<Said> {
        let length =
            plain.iter().rposition(|byte| *byte != 0).ok_or_else(|| invalid("a record of no type"))?;
        match (plain[length], &plain[..length]) {
            (DATA, _) => Ok(Said::Data(length)),
            (HANDSHAKE, message) if message == KEY_UPDATE => Ok(Said::NewKey { wants_one: false }),
            (HANDSHAKE, message) if message == KEY_UPDATE_REQUESTED => Ok(Said::NewKey { wants_one: true }),
            (ALERT, message) if message == CLOSE_NOTIFY => Ok(Said::Closed),
            (ALERT, [_, what]) => Err(invalid(&format!("the peer says {:?}", AlertDescription::from(*what)))),
            _ => Err(invalid("a message that was not expected")),
        }
    }
}

impl<R: AsyncRead + Unpin> Opener<R> {
    /// `first` is handed out before all else.
    pub(super) fn new(socket: R, keys: Keys, asked: Arc<AtomicBool>, first: &[u8]) -> Self {
        let mut buffer = Buffer::any(BUFFER_BYTES.max(first.len()));
        buffer[..first.len()].copy_from_slice(first);
        Opener { socket, keys, asked, buffer, plain: 0..first.len(), sealed: 0..0, end: None }
    }

    /// Opens the next record, straight into `out` if it fits there. Whether it had arrived.
    fn open(&mut self, out: &mut ReadBuf<'_>) -> io::Result<bool> {
        let Some((&mut head, rest)) = self.buffer[self.sealed.clone()].split_first_chunk_mut() else {
            return Ok(false);
        };
        let length = length_of(&head);
        if head != head_of(length) || !(TAIL_BYTES..=CONTENT_BYTES + TAIL_BYTES).contains(&length) {
            return Err(invalid("bytes that are no record"));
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
        let said = Said::by(plain.map_err(|_| invalid("a record was changed on its way"))?)?;
        let start = self.sealed.start + HEAD_BYTES;
        self.sealed.start = start + length;
        match said {
            Said::Data(bytes) if fits => out.advance(bytes),
            Said::Data(bytes) => self.plain = start..start + bytes,
            Said::NewKey { wants_one } => {
                self.asked.fetch_or(wants_one, Ordering::Relaxed);
                self.keys.update()?;
            }
            Said::Closed => self.end = Some(Ok(())),
        }
        Ok(true)
    }

    /// Hands out what has arrived, as far as it fits.
    fn hand_out(&mut self, out: &mut ReadBuf<'_>) {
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

    /// Reads on behind what is there, which is less than a record.
    fn poll_more(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.buffer.is_empty() {
            self.buffer = Buffer::any(BUFFER_BYTES);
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
            self.end = Some(Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the peer hung up")));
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
            self.hand_out(out);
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
