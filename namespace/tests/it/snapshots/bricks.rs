//! The chunks of all bricks, with one byte for each chunk. They follow the rules of [`wire::layer`].

use std::collections::BTreeMap;

use wire::chunk::DEFAULT_CHUNK_BYTES;
use wire::id::Ino;
use wire::layer::{Layer, visible};
use wire::meta::FileState;

pub const CHUNK: u64 = DEFAULT_CHUNK_BYTES as u64;

/// The content of a file, with one byte for each chunk. 0 is a hole.
pub type Data = Vec<u8>;

/// The number of chunks that begin before this offset.
pub fn chunks(bytes: u64) -> u64 {
    bytes.div_ceil(CHUNK)
}

/// The chunks by data number and index. A chunk with 0 hides the lower layers, as a punched hole does.
#[derive(Default)]
pub struct Bricks(pub BTreeMap<(Ino, u64), u8>);

/// The layers that a client reads.
pub fn layers_of(file: &FileState) -> Vec<Layer> {
    assert_eq!(*file.attr.layered, !file.layers.is_empty());
    if file.layers.is_empty() { vec![Layer::base(file.attr.ino)] } else { file.layers.to_vec() }
}

impl Bricks {
    pub fn read(&self, file: &FileState) -> Data {
        if let Some(inline) = &file.inline {
            return inline.first().copied().into_iter().collect();
        }
        let layers = layers_of(file);
        let chunk = |index| {
            let mut seen = visible(&layers).filter(|(_, end)| index < chunks(*end));
            seen.find_map(|(data, _)| self.0.get(&(data, index)).copied()).unwrap_or(0)
        };
        (0..chunks(file.attr.size)).map(chunk).collect()
    }

    pub fn truncate(&mut self, data: Ino, size: u64) {
        self.0.retain(|(number, index), _| *number != data || *index < chunks(size));
    }

    pub fn chunks_of(&self, data: Ino) -> Vec<(u64, u8)> {
        self.0.range((data, 0)..=(data, u64::MAX)).map(|((_, index), value)| (*index, *value)).collect()
    }
}
