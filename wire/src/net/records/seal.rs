//! The sending half.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use aws_lc_rs::aead::Aad;
use tokio::io::{AsyncWrite, AsyncWriteExt};

use super::keys::Keys;
use super::{
    ALERT, BUFFER_BYTES, CLOSE_NOTIFY, CONTENT_BYTES, DATA, HANDSHAKE, HEAD_BYTES, KEY_UPDATE, RECORD_BYTES,
    TAIL_BYTES, head_of, invalid,
};
use crate::buffer::Buffer;

/// A key is replaced after this many records: a third of the limit for AES-GCM (RFC 8446, 5.5).
const RECORDS_PER_KEY: u64 = 1 << 23;

/// Writes records. After a failed or cancelled write, the peer cannot decrypt later records.
pub(crate) struct Sealer<W> {
    socket: W,
    pub(super) keys: Keys,
    pub(super) records_per_key: u64,
    /// Whether the peer has requested a key update.
    update_requested: Arc<AtomicBool>,
}

impl<W: AsyncWrite + Unpin> Sealer<W> {
    pub(super) fn new(socket: W, keys: Keys, update_requested: Arc<AtomicBool>) -> Self {
        Sealer { socket, keys, records_per_key: RECORDS_PER_KEY, update_requested }
    }

    /// Writes all parts. Short parts share a record. Calls `on_progress` whenever the socket accepts bytes.
    pub(crate) async fn write(&mut self, parts: &[&[u8]], on_progress: impl Fn()) -> io::Result<()> {
        let mut parts = parts.iter().copied().filter(|part| !part.is_empty());
        let mut part = parts.next().unwrap_or_default();
        let mut buffer = Buffer::unzeroed(BUFFER_BYTES);
        while !part.is_empty() {
            let mut end = 0;
            if self.update_requested.swap(false, Ordering::Relaxed)
                || self.keys.used() >= self.records_per_key
            {
                end = self.seal(&mut buffer, HANDSHAKE, KEY_UPDATE.len(), Some(&KEY_UPDATE))?;
                self.keys.update()?;
            }
            while !part.is_empty()
                && let Some(record) = buffer[end..].get_mut(..RECORD_BYTES)
            {
                let (whole, mut length) = (part.get(..CONTENT_BYTES), 0);
                while length < CONTENT_BYTES && !part.is_empty() {
                    let (now, later) = part.split_at(part.len().min(CONTENT_BYTES - length));
                    if whole.is_none() {
                        record[HEAD_BYTES + length..][..now.len()].copy_from_slice(now);
                    }
                    length += now.len();
                    part = if later.is_empty() { parts.next().unwrap_or_default() } else { later };
                }
                end += self.seal(record, DATA, length, whole)?;
            }
            let mut sealed = &buffer[..end];
            while !sealed.is_empty() {
                if self.socket.write_buf(&mut sealed).await? == 0 {
                    return Err(io::ErrorKind::WriteZero.into());
                }
                on_progress();
            }
        }
        Ok(())
    }

    /// Ends the stream normally.
    pub(crate) async fn close(&mut self) -> io::Result<()> {
        let mut record = [0; HEAD_BYTES + CLOSE_NOTIFY.len() + TAIL_BYTES];
        self.seal(&mut record, ALERT, CLOSE_NOTIFY.len(), Some(&CLOSE_NOTIFY))?;
        self.socket.write_all(&record).await?;
        self.socket.shutdown().await
    }

    /// Encrypts the next record into the start of `out`, and returns the record's size. Its `length` bytes of content
    /// are in `source`, or else already in place in `out`.
    fn seal(&mut self, out: &mut [u8], kind: u8, length: usize, source: Option<&[u8]>) -> io::Result<usize> {
        let record = &mut out[..HEAD_BYTES + length + TAIL_BYTES];
        let head = head_of(length + TAIL_BYTES);
        record[..HEAD_BYTES].copy_from_slice(&head);
        let (content, tail) = record[HEAD_BYTES..].split_at_mut(length);
        let ((key, nonce), head) = (self.keys.next(), Aad::from(head));
        let sealed = match source {
            Some(plain) => key.seal_out_of_place_scatter(nonce, head, plain, content, &[kind], tail),
            None => key.seal_in_place_scatter(nonce, head, content, &[kind], tail),
        };
        sealed.map_err(|_| invalid("a record can't be sealed"))?;
        Ok(record.len())
    }
}
