//! The requests about the cluster.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::brick::BrickReply;
use crate::fingerprint::MapFingerprint;
use crate::handshake::Role;
use crate::id::{
    BootId, BrickId, ChainEpoch, ChainId, Ino, JournalIndex, MapEpoch, NodeId, SessionId, StoreId,
};
use crate::join::TokenHash;
use crate::map::ClusterMap;
use crate::meta::conversion::TreeScan;
use crate::meta::{
    Access, BackupRequest, BrickRegistration, BrickReport, CredentialRequest, JournalLimits, NewBrick,
    SeenMap, SessionAttempt, SessionClass, SettingsChange, Sharing, UpgradeRequest,
};
use crate::net::Endpoint;
use crate::status::Status;
use crate::version::Added;

/// The most inodes in one [`ClusterRequest::Paths`].
pub const MAX_PATHS: usize = 1024;

/// The operations on sessions, the map, bricks and namespace servers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum ClusterRequest {
    /// Opens a session, and ends any earlier session of the same client. -> `Session`
    OpenSession {
        /// The mount's permanent id, which survives a restart.
        client: NodeId,
        /// The client's host name.
        host: String,
        /// The mount point on that host.
        mount: String,
        /// Whether other sessions may coexist. A conflict with a live session fails with [`Status::NotAlone`].
        sharing: Sharing,
        /// The session's class.
        class: SessionClass,
        /// The namespace rejects an attempt that arrives after a later one, because it would end the session in use.
        attempt: SessionAttempt,
    },
    /// Keeps the caller's session alive. -> `Renewed`
    Renew {
        /// The map epoch in the last renewal's reply. A list that was made for an earlier leader is incomplete.
        map: MapEpoch,
        /// All open inodes, if the last renewal's reply asked for them. The request then has a sequence number, which
        /// the client took before it made the list.
        open: Option<Vec<(Ino, Access)>>,
        /// Asks for the answers to `Clock` and `Servers` too.
        query: crate::version::Since<4, Option<crate::meta::RenewalQuery>>,
    },
    /// Ends the caller's session. The client has flushed everything. -> `Done`
    CloseSession,
    /// Long poll for a map that is newer than `after`. It returns the current map after `wait_ms`. It returns at once
    /// if a lock, write lease or delegation of the caller's session is recalled.
    /// -> `Map`, `MapChanges`, `LockRecalls` or `LeaseRecalls`
    GetMap {
        /// The epoch of the caller's map.
        after: MapEpoch,
        /// The timeout, in milliseconds. The namespace caps it at 30,000.
        wait_ms: u32,
    },
    /// Registers a brick that has started. The history from its disk lets the namespace detect a rollback of either
    /// side. -> `Map` or `RolledBack`
    #[strum(serialize = "come_up")]
    Register {
        /// The brick's identity and address.
        brick: BrickRegistration,
        /// Its incarnations, with the current one last. It is empty if the disk has no record of them.
        incarnations: Vec<BootId>,
        /// The newest map of any incarnation, if the disk has a record of it.
        seen: Option<SeenMap>,
        /// See [`BrickReport::records`].
        records: u64,
    },
    /// A brick's heartbeat. -> `Heartbeat` or `Piggybacked`
    Heartbeat {
        /// The brick.
        brick: BrickId,
        /// Its incarnation.
        boot: BootId,
        /// The epoch of its map, or 0 if this incarnation has no map yet.
        map: MapEpoch,
        /// The fingerprint of that map, if it has one.
        fingerprint: Option<MapFingerprint>,
        /// Its state.
        report: BrickReport,
    },
    /// The head of a chain has resynced a syncing replica. -> `Map`
    SyncDone {
        /// The chain.
        chain: ChainId,
        /// The chain's epoch, as the head knows it.
        epoch: ChainEpoch,
        /// The replica that may now serve.
        brick: BrickId,
    },
    /// Reads the state of the cluster. -> `Status`
    Status,
    /// Adds the first bricks of a new cluster and forms chains from them. Known bricks stay unchanged. -> `Map`
    AddBricks(Vec<BrickRegistration>),
    /// Creates a join token. The caller keeps the secret and sends only its hash. -> `Done`
    MakeToken {
        /// The hash that identifies the token.
        hash: TokenHash,
        /// The role of the credentials that are issued for it. It is never the administrator's.
        role: Role,
        /// Its lifetime in seconds, at most a year.
        ttl_s: u32,
        /// How often it may be used.
        uses: u32,
        /// What it admits.
        purpose: crate::version::Since<6, crate::meta::TokenPurpose>,
    },
    /// Assigns an id to a new brick and adds it to the map. The brick joins chains once it has registered and there are
    /// enough bricks. -> `Added`
    AddBrick(NewBrick),
    /// Announces a brick's clean shutdown. It has stopped serving, and its acknowledged writes are durable or about to
    /// be. -> `Done`
    #[strum(serialize = "farewell")]
    BrickStopping {
        /// The brick.
        brick: BrickId,
        /// Its incarnation.
        boot: BootId,
    },
    /// Reports that a brick's address refuses connections. The namespace then probes the brick itself. -> `Done`
    Suspect {
        /// The brick.
        brick: BrickId,
        /// Its incarnation in the caller's map.
        boot: BootId,
    },
    /// Starts or cancels the drain of a brick. -> `Done` or `Rejected`
    DrainBrick {
        /// The brick.
        brick: BrickId,
        /// `true` starts the drain, and `false` cancels it.
        drain: bool,
        /// Accepts that the brick's data then survives the loss of fewer hosts.
        force: crate::version::Since<5, bool>,
    },
    /// Removes a brick that is in no chain. -> `Done` or `Rejected`
    RemoveBrick {
        /// The brick.
        brick: BrickId,
        /// Also removes it from its chains. The brick must be dead, and each chain must have another serving replica.
        force: bool,
    },
    /// Starts or stops moving replicas until each brick has its share. -> `Done`
    Rebalance {
        /// `true` starts the rebalance, and `false` stops it.
        on: bool,
    },
    /// Changes settings. -> `Done`
    Configure(SettingsChange),
    /// Lists the namespace servers, as the receiver knows them. -> `Servers`
    #[strum(serialize = "members")]
    Servers,
    /// Adds a running server that waits to join. -> `Done` once it votes, or `ServerRejected`
    #[strum(serialize = "add_member")]
    AddServer {
        /// The id that the server has chosen.
        id: u64,
        /// Its address.
        endpoint: Endpoint,
    },
    /// Removes a server permanently. -> `Done` or `ServerRejected`
    #[strum(serialize = "remove_member")]
    RemoveServer {
        /// The server.
        id: u64,
    },
    /// Makes another server the leader. -> `Done` or `ServerRejected`
    #[strum(serialize = "lead")]
    TransferLeadership {
        /// The new leader.
        id: u64,
    },
    /// Fetches the certificate authority for a new server, which will issue certificates too. -> `Authority`
    Authority,
    /// Finds the paths of at most [`MAX_PATHS`] inodes. -> `Paths`
    Paths(Vec<Ino>),
    /// The head of a chain cannot reach another replica. It repeats the report while that lasts. -> `Done`
    Unreachable {
        /// The reporting brick and its incarnation.
        by: (BrickId, BootId),
        /// The unreachable brick, and its incarnation in the reporter's map.
        brick: (BrickId, BootId),
    },
    /// Reports how much a brick stores for each chain. -> `Done`
    Holdings {
        /// The brick.
        brick: BrickId,
        /// Its incarnation.
        boot: BootId,
        /// The allocated bytes of each chain for which it stores data.
        bytes: Vec<(ChainId, u64)>,
    },
    /// Replaces a brick's lost disk with a new one. The namespace repeats its check when the new disk registers.
    /// -> `Done`, or `Rejected` if the old disk is the only complete replica of a chain
    ReplaceBrick {
        /// The brick.
        brick: BrickId,
        /// The id of the store on the new disk.
        store: StoreId,
        /// Accepts the loss of data that only the old disk has. The namespace remembers it until the new disk registers.
        lose_data: bool,
        /// Accepts that loss only in these pools, unless the list is empty.
        pools: crate::version::Since<5, Vec<crate::id::PoolId>>,
    },
    /// Changes the limits of the change journal, and reads its state. -> `Journal`
    Journal(JournalLimits),
    /// A brick's long poll for the map that follows its own. It returns the current map after `wait_ms`.
    /// -> `Map`, `MapChanges` or `RolledBack`
    NextMap {
        /// The brick.
        brick: BrickId,
        /// The newest map that it has seen.
        seen: SeenMap,
        /// The timeout, in milliseconds. The namespace caps it at 30,000.
        wait_ms: u32,
    },
    /// Sends a brick's newest map after a `RolledBack` reply asked for it. -> `RolledBack`, or `Done` if the map is not
    /// new to the namespace
    #[strum(serialize = "saw")]
    ReportMap {
        /// The brick.
        brick: BrickId,
        /// The map.
        map: Box<ClusterMap>,
    },
    /// Adopts the newest map that bricks have reported, although other bricks may know a newer one. -> `Adopted` or
    /// `AdoptRejected`
    Adopt {
        /// The bricks not to wait for.
        without: BTreeSet<BrickId>,
        /// Continues although a part of the conversion log is missing.
        lose_data: crate::version::Since<4, bool>,
    },
    /// Frees the chunks of files whose inodes were lost. -> `Done`
    FreeLost,
    /// Lists the blocked lock requests. -> `LockWaiters`
    LockWaiters,
    /// Admits a rolled-back brick with its current data at its next registration. -> `Done` or `Rejected`
    #[strum(serialize = "take_back")]
    ForceAdmit(BrickId),
    /// Evicts a client by ending its session. -> `Done`
    EndSession(SessionId),
    /// A brick's reply to a request in [`Piggybacked`](super::ClusterReply::Piggybacked). -> `Done`
    #[strum(serialize = "carried")]
    PiggybackedReply {
        /// The number of the request.
        number: u64,
        /// The reply.
        answer: Result<BrickReply, Status>,
    },
    /// Asks whether the receiving server is the leader or has contact with one. -> `QuorumStatus`
    #[strum(serialize = "hears")]
    QuorumStatus {
        /// The epoch of the caller's newest map.
        map: MapEpoch,
    },
    /// Lists, revokes and renews credentials.
    Credentials(CredentialRequest),
    /// Reads the change events of all directories after an index. -> `JournalPage`
    ReadJournal(JournalIndex),
    /// Shows or raises the cluster version. -> `Versions`
    Upgrade(Added<4, UpgradeRequest>),
    /// Copies the namespace's state. -> `Backup`
    Backup(Added<4, BackupRequest>),
    /// Reads the clocks of the leader, or without a session those of the receiving server. A mount includes the last
    /// [offset](super::ClockReading::offset_ms) that it has measured. -> `Clock`
    Clock(Added<4, Option<i64>>),
    /// From a brick: asks which access grants are still valid. -> `GrantStatus`
    GrantStatus(Added<4, ()>),
    /// Finds the layered files that have these data numbers. The reply covers only as many of them as
    /// fit. -> `LayeredFiles`
    LayeredFiles(Added<4, Vec<Ino>>),
    /// Compares the files of a tree with their storage classes, and can start their conversion. -> `TreeScanned`
    ScanTree(Added<4, TreeScan>),
    /// Has a worker restore the fragments that a chain of a placement group lacks. -> `Done`
    RefillChain(Added<4, ChainId>),
    /// Changes pools and storage classes, or lists the classes. -> `Pools`
    Pools(Added<4, super::PoolRequest>),
    /// Reports lost data, or the result of a search for it. -> `Done`
    ReportLoss(Added<5, super::LossReport>),
    /// Gives an order for a host or for background work. -> `Done` or `Rejected`
    Order(Added<5, super::Order>),
    /// Asks for the turn to become a namespace server, which one joining host has at a time. -> `Done`, or
    /// `ServerRejected(TimedOut)` while another host has it
    TakeTurn(Added<5, ()>),
    /// Reports the load of a mount, or reads that of the cluster. -> `Done` or `Load`
    Load(Added<5, crate::meta::load::LoadRequest>),
    /// A brick server names the device of one of its bricks. -> `Done`
    ReportDevice(Added<6, (BrickId, super::Device)>),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::ClusterId;

    #[test]
    fn rollback_requests_have_stable_encodings() {
        let saw = SeenMap { epoch: MapEpoch(300), fingerprint: MapFingerprint(7) };
        let brick = BrickRegistration {
            brick: BrickId(3),
            store: StoreId([1; 16]),
            boot: BootId(9),
            node: NodeId([2; 16]),
            host: "h".into(),
            endpoint: Endpoint::Memory(7),
        };
        let register =
            ClusterRequest::Register { brick, incarnations: vec![BootId(9)], seen: Some(saw), records: 5 };
        let map = Box::new(ClusterMap::with_version(ClusterId([1; 16]), 2, crate::version::FORMAT_BASE));
        let golden: [(ClusterRequest, String); 5] = [
            (
                register,
                format!("0403{}09{}0168020701090 1ac020705", "01".repeat(16), "02".repeat(16))
                    .replace(' ', ""),
            ),
            (ClusterRequest::NextMap { brick: BrickId(3), seen: saw, wait_ms: 5 }, "1b03ac020705".to_owned()),
            (
                ClusterRequest::ReportMap { brick: BrickId(3), map },
                format!("1c03{}0102000000 000000000000", "01".repeat(16)).replace(' ', ""),
            ),
            (
                ClusterRequest::Adopt { without: BTreeSet::from([BrickId(5)]), lose_data: false.into() },
                "1d0105".to_owned(),
            ),
            (ClusterRequest::FreeLost, "1e".to_owned()),
        ];
        for (request, hex) in golden {
            let bytes = postcard::to_vec(&request).unwrap_or_default();
            assert_eq!(bytes.iter().map(|b| format!("{b:02x}")).collect::<String>(), hex, "{request:?}");
            assert_eq!(postcard::from_bytes(&bytes), Ok(request));
        }
    }
}
