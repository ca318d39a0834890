//! The arguments of commands about bricks, chains and truncations.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use wire::id::{BootId, BrickId, ChainEpoch, ChainId, Ino, MapEpoch, StoreId};

/// One change of a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// A brick becomes a member and is brought up to date.
    Join {
        /// The chain.
        chain: ChainId,
        /// As it was when this was planned.
        epoch: ChainEpoch,
        /// Who.
        brick: BrickId,
    },
    /// A member that serves begins to leave; any other one goes.
    Leave {
        /// The chain.
        chain: ChainId,
        /// As it was when this was planned.
        epoch: ChainEpoch,
        /// Who.
        brick: BrickId,
    },
    /// A member that is leaving is to stay, and is brought up to date.
    Stay {
        /// The chain.
        chain: ChainId,
        /// As it was when this was planned.
        epoch: ChainEpoch,
        /// Who.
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

/// All living bricks that owed cuts of a file have nothing to cut any more.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutAck {
    /// The file.
    pub ino: Ino,
    /// The map by which they were asked: by another one others may have to be.
    pub map: MapEpoch,
    /// Who, and how many bytes stay there.
    pub bricks: Vec<(BrickId, u64)>,
}

/// A brick has nothing of a file beyond a size any more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrimAck {
    /// The file.
    pub ino: Ino,
    /// The brick.
    pub brick: BrickId,
    /// The size.
    pub size: u64,
}

/// The disk of each brick, and the number of the last record that it is known to have had.
pub type Records = BTreeMap<BrickId, (StoreId, u64)>;

/// A life of a brick.
pub type Life = (BrickId, BootId);

/// A pair that counts, and which of it is to stop serving in the chains of that head.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// Who can't reach the other one.
    pub head: BrickId,
    /// The other one.
    pub member: BrickId,
    /// One of them.
    pub out: BrickId,
}
