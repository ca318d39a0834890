//! The replies to requests about the cluster.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::brick::BrickRequest;
use crate::grant::GrantStatus;
use crate::id::{BrickId, ClusterId, Ino, MapEpoch};
use crate::layer::LayeredFile;
use crate::map::{ClusterMap, MapChange};
use crate::meta::conversion::ScanPage;
use crate::meta::{
    AdoptRejection, AuthorityText, BackupReply, BrickRejection, ClockReading, ClusterStatus, CredentialInfo,
    Downtime, Journal, JournalPage, LeaseRecalls, LockRecall, LockWaiter, ServerInfo, ServerRejection,
    SessionGrant, Versions,
};
use crate::version::Added;

/// The replies to [`ClusterRequest`](super::ClusterRequest).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterReply {
    /// The request succeeded.
    Done,
    /// The new session.
    Session(SessionGrant),
    /// The session was renewed.
    Renewed {
        /// The newest map epoch.
        map: MapEpoch,
        /// The namespace has restarted and does not know the session's open files. The next renewal must list them.
        send_open_files: bool,
        /// No brick that takes new files is close to full, so a `close` need not wait to report `ENOSPC`.
        has_space: bool,
        /// The answer to the request's `query`.
        news: crate::version::Since<4, Option<crate::meta::RenewalNews>>,
    },
    /// The map.
    Map(ClusterMap),
    /// The heartbeat was accepted.
    Heartbeat {
        /// The newest map epoch.
        map: MapEpoch,
        /// The namespace does not know this incarnation. The brick must register again.
        register: bool,
    },
    /// The state of the cluster.
    Status(Box<ClusterStatus>),
    /// The request is for another cluster.
    OtherCluster(ClusterId),
    /// The id of the new brick.
    Added(BrickId),
    /// A command about a brick was rejected.
    Rejected(BrickRejection),
    /// The namespace servers.
    Servers(Vec<ServerInfo>),
    /// A command about a namespace server was rejected.
    ServerRejected(ServerRejection),
    /// The certificate and key of the cluster's certificate authority.
    Authority(AuthorityText),
    /// The absolute paths of the first requested inodes: as many as fit in a reply, and at least one. `None` if the
    /// inode is deleted or none of its links is known.
    Paths(Vec<Option<Bytes>>),
    /// The range and the limits of the change journal.
    Journal(Journal),
    /// The namespace was rolled back, and does not admit the brick yet.
    RolledBack {
        /// The brick has seen a newer map than the namespace knows, and must send it.
        send_map: bool,
    },
    /// The namespace adopted the bricks' newest map, which has this epoch.
    Adopted(MapEpoch),
    /// The namespace did not adopt a map.
    AdoptRejected(AdoptRejection),
    /// The map, for a session that must release locks.
    LockRecalls {
        /// The map.
        map: ClusterMap,
        /// The open files whose locks are recalled. Each poll returns them until the locks are released.
        recalls: Vec<LockRecall>,
    },
    /// The blocked lock requests, oldest first.
    LockWaiters(Vec<LockWaiter>),
    /// The heartbeat was accepted, and the namespace has requests for a brick that it cannot connect to. The brick
    /// answers each with [`PiggybackedReply`](super::ClusterRequest::PiggybackedReply).
    Piggybacked {
        /// The newest map epoch.
        map: MapEpoch,
        /// The requests, each with its number.
        requests: Vec<(u64, BrickRequest)>,
    },
    /// Other clients wait for leases or delegations that the session holds.
    LeaseRecalls {
        /// The recalled write leases, and the glimpses.
        files: LeaseRecalls,
        /// The recalled delegations, see [`FsRequest::TakeDelegation`](crate::meta::FsRequest::TakeDelegation).
        delegations: Vec<Ino>,
    },
    /// Whether a namespace server has contact with a quorum.
    QuorumStatus {
        /// How long it has had contact with neither a quorum nor a leader. `None` if it has contact, or just lost it.
        partitioned: Option<Downtime>,
        /// The index of its last applied log entry. `None` if it cannot serve stale reads.
        applied: Option<u64>,
        /// Its map, if it is partitioned and the map is newer than the caller's.
        map: Option<Box<ClusterMap>>,
    },
    /// The changes since the caller's map, oldest first. See [`ClusterMap::with_changes`].
    MapChanges(Vec<MapChange>),
    /// A page of credentials.
    Credentials(Vec<CredentialInfo>),
    /// A new certificate, in PEM.
    Certificate(String),
    /// A page of the change journal.
    JournalPage(JournalPage),
    /// The versions of the cluster and of its processes.
    Versions(Added<4, Versions>),
    /// A part of a backup.
    Backup(Added<4, BackupReply>),
    /// The server's clocks.
    Clock(Added<4, ClockReading>),
    /// The time on the clock by which access grants expire, and the revoked ones.
    GrantStatus(Added<4, GrantStatus>),
    /// For each of the first data numbers of the request, a layered file that has it in its list. A file whose list
    /// begins with it is preferred. Without any, it is the layered file with that inode number.
    LayeredFiles(Added<4, Vec<Option<LayeredFile>>>),
    /// A page of the walk of a tree.
    TreeScanned(Added<4, Box<ScanPage>>),
    /// The reply to a request about pools and classes.
    Pools(Added<4, super::PoolReply>),
    /// The load of the cluster.
    Load(Added<5, Box<crate::meta::load::ClusterLoad>>),
    /// The join tokens.
    Tokens(Added<6, Vec<crate::meta::TokenInfo>>),
}
