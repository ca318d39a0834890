//! Virtual inode numbers, which name the inodes of snapshots. It does no I/O.
//!
//! An inode has one number in all snapshots, and the kernel and the client need one for each version. The table has an
//! entry for each *range* of 2^32 inode numbers in a snapshot, and none for an inode. It therefore stays small, and need
//! not follow what the kernel forgets.
//!
//! ```text
//!                       63 62 61 60                32 31                0
//! inode of a snapshot    0  1  0 |   range number    | low bits of inode |
//! snapshot directory     0  1  1 raw |        the volume's root          |
//! ```
//!
//! 1. Two inodes have the same number only if they are the same inode in the same view (`numbers_are_reversible`).
//! 2. The numbers of a deleted snapshot name nothing, until 2^29 further ranges have been numbered
//!    (`numbers_of_a_deleted_snapshot_are_not_reused`).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};

use serde::{Deserialize, Serialize};
use wire::id::{Ino, SnapshotId};
use wire::meta::volume::SnapshotRef;

const VIRTUAL: u64 = 1 << 62;
const DIRECTORY: u64 = 1 << 61;
const RAW: u64 = 1 << 60;
/// The bits of an inode number that its virtual number keeps.
const LOW_BITS: u32 = 32;
/// The count of range numbers.
const RANGES: u32 = 1 << 29;

/// Whether a number names an inode of a snapshot, or a [`SnapshotDir`]. The namespace allocates no such number.
pub(crate) fn is_virtual(ino: Ino) -> bool {
    ino.0 / VIRTUAL == 1
}

/// A directory that lists the snapshots of a volume: `.snapshots`, or `.snapshots/.raw`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SnapshotDir {
    pub(crate) volume: Ino,
    pub(crate) is_raw: bool,
}

impl SnapshotDir {
    pub(crate) fn of(ino: Ino) -> Option<Self> {
        let dir = Self { volume: Ino(ino.0 % RAW), is_raw: ino.0 & RAW != 0 };
        (is_virtual(ino) && ino.0 & DIRECTORY != 0).then_some(dir)
    }

    pub(crate) fn ino(self) -> Ino {
        Ino(VIRTUAL | DIRECTORY | if self.is_raw { RAW } else { 0 } | self.volume.0)
    }

    /// One of its snapshots.
    pub(crate) fn view(self, id: SnapshotId) -> View {
        View { snapshot: SnapshotRef { volume: self.volume, id }, is_raw: self.is_raw }
    }
}

/// A snapshot as one of the two snapshot directories shows it. A mount shows other attributes in the raw view, so the
/// views have separate numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct View {
    pub(crate) snapshot: SnapshotRef,
    pub(crate) is_raw: bool,
}

impl View {
    pub(super) fn dir(self) -> SnapshotDir {
        SnapshotDir { volume: self.snapshot.volume, is_raw: self.is_raw }
    }
}

/// What a virtual number stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Origin {
    pub(crate) view: View,
    /// The inode's number in the namespace.
    pub(crate) ino: Ino,
}

/// The inodes of a view whose numbers have these high bits.
type Range = (View, u64);

/// The table of ranges.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Numbers {
    by_range: BTreeMap<Range, u32>,
    by_number: HashMap<u32, Range>,
    /// The last range number. The first is random, so that a number from an earlier mount is unlikely to name anything.
    last: u32,
}

impl Default for Numbers {
    fn default() -> Self {
        let last = RandomState::new().hash_one(()) as u32 % RANGES;
        Self { by_range: BTreeMap::new(), by_number: HashMap::new(), last }
    }
}

impl Numbers {
    /// The virtual number of an inode.
    pub(super) fn number(&mut self, Origin { view, ino }: Origin) -> Ino {
        let range = (view, ino.0 >> LOW_BITS);
        let number = *self.by_range.entry(range).or_insert_with(|| {
            loop {
                self.last = (self.last + 1) % RANGES;
                if *self.by_number.entry(self.last).or_insert(range) == range {
                    return self.last;
                }
            }
        });
        Ino(VIRTUAL | (u64::from(number) << LOW_BITS) | (ino.0 % (1 << LOW_BITS)))
    }

    /// `None` for any other number than that of an inode of a known snapshot.
    pub(super) fn origin(&self, ino: Ino) -> Option<Origin> {
        let number = u32::try_from(ino.0.checked_sub(VIRTUAL)? >> LOW_BITS).ok()?;
        let (view, high) = *self.by_number.get(&number)?;
        Some(Origin { view, ino: Ino((high << LOW_BITS) | (ino.0 % (1 << LOW_BITS))) })
    }

    fn ranges_of(&self, volume: Ino) -> impl Iterator<Item = Range> {
        let first = (SnapshotDir { volume, is_raw: false }.view(SnapshotId(0)), 0);
        let ranges = self.by_range.range(first..).map(|(range, _)| *range);
        ranges.take_while(move |(view, _)| view.snapshot.volume == volume)
    }

    /// The snapshots of a volume that have numbers.
    pub(super) fn snapshots_of(&self, volume: Ino) -> BTreeSet<SnapshotId> {
        self.ranges_of(volume).map(|(view, _)| view.snapshot.id).collect()
    }

    /// Drops the numbers of deleted snapshots.
    pub(super) fn forget(&mut self, volume: Ino, deleted: &BTreeSet<SnapshotId>) {
        let ranges: Vec<Range> =
            self.ranges_of(volume).filter(|(view, _)| deleted.contains(&view.snapshot.id)).collect();
        for number in ranges.iter().filter_map(|range| self.by_range.remove(range)) {
            self.by_number.remove(&number);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(volume: u64, snapshot: u64, is_raw: bool, ino: u64) -> Origin {
        Origin { view: SnapshotDir { volume: Ino(volume), is_raw }.view(SnapshotId(snapshot)), ino: Ino(ino) }
    }

    /// Rule 1, also when the range numbers wrap around to one that is in use.
    #[test]
    fn numbers_are_reversible() {
        let mut numbers = Numbers { last: RANGES - 1, ..Numbers::default() };
        let mut given = Vec::new();
        for ino in [2, 3, (1 << 32) + 2, (1 << 60) - 1] {
            for (snapshot, is_raw) in [(10, false), (10, true), (11, false)] {
                let origin = origin(2, snapshot, is_raw, ino);
                given.push((origin, numbers.number(origin)));
            }
            numbers.last = RANGES - 2;
        }
        for (origin, number) in given {
            assert!(is_virtual(number) && SnapshotDir::of(number).is_none(), "{number}");
            assert_eq!((numbers.origin(number), numbers.number(origin)), (Some(origin), number));
            assert!(!is_virtual(origin.ino) && numbers.origin(origin.ino).is_none());
        }
        assert_eq!(numbers.by_number.len(), 9);
        for is_raw in [false, true] {
            let dir = SnapshotDir { volume: Ino((1 << 59) + 2), is_raw };
            assert_eq!((SnapshotDir::of(dir.ino()), numbers.origin(dir.ino())), (Some(dir), None));
        }
    }

    /// Rule 2.
    #[test]
    fn numbers_of_a_deleted_snapshot_are_not_reused() {
        let mut numbers = Numbers::default();
        let origins = [
            origin(2, 10, false, 5),
            origin(2, 10, true, 5),
            origin(2, 11, false, 5),
            origin(3, 12, false, 5),
        ];
        let given = origins.map(|origin| numbers.number(origin));
        assert_eq!(numbers.snapshots_of(Ino(2)), BTreeSet::from([SnapshotId(10), SnapshotId(11)]));
        numbers.forget(Ino(2), &BTreeSet::from([SnapshotId(10)]));
        numbers.number(origin(2, 13, false, 5));
        assert_eq!(given.map(|ino| numbers.origin(ino)), [None, None, Some(origins[2]), Some(origins[3])]);
    }
}
