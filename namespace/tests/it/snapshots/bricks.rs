//! The chunks of all bricks, with one byte for each chunk. They follow the rules of [`wire::layer`].

use std::collections::BTreeMap;

use namespace::store::jobs::Segment;
use wire::chunk::DEFAULT_CHUNK_BYTES;
use wire::id::{ChainId, Ino};
use wire::layer::{Layer, Placement, visible};
use wire::meta::FileState;

pub const CHUNK: u64 = DEFAULT_CHUNK_BYTES as u64;

/// The content of a file, with one byte for each chunk. 0 is a hole.
pub type Data = Vec<u8>;

/// The number of chunks that begin before this offset.
pub fn chunks(bytes: u64) -> u64 {
    bytes.div_ceil(CHUNK)
}

/// What the bricks store.
#[derive(Default, Clone)]
pub struct Bricks {
    /// The chunks by data number and index. A chunk with 0 hides the lower layers, as a punched hole does.
    pub chunks: BTreeMap<(Ino, u64), u8>,
    /// The fragments by data number, index and chain. Each has the content of its whole layer.
    pub fragments: BTreeMap<(Ino, u64, ChainId), Data>,
    /// The segments of the conversion log.
    pub segments: BTreeMap<u64, Segment>,
    /// Where the chunks of each data number were written.
    placements: BTreeMap<Ino, Placement>,
}

/// The layers that a client reads.
pub fn layers_of(file: &FileState) -> Vec<Layer> {
    assert_eq!(*file.attr.layered, !file.layers.is_empty());
    if file.layers.is_empty() {
        vec![Layer::base(file.attr.ino, file.attr.layout)]
    } else {
        file.layers.to_vec()
    }
}

impl Bricks {
    pub fn read(&self, file: &FileState) -> Data {
        if let Some(inline) = &file.inline {
            return inline.first().copied().into_iter().collect();
        }
        let layers = layers_of(file);
        for hole in file.holes.ranges.iter().filter(|_| file.holes.is_exact) {
            let lowest = &layers[layers.len() - 1..];
            assert!(
                (chunks(hole.start)..chunks(hole.end)).all(|index| self.covered(lowest, index) == Some(0))
            );
        }
        (0..chunks(file.attr.size)).map(|index| self.covered(&layers, index).unwrap_or(0)).collect()
    }

    /// The value of a chunk in the highest layer that covers it.
    pub fn covered(&self, layers: &[Layer], index: u64) -> Option<u8> {
        let mut seen = layers.iter().zip(visible(layers)).filter(|(_, (_, end))| index < chunks(*end));
        seen.find_map(|(layer, _)| {
            let value = match layer.placement {
                Placement::Replicated(_) => self.chunks.get(&(layer.data, index)),
                Placement::Coded(_) => {
                    let first = self.fragments.range((layer.data, 0, ChainId(0))..).next();
                    first
                        .filter(|(key, _)| key.0 == layer.data)
                        .expect("a coded layer is gone")
                        .1
                        .get(index as usize)
                }
            };
            value.copied().inspect(|_| assert_eq!(self.placements[&layer.data], layer.placement, "{layer:?}"))
        })
    }

    /// Records where a client or a worker writes a layer.
    pub fn place(&mut self, layer: Layer) {
        let before = self.placements.insert(layer.data, layer.placement);
        assert!(
            before == Some(layer.placement) || self.chunks_of(layer.data).is_empty(),
            "{layer:?} was at {before:?}"
        );
    }

    pub fn truncate(&mut self, data: Ino, size: u64) {
        self.chunks.retain(|(number, index), _| *number != data || *index < chunks(size));
        self.fragments.retain(|(number, ..), _| *number != data);
    }

    pub fn chunks_of(&self, data: Ino) -> Vec<(u64, u8)> {
        self.chunks.range((data, 0)..=(data, u64::MAX)).map(|((_, index), value)| (*index, *value)).collect()
    }
}
