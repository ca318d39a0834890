//! The namespace's own servers and their membership.

use serde::{Deserialize, Serialize};

use crate::net::Endpoint;
use crate::version::Since;

/// A namespace server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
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
    pub last_log_index: Option<u64>,
    /// Set if it does not answer the leader. Only a reply from the leader sets it.
    pub down: Option<Downtime>,
    /// Its disk, as the server has last reported it. The leader knows those of all servers, and a follower only its own.
    pub disk: Since<5, Option<ServerDisk>>,
}

/// The disk of a namespace server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ServerDisk {
    /// The size of its filesystem, in bytes.
    pub total_bytes: u64,
    /// The free space of that filesystem, in bytes.
    pub free_bytes: u64,
    /// The size of the namespace's state, in bytes.
    pub state_bytes: u64,
    /// How long the disk has hung, in milliseconds, or 0 if it works. A server whose disk hangs does not lead.
    pub hung_ms: u64,
}

/// How short of disk space a namespace server is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskSpace {
    /// It has enough.
    Ample,
    /// Small files go to bricks.
    Low,
    /// The leader rejects mutations that add to the state.
    Exhausted,
}

impl DiskSpace {
    /// The space that a majority of the voters has. The others may drop out, as if they were switched off. If fewer
    /// than a majority have reported, it is the least space among those.
    pub fn of_voters(servers: &[ServerInfo]) -> DiskSpace {
        let voters = servers.iter().filter(|server| server.votes);
        let majority = voters.clone().count() / 2 + 1;
        let mut spaces: Vec<_> = voters.filter_map(|server| *server.disk).map(|disk| disk.space()).collect();
        spaces.sort();
        spaces.into_iter().take(majority).max().unwrap_or(DiskSpace::Ample)
    }
}

impl ServerDisk {
    /// Space is low below 10 %, and exhausted below 3 %. A small disk needs more, because the log and the database grow
    /// in steps. A large disk that other programs share needs less.
    pub fn space(&self) -> DiskSpace {
        let total = self.total_bytes;
        let exhausted_below = (total / 100 * 3).clamp((total / 4).min(256 << 20), 4 << 30);
        let low_below = (total / 10).clamp((total / 3).min(512 << 20), 16 << 30);
        match self.free_bytes {
            free if free < exhausted_below => DiskSpace::Exhausted,
            free if free < low_below => DiskSpace::Low,
            _ => DiskSpace::Ample,
        }
    }

    /// Whether the disk could not take a snapshot beside its state. The server may need one after an outage.
    pub fn lacks_space_for_snapshot(&self) -> bool {
        self.free_bytes < self.state_bytes
    }
}

/// How long a namespace server has been out of contact.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Downtime {
    /// The duration, in milliseconds.
    pub ms: u64,
    /// The duration is a lower bound: the server has never answered the current leader.
    pub at_least: bool,
}

/// Why the namespace rejected a command about its servers. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServerRejection {
    /// No voting server has this id.
    Unknown,
    /// The server is the leader. Leadership must be transferred first.
    IsLeader,
    /// This existing server has the same id or the same address, but not both.
    Conflicts(ServerInfo),
    /// The namespace runs without Raft, as under `brickyard up`, and accepts no further servers.
    Standalone,
    /// The server did not catch up in time, or other servers did not answer. The command may be repeated.
    TimedOut,
    /// Too few of the remaining servers answer to form a quorum, so the namespace would stop serving.
    LosesQuorum {
        /// The remaining servers that do not answer.
        unresponsive: Vec<ServerInfo>,
        /// The number of remaining servers.
        remaining: u32,
    },
    /// The server does not answer, so it can neither join nor become the leader.
    Down(ServerInfo),
    /// The server did not catch up with the log in time, so it cannot become the leader yet.
    Lags {
        /// The server.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_of_the_voters_decides() {
        let of = |free_gib: &[Option<u64>]| {
            let disk =
                |gib| ServerDisk { total_bytes: 100 << 30, free_bytes: gib << 30, ..ServerDisk::default() };
            let server = |free: &Option<u64>| ServerInfo {
                id: 1,
                endpoint: Endpoint::Memory(1),
                votes: true,
                leads: false,
                last_log_index: None,
                down: None,
                disk: Since(free.map(disk)),
            };
            DiskSpace::of_voters(&free_gib.iter().map(server).collect::<Vec<_>>())
        };
        let [ample, low, full] = [50, 5, 1].map(Some);
        assert_eq!(of(&[full, ample, ample]), DiskSpace::Ample);
        assert_eq!(of(&[ample, full, low]), DiskSpace::Low);
        assert_eq!(of(&[full, ample, ample, full, ample]), DiskSpace::Ample);
        for needed in [&[full][..], &[ample, full], &[full, ample, full], &[ample, None, full]] {
            assert_eq!(of(needed), DiskSpace::Exhausted, "{needed:?}");
        }
    }

    #[test]
    fn thresholds_of_space_follow_the_size_of_the_disk() {
        let (mib, gib) = (1 << 20, 1 << 30);
        for (total_bytes, low, exhausted) in [
            (120 * mib, 40 * mib, 30 * mib),
            (2 * gib, 512 * mib, 256 * mib),
            (100 * gib, 10 * gib, 3 * gib),
            (4000 * gib, 16 * gib, 4 * gib),
        ] {
            let space = |free_bytes| ServerDisk { total_bytes, free_bytes, ..ServerDisk::default() }.space();
            let found = [low, low - 1, exhausted, exhausted - 1].map(space);
            assert_eq!(found, [DiskSpace::Ample, DiskSpace::Low, DiskSpace::Low, DiskSpace::Exhausted]);
        }
    }
}
