//! The namespace's own servers and their membership.

use serde::{Deserialize, Serialize};

use crate::net::Endpoint;

/// A namespace server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "MemberInfo")]
pub struct ServerInfo {
    /// Its permanent id.
    pub id: u64,
    /// Its address.
    pub endpoint: Endpoint,
    /// Whether it counts for the quorum. A server that does not is still catching up.
    pub votes: bool,
    /// Whether it is the leader.
    pub leads: bool,
    /// The index of its last log entry, as far as the leader knows.
    #[serde(rename = "has")]
    pub last_log_index: Option<u64>,
    /// Set if it does not answer the leader. Only a reply from the leader sets it.
    #[serde(rename = "away")]
    pub down: Option<Downtime>,
}

/// How long a namespace server has been out of contact.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Away")]
pub struct Downtime {
    /// The duration, in milliseconds.
    pub ms: u64,
    /// The duration is a lower bound: the server has never answered the current leader.
    pub at_least: bool,
}

/// Why the namespace rejected a command about its servers. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "MemberRefusal")]
pub enum ServerRejection {
    /// No voting server has this id.
    Unknown,
    /// The server is the leader. Leadership must be transferred first.
    #[serde(rename = "Leads")]
    IsLeader,
    /// This existing server has the same id or the same address, but not both.
    #[serde(rename = "Contradicts")]
    Conflicts(ServerInfo),
    /// The namespace runs without Raft, as under `brickyard up`, and accepts no further servers.
    #[serde(rename = "Alone")]
    Standalone,
    /// The server did not catch up in time, or other servers did not answer. The command may be repeated.
    TimedOut,
    /// Too few of the remaining servers answer to form a quorum, so the namespace would stop serving.
    #[serde(rename = "LeavesNoMajority")]
    LosesQuorum {
        /// The remaining servers that do not answer.
        #[serde(rename = "silent")]
        unresponsive: Vec<ServerInfo>,
        /// The number of remaining servers.
        #[serde(rename = "left")]
        remaining: u32,
    },
    /// The server does not answer, so it cannot become the leader.
    #[serde(rename = "Away")]
    Down(ServerInfo),
    /// The server did not catch up with the log in time, so it cannot become the leader yet.
    Lags {
        /// The server.
        #[serde(rename = "member")]
        server: ServerInfo,
        /// The number of log entries that it lacks.
        entries: u64,
    },
}

/// The certificate and key of the cluster's certificate authority. `Debug` hides them.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorityText(pub String);

impl std::fmt::Debug for AuthorityText {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AuthorityText(...)")
    }
}
