//! How short a file has been: for who is about to send again what it wrote before (`docs/design/2026-12-29-past-cuts.md`).
//!
//! 1. Of all cuts since any moment the shortest is told (`the_shortest_cut_since_is_told`).
//! 2. A cut makes earlier ones that left no less superfluous. Of more than [`PastCuts::MOST`] others the oldest are forgotten: less may be said
//!    to be gone than is, never more (`the_oldest_cuts_are_forgotten`).

use serde::{Deserialize, Serialize};

use super::Timestamp;

/// The cuts of a file, each with the `ctime` that it made and the bytes that it left: in order, and each leaves more than the one before.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PastCuts(Vec<(Timestamp, u64)>);

impl PastCuts {
    /// So many are kept: about a KiB.
    pub const MOST: usize = 64;

    /// The file is cut to `size` bytes, which gives it this `ctime`.
    pub fn note(&mut self, ctime: Timestamp, size: u64) {
        self.0.retain(|(_, left)| *left < size);
        if self.0.len() >= Self::MOST {
            self.0.remove(0);
        }
        self.0.push((ctime, size));
    }

    /// The least size, in bytes, that it was cut to after it had this `ctime`.
    pub fn least_since(&self, ctime: Timestamp) -> Option<u64> {
        self.0.iter().find(|(at, _)| *at > ctime).map(|(_, size)| *size)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(secs: usize) -> Timestamp {
        Timestamp { secs: secs as i64, nanos: 0 }
    }

    /// One a second, from 1 on.
    fn cuts_to(sizes: impl IntoIterator<Item = u64>) -> PastCuts {
        let mut cuts = PastCuts::default();
        (1..).zip(sizes).for_each(|(secs, size)| cuts.note(at(secs), size));
        cuts
    }

    proptest! {
        #[test]
        fn the_shortest_cut_since_is_told(sizes in prop::collection::vec(0..PastCuts::MOST as u64, 0..200)) {
            let cuts = cuts_to(sizes.clone());
            for since in 0..=sizes.len() {
                prop_assert_eq!(cuts.least_since(at(since)), sizes[since..].iter().copied().min());
            }
        }
    }

    #[test]
    fn the_oldest_cuts_are_forgotten() {
        let cuts = cuts_to(0..=PastCuts::MOST as u64);
        assert_eq!([0, 1, 2].map(|since| cuts.least_since(at(since))), [Some(1), Some(1), Some(2)]);
    }

    /// The namespace has them on its disk.
    #[test]
    fn their_bytes_stay() {
        assert_eq!(postcard::to_allocvec(&cuts_to([0, 300])), Ok(vec![2, 2, 0, 0, 4, 0, 0xac, 2]));
    }
}
