//! The arguments of commands about bricks, chains and truncations.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use wire::id::{BootId, BrickId, ChainEpoch, ChainId, Ino, MapEpoch, StoreId};

/// One change to the replicas of a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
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

impl Step {
    /// The chain that changes.
    pub fn chain(&self) -> ChainId {
        match self {
            Step::Join { chain, .. } | Step::Leave { chain, .. } | Step::Stay { chain, .. } => *chain,
        }
    }
}

/// Acknowledges that all live bricks have completed their pending truncation of a file that still exists.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutAck {
    /// The file.
    pub ino: Ino,
    /// The map under which the bricks were asked. Under another map, other bricks may have to truncate too.
    pub map: MapEpoch,
    /// The bricks, each with the size to which it has truncated the file.
    pub bricks: Vec<(BrickId, u64)>,
}

/// Acknowledges that one brick has completed its pending truncation of a deleted file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrimAck {
    /// The file.
    pub ino: Ino,
    /// The brick.
    pub brick: BrickId,
    /// The size beyond which the brick has no data of the file.
    pub size: u64,
}

/// For each brick, its disk and the number of the last journal record that is known to be durable there.
pub type Records = BTreeMap<BrickId, (StoreId, u64)>;

/// One run of a brick, from its start to its stop.
pub type Life = (BrickId, BootId);

/// The decision on a partial partition: which of two bricks stops serving in the chains of the head.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// The head that cannot reach the replica.
    pub head: BrickId,
    /// The unreachable replica.
    pub member: BrickId,
    /// The brick that stops serving: the head or the replica.
    pub out: BrickId,
}
