//! Fair queuing: a mount, a brick and the leader serve their users in turn.
//!
//! - [`Requester`] names whom a task works for. Typed RPC carries it to the server.
//! - [`Queue`] is round robin among requesters, and first in, first out for each.
//! - [`Semaphore`] hands out permits in that order.

mod queue;
mod semaphore;

pub use queue::Queue;
pub use semaphore::{OwnedPermit, Permit, Semaphore};

use crate::id::NodeId;

tokio::task_local! {
    static CURRENT: Requester;
}

/// Whom a task works for. Each requester has its own turns.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Requester {
    /// The process itself, for example in its background work.
    #[default]
    Process,
    /// A user, by uid.
    User(u32),
    /// A caller whose request names no user, by its credential.
    Node(NodeId),
}

impl Requester {
    /// The requester of the running task.
    pub fn current() -> Requester {
        CURRENT.try_with(|requester| *requester).unwrap_or_default()
    }

    /// Makes `work` run for this requester, on whichever task polls it.
    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }

    /// Calls `work` for this requester.
    pub fn run<T>(self, work: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(self, work)
    }
}
