//! Where a file's chunks are: its layout and its [layers](wire::layer).
//!
//! The namespace merges and frees layers without a recall, so a list of layers is valid only for a time.
//!
//! 1. The client uses no reply of a brick that arrives after the list has expired (`list_of_layers_expires`).
//! 2. A conversion frees the chunks of a *plain* file, which has no list, in the same way. Freed chunks read as holes. In
//!    a cluster with pools, rule 1 therefore also covers each reply about a plain file that lacks some bytes
//!    (`idle_reader_follows_a_conversion`).

use std::ops::Range;
use std::time::Duration;

use wire::brick::Remote;
use wire::chunk::ChunkKey;
use wire::coded::CodedLayout;
use wire::data_map::PossibleData;
use wire::id::Ino;
use wire::layer::{self, ChunkLayer, Holes, Layer, Placement};
use wire::layout::FileLayout;
use wire::meta::Attr;
use wire::ranges::Ranges;
use wire::timing::LIST_LIFETIME;

use super::Rpc;
use super::session::{RequestTime, slept};
use crate::error::Error;

/// How long a list of layers can be used.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Validity {
    /// The namespace changes the list only after a recall.
    Lasting,
    /// The namespace has confirmed the list in the reply to a request of this time.
    Confirmed(RequestTime),
    /// The list's age is unknown.
    Unconfirmed,
}

impl Validity {
    /// Whether the list should be renewed, so that it outlasts the next requests.
    pub(crate) fn is_old(&self) -> bool {
        self.has_age(LIST_LIFETIME / 2)
    }

    fn has_age(&self, age: Duration) -> bool {
        match self {
            Validity::Lasting => false,
            Validity::Confirmed(asked) => asked.ago(slept()) >= age,
            Validity::Unconfirmed => true,
        }
    }
}

/// Adjacent layers of one chunk that one request can read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Run {
    /// Layers with the same layout, from the top. There is at least one.
    Replicated(FileLayout, Vec<ChunkLayer>),
    Coded(CodedLayout, ChunkLayer),
}

/// The layers of one file. There is at least one.
#[derive(Debug, Clone)]
pub(crate) struct Stack {
    /// The file, for which the namespace issues access grants.
    pub(crate) file: Ino,
    /// The layout of a leased top layer. All replicated layers have its chunk size.
    pub(crate) layout: FileLayout,
    pub(super) layers: Vec<Layer>,
    /// Whether the file has no list of layers.
    pub(super) is_plain: bool,
    pub(super) validity: Validity,
    /// Whether its reads [share the timeout](super::outages) of an outage.
    pub(super) shares_timeout: bool,
    /// See [`Attr::data`].
    pub(super) known: Ranges,
    /// See [`Attr::known_holes`].
    pub(super) known_holes: Ranges,
    /// The size that the layers' last writes have reached, as far as it is known.
    pub(super) stored_size: u64,
    /// The holes of its lowest layer, if that is coded.
    pub(super) holes: Holes,
    /// The bytes in which a query for data [reads that layer](super::holes) to find them.
    pub(super) probed: Range<u64>,
}

impl Stack {
    /// The chunks with one `ino`.
    pub(crate) fn plain(file: Ino, layout: FileLayout) -> Stack {
        Stack::new(file, layout, &[], Validity::Lasting)
    }

    /// An empty list stands for the chunks with the file's own number.
    pub(crate) fn new(file: Ino, layout: FileLayout, layers: &[Layer], validity: Validity) -> Stack {
        let is_plain = layers.is_empty();
        let layers = if is_plain { vec![Layer::base(file, layout)] } else { layers.to_vec() };
        let known = Ranges::default();
        Stack {
            file,
            layout,
            layers,
            is_plain,
            validity,
            shares_timeout: false,
            known,
            known_holes: Ranges::default(),
            stored_size: u64::MAX,
            holes: Holes::default(),
            probed: 0..0,
        }
    }

    /// The layers of a file with these stored attributes. The list is empty for a file that is not layered.
    pub(crate) fn of(file: Ino, attr: &Attr, layers: &[Layer], validity: Validity) -> Stack {
        let mut stack = Stack::new(file, attr.layout, layers, validity);
        if stack.is_plain {
            stack.layers[0].written = attr.written;
        }
        Stack { stored_size: attr.size, ..stack.with_data(attr.data.0.clone()) }
    }

    /// The same layers, which have data in these bytes unless it is lost.
    pub(crate) fn with_data(self, known: Ranges) -> Stack {
        Stack { known, ..self }
    }

    /// The same layers, which show only zeros in these bytes.
    pub(crate) fn with_known_holes(self, known_holes: Ranges) -> Stack {
        Stack { known_holes, ..self }
    }

    /// Where the layers can have data within these bytes.
    pub(crate) fn possible_data(&self, bytes: Range<u64>) -> PossibleData {
        PossibleData::new(bytes, &self.known_holes)
    }

    /// The layer with this data number.
    pub(super) fn layer(&self, data: Ino) -> Option<&Layer> {
        self.layers.iter().find(|layer| layer.data == data)
    }

    /// The layers that are visible in a chunk, with their placements.
    pub(super) fn layers_in(&self, index: u64) -> impl Iterator<Item = &Layer> {
        let start = self.start_of(index);
        let shown = self.layers.iter().zip(self.visible()).take_while(move |(_, (_, end))| start < *end);
        shown.map(|(layer, _)| layer)
    }

    /// The same layers for the read of a program.
    pub(crate) fn for_program(self) -> Stack {
        Stack { shares_timeout: true, ..self }
    }

    pub(crate) fn top(&self) -> Layer {
        self.layers[0]
    }

    /// The key of a chunk of the top layer.
    pub(crate) fn key(&self, index: u64) -> ChunkKey {
        ChunkKey { ino: self.top().data, index }
    }

    /// Whether a lower layer shows at this offset or after it.
    pub(crate) fn inherits_from(&self, offset: u64) -> bool {
        offset < self.top().limit
    }

    /// Whether the chunks that [`Stack::key`] and the file's layout name have all data from this offset on.
    pub(crate) fn is_flat_from(&self, offset: u64) -> bool {
        !self.inherits_from(offset) && self.top().placement == Placement::Replicated(self.layout)
    }

    /// The offset in the file at which a chunk begins.
    pub(crate) fn start_of(&self, index: u64) -> u64 {
        index.saturating_mul(self.layout.chunk_bytes.into())
    }

    /// The placement of each layer, from the top.
    pub(super) fn placements(&self) -> impl Iterator<Item = Placement> {
        self.layers.iter().map(|layer| layer.placement)
    }

    /// The layers that are visible in a chunk: those in the chain of the top one, and the others.
    pub(super) fn local_and_remote(&self, index: u64) -> (Vec<ChunkLayer>, Remote) {
        let is_local = |placement: &Placement| {
            matches!(placement, Placement::Replicated(_)) && *placement == self.top().placement
        };
        let (mut local, count) = (self.in_chunk(index), self.placements().take_while(is_local).count());
        let lower = local.split_off(count.min(local.len()));
        let layers = lower.into_iter().zip(self.placements().skip(count)).collect();
        (local, Remote { chunk_bytes: self.layout.chunk_bytes, layers })
    }

    /// The layers that are visible in a chunk, grouped by the bricks that have them.
    pub(super) fn runs(&self, index: u64) -> Vec<Run> {
        let mut runs = Vec::new();
        for (layer, placement) in self.in_chunk(index).into_iter().zip(self.placements()) {
            match (placement, runs.last_mut()) {
                (Placement::Replicated(layout), Some(Run::Replicated(above, layers))) if layout == *above => {
                    layers.push(layer);
                }
                (Placement::Replicated(layout), _) => runs.push(Run::Replicated(layout, vec![layer])),
                (Placement::Coded(layout), _) => runs.push(Run::Coded(layout, layer)),
            }
        }
        runs
    }

    /// See [`layer::visible`].
    pub(crate) fn visible(&self) -> impl Iterator<Item = (Ino, u64)> {
        layer::visible(&self.layers)
    }

    /// The layers that are visible in a chunk.
    pub(crate) fn in_chunk(&self, index: u64) -> Vec<ChunkLayer> {
        layer::in_chunk(&self.layers, &self.layout, index)
    }

    /// The highest `count` layers, unless that is none.
    pub(crate) fn upper(&self, count: usize) -> Option<Stack> {
        let layers = self.layers.get(..count).filter(|layers| !layers.is_empty())?.to_vec();
        Some(Stack { layers, known: Ranges::default(), ..self.clone() })
    }

    /// See [`Validity::is_old`]. Most reads of a plain file need no confirmation, so it gets none in advance.
    pub(crate) fn is_old(&self) -> bool {
        !self.is_plain && self.validity.is_old()
    }

    fn check(&self) -> Result<(), Error> {
        if self.validity.has_age(LIST_LIFETIME) { Err(Error::LayersChanged) } else { Ok(()) }
    }
}

impl Rpc {
    /// Rules 1 and 2.
    ///
    /// # Errors
    /// [`Error::LayersChanged`] if the list has expired.
    pub(crate) fn check_layers(&self, stack: &Stack) -> Result<(), Error> {
        if stack.is_plain && !self.map().has_had_pools() { Ok(()) } else { stack.check() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn list_of_layers_expires() {
        let validities = [Validity::Lasting, Validity::Confirmed(RequestTime::now()), Validity::Unconfirmed];
        let layout = FileLayout::default();
        let stack = |validity| Stack::new(Ino(5), layout, &[Layer::base(Ino(6), layout)], validity);
        let states = || validities.map(|validity| (validity.is_old(), stack(validity).check().is_ok()));
        assert_eq!(states(), [(false, true), (false, true), (true, false)]);
        tokio::time::advance(LIST_LIFETIME / 2).await;
        assert_eq!(states(), [(false, true), (true, true), (true, false)]);
        tokio::time::advance(LIST_LIFETIME / 2).await;
        assert_eq!(states(), [(false, true), (true, false), (true, false)]);
    }
}
