//! Layers: the data of a file that a snapshot or a clone shares (`docs/internals/layers.md`).
//!
//! Such a file is a stack of layers. Bricks store each layer as ordinary chunks under its *data number*, with a
//! placement of its own. Writes and truncations go to the top layer. The others are sealed.
//!
//! 1. A block comes from the highest layer that *covers* it: that has data there, or has the block in its mask.
//! 2. A layer's limit hides the lower layers from that offset on (`limits_hide_all_lower_layers`).
//! 3. A client uses a list of several layers for at most [`LIST_LIFETIME`](crate::timing::LIST_LIFETIME). The namespace keeps the chunks of a merged
//!    layer for [`RETIRED_LAYER_LIFETIME`](crate::timing::RETIRED_LAYER_LIFETIME), so no recall has to find a layer's readers.
//! 4. All replicated layers of a file have the chunk size of its layout. A leased top has that layout itself. Only the
//!    lowest layer can be coded.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::coded::{CodedLayout, FRAGMENT_CHUNK_BYTES};
use crate::id::{ChainId, Ino, PoolId};
use crate::layout::FileLayout;
use crate::map::{ClusterMap, Epochs};
use crate::ranges::Ranges;
use crate::version::Since;

/// The most layers of one file.
pub const MAX_LAYERS: usize = 512;

/// How the bytes of a layer map to chunks and chains.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Placement {
    /// Each chunk has a range of the bytes, and its chain has the copies.
    Replicated(FileLayout),
    /// Each chunk is a fragment.
    Coded(CodedLayout),
}

impl Placement {
    /// The pool of its chains.
    pub fn pool(&self) -> PoolId {
        match self {
            Placement::Replicated(layout) => layout.pool(),
            Placement::Coded(layout) => layout.group_of(0).pool(),
        }
    }

    /// The chains that can have chunks for these bytes. For a coded layer they are all chains of its groups, with those
    /// that rebuilds fill.
    pub fn chains(&self, map: &ClusterMap, bytes: Range<u64>) -> Vec<ChainId> {
        match self {
            Placement::Replicated(layout) => layout.chains_of(map, bytes).collect(),
            Placement::Coded(layout) => {
                let groups = layout.groups().iter().filter_map(|id| map.group(*id));
                groups.flat_map(|group| group.positions().map(|(_, chain)| chain)).collect()
            }
        }
    }

    /// A size that no chunk exceeds, in bytes.
    pub fn chunk_bytes(&self) -> u32 {
        match self {
            Placement::Replicated(layout) => layout.chunk_bytes,
            Placement::Coded(_) => FRAGMENT_CHUNK_BYTES,
        }
    }
}

/// One layer of a file. A list of layers begins with the top one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Layer {
    /// The data number, which is the `ino` in the keys of its chunks.
    pub data: Ino,
    /// The lower layers show through this one below this offset. It is 0 for the lowest layer, and at most the size of
    /// the file.
    pub limit: u64,
    /// Where its chunks are.
    pub placement: Placement,
    /// When its chunks were last written. See [`ClusterMap::written_now`].
    pub written: Since<5, Epochs>,
}

impl Layer {
    /// Whether both have the same chunks and the same limit, whenever those were written.
    pub fn is_same(&self, other: &Layer) -> bool {
        (self.data, self.limit, self.placement) == (other.data, other.limit, other.placement)
    }

    /// A replicated layer without lower ones. A file without a list of layers has only this one, under its inode number.
    pub fn base(data: Ino, layout: FileLayout) -> Layer {
        Layer { data, limit: 0, placement: Placement::Replicated(layout), written: Since::default() }
    }
}

/// The blocks of a coded layer that were holes before it was coded. Its fragments have zeros there, which count in no
/// file's usage.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Holes {
    /// Whole blocks, which include all the holes.
    pub ranges: Ranges,
    /// Whether all those blocks are holes. Otherwise only those are that have nothing but zeros.
    pub is_exact: bool,
}

/// A layer within one chunk of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkLayer {
    /// The data number.
    pub data: Ino,
    /// The higher layers hide this one from this offset in the chunk on.
    pub visible_bytes: u32,
}

/// Each layer's data number, with the offset from which the limits above it hide it. The list ends before the first
/// layer that is hidden entirely.
pub fn visible(layers: &[Layer]) -> impl Iterator<Item = (Ino, u64)> {
    layers.iter().scan(u64::MAX, |end, layer| {
        let own = std::mem::replace(end, layer.limit.min(*end));
        (own > 0).then_some((layer.data, own))
    })
}

/// The layers that are visible in chunk `index`.
pub fn in_chunk(layers: &[Layer], layout: &FileLayout, index: u64) -> Vec<ChunkLayer> {
    let start = index.saturating_mul(layout.chunk_bytes.into());
    let within = |(data, end): (Ino, u64)| {
        let visible_bytes = end.saturating_sub(start).min(layout.chunk_bytes.into()) as u32;
        (visible_bytes > 0).then_some(ChunkLayer { data, visible_bytes })
    };
    visible(layers).map_while(within).collect()
}

/// What salvage needs to rebuild a live file from the chunks of its top layer and of the lower ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayeredFile {
    /// The file.
    pub ino: Ino,
    /// Its layers.
    pub layers: Vec<Layer>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_hide_all_lower_layers() {
        let layout = FileLayout::default();
        let chunk = u64::from(layout.chunk_bytes);
        let layers = [(9, chunk + 5), (8, 3 * chunk), (7, 100), (6, 0), (5, 0)]
            .map(|(data, limit)| Layer { limit, ..Layer::base(Ino(data), layout) });
        let ends: Vec<_> = visible(&layers).map(|(data, end)| (data.0, end)).collect();
        assert_eq!(ends, [(9, u64::MAX), (8, chunk + 5), (7, chunk + 5), (6, 100)]);
        let of_chunk = |index| -> Vec<_> {
            in_chunk(&layers, &layout, index)
                .iter()
                .map(|layer| (layer.data.0, layer.visible_bytes))
                .collect()
        };
        let whole = layout.chunk_bytes;
        assert_eq!(of_chunk(0), [(9, whole), (8, whole), (7, whole), (6, 100)]);
        assert_eq!(of_chunk(1), [(9, whole), (8, 5), (7, 5)]);
        assert_eq!(of_chunk(2), [(9, whole)]);
    }
}
