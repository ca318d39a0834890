//! Composes the files that have [layers](wire::layer).
//!
//! Salvage extracts each layer like a file of its own. The hint of a top layer lists the lower ones. At the end of each
//! run, the layers move into the state directory, and their file is written from them.
//!
//! 1. Hints can be a day old, so several data numbers can name one file. The highest one is its top layer.
//! 2. A layer that is missing has been merged into the next one, or is on another brick.
//! 3. A hint can name a lower layer that a conversion has replaced. Bricks free such a layer only after the conversion
//!    log names its copy (`converted_layer_lies_below_later_writes`).
//! 4. Without that part of the log, the header of a coded copy names the layer (`coded_layer_lies_below_later_writes`).
//!
//! `layers_are_composed` checks the first two.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use wire::brick::Mask;
use wire::chunk::BLOCK_BYTES;
use wire::layer::{Layer, visible};

use super::catalog::Chunk;
use super::copies::Placement;
use super::extract::Output;
use super::finish::path_of;
use super::state::{State, Successor};
use super::{SalvageError, at};
use crate::state::{conversion_log, path_hints};

/// The blocks that a chunk covers, unless those are all of its blocks.
pub fn partial_cover(chunk: &Chunk) -> Option<Mask> {
    let blocks = 0..chunk.len.div_ceil(BLOCK_BYTES);
    let is_covered = |block: &u32| chunk.blocks.contains_key(block) || chunk.mask.contains(*block);
    (!blocks.clone().all(|block| is_covered(&block))).then(|| blocks.filter(is_covered).collect())
}

/// Adds a brick's part of the conversion log to the state (rule 3).
pub fn read_conversions(dir: &Path, state: &mut State, notes: &mut Vec<String>) {
    let ids = conversion_log::ids(dir).unwrap_or_else(|error| {
        notes.push(format!("the conversion log cannot be read: {error}"));
        Vec::new()
    });
    for id in ids {
        let bytes = conversion_log::read(dir, id).ok().flatten();
        let Some(segment) = bytes.as_deref().and_then(conversion_log::decode) else {
            notes.push(format!(
                "segment {id:016x} of the conversion log cannot be read; other bricks have copies"
            ));
            continue;
        };
        for copy in segment.replacements {
            // The lower sources of a file's own copy stay with their other users.
            let Some(source) = copy.sources.first() else { continue };
            let successor = Successor { data: copy.data.0, flattens: copy.scope.flattens() };
            // A restored namespace can convert a layer a second time.
            let known = state.successors.entry(source.0).or_insert(successor);
            if known.data < successor.data {
                *known = successor;
            }
        }
    }
}

/// The copies of layers (rules 3 and 4).
struct Successors<'a> {
    state: &'a State,
    /// The coded copies of the layers that the output lacks.
    coded: BTreeMap<u64, Successor>,
}

impl Successors<'_> {
    fn of(state: &State) -> Successors<'_> {
        let copies = state.coded.iter().filter_map(|(&data, layer)| {
            let source = layer.replaces.first().filter(|source| !state.paths.contains_key(source))?;
            Some((*source, Successor { data, flattens: true }))
        });
        Successors { state, coded: copies.collect() }
    }

    /// Replaces each lower layer with its newest copy in the output.
    fn apply(&self, layers: &mut [Layer]) {
        for layer in layers.iter_mut().skip(1) {
            let (mut data, mut limit) = (layer.data.0, layer.limit);
            // Data numbers only rise, so even a damaged log gives no cycle.
            while let Some(next) = self.state.successors.get(&data).or(self.coded.get(&data))
                && next.data > data
            {
                (data, limit) = (next.data, if next.flattens { 0 } else { limit });
                if self.state.paths.contains_key(&data) {
                    (layer.data.0, layer.limit) = (data, limit);
                }
            }
        }
    }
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
        let (mut files, successors) = (BTreeMap::new(), Successors::of(state));
        // Rule 1: a later entry replaces an earlier one.
        for (data, hints) in &state.names {
            let known = hints.values().filter_map(|hint| path_hints::split(hint).1);
            // A limit only falls, so the lowest one is the newest.
            let newest = known.min_by_key(|file| file.layers.first().map(|top| top.limit));
            let (ino, mut layers) = newest.map_or((*data, Vec::new()), |file| (file.ino.0, file.layers));
            successors.apply(&mut layers);
            let lowest = layers.iter().skip(1).position(|layer| layer.limit == 0);
            layers.truncate(lowest.map_or(usize::MAX, |below_top| below_top + 2));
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
    pub(super) fn compose(&self, layers: &[Layer], file: &File, path: &Path) -> Result<(), SalvageError> {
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
