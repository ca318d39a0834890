//! Bytes that came to a member ahead of the change they belong to (see [`crate::ops::feed`]). In memory, and of no chunk yet.
//!
//! 1. A payload is handed out whole or not at all, in whatever order and however often its segments came
//!    (`only_what_is_whole_is_handed_out`).
//! 2. Any of it may be forgotten at any time: the head sends it again. So what no change comes for takes little room, and not for long
//!    (`what_nobody_comes_for_is_forgotten`).

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use wire::brick::Feed;

/// Most that is kept, in bytes; beyond it the oldest goes.
const KEPT_BYTES: usize = 128 << 20;
/// Longest time that something is kept: by then its client has tried again.
const KEPT_FOR: Duration = Duration::from_secs(10);
/// What a segment counts for at least, in bytes, so that their number is bounded, too.
const LEAST_BYTES: usize = 16 << 10;

#[derive(Debug)]
struct Kept {
    since: Instant,
    /// By offset.
    segments: BTreeMap<u32, Bytes>,
    counted_bytes: usize,
}

/// See the module's head.
#[derive(Debug, Default)]
pub struct Feeds {
    kept: BTreeMap<Feed, Kept>,
    counted_bytes: usize,
}

impl Feeds {
    /// Keeps a segment.
    pub fn put(&mut self, feed: Feed, offset: u32, segment: Bytes, now: Instant) {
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

    /// The segments of a payload in order, if all are here. It is forgotten in any case.
    pub fn take(&mut self, feed: Feed) -> Option<Vec<Bytes>> {
        let kept = self.kept.remove(&feed)?;
        self.counted_bytes -= kept.counted_bytes;
        let follow =
            |at, (offset, segment): (&u32, &Bytes)| (at == *offset as usize).then(|| at + segment.len());
        let end = kept.segments.iter().try_fold(0, follow)?;
        (end == feed.len as usize).then(|| kept.segments.into_values().collect())
    }

    /// Forgets what is old.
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

    fn feed(number: u64, len: u32) -> Feed {
        Feed { head: (BrickId(0), BootId(1)), number, len }
    }

    proptest! {
        #[test]
        fn only_what_is_whole_is_handed_out(came in prop::collection::vec((0..2usize, 0..3usize), 0..16)) {
            let payloads: [&[u8]; 2] = [b"abcdefgh", b"ABCDEFGH"];
            let mut feeds = Feeds::default();
            for &(of, nth) in &came {
                let segment = Bytes::from_static(&payloads[of][3 * nth..(3 * nth + 3).min(8)]);
                feeds.put(feed(of as u64, 8), 3 * nth as u32, segment, Instant::now());
            }
            for (of, payload) in payloads.into_iter().enumerate() {
                let is_whole = (0..3).all(|nth| came.contains(&(of, nth)));
                let taken = feeds.take(feed(of as u64, 8)).map(|segments| segments.concat());
                prop_assert_eq!(taken.as_deref(), is_whole.then_some(payload));
            }
            prop_assert_eq!(feeds.counted_bytes, 0);
        }
    }

    #[test]
    fn what_nobody_comes_for_is_forgotten() {
        let (mut feeds, start) = (Feeds::default(), Instant::now());
        let (payload, fit) = (Bytes::from(vec![1; 1 << 20]), KEPT_BYTES as u64 >> 20);
        for number in 0..=fit {
            feeds.put(feed(number, 1 << 20), 0, payload.clone(), start + Duration::from_millis(number));
        }
        assert_eq!([0, 1].map(|number| feeds.take(feed(number, 1 << 20)).is_some()), [false, true]);
        feeds.expire(start + KEPT_FOR + Duration::from_millis(fit - 1));
        assert_eq!((feeds.kept.len(), feeds.counted_bytes), (1, 1 << 20));
    }
}
