//! Framing on a byte stream, for both ends: reading frames, and detecting a dead peer.
//!
//! 1. The reader allocates each part of a frame once, after it has checked the head against the limits.
//! 2. A connection ends if it receives nothing for `idle_timeout`. While reading is paused, it ends if a write makes
//!    no progress for that long (`unresponsive_peer_is_detected`).

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::Instant;

use crate::buffer::{self, Buffer};
use crate::frame::{Frame, HEAD_BYTES, Head};
use crate::handshake::MAX_HANDSHAKE_BYTES;

/// Writes one message of the handshake.
pub(crate) async fn write_message<W: AsyncWrite + Unpin>(writer: &mut W, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
    let mut bytes = Vec::with_capacity(2 + message.len());
    bytes.extend_from_slice(&length.to_le_bytes());
    bytes.extend_from_slice(message);
    writer.write_all(&bytes).await?;
    writer.flush().await
}

/// Reads one message of the handshake.
pub(crate) async fn read_message<R: AsyncRead + Unpin>(reader: &mut R) -> io::Result<Vec<u8>> {
    read_message_up_to(reader, MAX_HANDSHAKE_BYTES).await
}

/// Reads one length-prefixed message of at most `max_bytes`.
pub(crate) async fn read_message_up_to<R: AsyncRead + Unpin>(
    reader: &mut R,
    max_bytes: usize,
) -> io::Result<Vec<u8>> {
    let length = usize::from(reader.read_u16_le().await?);
    if length > max_bytes {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the peer does not speak Brickyard's protocol",
        ));
    }
    let mut message = vec![0; length];
    reader.read_exact(&mut message).await?;
    Ok(message)
}

/// Tracks when a connection last received data, and whether its writes make progress.
pub(crate) struct Liveness {
    start: Instant,
    received_ms: AtomicU64,
    reading: AtomicBool,
    /// When the current write last made progress, plus one. 0 if no write is in progress.
    writing_since_ms: AtomicU64,
}

impl Liveness {
    pub(crate) fn new() -> Liveness {
        Liveness {
            start: Instant::now(),
            received_ms: AtomicU64::new(0),
            reading: AtomicBool::new(true),
            writing_since_ms: AtomicU64::new(0),
        }
    }

    fn now_ms(&self) -> u64 {
        self.start.elapsed().as_millis() as u64
    }

    fn note_received(&self) {
        self.received_ms.store(self.now_ms(), Ordering::Relaxed);
    }

    /// Records that reading has paused for backpressure. The peer's silence means nothing until it resumes.
    pub(crate) fn pause(&self) {
        self.reading.store(false, Ordering::Relaxed);
    }

    /// Records that reading has resumed.
    pub(crate) fn resume(&self) {
        self.note_received();
        self.reading.store(true, Ordering::Relaxed);
    }

    pub(crate) fn write_begins(&self) {
        self.writing_since_ms.store(self.now_ms() + 1, Ordering::Relaxed);
    }

    pub(crate) fn write_ended(&self) {
        self.writing_since_ms.store(0, Ordering::Relaxed);
    }

    /// Waits until the peer must be considered dead.
    pub(crate) async fn timed_out(&self, idle_timeout: Duration) {
        let limit = (idle_timeout.as_millis() as u64).max(1);
        loop {
            let now = self.now_ms();
            let quiet_since = if self.reading.load(Ordering::Relaxed) {
                self.received_ms.load(Ordering::Relaxed)
            } else {
                match self.writing_since_ms.load(Ordering::Relaxed) {
                    0 => now,
                    since => since - 1,
                }
            };
            let left = (quiet_since + limit).saturating_sub(now);
            if left == 0 {
                return;
            }
            tokio::time::sleep(Duration::from_millis(left)).await;
        }
    }
}

/// Reads the head of the next frame; `None` when the stream ended before it.
pub(crate) async fn read_head<R: AsyncRead + Unpin>(
    reader: &mut R,
    alive: &Liveness,
) -> io::Result<Option<Head>> {
    let mut head = [0; HEAD_BYTES];
    let mut filled = 0;
    while filled < HEAD_BYTES {
        let read = reader.read(&mut head[filled..]).await?;
        if read == 0 {
            return match filled {
                0 => Ok(None),
                _ => Err(io::ErrorKind::UnexpectedEof.into()),
            };
        }
        filled += read;
    }
    alive.note_received();
    Head::decode(&head).map(Some).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Reads header and payload after their head.
pub(crate) async fn read_body<R: AsyncRead + Unpin>(
    reader: &mut R,
    head: &Head,
    alive: &Liveness,
) -> io::Result<Frame> {
    Ok(Frame {
        header: read_header(reader, head.header_bytes, alive).await?,
        payload: read_payload(reader, head.payload_bytes, alive).await?,
    })
}

async fn read_payload<R: AsyncRead + Unpin>(
    reader: &mut R,
    length: usize,
    alive: &Liveness,
) -> io::Result<Bytes> {
    if length == 0 {
        return Ok(Bytes::new());
    }
    let mut payload = Buffer::unzeroed(length);
    fill(reader, &mut payload, alive).await?;
    Ok(Bytes::from_owner(payload))
}

async fn fill<R: AsyncRead + Unpin>(reader: &mut R, part: &mut [u8], alive: &Liveness) -> io::Result<()> {
    let mut filled = 0;
    while filled < part.len() {
        filled += note_read(reader.read(&mut part[filled..]).await?, alive)?;
    }
    Ok(())
}

/// Records a read in the middle of a frame, where the end of the stream is an error.
fn note_read(bytes: usize, alive: &Liveness) -> io::Result<usize> {
    if bytes == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    alive.note_received();
    Ok(bytes)
}

/// Reads a header. It gets its own allocation, because slices of it may live long.
pub(crate) async fn read_header<R: AsyncRead + Unpin>(
    reader: &mut R,
    length: usize,
    alive: &Liveness,
) -> io::Result<Bytes> {
    let mut header = vec![0; length];
    fill(reader, &mut header, alive).await?;
    Ok(header.into())
}

/// Reads a non-empty payload, and passes on each piece as it arrives. The pieces are contiguous in memory.
pub(crate) async fn read_in_pieces<R: AsyncRead + Unpin>(
    reader: &mut R,
    length: usize,
    alive: &Liveness,
    mut on_piece: impl FnMut(BytesMut),
) -> io::Result<()> {
    let mut rest = buffer::divisible(length);
    loop {
        let read = note_read(reader.read(&mut rest).await?, alive)?;
        if read == rest.len() {
            // An empty remainder would keep the memory shared, and the rejoined pieces could not own it.
            on_piece(rest);
            return Ok(());
        }
        on_piece(rest.split_to(read));
    }
}
