//! Where a file's chunks are: its layout and its [layers](wire::layer).
//!
//! The namespace merges and frees layers without a recall, so a list of layers is valid only for a time.
//!
//! 1. The client uses no reply of a brick that arrives after the list has expired (`list_of_layers_expires`).

use std::time::Duration;

use wire::chunk::ChunkKey;
use wire::id::Ino;
use wire::layer::{self, ChunkLayer, LIST_LIFETIME, Layer};
use wire::layout::FileLayout;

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

/// The layers of one file. There is at least one.
#[derive(Debug, Clone)]
pub(crate) struct Stack {
    /// The file, for which the namespace issues access grants.
    pub(crate) file: Ino,
    pub(crate) layout: FileLayout,
    layers: Vec<Layer>,
    validity: Validity,
}

impl Stack {
    /// The chunks with one `ino`.
    pub(crate) fn plain(file: Ino, layout: FileLayout) -> Stack {
        Stack::new(file, layout, &[], Validity::Lasting)
    }

    /// An empty list stands for the chunks with the file's own number.
    pub(crate) fn new(file: Ino, layout: FileLayout, layers: &[Layer], validity: Validity) -> Stack {
        let layers = if layers.is_empty() { vec![Layer::base(file)] } else { layers.to_vec() };
        Stack { file, layout, layers, validity }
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
        Some(Stack { layers, ..*self })
    }

    /// See [`Validity::is_old`].
    pub(crate) fn is_old(&self) -> bool {
        self.validity.is_old()
    }

    /// Rule 1.
    ///
    /// # Errors
    /// [`Error::LayersChanged`] if the list has expired.
    pub(crate) fn check(&self) -> Result<(), Error> {
        if self.validity.has_age(LIST_LIFETIME) { Err(Error::LayersChanged) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn list_of_layers_expires() {
        let validities = [Validity::Lasting, Validity::Confirmed(RequestTime::now()), Validity::Unconfirmed];
        let stack = |validity| Stack::new(Ino(5), FileLayout::default(), &[Layer::base(Ino(6))], validity);
        let states = || validities.map(|validity| (validity.is_old(), stack(validity).check().is_ok()));
        assert_eq!(states(), [(false, true), (false, true), (true, false)]);
        tokio::time::advance(LIST_LIFETIME / 2).await;
        assert_eq!(states(), [(false, true), (true, true), (true, false)]);
        tokio::time::advance(LIST_LIFETIME / 2).await;
        assert_eq!(states(), [(false, true), (true, false), (true, false)]);
    }
}
