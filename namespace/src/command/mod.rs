//! The commands of the log and their results, as plain data.
//!
//! The encoding of these types is a stored format, which `pinned/raft-log-*.txt` records. [`wire::version`] says how it
//! may change.

pub mod bricks;
pub mod effects;
pub mod inconsistency;
pub mod snapshots;

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};
use wire::chunk::ChunkKey;
use wire::handshake::Role;
use wire::id::{BootId, BrickId, CallSeq, ChainEpoch, ChainId, Ino, NodeId, SessionId, StoreId};
use wire::join::{JoinRejection, TokenHash};
use wire::map::ClusterMap;
use wire::meta::volume::VolumeReply;
use wire::meta::{
    BrickRegistration, BrickRejection, CredentialInfo, FsReply, FsRequest, Journal, JournalLimits, Name,
    NewBrick, SessionClass, SettingsChange, Sharing, Timestamp,
};
use wire::net::Restrictions;
use wire::status::Status;
use wire::version::Added;

use crate::command::bricks::{
    ChainStep, HighWaterMarks, Incarnation, PartitionVerdict, PoolOp, PurgeAck, TruncationAck,
};
use crate::command::effects::Effects;
use crate::command::inconsistency::{Inconsistency, RepairAction};
use crate::command::snapshots::{LayerOp, SnapshotOp};
use crate::store::maps::MapV4;

/// The position of a command in the log, starting at 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct LogIndex(pub u64);

/// Identifies a request of a session uniquely.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caller {
    /// The session.
    pub session: SessionId,
    /// The request's sequence number in the session.
    pub seq: CallSeq,
    /// The session has received the replies to all requests with lower numbers.
    pub answered_below: CallSeq,
}

/// One change of the state. Its result depends only on its fields and on the state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// The proposer's time.
    pub at: Timestamp,
    /// The request that caused the command, if a retry must return the first result.
    pub caller: Option<Caller>,
    /// The operation.
    pub op: Op,
}

/// The operation of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// A mutation of the filesystem in the session of [`Command::caller`].
    Fs(FsRequest),
    /// Starts a session of the standard class, and ends the previous session of the same client.
    OpenSession {
        /// The client.
        client: NodeId,
        /// The client's host name.
        host: String,
        /// The mount point.
        mount: String,
        /// Whether other sessions may exist at the same time.
        sharing: Sharing,
    },
    /// Ends a session. An unknown session counts as ended.
    EndSession {
        /// The session.
        session: SessionId,
        /// Whether the client closed the session itself, after it had flushed everything.
        clean: bool,
    },
    /// Frees orphans that no session has open.
    Reclaim(Vec<Ino>),
    /// Acknowledges the truncations of deleted files.
    PurgesDone(Vec<PurgeAck>),
    /// Adds bricks, and creates chains of them.
    AddBricks(Vec<BrickRegistration>),
    /// Registers a brick that has started.
    RegisterBrick {
        /// The brick's registration.
        brick: BrickRegistration,
        /// The bricks that are known to have run without a restart since before its previous incarnation ended.
        survivors: BTreeSet<BrickId>,
    },
    /// Declares a brick dead.
    BrickDead {
        /// The brick.
        brick: BrickId,
        /// The incarnation that has ended.
        boot: BootId,
    },
    /// Records that a replica has finished its resync.
    SyncDone {
        /// The chain.
        chain: ChainId,
        /// The chain's epoch as the head knows it.
        epoch: ChainEpoch,
        /// The replica.
        brick: BrickId,
    },
    /// Verifies that these chunks are garbage, and records truncations for those that are.
    Collect(Vec<ChunkKey>),
    /// Creates a join token.
    CreateToken {
        /// The token.
        token: NewToken,
        /// The time on the clock by which tokens expire.
        now: Timestamp,
    },
    /// Redeems a join token.
    RedeemToken {
        /// The token's hash.
        hash: TokenHash,
        /// The role that the joining node requests.
        role: Role,
        /// The joining node.
        node: NodeId,
        /// The time on the clock by which tokens expire.
        now: Timestamp,
    },
    /// Deletes the tokens that expired long ago.
    ForgetTokens {
        /// The time on the clock by which tokens expire.
        now: Timestamp,
    },
    /// Allocates the number of a brick that will register later.
    AddBrick(NewBrick),
    /// Starts or cancels the drain of a brick.
    DrainBrick {
        /// The brick.
        brick: BrickId,
        /// True to start, false to cancel.
        drain: bool,
        /// Accepts that the brick's data then survives the loss of fewer hosts.
        force: wire::version::Since<5, bool>,
    },
    /// Removes a brick from the map.
    RemoveBrick {
        /// The brick.
        brick: BrickId,
        /// Whether to remove it even if it is a replica of chains.
        force: bool,
    },
    /// Starts or stops rebalancing, which moves replicas until every brick has its share.
    Rebalance {
        /// True to start, false to stop.
        on: bool,
    },
    /// Changes settings.
    Configure(SettingsChange),
    /// Applies the steps of a plan. Steps that no longer fit their chains are skipped.
    Move(Vec<ChainStep>),
    /// Resolves a partial partition between a head and a live replica: one of them stops serving in the head's chains.
    ResolvePartition(PartitionVerdict),
    /// Announces a new disk for a brick.
    ReplaceBrick {
        /// The brick.
        brick: BrickId,
        /// The id of the store on the new disk.
        store: StoreId,
        /// Whether to proceed even if the brick has the only complete copy of a chain.
        lose_data: bool,
        /// The pools in which it may have that. An empty list stands for all pools.
        pools: wire::version::Since<5, Vec<wire::id::PoolId>>,
    },
    /// Chooses the chains for new files. Chains that do not exist are ignored.
    SetLayoutChains(BTreeSet<ChainId>),
    /// Changes the limits of the change journal.
    Journal(JournalLimits),
    /// [`Op::Adopt`] as 0.1.0 logged it.
    AdoptV4(Box<MapV4>),
    /// Allows garbage collection to free the chunks of inodes that were lost in a rollback.
    FreeLost,
    /// Records the high-water marks of the bricks' journals.
    RecordHighWater(HighWaterMarks),
    /// [`Op::TruncationsDone`] as earlier versions logged it, without the freed bytes.
    LegacyTruncationsDone(Vec<TruncationAck>),
    /// Starts a session like [`Op::OpenSession`], which earlier versions logged, but with a class.
    BeginSession(NewSession),
    /// Allows a brick whose disk was rolled back to register with the data that it has.
    ForceAdmit(BrickId),
    /// Makes a live but unreachable brick leave the chains that other replicas serve.
    DemoteBrick(BrickId),
    /// Begins a leader term with this nonce. The nonce changes the map. Inode numbers continue above all that the
    /// previous leader may have allocated in a state that was lost.
    BeginTerm(u64),
    /// Verifies an inconsistency, and repairs it if it still exists.
    Repair(Inconsistency),
    /// Deletes entries from the trash of a directory, children before their parent. Entries that no longer exist are
    /// skipped.
    Discard {
        /// The directory that owns the trash.
        of: Ino,
        /// The entries, each as its parent and its name.
        names: Vec<(Ino, Name)>,
    },
    /// Declares these incarnations dead. The bricks of one command count as having failed at the same moment.
    BricksDead(Vec<Incarnation>),
    /// Acknowledges the truncations of files that still exist, after the rounds on their live bricks have ended.
    TruncationsDone {
        /// The files whose truncation is complete.
        acks: Vec<TruncationAck>,
        /// The bytes freed in one copy of each file, even if some bricks have yet to truncate it.
        freed: Vec<(Ino, u64)>,
    },
    /// Revokes the delegations of an unresponsive session, because other sessions need them. The session keeps
    /// everything else.
    RevokeDelegations(SessionId),
    /// Adopts a map that bricks have seen and this state does not know.
    Adopt(Box<ClusterMap>),
    /// Allows compact chain tables from this position of the log on.
    AllowCompactTables,
    /// [`Op::BeginSession`] for the holder of a credential.
    BeginOwnedSession {
        /// The session.
        new: NewSession,
        /// The holder.
        owner: NodeId,
    },
    /// [`Op::CreateToken`] for clients with restrictions.
    CreateRestrictedToken {
        /// The token.
        token: NewToken,
        /// The restrictions of its credentials.
        restrictions: Restrictions,
        /// The time on the clock by which tokens expire.
        now: Timestamp,
    },
    /// Records a credential that was issued, renewed or seen.
    RecordCredential(CredentialInfo),
    /// Revokes the credential of a node, and ends its sessions.
    Revoke(NodeId),
    /// Raises the cluster version.
    RaiseVersion(#[serde(serialize_with = "serialize_version")] Added<4, u16>),
    /// Maintains snapshots.
    Snapshots(Added<4, SnapshotOp>),
    /// Maintains layers.
    Layers(Added<4, LayerOp>),
    /// Changes pools or storage classes, or begins and cancels rebuilds.
    Pools(Added<4, PoolOp>),
    /// Records evidence of lost file data.
    ReportLoss(Added<5, wire::meta::LossReport>),
    /// Applies an administrator's order for a host or for background work.
    Order(Added<5, wire::meta::Order>),
    /// Creates empty chains or placement groups.
    GrowPool(Added<5, bricks::PoolSize>),
    /// Stores the position of the garbage collection.
    SaveGarbageCursor(Added<5, crate::store::records::GarbageCursor>),
    /// Makes a join token expire, with the tokens for the roles of its hosts.
    RevokeToken(Added<6, TokenHash>),
    /// Applies the steps that a session has deposited and not flushed.
    FlushDeposit(Added<6, (SessionId, wire::meta::Deposit)>),
    /// Records the device of a brick.
    ReportDevice(Added<6, (BrickId, wire::meta::Device)>),
}

fn serialize_version<S: serde::Serializer>(version: &Added<4, u16>, to: S) -> Result<S::Ok, S::Error> {
    wire::version::serialize_naming(version.0, version, to)
}

impl Op {
    /// The cluster version that this operation brings, or 0.
    pub fn raises_version_to(&self) -> u16 {
        match self {
            Op::RaiseVersion(version) => version.0,
            Op::Adopt(map) => map.version(),
            _ => 0,
        }
    }
}

/// The parameters of a new session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSession {
    /// The client.
    pub client: NodeId,
    /// The client's host name.
    pub host: String,
    /// The mount point.
    pub mount: String,
    /// Whether other sessions may exist at the same time.
    pub sharing: Sharing,
    /// The class, which determines how soon the leader evicts the session.
    pub class: SessionClass,
}

/// The result of a successful command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "nearly every outcome is the large one")]
pub enum Outcome {
    /// No result.
    Done,
    /// The reply to a mutation.
    Fs(FsReply),
    /// The id of the new session.
    Session(SessionId),
    /// The number of files for which truncations were recorded.
    Collected(u64),
    /// The reason why a joining node was rejected, or `None` if it was admitted.
    Joined(Option<JoinRejection>),
    /// The number of a new brick.
    Added(BrickId),
    /// The reason why a command about bricks was rejected.
    Rejected(BrickRejection),
    /// The number of replicas that joined or left chains.
    Moved(u64),
    /// The bounds and limits of the change journal.
    Journal(Journal),
    /// The actions of a repair, in order.
    Repaired(Vec<RepairAction>),
    /// The totals of the entries that were deleted from a trash.
    Discarded {
        /// The number of entries.
        names: u64,
        /// The bytes that this frees in one copy.
        bytes: u64,
    },
}

impl From<VolumeReply> for Outcome {
    fn from(reply: VolumeReply) -> Self {
        Outcome::Fs(reply.into())
    }
}

/// The result of one command.
pub type Answer = Result<Outcome, Status>;

/// The result of applying a batch.
#[derive(Debug, Default)]
pub struct Applied {
    /// The result of each command, in order.
    pub answers: Vec<Answer>,
    /// The changes that concern the leader state.
    pub effects: Effects,
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.caller {
            Some(caller) => write!(f, "request {} of session {}", caller.seq.0, caller.session),
            None => f.write_str("an internal command"),
        }
    }
}

/// The parameters of a new join token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct NewToken {
    /// The hash that identifies the token.
    pub hash: TokenHash,
    /// The role of the nodes that join with it.
    pub role: Role,
    /// Its lifetime in seconds, counted from the command's `now`.
    pub ttl_s: u32,
    /// How often it may be redeemed.
    pub uses: u32,
    /// What it admits.
    pub purpose: wire::version::Since<6, wire::meta::TokenPurpose>,
}
