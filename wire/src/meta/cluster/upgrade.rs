//! The requests that show and raise the cluster version.

use serde::{Deserialize, Serialize};

use crate::id::{BrickId, SessionId};
use crate::map::ClusterMap;
use crate::meta::{ServerInfo, SessionStatus};
use crate::net::Endpoint;

/// A request about the cluster version. A caller may send it at any cluster version, because nothing stores it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpgradeRequest {
    /// Lists the version of each process.
    Status,
    /// Raises the cluster version to the leader's protocol version, unless a process [blocks](Versions::blockers) that.
    /// The reply has the cluster version afterwards.
    Finalize {
        /// Evicts the sessions that would block it. It never overrides a server.
        force: bool,
    },
}

/// A process that speaks the cluster's protocol.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Process {
    /// A namespace server.
    Namespace {
        /// Its id.
        id: u64,
        /// Its address.
        endpoint: Endpoint,
        /// Whether it is the leader.
        leads: bool,
    },
    /// A brick's server.
    Brick {
        /// The brick.
        id: BrickId,
        /// Its machine.
        host: String,
        /// Whether the namespace receives its heartbeats.
        alive: bool,
    },
    /// A mount, or another client with a session.
    Mount {
        /// Its session.
        session: SessionId,
        /// Its machine.
        host: String,
        /// Its mount point.
        path: String,
    },
}

impl Process {
    /// The namespace servers, then the bricks, then the sessions.
    pub fn all(
        servers: &[ServerInfo],
        map: &ClusterMap,
        sessions: &[SessionStatus],
    ) -> impl Iterator<Item = Process> {
        let server = |&ServerInfo { id, endpoint, leads, .. }| Process::Namespace { id, endpoint, leads };
        let bricks = map.bricks.values().map(|brick| Process::Brick {
            id: brick.id,
            host: brick.host.clone(),
            alive: brick.alive,
        });
        let mounts = sessions.iter().map(|status| Process::Mount {
            session: status.session,
            host: status.host.clone(),
            path: status.mount.clone(),
        });
        servers.iter().map(server).chain(bricks).chain(mounts)
    }
}

/// A process and the newest protocol version that it shares with the leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessVersion {
    /// The process.
    pub process: Process,
    /// Its version. `None` if the leader has no contact with it.
    pub version: Option<u16>,
}

/// The versions of a cluster and of its processes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versions {
    /// The cluster version.
    pub cluster: u16,
    /// The processes, in the order of [`Process::all`].
    pub processes: Vec<ProcessVersion>,
}

impl Versions {
    /// The processes that prevent the cluster version from rising to `target`: all that are not known to speak it,
    /// except dead bricks. Such a brick is refused if it returns with an old program.
    pub fn blockers(&self, target: u16) -> impl Iterator<Item = &ProcessVersion> {
        self.processes.iter().filter(move |entry| {
            entry.version < Some(target) && !matches!(entry.process, Process::Brick { alive: false, .. })
        })
    }
}
