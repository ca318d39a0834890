//! Replicas that have missed writes, and chains that have continued from one.
//!
//! A chain whose last complete replica is given up continues from an outdated one. That replica has old bytes wherever
//! a client has written since it stopped serving. The map keeps the epochs of that time as a *gap*, and each layer
//! keeps the epochs of its last writes. Together they show which data must not be read.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::ClusterMap;
use crate::id::{BrickId, ChainId, MapEpoch};

/// A span of map epochs, with both its ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct Epochs {
    /// The first epoch.
    pub first: MapEpoch,
    /// The last epoch.
    pub last: MapEpoch,
}

impl Epochs {
    fn overlaps(self, other: Epochs) -> bool {
        self.first <= other.last && other.first <= self.last
    }
}

/// The writes that replicas and chains have missed.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MissedWrites {
    /// The replicas that have stopped serving and still have their disk, each with the first epoch without it. Any
    /// other replica that needs a resync may be empty.
    pub replicas: BTreeMap<(ChainId, BrickId), MapEpoch>,
    /// For each chain that has continued from such a replica, the epochs whose writes it lacks.
    pub gaps: BTreeMap<ChainId, Vec<Epochs>>,
}

impl ClusterMap {
    /// Whether a chain may have old bytes of a layer whose last writes have these epochs.
    pub fn is_outdated(&self, chain: ChainId, written: Epochs) -> bool {
        self.missed.gaps.get(&chain).is_some_and(|gaps| gaps.iter().any(|gap| gap.overlaps(written)))
    }
}
