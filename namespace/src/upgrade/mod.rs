//! The cluster version: which protocol version each process speaks, and when the version rises.
//!
//! 1. The version rises only by a command of the log, so all servers change their behaviour at the same entry.
//! 2. The leader proposes no command that is newer than the cluster version ([`Context::propose`]).
//! 3. The leader finalizes only if every namespace server, live brick and session speaks the new version
//!    (`finalization_names_old_processes_and_changes_nothing`).
//! 4. A forced finalization evicts no session merely because the leader is new
//!    (`finalization_is_repeated_after_the_leader_dies`).
//! 5. No leader serves below [`wire::version::OLDEST_VERSION`] (`a_leader_raises_an_older_cluster_before_it_serves`).
//!
//! Safety does not depend on the third rule. An old program that appears later fails the handshake.

mod leader;
pub mod replicated;
mod requests;

use std::sync::Arc;

use parking_lot::Mutex;

use crate::coherence::Coherence;
use crate::context::Context;
use crate::upgrade::leader::CallerVersions;

/// Serves the requests about the cluster version.
pub(crate) struct Upgrade {
    ctx: Arc<Context>,
    coherence: Arc<Coherence>,
    callers: Mutex<CallerVersions>,
}

impl Upgrade {
    pub(crate) fn new(ctx: Arc<Context>, coherence: Arc<Coherence>) -> Self {
        Self { ctx, coherence, callers: Mutex::default() }
    }

    /// Forgets the versions of an earlier term. The processes may have restarted since.
    pub(crate) fn reset(&self) {
        *self.callers.lock() = CallerVersions::default();
    }
}
