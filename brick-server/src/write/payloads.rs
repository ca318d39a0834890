//! The [pipelined payloads](super::pipeline) that have reached a replica ahead of their writes. They are only in
//! memory.
//!
//! 1. A payload is returned whole or not at all, whatever the order of its segments
//!    (`only_what_is_whole_is_handed_out`).
//! 2. A replica may discard any payload, because the head then sends it directly. The table is bounded in size and age
//!    (`what_nobody_comes_for_is_forgotten`).

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use wire::brick::PipelinedPayload;

/// The size limit, in bytes. The oldest payload is evicted beyond it.
const KEPT_BYTES: usize = 128 << 20;
/// The age limit. The client has retried by then.
const KEPT_FOR: Duration = Duration::from_secs(10);
/// A smaller segment counts as this many bytes, which bounds the number of segments.
const LEAST_BYTES: usize = 16 << 10;

#[derive(Debug)]
struct Kept {
    since: Instant,
    /// By offset.
    segments: BTreeMap<u32, Bytes>,
    counted_bytes: usize,
}

/// The segments of each payload.
#[derive(Debug, Default)]
pub struct Payloads {
    kept: BTreeMap<PipelinedPayload, Kept>,
    counted_bytes: usize,
}

impl Payloads {
    /// Keeps a segment.
    pub fn put(&mut self, feed: PipelinedPayload, offset: u32, segment: Bytes, now: Instant) {
        let bytes = segment.len().max(LEAST_BYTES);
        let kept =
            self.kept.entry(feed).or_insert(Kept { since: now, segments: BTreeMap::new(), counted_bytes: 0 });
        kept.segments.insert(offset, segment);
        kept.counted_bytes += bytes;
        self.counted_bytes += bytes;
        while self.counted_bytes > KEPT_BYTES
            && let Some((oldest, _)) = self.kept.iter().min_by_key(|(_, kept)| kept.since)
        {
            self.take(*oldest);
        }
    }

    /// Removes a payload. Returns its segments in order if it is complete.
    pub fn take(&mut self, feed: PipelinedPayload) -> Option<Vec<Bytes>> {
        let kept = self.kept.remove(&feed)?;
        self.counted_bytes -= kept.counted_bytes;
        let follow =
            |at, (offset, segment): (&u32, &Bytes)| (at == *offset as usize).then(|| at + segment.len());
        let end = kept.segments.iter().try_fold(0, follow)?;
        (end == feed.len as usize).then(|| kept.segments.into_values().collect())
    }

    /// Discards old payloads.
    pub fn expire(&mut self, now: Instant) {
        self.kept.retain(|_, kept| now < kept.since + KEPT_FOR);
        self.counted_bytes = self.kept.values().map(|kept| kept.counted_bytes).sum();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use wire::id::{BootId, BrickId};

    use super::*;

    fn feed(number: u64, len: u32) -> PipelinedPayload {
        PipelinedPayload { head: (BrickId(0), BootId(1)), number, len }
    }

    proptest! {
        #[test]
        fn only_what_is_whole_is_handed_out(came in prop::collection::vec((0..2usize, 0..3usize), 0..16)) {
            let payloads: [&[u8]; 2] = [b"abcdefgh", b"ABCDEFGH"];
            let mut table = Payloads::default();
            for &(of, nth) in &came {
                let segment = Bytes::from_static(&payloads[of][3 * nth..(3 * nth + 3).min(8)]);
                table.put(feed(of as u64, 8), 3 * nth as u32, segment, Instant::now());
            }
            for (of, payload) in payloads.into_iter().enumerate() {
                let is_whole = (0..3).all(|nth| came.contains(&(of, nth)));
                let taken = table.take(feed(of as u64, 8)).map(|segments| segments.concat());
                prop_assert_eq!(taken.as_deref(), is_whole.then_some(payload));
            }
            prop_assert_eq!(table.counted_bytes, 0);
        }
    }

    #[test]
    fn what_nobody_comes_for_is_forgotten() {
        let (mut table, start) = (Payloads::default(), Instant::now());
        let (payload, fit) = (Bytes::from(vec![1; 1 << 20]), KEPT_BYTES as u64 >> 20);
        for number in 0..=fit {
            table.put(feed(number, 1 << 20), 0, payload.clone(), start + Duration::from_millis(number));
        }
        assert_eq!([0, 1].map(|number| table.take(feed(number, 1 << 20)).is_some()), [false, true]);
        table.expire(start + KEPT_FOR + Duration::from_millis(fit - 1));
        assert_eq!((table.kept.len(), table.counted_bytes), (1, 1 << 20));
    }
}
