//! A payload that a service may look at while it still comes in, to pass it on (*cut-through*).
//!
//! 1. What was cut short is never handed out as whole (`what_is_cut_short_is_never_whole`).
//! 2. Whoever only waits for the whole gets the memory that it was read into (`the_whole_is_not_copied`).
//! 3. The connection never waits for the service: the memory is set aside before the first byte is read.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use tokio::sync::mpsc;

use crate::buffer::Buffer;

/// Payloads from this size on are handed to their service as they come, in bytes. Over TLS, which carries the data between machines.
pub const CUT_THROUGH_BYTES: usize = 64 << 10;

/// The connection ended before the payload did.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the request was cut short")]
pub struct CutShort;

/// See the module's head. Waiting for it may be given up and taken up again: nothing is lost by that.
#[derive(Debug)]
pub struct Arriving(State);

#[derive(Debug)]
enum State {
    Whole(Bytes),
    Coming { here: BytesMut, rest: mpsc::UnboundedReceiver<BytesMut>, total_bytes: usize },
}

impl From<Bytes> for Arriving {
    fn from(whole: Bytes) -> Arriving {
        Arriving(State::Whole(whole))
    }
}

impl Arriving {
    /// One of this length, and where its bytes are to be put, in order.
    pub(crate) fn expect(total_bytes: usize) -> (mpsc::UnboundedSender<BytesMut>, Arriving) {
        let (inlet, rest) = mpsc::unbounded_channel();
        (inlet, Arriving(State::Coming { here: BytesMut::new(), rest, total_bytes }))
    }

    /// Its length when all is here.
    pub fn total_bytes(&self) -> usize {
        match &self.0 {
            State::Whole(whole) => whole.len(),
            State::Coming { total_bytes, .. } => *total_bytes,
        }
    }

    /// Waits until so many bytes are here, or all. Returns how many are.
    ///
    /// # Errors
    /// [`CutShort`].
    pub async fn wait_for(&mut self, bytes: usize) -> Result<usize, CutShort> {
        let State::Coming { here, rest, total_bytes } = &mut self.0 else { return Ok(self.total_bytes()) };
        while here.len() < bytes.min(*total_bytes) {
            here.unsplit(rest.recv().await.ok_or(CutShort)?);
        }
        while let Ok(more) = rest.try_recv() {
            here.unsplit(more);
        }
        let arrived = here.len();
        if arrived == *total_bytes {
            self.0 = State::Whole(Bytes::from_owner(Buffer::from(std::mem::take(here))));
        }
        Ok(arrived)
    }

    /// These bytes, or those of them that lie before its end, as soon as they are here.
    ///
    /// # Errors
    /// [`CutShort`].
    pub async fn part(&mut self, range: Range<usize>) -> Result<Bytes, CutShort> {
        let end = self.wait_for(range.end).await?.min(range.end);
        let range = range.start.min(end)..end;
        Ok(match &self.0 {
            State::Whole(whole) => whole.slice(range),
            State::Coming { here, .. } => Bytes::copy_from_slice(&here[range]),
        })
    }

    /// All of it.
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
    async fn what_is_cut_short_is_never_whole() {
        let (inlet, mut arriving) = Arriving::expect(6);
        inlet.send("abcde".into()).unwrap();
        drop(inlet);
        assert_eq!(arriving.part(1..3).await.unwrap(), "bc");
        assert_eq!(arriving.part(3..9).await, Err(CutShort));
        assert_eq!(arriving.whole().await, Err(CutShort));
    }

    #[tokio::test]
    async fn the_whole_is_not_copied() {
        let (inlet, mut arriving) = Arriving::expect(6);
        let mut memory = BytesMut::from("abcdef");
        let address = memory.as_ptr();
        inlet.send(memory.split_to(2)).unwrap();
        inlet.send(memory.split_to(2)).unwrap();
        assert_eq!(arriving.wait_for(1).await, Ok(4));
        inlet.send(memory).unwrap();
        assert_eq!(arriving.part(4..9).await.unwrap(), "ef");
        let whole = arriving.whole().await.unwrap();
        assert_eq!((&whole[..], whole.as_ptr()), (&b"abcdef"[..], address));
    }
}
