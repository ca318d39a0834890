//! The interface between requests and the state machine: a log orders commands, makes them durable and applies them.
//!
//! [`crate::raft`] implements it for several servers, and [`crate::server::solo`] for one. The concepts do not know
//! which implementation runs.

use tokio::sync::watch;
use wire::meta::MemberInfo;
use wire::net::{BoxFuture, Endpoint};
use wire::status::Status;

use crate::command::{Answer, Command, LogIndex};

/// A command that was carried out, or refused by a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Placed {
    /// Its place in the log. What was answered before it was proposed has a smaller one.
    pub index: LogIndex,
    /// What it gave.
    pub answer: Answer,
}

/// Who puts commands in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Leadership {
    /// This member, in this term: no other member leads in it.
    Leading {
        /// Grows from leader to leader.
        term: u64,
    },
    /// Another one, or nobody knows.
    Following {
        /// Where the leader is.
        leader: Option<Endpoint>,
    },
}

/// Puts commands in order.
pub trait Log: Send + Sync + 'static {
    /// Proposes a command and gives its answer once its effects are durable and visible to
    /// reads. A dropped future does not take the command back.
    ///
    /// # Errors
    /// If it is not known to have been carried out: it may be, later. A call of a session can be
    /// proposed again, to whoever leads, and has its one answer then.
    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Placed, Status>>;

    /// Returns when reads see everything that was answered before the call, by whichever member.
    ///
    /// # Errors
    /// If this member does not lead.
    fn read_barrier(&self) -> BoxFuture<'_, Result<(), Status>>;

    /// As [`Log::read_barrier`], and mostly at once: it relies on clocks that go equally fast, within a tenth.
    ///
    /// # Errors
    /// If this member does not lead.
    fn read_lease(&self) -> BoxFuture<'_, Result<(), Status>> {
        self.read_barrier()
    }

    /// Who leads, as this member knows.
    fn leadership(&self) -> watch::Receiver<Leadership>;

    /// The namespace servers as this one knows them, or `None` if the log is not replicated.
    fn servers(&self) -> Option<Vec<MemberInfo>> {
        None
    }

    /// Stops this server, which can no longer read its state, if the others can continue without it. Returns whether they can.
    fn leave_to_others(&self) -> bool {
        false
    }
}
