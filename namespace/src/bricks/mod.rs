//! Bricks and their chains: registration, failure detection, placement, rollback detection and pending truncations.
//!
//! This concept maintains the cluster map and knows nothing of directories. [`chain`] has the rules for chains as pure
//! functions. Pending truncations are here because a brick enters a chain only when it has none.

pub mod chain;
mod facts;
pub(crate) mod free_space;
pub(crate) mod leader;
pub(crate) mod loops;
pub mod replicated;
pub(crate) mod requests;

use std::sync::Arc;

use parking_lot::MutexGuard;
use tokio::task::JoinSet;

use crate::bricks::leader::heartbeats::Heartbeats;
use crate::bricks::leader::rollback::SeenMaps;
use crate::context::Context;
use crate::context::stop::Stop;

/// Serves requests from and about bricks, detects their failures and plans their chains.
pub(crate) struct Bricks {
    ctx: Arc<Context>,
    leader: Arc<leader::State>,
}

impl Bricks {
    pub(crate) fn new(ctx: Arc<Context>, leader: Arc<leader::State>) -> Self {
        Self { ctx, leader }
    }

    /// Locks the table of heartbeats.
    pub(crate) fn heartbeats(&self) -> MutexGuard<'_, Heartbeats> {
        self.leader.heartbeats.lock()
    }

    /// Locks the table of the maps that bricks have seen.
    pub(crate) fn seen_maps(&self) -> MutexGuard<'_, SeenMaps> {
        self.leader.seen_maps.lock()
    }

    /// Resets the leader state, except for the seen maps. Piggybacked requests get numbers above `first_number`.
    pub(crate) fn reset(&self, first_number: u64) {
        self.leader.reset(&self.ctx.config, first_number);
    }

    /// Forgets the maps that bricks have seen, which ends a detected rollback.
    pub(crate) fn reset_seen_maps(&self) {
        let mut seen_maps = self.seen_maps();
        *seen_maps = SeenMaps::default();
        self.ctx.set_rolled_back(false);
    }

    /// Starts the loops of a leader term.
    pub(crate) fn spawn_loops(self: &Arc<Self>, tasks: &mut JoinSet<()>, stop: &Stop) {
        tasks.spawn(loops::suspects::run(self.clone(), stop.clone()));
        tasks.spawn(loops::slow_disks::run(self.clone(), stop.clone()));
        tasks.spawn(loops::planner::run(self.clone(), stop.clone()));
    }
}
