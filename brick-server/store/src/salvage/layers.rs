//! Composes the files that have [layers](wire::layer).
//!
//! Salvage extracts each layer like a file of its own. The hint of a top layer lists the lower ones. At the end of each
//! run, the layers move into the state directory, and their file is written from them.
//!
//! 1. Hints can be a day old, so several data numbers can name one file. The highest one is its top layer.
//! 2. A layer that is missing has been merged into the next one, or is on another brick together with that one.
//!
//! `layers_are_composed` checks both.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::FileExt;

use wire::brick::Mask;
use wire::chunk::BLOCK_BYTES;
use wire::layer::{Layer, visible};

use super::catalog::Chunk;
use super::copies::Placement;
use super::extract::Output;
use super::finish::path_of;
use super::state::State;
use super::{SalvageError, at};
use crate::state::path_hints;

/// The blocks that a chunk covers, unless those are all of its blocks.
pub fn partial_cover(chunk: &Chunk) -> Option<Mask> {
    let blocks = 0..chunk.len.div_ceil(BLOCK_BYTES);
    let is_covered = |block: &u32| chunk.blocks.contains_key(block) || chunk.mask.contains(*block);
    (!blocks.clone().all(|block| is_covered(&block))).then(|| blocks.filter(is_covered).collect())
}

/// What the hints say about the data numbers in the output.
#[derive(Debug, Default)]
pub struct Stacks {
    /// The data numbers that are a file's top layer or its only one.
    tops: BTreeSet<u64>,
    /// The files that have several visible layers, by their top one.
    pub composed: BTreeMap<u64, Vec<Layer>>,
    /// The layers that appear only as a part of such files.
    parts: BTreeSet<u64>,
}

impl Stacks {
    pub fn of(state: &State) -> Stacks {
        let mut files = BTreeMap::new();
        // Rule 1: a later entry replaces an earlier one.
        for (data, hints) in &state.names {
            let known = hints.values().filter_map(|hint| path_hints::split(hint).1);
            // A limit only falls, so the lowest one is the newest.
            let newest = known.min_by_key(|file| file.layers.first().map(|top| top.limit));
            let (ino, layers) = newest.map_or((*data, Vec::new()), |file| (file.ino.0, file.layers));
            files.insert(ino, (*data, layers));
        }
        let tops: BTreeSet<u64> = files.values().map(|(top, _)| *top).collect();
        let composed: BTreeMap<_, _> =
            files.into_values().filter(|(_, layers)| visible(layers).count() > 1).collect();
        let layers = composed.values().flatten().map(|layer| layer.data.0);
        let parts = layers.filter(|data| composed.contains_key(data) || !tops.contains(data)).collect();
        Stacks { tops, composed, parts }
    }

    /// Whether the path in the hint of a data number is still its own.
    pub fn is_top(&self, data: u64) -> bool {
        self.tops.contains(&data)
    }

    /// Whether the content of a data number is no file by itself.
    pub fn is_part(&self, data: u64) -> bool {
        self.parts.contains(&data)
    }
}

impl Output {
    /// Writes the content of these layers to an empty file. Zeros become holes.
    pub(super) fn compose(
        &self,
        layers: &[Layer],
        file: &File,
        path: &std::path::Path,
    ) -> Result<(), SalvageError> {
        let mut covered: BTreeMap<u64, Mask> = BTreeMap::new();
        let mut len = layers.first().map_or(0, |top| top.limit);
        for (data, visible_end) in visible(layers) {
            // Rule 2.
            let Some(place) = self.state.paths.get(&data.0) else { continue };
            let layer_path = path_of(&self.out, place);
            let layer = File::open(&layer_path).map_err(at(&layer_path))?;
            for (key, variants) in self.state.chunks.range((data.0, 0)..=(data.0, u64::MAX)) {
                let Some(main) = variants.iter().find(|variant| variant.place == Placement::Main) else {
                    continue;
                };
                let start = key.1 * u64::from(self.state.chunk_bytes);
                let mut bytes = vec![0; visible_end.saturating_sub(start).min(main.len.into()) as usize];
                layer.read_exact_at(&mut bytes, start).map_err(at(&layer_path))?;
                let (cover, covered) =
                    (self.state.covers.get(&(*key, main.digest)), covered.entry(key.1).or_default());
                for (block, bytes) in (0..).zip(bytes.chunks(BLOCK_BYTES as usize)) {
                    let offset = start + u64::from(block * BLOCK_BYTES);
                    len = len.max(offset + bytes.len() as u64);
                    if covered.contains(block) || cover.is_some_and(|cover| !cover.contains(block)) {
                        continue;
                    }
                    covered.insert(block);
                    if bytes.iter().any(|byte| *byte != 0) {
                        file.write_all_at(bytes, offset).map_err(at(path))?;
                    }
                }
            }
        }
        file.set_len(len).map_err(at(path))
    }
}
