//! The arguments of commands about bricks, chains and truncations.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use wire::id::{BootId, BrickId, ChainEpoch, ChainId, Ino, MapEpoch, PoolId, StoreId};
use wire::meta::PoolChange;

/// One change to the replicas of a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChainStep {
    /// A brick becomes a replica and is resynced.
    Join {
        /// The chain.
        chain: ChainId,
        /// The chain's epoch when the step was planned.
        epoch: ChainEpoch,
        /// The brick that joins.
        brick: BrickId,
    },
    /// A serving replica begins to leave. A replica in any other state is removed.
    Leave {
        /// The chain.
        chain: ChainId,
        /// The chain's epoch when the step was planned.
        epoch: ChainEpoch,
        /// The brick that leaves.
        brick: BrickId,
    },
    /// A leaving replica stays in the chain and is resynced.
    Stay {
        /// The chain.
        chain: ChainId,
        /// The chain's epoch when the step was planned.
        epoch: ChainEpoch,
        /// The brick that stays.
        brick: BrickId,
    },
}

impl ChainStep {
    /// The chain that changes.
    pub fn chain(&self) -> ChainId {
        match self {
            ChainStep::Join { chain, .. }
            | ChainStep::Leave { chain, .. }
            | ChainStep::Stay { chain, .. } => *chain,
        }
    }
}

/// One change to the rebuilds of a placement group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RebuildStep {
    /// Adds an empty chain for the position of another.
    Begin {
        /// The chain that is down or lost.
        old: ChainId,
        /// The brick of the new chain.
        brick: BrickId,
    },
    /// Removes the new chain of a rebuild.
    Cancel {
        /// The chain.
        new: ChainId,
    },
}

/// A command about pools and storage classes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PoolOp {
    /// An administrator's change. The leader turns the removal of a pool into [`PoolOp::Remove`].
    Change(PoolChange),
    /// Removes a pool in which the leader has found no data.
    Remove {
        /// The pool.
        pool: PoolId,
        /// The generation of the classes at that search. A later class may have put data into the pool.
        generation: u64,
    },
    /// Applies the steps of a plan. Steps that no longer fit are skipped.
    Rebuild(Vec<RebuildStep>),
}

/// The number of chains that a replicated pool should have, or of groups for a coded pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolSize {
    /// The pool.
    pub pool: PoolId,
    /// The number.
    pub count: usize,
}

/// Acknowledges that all live bricks have completed their pending truncation of a file that still exists.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TruncationAck {
    /// The file.
    pub ino: Ino,
    /// The map under which the bricks were asked. Under another map, other bricks may have to truncate too.
    pub map: MapEpoch,
    /// The bricks, each with the size to which it has truncated the file.
    pub bricks: Vec<(BrickId, u64)>,
}

/// Acknowledges that one brick has completed its pending truncation of a deleted file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeAck {
    /// The file.
    pub ino: Ino,
    /// The brick.
    pub brick: BrickId,
    /// The size beyond which the brick has no data of the file.
    pub size: u64,
}

/// For each brick, its disk and the number of the last journal record that is known to be durable there.
pub type HighWaterMarks = BTreeMap<BrickId, (StoreId, u64)>;

/// One run of a brick, from its start to its stop.
pub type Incarnation = (BrickId, BootId);

/// The decision on a partial partition: which of two bricks stops serving in the chains of the head.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionVerdict {
    /// The head that cannot reach the replica.
    pub head: BrickId,
    /// The unreachable replica.
    pub replica: BrickId,
    /// The brick that stops serving: the head or the replica.
    pub demoted: BrickId,
}
