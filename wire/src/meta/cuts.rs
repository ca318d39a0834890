//! What was cut out of a file: for who is about to send again what it wrote before (`docs/internals/durability.md`).
//!
//! 1. Of all that was cut out since any moment either every byte is told, and no other, or it is said that this is not known
//!    (`what_was_cut_since_is_told_or_said_to_be_forgotten`).
//! 2. A cut makes earlier ones within it superfluous. Of more than [`PastCuts::MOST`] others the oldest are forgotten
//!    (`the_oldest_cuts_are_forgotten`).

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::Timestamp;
use crate::id::SessionId;

/// A truncation, or a long hole.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastCut {
    /// It came after all that was reported while the file had an earlier `ctime`.
    pub at: Timestamp,
    /// Of a truncation: up to `u64::MAX`.
    pub bytes: Range<u64>,
    /// Who made it.
    pub by: SessionId,
}

impl PastCut {
    /// Whether the file kept its size.
    pub fn is_hole(&self) -> bool {
        self.bytes.end < u64::MAX
    }
}

/// The cuts of a file.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PastCuts {
    /// In the order in which they were noted.
    cuts: Vec<PastCut>,
    /// Of those that are not among them the latest, and the latest of another session.
    forgotten: Vec<(Timestamp, SessionId)>,
}

impl PastCuts {
    /// So many are kept: some 1,500 bytes.
    pub const MOST: usize = 64;

    /// Adds one.
    pub fn note(&mut self, cut: PastCut) {
        let is_within = |bytes: &Range<u64>| cut.bytes.start <= bytes.start && bytes.end <= cut.bytes.end;
        self.cuts.retain(|before| before.at > cut.at || !is_within(&before.bytes));
        if self.cuts.len() >= Self::MOST {
            let oldest = self.cuts.remove(0);
            self.forgotten.push((oldest.at, oldest.by));
            self.forgotten.sort_unstable_by(|one, other| other.cmp(one));
            self.forgotten.dedup_by_key(|(_, by)| *by);
            self.forgotten.truncate(2);
        }
        self.cuts.push(cut);
    }

    /// Those that came after what was reported with this `ctime`, as far as they [are known](Self::are_known_since).
    pub fn since(&self, ctime: Timestamp) -> impl Iterator<Item = &PastCut> {
        self.cuts.iter().filter(move |cut| cut.at > ctime)
    }

    /// Whether there were no others, but those that who asks has made.
    pub fn are_known_since(&self, ctime: Timestamp, asker: SessionId) -> bool {
        self.forgotten.iter().all(|(at, by)| *at <= ctime || *by == asker)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    const ME: SessionId = SessionId(0);

    fn at(secs: u64) -> Timestamp {
        Timestamp { secs: secs as i64, nanos: 0 }
    }

    fn noted(all: impl IntoIterator<Item = PastCut>) -> PastCuts {
        let mut cuts = PastCuts::default();
        all.into_iter().for_each(|cut| cuts.note(cut));
        cuts
    }

    /// Of a file of 200 bytes.
    fn bytes_of<'a>(cuts: impl Iterator<Item = &'a PastCut>) -> BTreeSet<u64> {
        cuts.flat_map(|cut| cut.bytes.start..cut.bytes.end.min(200)).collect()
    }

    proptest! {
        /// Holes are noted when they are made, with the time at which they were begun: so not in order.
        #[test]
        fn what_was_cut_since_is_told_or_said_to_be_forgotten(
            steps in prop::collection::vec((0u64..200, prop::option::weighted(0.98, (1u64..5, 0u64..5)), 0u64..3), 0..150),
        ) {
            let cut = |(now, (from, hole, by))| match hole {
                Some((len, took)) => PastCut { at: at(now - took), bytes: from..from + len, by: SessionId(by) },
                None => PastCut { at: at(now), bytes: from..u64::MAX, by: SessionId(by) },
            };
            let all: Vec<PastCut> = (5..).zip(steps).map(cut).collect();
            let cuts = noted(all.clone());
            for since in (0..160).map(at) {
                let later = || all.iter().filter(|cut| cut.at > since);
                let gone = bytes_of(later());
                prop_assert!(bytes_of(cuts.since(since)).is_subset(&gone));
                let known = bytes_of(cuts.since(since).chain(later().filter(|cut| cut.by == ME)));
                prop_assert!(known == gone || !cuts.are_known_since(since, ME));
            }
        }
    }

    #[test]
    fn the_oldest_cuts_are_forgotten() {
        let by = SessionId(1);
        let cuts_to = |size: fn(u64) -> u64| {
            noted((1..=PastCuts::MOST as u64 + 1).map(|n| PastCut {
                at: at(n),
                bytes: size(n)..u64::MAX,
                by,
            }))
        };
        let (growing, emptied) = (cuts_to(|n| n), cuts_to(|_| 0));
        assert_eq!([0, 1].map(|since| growing.are_known_since(at(since), ME)), [false, true]);
        assert!(growing.are_known_since(at(0), by));
        assert!(emptied.are_known_since(at(0), ME) && emptied.since(at(0)).count() == 1);
    }

    /// The namespace has them on its disk.
    #[test]
    fn their_bytes_stay() {
        let cut = PastCut { at: at(2), bytes: 5..300, by: SessionId(7) };
        let cuts = PastCuts { cuts: vec![cut], forgotten: vec![(at(1), SessionId(9))] };
        assert_eq!(postcard::to_allocvec(&cuts), Ok(vec![1, 4, 0, 5, 0xac, 2, 7, 1, 2, 0, 9]));
    }
}
