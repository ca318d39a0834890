//! The type parameters of [`openraft`].

use serde::{Deserialize, Serialize};
use wire::net::Endpoint;

use crate::command::{Answer, Command, LogIndex};
use crate::config::ServerId;

/// A server's entry in the Raft membership.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerNode {
    /// The address at which other servers and clients reach it.
    pub endpoint: Endpoint,
}

/// The result of applying an entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reply {
    /// The entry's position in the log.
    pub index: LogIndex,
    /// The command's result, or `None` if the entry is not a command.
    pub answer: Option<Answer>,
}

openraft::declare_raft_types!(
    /// The namespace's type configuration.
    pub Types:
        D = Command,
        R = Reply,
        NodeId = ServerId,
        Node = ServerNode,
);

/// An entry of the log.
pub type Entry = openraft::type_config::alias::EntryOf<Types>;
/// The index of an entry, and the leader that wrote it.
pub type LogId = openraft::type_config::alias::LogIdOf<Types>;
/// A vote for a candidate or leader.
pub type Vote = openraft::type_config::alias::VoteOf<Types>;
/// The set of servers, and the entry that established it.
pub type Membership = openraft::type_config::alias::StoredMembershipOf<Types>;
/// The last entry and the membership of a snapshot.
pub type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<Types>;

impl Default for ServerNode {
    /// A placeholder that no server listens at.
    fn default() -> Self {
        Self { endpoint: Endpoint::Memory(0) }
    }
}
