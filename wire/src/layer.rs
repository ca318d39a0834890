//! Layers: the data of a file that a snapshot or a clone shares (`docs/internals/layers.md`).
//!
//! Such a file is a stack of layers. Bricks store each layer as ordinary chunks under its *data number*, with the
//! file's layout. Writes and truncations go to the top layer. The others are sealed.
//!
//! 1. A block comes from the highest layer that *covers* it: that has data there, or has the block in its mask.
//! 2. A layer's limit hides the lower layers from that offset on (`limits_hide_all_lower_layers`).
//! 3. A client uses a list of several layers for at most [`LIST_LIFETIME`]. The namespace keeps the chunks of a merged
//!    layer for [`RETIRED_LAYER_LIFETIME`], so no recall has to find a layer's readers.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::id::{Ino, MapEpoch};
use crate::layout::FileLayout;

/// The most layers of one file.
pub const MAX_LAYERS: usize = 512;
/// How long a client may use a list of layers, from the moment at which it asked for the list.
pub const LIST_LIFETIME: Duration = Duration::from_secs(60);
/// How long the namespace keeps the chunks of a layer that no list names any more.
pub const RETIRED_LAYER_LIFETIME: Duration = Duration::from_secs(120);

/// One layer of a file. A list of layers begins with the top one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Layer {
    /// The data number, which is the `ino` in the keys of its chunks.
    pub data: Ino,
    /// The lower layers show through this one below this offset. It is 0 for the lowest layer, and at most the size of
    /// the file.
    pub limit: u64,
}

impl Layer {
    /// A layer without lower ones. A file without a list of layers has only this one, under its inode number.
    pub fn base(data: Ino) -> Layer {
        Layer { data, limit: 0 }
    }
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

/// The order to merge a sealed layer into its parent, which has no other use. The bricks have already truncated the
/// parent to the child's limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MergeJob {
    /// The namespace's number for this assignment of the job. No other job or worker gets it.
    pub id: u64,
    /// The layout of both layers.
    pub layout: FileLayout,
    /// The child, which stays unchanged.
    pub upper: Layer,
    /// The parent, which takes the child's blocks.
    pub lower: Layer,
    /// The epoch of a cluster map that fences every earlier worker of the job.
    pub map: MapEpoch,
}

impl MergeJob {
    /// The layer that replaces both.
    pub fn merged(&self) -> Layer {
        Layer { data: self.lower.data, limit: self.upper.limit.min(self.lower.limit) }
    }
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
            .map(|(data, limit)| Layer { data: Ino(data), limit });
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
