//! Cut-through: a payload that a service can read, and forward, while it is still arriving.
//!
//! 1. A truncated payload is never returned as complete (`truncated_payload_is_never_complete`).
//! 2. The complete payload is the memory that the connection read into, not a copy
//!    (`complete_payload_is_not_copied`).
//! 3. The connection never waits for the service, because the memory is allocated before the first byte is read.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use tokio::sync::mpsc;

use crate::buffer::Buffer;

/// The TLS transport passes a payload of at least this size to the service while it arrives.
pub const CUT_THROUGH_BYTES: usize = 64 << 10;

/// The connection ended before the payload did.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the request was truncated")]
pub struct CutShort;

/// A payload that may still be arriving. Cancelling a wait for more bytes loses none.
#[derive(Debug)]
pub struct Arriving(State);

#[derive(Debug)]
enum State {
    Complete(Bytes),
    Partial { received: BytesMut, rest: mpsc::UnboundedReceiver<BytesMut>, total_bytes: usize },
}

impl From<Bytes> for Arriving {
    fn from(whole: Bytes) -> Arriving {
        Arriving(State::Complete(whole))
    }
}

impl Arriving {
    /// Creates a payload of this length, and the sender that takes its pieces in order.
    pub(crate) fn expect(total_bytes: usize) -> (mpsc::UnboundedSender<BytesMut>, Arriving) {
        let (sender, rest) = mpsc::unbounded_channel();
        (sender, Arriving(State::Partial { received: BytesMut::new(), rest, total_bytes }))
    }

    /// The length of the complete payload.
    pub fn total_bytes(&self) -> usize {
        match &self.0 {
            State::Complete(whole) => whole.len(),
            State::Partial { total_bytes, .. } => *total_bytes,
        }
    }

    /// Waits until `bytes` bytes, or the whole payload, have arrived. Returns the number of bytes that have arrived.
    ///
    /// # Errors
    /// [`CutShort`].
    pub async fn wait_for(&mut self, bytes: usize) -> Result<usize, CutShort> {
        let State::Partial { received, rest, total_bytes } = &mut self.0 else {
            return Ok(self.total_bytes());
        };
        while received.len() < bytes.min(*total_bytes) {
            received.unsplit(rest.recv().await.ok_or(CutShort)?);
        }
        while let Ok(more) = rest.try_recv() {
            received.unsplit(more);
        }
        let arrived = received.len();
        if arrived == *total_bytes {
            self.0 = State::Complete(Bytes::from_owner(Buffer::from(std::mem::take(received))));
        }
        Ok(arrived)
    }

    /// Waits for a range of the payload and returns it. The range is clamped to the payload's length.
    ///
    /// # Errors
    /// [`CutShort`].
    pub async fn part(&mut self, range: Range<usize>) -> Result<Bytes, CutShort> {
        let end = self.wait_for(range.end).await?.min(range.end);
        let range = range.start.min(end)..end;
        Ok(match &self.0 {
            State::Complete(whole) => whole.slice(range),
            State::Partial { received, .. } => Bytes::copy_from_slice(&received[range]),
        })
    }

    /// Waits for the complete payload.
    ///
    /// # Errors
    /// [`CutShort`].
    pub async fn whole(mut self) -> Result<Bytes, CutShort> {
        self.part(0..self.total_bytes()).await
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn truncated_payload_is_never_complete() {
        let (sender, mut arriving) = Arriving::expect(6);
        sender.send("abcde".into()).unwrap();
        drop(sender);
        assert_eq!(arriving.part(1..3).await.unwrap(), "bc");
        assert_eq!(arriving.part(3..9).await, Err(CutShort));
        assert_eq!(arriving.whole().await, Err(CutShort));
    }

    #[tokio::test]
    async fn complete_payload_is_not_copied() {
        let (sender, mut arriving) = Arriving::expect(6);
        let mut memory = BytesMut::from("abcdef");
        let address = memory.as_ptr();
        sender.send(memory.split_to(2)).unwrap();
        sender.send(memory.split_to(2)).unwrap();
        assert_eq!(arriving.wait_for(1).await, Ok(4));
        sender.send(memory).unwrap();
        assert_eq!(arriving.part(4..9).await.unwrap(), "ef");
        let whole = arriving.whole().await.unwrap();
        assert_eq!((&whole[..], whole.as_ptr()), (&b"abcdef"[..], address));
    }
}
