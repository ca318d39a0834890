//! The replicated log and the set of namespace servers. [`openraft`] runs the protocol, and this module supplies the rest.
//!
//! - [`raft_log`] implements [`crate::log::Log`] and changes the membership.
//! - [`peers`] carries the RPCs between servers, at the rate that [`pacing`] sets.
//! - [`log_store`] keeps entries and votes in a [`journal`], for as long as [`retention`] decides.
//! - [`disk_health`] finds a disk that hangs or fills up, and [`election`] waits for one that is slow.
//! - [`state_machine`] applies the entries, and [`snapshot`] transfers the whole state.
//! - [`moves`] finds the servers that have got another address.
//! - [`turn`] lets one joining host at a time become a server.
//! - [`recover`] turns the last surviving server into a cluster of one.
//!
//! ```text
//! DIR/log/         the journal
//! DIR/log.reached  its high-water mark
//! DIR/snapshots/   snapshots that were built or are being received; emptied at each start
//! ```

pub mod disk_health;
mod election;
pub mod journal;
pub mod log_store;
pub(crate) mod loops;
mod messages;
mod moves;
mod pacing;
mod peers;
#[cfg(test)]
mod pinned;
mod quorum_contact;
pub mod raft_log;
pub mod recover;
mod requests;
mod retention;
pub mod snapshot;
pub mod state_machine;
mod turn;
pub mod types;

use std::sync::Arc;

use parking_lot::Mutex;

use crate::coherence::Coherence;
use crate::context::Context;
use crate::raft::raft_log::RaftLog;
use crate::raft::turn::Turn;

/// The directory of the journal, in a namespace directory.
pub const LOG_DIR: &str = "log";
/// The directory of snapshots, in a namespace directory.
pub const SNAPSHOTS_DIR: &str = "snapshots";

/// Serves the requests that concern the namespace servers themselves.
pub(crate) struct Servers {
    ctx: Arc<Context>,
    coherence: Arc<Coherence>,
    /// The replicated log. A server that runs without Raft has none.
    raft: Option<Arc<RaftLog>>,
    turn: Mutex<Turn>,
}

impl Servers {
    pub(crate) fn new(ctx: Arc<Context>, coherence: Arc<Coherence>, raft: Option<Arc<RaftLog>>) -> Self {
        Self { ctx, coherence, raft, turn: Mutex::default() }
    }
}
