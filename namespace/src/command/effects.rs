//! The effects of a batch of commands, from which each concept updates its leader state.

use std::sync::Arc;

use wire::id::{BrickId, ChainId, Ino, SessionId};
use wire::map::ClusterMap;
use wire::meta::{Move, SessionClass, Timestamp};

use crate::command::LogIndex;
use crate::store::records::DelegationHolders;

/// The changes of a batch that concern the leader state. They are only hints: the replicated state has all of them too.
#[derive(Debug, Default, Clone)]
pub struct Effects {
    /// The files with new pending truncations.
    pub truncations: Vec<Ino>,
    /// Whether a wait for a pending truncation may have ended.
    pub truncation_progress: bool,
    /// Whether an inode lost its last link.
    pub orphans: bool,
    /// The new map, if it changed.
    pub map: Option<Arc<ClusterMap>>,
    /// The sessions that began.
    pub begun: Vec<(SessionId, SessionClass)>,
    /// The sessions that ended.
    pub ended: Vec<SessionId>,
    /// Whether a write lease was released or granted.
    pub released: bool,
    /// The inodes on which locks were released.
    pub unlocked: Vec<Ino>,
    /// The sessions whose locks were broken.
    pub recalled: Vec<SessionId>,
    /// The directories that changed or were removed.
    pub changed: Vec<Ino>,
    /// The directories that were moved or removed.
    pub moves: Vec<Move>,
    /// The inodes that lost their last link.
    pub removed: Vec<Ino>,
    /// The new table of delegations, if it changed.
    pub delegations: Option<Arc<DelegationHolders>>,
    /// The delegated directories that other sessions need.
    pub needed_delegations: Vec<Ino>,
    /// The chains that lost their only complete copy, each with the brick that had it.
    pub lost_chains: Vec<(ChainId, BrickId)>,
    /// The message of a store failure. The store has not applied this batch and applies no later one.
    pub failed: Option<String>,
    /// The time of the last command.
    pub time: Option<Timestamp>,
    /// The indexes of the last command before the batch, and of its own last one.
    pub applied: Option<(LogIndex, LogIndex)>,
}
