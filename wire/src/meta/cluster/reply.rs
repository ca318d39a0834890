//! The replies to requests about the cluster.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::brick::BrickRequest;
use crate::id::{BrickId, ClusterId, Ino, MapEpoch};
use crate::map::{ClusterMap, MapChange};
use crate::meta::{
    AdoptRefusal, AuthorityText, Away, BrickRefusal, ClusterStatus, CredentialInfo, Journal, JournalPage,
    LockWaiter, MemberInfo, MemberRefusal, Recall, Recalls, SessionGrant,
};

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
        tell_open: bool,
        /// No brick that takes new files is close to full, so a `close` need not wait to report `ENOSPC`.
        has_room: bool,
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
    Refused(BrickRefusal),
    /// The namespace servers.
    Members(Vec<MemberInfo>),
    /// A command about a namespace server was rejected.
    MemberRefused(MemberRefusal),
    /// The certificate and key of the cluster's certificate authority.
    Authority(AuthorityText),
    /// The absolute paths of the first requested inodes: as many as fit in a reply, and at least one. `None` if the
    /// inode is deleted or none of its links is known.
    Paths(Vec<Option<Bytes>>),
    /// The range and the limits of the change journal.
    Journal(Journal),
    /// The namespace was rolled back, and does not admit the brick yet.
    Behind {
        /// The brick has seen a newer map than the namespace knows, and must send it.
        tell_map: bool,
    },
    /// The namespace adopted the bricks' newest map, which has this epoch.
    Adopted(MapEpoch),
    /// The namespace did not adopt a map.
    AdoptRefused(AdoptRefusal),
    /// The map, for a session that must release locks.
    Recalls {
        /// The map.
        map: ClusterMap,
        /// The open files whose locks are recalled. Each poll returns them until the locks are released.
        recalls: Vec<Recall>,
    },
    /// The blocked lock requests, oldest first.
    LockWaiters(Vec<LockWaiter>),
    /// The heartbeat was accepted, and the namespace has requests for a brick that it cannot connect to. The brick
    /// answers each with [`PiggybackedReply`](super::ClusterRequest::PiggybackedReply).
    Errands {
        /// The newest map epoch.
        map: MapEpoch,
        /// The requests, each with its number.
        calls: Vec<(u64, BrickRequest)>,
    },
    /// Other clients wait for leases or delegations that the session holds.
    Wanted {
        /// The recalled write leases, and the glimpses.
        files: Recalls,
        /// The recalled delegations, see [`FsRequest::TakeDelegation`](crate::meta::FsRequest::TakeDelegation).
        estates: Vec<Ino>,
    },
    /// Whether a namespace server has contact with a quorum.
    Hears {
        /// How long it has had contact with neither a quorum nor a leader. `None` if it has contact, or just lost it.
        cut_off: Option<Away>,
        /// The index of its last applied log entry. `None` if it cannot serve stale reads.
        has: Option<u64>,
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
}
