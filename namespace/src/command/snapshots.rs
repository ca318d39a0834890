//! The commands with which the leader maintains snapshots and layers. Each skips what no longer applies.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use wire::id::{Ino, SessionId};
use wire::meta::volume::SnapshotRef;

use crate::store::layers::{LayerId, Ticket};

/// The leader's commands about snapshots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotOp {
    /// Takes the snapshots that are due in this volume, and deletes those that its schedule no longer keeps.
    TakeDue(Ino),
    /// Deletes scheduled snapshots because space is low.
    Evict(Vec<SnapshotRef>),
    /// Removes history of a deleted snapshot whose grace has passed.
    Prune {
        /// The ticket of the deletion.
        ticket: Ticket,
        /// The keys whose history to remove. Without any, the command completes the deletion if no history is left.
        keys: Vec<Bytes>,
    },
}

/// The leader's commands about layers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LayerOp {
    /// Frees, unseals or begins to merge released layers whose grace has passed.
    Compact(Vec<(Ticket, LayerId)>),
    /// Takes back the merges of sessions that have ended, and gives the merges into these layers to these sessions.
    Assign(Vec<(LayerId, SessionId)>),
}
