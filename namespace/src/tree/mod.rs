//! The directory tree: entries, inodes, inline data, extended attributes, the trash, quotas and the change journal.
//!
//! This concept applies metadata operations and answers queries. [`crate::coherence`] decides when a client may send one.

pub(crate) mod leader;
mod loops;
pub mod replicated;
mod requests;

use std::sync::Arc;

use tokio::task::JoinSet;

use crate::bricks::Bricks;
use crate::context::Context;
use crate::context::stop::Stop;

/// Serves queries of the directory tree and of its change journal.
pub(crate) struct Tree {
    ctx: Arc<Context>,
    leader: Arc<leader::State>,
    bricks: Arc<Bricks>,
}

impl Tree {
    pub(crate) fn new(ctx: Arc<Context>, leader: Arc<leader::State>, bricks: Arc<Bricks>) -> Self {
        Self { ctx, leader, bricks }
    }

    /// Signals that an orphan may be ready to be freed.
    pub(crate) fn notify_orphans(&self) {
        self.leader.orphans.notify_one();
    }

    /// Returns when an orphan may be ready to be freed.
    pub(crate) async fn new_orphans(&self) {
        self.leader.orphans.notified().await;
    }

    /// Starts the loops of a leader term.
    pub(crate) fn spawn_loops(self: &Arc<Self>, tasks: &mut JoinSet<()>, stop: &Stop) {
        tasks.spawn(loops::journal::run(self.clone(), stop.clone()));
    }
}
