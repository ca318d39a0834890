//! Volumes and their snapshots: creating, taking, reading, comparing and deleting (`docs/internals/snapshots.md`).
//!
//! Every command maintains the [history](crate::tree::replicated::history) and the
//! [layers](crate::tree::replicated::layers), so those belong to the tree. [`crate::coherence`] pauses the writers, and
//! [`crate::reclaim`] frees the layers that a deletion releases.

mod loops;
pub mod replicated;
mod requests;

use std::sync::Arc;

use tokio::task::JoinSet;

use crate::bricks::Bricks;
use crate::coherence::Coherence;
use crate::context::Context;
use crate::context::stop::Stop;

/// Serves the requests about volumes and snapshots, and runs the schedules and deletions.
pub(crate) struct Snapshots {
    ctx: Arc<Context>,
    bricks: Arc<Bricks>,
    coherence: Arc<Coherence>,
}

impl Snapshots {
    pub(crate) fn new(ctx: Arc<Context>, bricks: Arc<Bricks>, coherence: Arc<Coherence>) -> Self {
        Self { ctx, bricks, coherence }
    }

    /// Starts the loops of a leader term.
    pub(crate) fn spawn_loops(self: &Arc<Self>, tasks: &mut JoinSet<()>, stop: &Stop) {
        tasks.spawn(loops::schedules::run(self.clone(), stop.clone()));
        tasks.spawn(loops::pruning::run(self.clone(), stop.clone()));
        tasks.spawn(loops::low_space::run(self.clone(), stop.clone()));
    }
}
