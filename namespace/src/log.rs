//! The interface between requests and the state machine: a log orders commands, makes them durable and applies them.
//!
//! [`crate::raft`] implements it for several servers, and [`crate::server::solo`] for one. The concepts do not know
//! which implementation runs.

use tokio::sync::watch;
use wire::meta::ServerInfo;
use wire::net::{BoxFuture, Endpoint};
use wire::status::Status;

use crate::command::{Answer, Command, LogIndex};

/// A committed command, which was either applied or rejected by a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Committed {
    /// Its position in the log. Every command that was acknowledged before this one was proposed has a lower one.
    pub index: LogIndex,
    /// Its result.
    pub answer: Answer,
}

/// Which server leads, as this one knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Leadership {
    /// This server leads. A term has only one leader.
    Leading {
        /// The Raft term, which grows with each new leader.
        term: u64,
    },
    /// Another server leads, or the leader is unknown.
    Following {
        /// The leader's address.
        leader: Option<Endpoint>,
    },
}

/// Orders commands, makes them durable and applies them.
pub trait Log: Send + Sync + 'static {
    /// Proposes a command, and returns its result once its effects are durable and visible to reads. Dropping the
    /// future does not cancel the command.
    ///
    /// # Errors
    /// The outcome is unknown: the command may still be applied. A session's request can be proposed again to any
    /// leader, and is applied only once.
    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Committed, Status>>;

    /// Returns when reads see every command that any server acknowledged before this call.
    ///
    /// # Errors
    /// This server does not lead.
    fn read_barrier(&self) -> BoxFuture<'_, Result<(), Status>>;

    /// Like [`Log::read_barrier`], but usually returns at once. It assumes that the servers' clock rates differ by less
    /// than a tenth.
    ///
    /// # Errors
    /// This server does not lead.
    fn read_lease(&self) -> BoxFuture<'_, Result<(), Status>> {
        self.read_barrier()
    }

    /// Watches which server leads.
    fn leadership(&self) -> watch::Receiver<Leadership>;

    /// The namespace servers as this one knows them, or `None` if the log is not replicated.
    fn servers(&self) -> Option<Vec<ServerInfo>> {
        None
    }

    /// Stops this server, which can no longer read its state, if the others can continue without it. Returns whether
    /// they can.
    fn leave_to_others(&self) -> bool {
        false
    }
}
