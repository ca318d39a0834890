//! The layers that a brick reads from other bricks for a restricted client.
//!
//! A lower layer can have bytes that its file hides, and parity depends on all bytes of its stripe. Only a trusted party
//! may therefore combine layers of different chains, or read a fragment.

use std::fmt::Debug;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Extent;
use crate::chunk::MAX_FILE_BYTES;
use crate::layer::{ChunkLayer, MAX_LAYERS, Placement};
use crate::layout::FileLayout;
use crate::map::ClusterMap;
use crate::net::BoxFuture;
use crate::status::Status;

/// The lowest layers of a chunk, which the chain of a request does not have.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remote {
    /// The file's chunk size, in bytes.
    pub chunk_bytes: u32,
    /// The layers, from the top.
    pub layers: Vec<(ChunkLayer, Placement)>,
}

impl Remote {
    /// A layout with the file's chunk size.
    pub fn layout(&self) -> FileLayout {
        FileLayout { chunk_bytes: self.chunk_bytes, ..FileLayout::default() }
    }

    /// Whether a file can have these layers in the chunk with this index.
    pub fn is_valid(&self, index: u64) -> bool {
        self.layout().is_valid()
            && index.saturating_mul(self.chunk_bytes.into()) <= MAX_FILE_BYTES
            && self.layers.len() <= MAX_LAYERS
            && self.layers.iter().all(|(layer, _)| layer.visible_bytes <= self.chunk_bytes)
    }
}

/// A read of one chunk through remote layers. They are sealed.
#[derive(Debug, Clone)]
pub struct RemoteRead {
    /// The brick's map.
    pub map: Arc<ClusterMap>,
    /// The index of the chunk.
    pub index: u64,
    /// The layers. They are [valid](Remote::is_valid).
    pub remote: Remote,
    /// The bytes. The first layer is visible in all of them.
    pub range: Extent,
    /// Whether the namespace has no leader, so that bricks serve only stale reads.
    pub is_stale: bool,
}

/// Reads remote layers with a brick server's credential. The client library implements it.
pub trait RemoteReader: Debug + Send + Sync {
    /// The bytes of the range. Missing bytes at the end are zeros. The error is [`Status::Corrupt`] if they are lost, and
    /// otherwise [`Status::Busy`].
    fn read(&self, read: RemoteRead) -> BoxFuture<'_, Result<Bytes, Status>>;
}
