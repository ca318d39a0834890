//! Virtual inode numbers, which name the inodes of snapshots. It does no I/O.
//!
//! An inode has one number in all snapshots, and the kernel and the client need one for each version. The table has an
//! entry for each *range* of 2^32 inode numbers in a [`View`], and none for an inode. It therefore stays small, and need
//! not follow what the kernel forgets.
//!
//! ```text
//!                       63 62 61 60                32 31                0
//! inode of a snapshot    0  1  0 |   range number    | low bits of inode |
//! snapshot directory     0  1  1 | 3 flags |     its live directory     |
//! ```
//!
//! 1. Two inodes have the same number only if they are the same inode in the same view (`numbers_are_reversible`).
//! 2. The numbers of a deleted snapshot name nothing, until 2^29 further ranges have been numbered
//!    (`numbers_of_a_deleted_snapshot_are_not_reused`).
//! 3. A view through a volume's root keeps its numbers while its snapshot exists. Of all other ranges, the table keeps
//!    those that were used last (`table_keeps_the_ranges_in_use`).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};

use serde::{Deserialize, Serialize};
use wire::id::{Ino, SnapshotId};
use wire::meta::volume::SnapshotRef;
use wire::version::Since;

const VIRTUAL: u64 = 1 << 62;
const DIRECTORY: u64 = 1 << 61;
const RAW: u64 = 1 << 60;
const TIMES: u64 = 1 << 59;
const LONG_NAME: u64 = 1 << 58;
/// The bits of an inode number that its virtual number keeps.
const LOW_BITS: u32 = 32;
/// The count of range numbers.
const RANGES: u32 = 1 << 29;
/// The most ranges of views through other directories than a volume's root.
const MAX_NESTED_RANGES: usize = 1 << 16;

/// Whether a number names an inode of a snapshot, or a [`SnapshotDir`]. The namespace allocates no such number.
pub(crate) fn is_virtual(ino: Ino) -> bool {
    ino.0 / VIRTUAL == 1
}

/// How a [`SnapshotDir`] shows the snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Style {
    /// `.snapshots` itself.
    Names,
    /// `.snapshots/.raw`, in which a mount shows the true attributes.
    Raw,
    /// `.snapshots/.times`, which names each snapshot by its time.
    Times,
}

/// A directory that lists a live directory as each snapshot has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct SnapshotDir {
    /// The live directory.
    pub(crate) live: Ino,
    pub(crate) style: Style,
    /// Its path has the second name of `.snapshots`, which no stored entry can hide.
    pub(crate) has_long_name: bool,
}

impl SnapshotDir {
    /// The `.snapshots` of a live directory.
    pub(crate) fn new(live: Ino) -> Self {
        Self { live, style: Style::Names, has_long_name: false }
    }

    pub(crate) fn of(ino: Ino) -> Option<Self> {
        let style = match ino.0 & (RAW | TIMES) {
            0 => Style::Names,
            TIMES => Style::Times,
            _ => Style::Raw,
        };
        let dir = Self { live: Ino(ino.0 % LONG_NAME), style, has_long_name: ino.0 & LONG_NAME != 0 };
        (is_virtual(ino) && ino.0 & DIRECTORY != 0).then_some(dir)
    }

    pub(crate) fn ino(self) -> Ino {
        let style = match self.style {
            Style::Names => 0,
            Style::Raw => RAW,
            Style::Times => TIMES,
        };
        let name = if self.has_long_name { LONG_NAME } else { 0 };
        Ino(VIRTUAL | DIRECTORY | style | name | self.live.0)
    }
}

/// A tree of a snapshot as one snapshot directory shows it. The kernel gives a directory only one parent, so each view
/// has numbers of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct View {
    pub(crate) snapshot: SnapshotRef,
    pub(crate) dir: SnapshotDir,
    /// The directory of the snapshot that the entry in `dir` names.
    pub(crate) top: Ino,
}

impl View {
    /// A whole snapshot, through the root of its volume.
    pub(crate) fn whole(snapshot: SnapshotRef, style: Style) -> Self {
        Self {
            snapshot,
            dir: SnapshotDir { style, ..SnapshotDir::new(snapshot.volume) },
            top: snapshot.volume,
        }
    }

    pub(crate) fn is_raw(self) -> bool {
        self.dir.style == Style::Raw
    }

    /// Whether its snapshot directory lies below the volume's root.
    pub(crate) fn is_nested(self) -> bool {
        self.dir.live != self.snapshot.volume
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
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Range {
    view: View,
    high: u64,
}

#[derive(Debug)]
struct Numbered {
    range: Range,
    /// The value of [`Numbers::uses`] at its last use.
    used_at: u64,
}

/// The table of ranges.
#[derive(Debug)]
pub(super) struct Numbers {
    by_range: BTreeMap<Range, u32>,
    by_number: HashMap<u32, Numbered>,
    /// The last range number. The first is random, so that a number from an earlier mount is unlikely to name anything.
    last: u32,
    /// The count of ranges whose view is nested.
    nested: usize,
    /// The count of translations.
    uses: u64,
}

impl Default for Numbers {
    fn default() -> Self {
        let last = RandomState::new().hash_one(()) as u32 % RANGES;
        Self { by_range: BTreeMap::new(), by_number: HashMap::new(), last, nested: 0, uses: 0 }
    }
}

/// A range of a whole snapshot in `.snapshots` or `.snapshots/.raw`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct WholeRange {
    snapshot: SnapshotRef,
    is_raw: bool,
    high: u64,
}

/// The table on its way to a successor process.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SavedNumbers {
    by_range: Vec<(WholeRange, u32)>,
    by_number: Vec<(u32, WholeRange)>,
    last: u32,
    others: Since<5, Vec<(Range, u32)>>,
}

fn whole_view(snapshot: SnapshotRef, is_raw: bool) -> View {
    View::whole(snapshot, if is_raw { Style::Raw } else { Style::Names })
}

impl Numbers {
    /// The virtual number of an inode.
    pub(super) fn number(&mut self, Origin { view, ino }: Origin) -> Ino {
        let range = Range { view, high: ino.0 >> LOW_BITS };
        let number = self.by_range.get(&range).copied().unwrap_or_else(|| self.add(range));
        self.use_range(number);
        Ino(VIRTUAL | (u64::from(number) << LOW_BITS) | (ino.0 % (1 << LOW_BITS)))
    }

    /// `None` for any other number than that of an inode of a known snapshot.
    pub(super) fn origin(&mut self, ino: Ino) -> Option<Origin> {
        let number = u32::try_from(ino.0.checked_sub(VIRTUAL)? >> LOW_BITS).ok()?;
        let Range { view, high } = self.use_range(number)?;
        Some(Origin { view, ino: Ino((high << LOW_BITS) | (ino.0 % (1 << LOW_BITS))) })
    }

    fn use_range(&mut self, number: u32) -> Option<Range> {
        let numbered = self.by_number.get_mut(&number)?;
        self.uses += 1;
        numbered.used_at = self.uses;
        Some(numbered.range)
    }

    fn add(&mut self, range: Range) -> u32 {
        if self.nested >= MAX_NESTED_RANGES {
            self.drop_least_used();
        }
        loop {
            self.last = (self.last + 1) % RANGES;
            if !self.by_number.contains_key(&self.last) {
                self.insert(range, self.last);
                return self.last;
            }
        }
    }

    fn insert(&mut self, range: Range, number: u32) {
        self.by_range.insert(range, number);
        self.by_number.insert(number, Numbered { range, used_at: self.uses });
        self.nested += usize::from(range.view.is_nested());
    }

    fn remove(&mut self, range: Range) {
        if let Some(number) = self.by_range.remove(&range) {
            self.by_number.remove(&number);
            self.nested -= usize::from(range.view.is_nested());
        }
    }

    /// Rule 3. It drops a quarter of the nested ranges.
    fn drop_least_used(&mut self) {
        let nested = self.by_number.values().filter(|numbered| numbered.range.view.is_nested());
        let mut nested: Vec<_> = nested.map(|numbered| (numbered.used_at, numbered.range)).collect();
        nested.sort_unstable_by_key(|(used_at, _)| *used_at);
        for (_, range) in nested.into_iter().take(MAX_NESTED_RANGES / 4) {
            self.remove(range);
        }
    }

    pub(super) fn save(&self) -> SavedNumbers {
        let Numbers { by_range: ranges, by_number: _, last, nested: _, uses: _ } = self;
        let mut by_range = Vec::new();
        let mut others = Vec::new();
        for (&range, &number) in ranges {
            let Range { view, high } = range;
            if view == whole_view(view.snapshot, view.is_raw()) {
                by_range.push((WholeRange { snapshot: view.snapshot, is_raw: view.is_raw(), high }, number));
            } else {
                others.push((range, number));
            }
        }
        let by_number = by_range.iter().map(|(range, number)| (*number, *range)).collect();
        SavedNumbers { by_range, by_number, last: *last, others: Since(others) }
    }

    pub(super) fn restore(SavedNumbers { by_range, by_number: _, last, others }: SavedNumbers) -> Self {
        let mut numbers = Numbers { last, ..Numbers::default() };
        for (WholeRange { snapshot, is_raw, high }, number) in by_range {
            numbers.insert(Range { view: whole_view(snapshot, is_raw), high }, number);
        }
        for (range, number) in others.0 {
            numbers.insert(range, number);
        }
        numbers
    }

    fn ranges_of(&self, volume: Ino) -> impl Iterator<Item = Range> {
        let first = Range { view: whole_view(SnapshotRef { volume, id: SnapshotId(0) }, false), high: 0 };
        let ranges = self.by_range.range(first..).map(|(range, _)| *range);
        ranges.take_while(move |range| range.view.snapshot.volume == volume)
    }

    /// The snapshots of a volume that have numbers.
    pub(super) fn snapshots_of(&self, volume: Ino) -> BTreeSet<SnapshotId> {
        self.ranges_of(volume).map(|range| range.view.snapshot.id).collect()
    }

    /// Drops the numbers of deleted snapshots.
    pub(super) fn forget(&mut self, volume: Ino, deleted: &BTreeSet<SnapshotId>) {
        let ranges: Vec<Range> =
            self.ranges_of(volume).filter(|range| deleted.contains(&range.view.snapshot.id)).collect();
        for range in ranges {
            self.remove(range);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn origin(volume: u64, snapshot: u64, is_raw: bool, ino: u64) -> Origin {
        let snapshot = SnapshotRef { volume: Ino(volume), id: SnapshotId(snapshot) };
        Origin { view: whole_view(snapshot, is_raw), ino: Ino(ino) }
    }

    /// The inode of `origin(2, 10, false, 5)`, through the `.snapshots` of another directory than the root.
    fn nested(live: u64) -> Origin {
        let whole = origin(2, 10, false, 5);
        Origin { view: View { dir: SnapshotDir::new(Ino(live)), top: Ino(live), ..whole.view }, ..whole }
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
        for style in [Style::Names, Style::Raw, Style::Times] {
            for has_long_name in [false, true] {
                let dir = SnapshotDir { live: Ino((1 << 57) + 2), style, has_long_name };
                assert_eq!((SnapshotDir::of(dir.ino()), numbers.origin(dir.ino())), (Some(dir), None));
            }
        }
    }

    /// Rule 3.
    #[test]
    fn table_keeps_the_ranges_in_use() {
        let mut numbers = Numbers::default();
        let origins = [origin(2, 10, false, 5), nested(3), nested(4)];
        let given = origins.map(|origin| numbers.number(origin));
        for live in 0..MAX_NESTED_RANGES as u64 {
            numbers.number(nested(100 + live));
            numbers.origin(given[1]);
        }
        assert!(numbers.by_number.len() < MAX_NESTED_RANGES);
        assert_eq!(given.map(|ino| numbers.origin(ino)), [Some(origins[0]), Some(origins[1]), None]);
    }

    #[test]
    fn saved_table_keeps_whole_and_nested_views() {
        let mut numbers = Numbers::default();
        let origins = [origin(2, 10, true, 5), nested(3)];
        let given = origins.map(|origin| numbers.number(origin));
        let saved = wire::codec::encode(&numbers.save()).unwrap();
        let mut restored = Numbers::restore(wire::codec::decode(&saved).unwrap());
        assert_eq!(given.map(|ino| restored.origin(ino)), origins.map(Some));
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
