//! The space that the deletion of a snapshot frees: the blocks that only this snapshot shows.
//!
//! The namespace lists the layers of a file with their readers, and the bricks know the blocks of each layer. A
//! [`Descent`] combines both (`predicted_space_equals_the_blocks_of_one_reader`).

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::chunk::BLOCK_BYTES;
use crate::id::{Ino, SnapshotId};
use crate::layer::Layer;
use crate::ranges::Ranges;

/// A version of a file that was saved for a snapshot. Pages of [`Families`] follow the order of these.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct SavedVersion {
    /// The file.
    pub ino: Ino,
    /// The snapshot.
    pub snapshot: SnapshotId,
}

/// Asks for the layers that the snapshots of a volume keep.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FamiliesRequest {
    /// The root of the volume.
    pub volume: Ino,
    /// [`Families::next`] of the previous page, or the default.
    pub from: SavedVersion,
}

/// A page of families. A *family* is a layer with all layers above it, also those of clones.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Families {
    /// In each family, a layer comes before the one below it.
    pub families: Vec<Vec<FamilyLayer>>,
    /// The start of the next page, unless this is the last.
    pub next: Option<SavedVersion>,
}

/// One layer of a family.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FamilyLayer {
    /// Identifies it within the family.
    pub id: u64,
    /// The id of the next lower layer.
    pub below: Option<u64>,
    /// Its chunks and its limit.
    pub layer: Layer,
    /// The live files and the snapshots whose lists begin with it.
    pub readers: Vec<Shown>,
    /// Whether it shares blocks on the bricks because of a merge. That sharing ends by itself.
    pub is_merging: bool,
}

/// Whole blocks of a layer that a reader shows, if the layer has them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shown {
    /// The bytes of the blocks.
    pub bytes: Range<u64>,
    /// The reader. `None` stands for a live file, or for several snapshots.
    pub snapshot: Option<SnapshotId>,
}

impl Shown {
    /// The blocks that begin before `limit`.
    pub fn up_to(limit: u64, snapshot: Option<SnapshotId>) -> Shown {
        Shown { bytes: 0..block_end(limit), snapshot }
    }
}

fn block_end(offset: u64) -> u64 {
    offset.div_ceil(BLOCK_BYTES.into()).saturating_mul(BLOCK_BYTES.into())
}

impl FamilyLayer {
    /// The blocks in which it shows the lower layers, unless it covers them.
    pub fn inherited(&self) -> Range<u64> {
        0..block_end(self.layer.limit)
    }
}

/// Follows the readers of a family down through its layers. It holds what they show of the layers that are yet to come.
#[derive(Debug, Default)]
pub struct Descent(BTreeMap<u64, Vec<Shown>>);

impl Descent {
    /// Takes the next layer of the family, with those of its [inherited](FamilyLayer::inherited) blocks that it covers.
    /// Returns for each snapshot the blocks in which no other reader shows this layer.
    pub fn step(&mut self, layer: &FamilyLayer, covered: &Ranges) -> BTreeMap<SnapshotId, Ranges> {
        let mut shown = self.0.remove(&layer.id).unwrap_or_default();
        shown.extend_from_slice(&layer.readers);
        let mut sole: BTreeMap<SnapshotId, Ranges> = BTreeMap::new();
        for Shown { bytes, snapshot } in disjoint(&shown) {
            if let Some(below) = layer.below {
                let gaps = covered.gaps_in(bytes.start..bytes.end.min(layer.inherited().end));
                self.0
                    .entry(below)
                    .or_default()
                    .extend(gaps.into_iter().map(|bytes| Shown { bytes, snapshot }));
            }
            if let Some(snapshot) = snapshot {
                sole.entry(snapshot).or_default().insert(bytes);
            }
        }
        sole
    }
}

/// The same bytes in sorted ranges that do not overlap. Bytes with different readers get no snapshot.
fn disjoint(shown: &[Shown]) -> Vec<Shown> {
    let mut edges: Vec<(u64, Option<SnapshotId>, i64)> = Vec::with_capacity(2 * shown.len());
    for Shown { bytes, snapshot } in shown {
        edges.extend([(bytes.start, *snapshot, 1), (bytes.end, *snapshot, -1)]);
    }
    edges.sort_unstable();
    let mut readers: BTreeMap<Option<SnapshotId>, i64> = BTreeMap::new();
    let mut runs: Vec<Shown> = Vec::new();
    let mut start = 0;
    for (end, reader, change) in edges {
        if let Some(first) = readers.keys().next().filter(|_| start < end) {
            let snapshot = first.filter(|_| readers.len() == 1);
            match runs.last_mut() {
                Some(last) if last.bytes.end == start && last.snapshot == snapshot => last.bytes.end = end,
                _ => runs.push(Shown { bytes: start..end, snapshot }),
            }
        }
        start = end;
        *readers.entry(reader).or_default() += change;
        readers.retain(|_, count| *count != 0);
    }
    runs
}

/// The space that deleted snapshots and released layers have yet to return.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Returning {
    /// The number of layers that may lose blocks.
    pub layers: u64,
    /// Their size in one copy. They return at most this much.
    pub max_bytes: u64,
    /// Whether the leader has left further layers uncounted.
    pub is_partial: bool,
}
