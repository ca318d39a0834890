//! Keeps the clients consistent with each other: sessions, open files, locks, read leases, write leases and delegations.
//!
//! Every request about files enters here. The leader recalls what conflicts with it, and then reads [`crate::tree`] or
//! proposes a command.

pub(crate) mod leader;
pub(crate) mod loops;
pub mod replicated;
pub(crate) mod requests;

use std::sync::Arc;

use parking_lot::MutexGuard;
use wire::map::ClusterMap;

use crate::bricks::Bricks;
use crate::coherence::leader::access_grants::AccessGrants;
use crate::coherence::leader::opens::Opens;
use crate::coherence::leader::read_leases::ReadLeases;
use crate::coherence::leader::sessions::Sessions;
use crate::context::Context;
use crate::error::Error;
use crate::tree::Tree;

/// Serves requests about sessions, locks, leases and delegations, and the file operations that depend on them.
pub(crate) struct Coherence {
    ctx: Arc<Context>,
    leader: Arc<leader::State>,
    bricks: Arc<Bricks>,
    tree: Arc<Tree>,
}

impl Coherence {
    pub(crate) fn new(
        ctx: Arc<Context>,
        leader: Arc<leader::State>,
        bricks: Arc<Bricks>,
        tree: Arc<Tree>,
    ) -> Self {
        Self { ctx, leader, bricks, tree }
    }

    /// Locks the table of sessions.
    pub(crate) fn sessions(&self) -> MutexGuard<'_, Sessions> {
        self.leader.sessions.lock()
    }

    /// Locks the table of open files.
    pub(crate) fn opens(&self) -> MutexGuard<'_, Opens> {
        self.leader.opens.lock()
    }

    /// Locks the table of read leases.
    pub(crate) fn read_leases(&self) -> MutexGuard<'_, ReadLeases> {
        self.leader.read_leases.lock()
    }

    /// Locks the record of access grants.
    pub(crate) fn access_grants(&self) -> MutexGuard<'_, AccessGrants> {
        self.leader.access_grants.lock()
    }

    /// Resets the leader state for a term that begins with `map`. Glimpses get numbers above `first_number`.
    pub(crate) fn reset(&self, map: &ClusterMap, first_number: u64) -> Result<(), Error> {
        self.leader.reset(&self.ctx, map, first_number)
    }
}
