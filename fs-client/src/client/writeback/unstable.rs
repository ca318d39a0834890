//! Unstable data: writes that the client keeps so that it can replay them.
//!
//! 1. Extents never overlap. A newer extent cuts older ones, so a replay never brings back overwritten bytes
//!    (`newer_extents_cut_older_ones`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use wire::durability::Holders;

/// What an extent costs in memory beside its data, in bytes.
const RECORD_BYTES: u64 = 256;

/// What a write puts into a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Content {
    Data(Bytes),
    /// A hole of so many bytes.
    Zeros(u64),
}

impl Content {
    pub(crate) fn len(&self) -> u64 {
        match self {
            Content::Data(bytes) => bytes.len() as u64,
            Content::Zeros(len) => *len,
        }
    }

    /// The bytes that it takes in memory.
    pub(super) fn data_bytes(&self) -> u64 {
        if matches!(self, Content::Data(_)) { self.len() } else { 0 }
    }

    fn part(&self, from: u64, to: u64) -> Content {
        match self {
            Content::Data(bytes) => Content::Data(bytes.slice(from as usize..to as usize)),
            Content::Zeros(_) => Content::Zeros(to - from),
        }
    }

    /// Its offset and bytes within a range, if it begins at `at`.
    pub(super) fn within(&self, at: u64, range: &Range<u64>) -> (u64, Bytes) {
        let (from, to) = (at.max(range.start), (at + self.len()).min(range.end));
        match self.part(from - at, to - at) {
            Content::Data(bytes) => (from, bytes),
            Content::Zeros(len) => (from, vec![0; len as usize].into()),
        }
    }
}

/// How far an extent has come.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Stage {
    /// It has to be sent. A replay was acknowledged before, and its space was counted then.
    Unsent { is_replay: bool },
    /// These replicas have it in memory. Acknowledgements are numbered.
    Acknowledged { holders: Holders, ack: u64 },
    /// It is committed, but lies past the stored size. The namespace trims the file there if the session ends.
    Durable,
}

#[derive(Debug, Clone)]
pub(super) struct Extent {
    pub(super) content: Content,
    /// The number of the oldest write that it contains or has replaced.
    pub(super) write: u64,
    pub(super) stage: Stage,
}

/// The unstable data of one file.
#[derive(Debug, Default)]
pub(super) struct Unstable {
    extents: BTreeMap<u64, Extent>,
    unsent: BTreeSet<u64>,
    cost: u64,
}

/// The entries of a map of disjoint extents that overlap a range.
pub(super) fn overlapping<'a, T>(
    map: &'a BTreeMap<u64, T>,
    range: &Range<u64>,
    len: impl Fn(&T) -> u64,
) -> impl Iterator<Item = (u64, &'a T)> {
    let start = range.start;
    let before = map.range(..start).next_back().filter(|(at, entry)| *at + len(entry) > start);
    before.into_iter().chain(map.range(range.clone())).map(|(at, entry)| (*at, entry))
}

impl Unstable {
    /// The memory that the extents take, in bytes.
    pub(super) fn cost(&self) -> u64 {
        self.cost
    }

    pub(super) fn is_empty(&self) -> bool {
        self.extents.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Extent> {
        self.extents.values()
    }

    pub(super) fn within(&self, range: &Range<u64>) -> impl Iterator<Item = (u64, &Extent)> {
        overlapping(&self.extents, range, |extent| extent.content.len())
    }

    pub(super) fn unsent(&self) -> impl Iterator<Item = (u64, &Extent)> {
        self.unsent.iter().filter_map(|at| Some((*at, self.extents.get(at)?)))
    }

    /// Adds an extent that is newer than all others. A sync of the writes that it replaces now waits for it.
    pub(super) fn insert(&mut self, offset: u64, mut extent: Extent) {
        let range = offset..offset + extent.content.len();
        extent.write = self.within(&range).map(|(_, older)| older.write).fold(extent.write, u64::min);
        self.cut(&range);
        self.put(offset, extent);
    }

    pub(super) fn remove(&mut self, offset: u64) -> Option<Extent> {
        let extent = self.extents.remove(&offset)?;
        self.unsent.remove(&offset);
        self.cost -= extent.content.data_bytes() + RECORD_BYTES;
        Some(extent)
    }

    /// Drops the data in a range.
    pub(super) fn cut(&mut self, range: &Range<u64>) {
        for at in self.within(range).map(|(at, _)| at).collect::<Vec<_>>() {
            let Some(extent) = self.remove(at) else { continue };
            let len = extent.content.len();
            if at < range.start {
                self.put(at, Extent { content: extent.content.part(0, range.start - at), ..extent.clone() });
            }
            if at + len > range.end {
                self.put(range.end, Extent { content: extent.content.part(range.end - at, len), ..extent });
            }
        }
    }

    /// Gives each extent its next stage, or drops it. `next` also gets the extent's end.
    pub(super) fn advance(&mut self, mut next: impl FnMut(Stage, u64) -> Option<Stage>) {
        for (at, extent) in std::mem::take(self).extents {
            if let Some(stage) = next(extent.stage, at + extent.content.len()) {
                self.put(at, Extent { stage, ..extent });
            }
        }
    }

    fn put(&mut self, offset: u64, extent: Extent) {
        self.cost += extent.content.data_bytes() + RECORD_BYTES;
        if matches!(extent.stage, Stage::Unsent { .. }) {
            self.unsent.insert(offset);
        }
        self.extents.insert(offset, extent);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn newer_extents_cut_older_ones(
            steps in proptest::collection::vec((0u64..500, 1u64..200, 0u8..3, 1u8..=255), 1..60),
        ) {
            let (mut unstable, mut model) = (Unstable::default(), vec![None; 700]);
            for (write, (offset, len, what, fill)) in (0..).zip(steps) {
                let (content, cell) = match what {
                    0 => (Some(Content::Data(vec![fill; len as usize].into())), Some(fill)),
                    1 => (Some(Content::Zeros(len)), Some(0)),
                    _ => (None, None),
                };
                match content {
                    Some(content) => unstable.insert(offset, Extent { content, write, stage: Stage::Unsent { is_replay: false } }),
                    None => unstable.cut(&(offset..offset + len)),
                }
                model[offset as usize..(offset + len) as usize].fill(cell);
            }
            let mut seen = vec![None; 700];
            for (at, extent) in unstable.unsent() {
                for (cell, byte) in seen[at as usize..].iter_mut().zip(extent.content.within(at, &(0..700)).1) {
                    prop_assert!(cell.replace(byte).is_none(), "two extents overlap");
                }
            }
            prop_assert!(seen == model);
            unstable.advance(|_, _| None);
            prop_assert!(unstable.cost() == 0 && unstable.unsent().next().is_none());
        }
    }
}
