//! Tracks whether a syncing replica has missed a write during a resync pass.
//!
//! A write need not wait for a syncing replica, which may be full or down. A pass during which it missed one must not
//! make it serve.
//!
//! 1. After a complete pass, the replica may miss no write until the chain changes (`a_complete_pass_misses_nothing`).
//! 2. A missed write invalidates every pass that began before it was published.
//! 3. A call for an older epoch changes nothing (`an_older_epoch_changes_nothing`).

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use wire::brick::ChainRef;
use wire::id::{BrickId, ChainEpoch, ChainId};

#[derive(Debug, Clone, Copy)]
struct Pass {
    epoch: ChainEpoch,
    missed: bool,
    complete: bool,
    in_flight: usize,
}

type Table = Arc<Mutex<BTreeMap<(ChainId, BrickId), Pass>>>;

/// The queues in which passes take turns for a replica. A batch takes long, so single chunks have their own queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// Single chunks.
    Chunks,
    /// Batches of patches.
    Batches,
    /// Concurrent queries without data.
    Queries,
}

type Turn = Arc<tokio::sync::Mutex<()>>;

/// The current pass for each chain and syncing replica.
#[derive(Debug, Default)]
pub struct Passes {
    passes: Table,
    turns: Mutex<BTreeMap<(BrickId, Lane), Turn>>,
}

/// A missed write, until it is published or dropped.
#[derive(Debug)]
pub struct Missed {
    passes: Table,
    key: (ChainId, BrickId),
    epoch: ChainEpoch,
}

impl Drop for Missed {
    fn drop(&mut self) {
        let mut passes = self.passes.lock();
        if let Some(pass) = passes.get_mut(&self.key).filter(|pass| pass.epoch == self.epoch) {
            pass.in_flight -= 1;
            pass.missed = true;
        }
    }
}

impl Passes {
    /// Returns `None` if the caller's epoch is outdated.
    fn with<T>(&self, chain: ChainRef, replica: BrickId, work: impl FnOnce(&mut Pass) -> T) -> Option<T> {
        let mut passes = self.passes.lock();
        let fresh = Pass { epoch: chain.epoch, missed: true, complete: false, in_flight: 0 };
        let pass = passes.entry((chain.id, replica)).or_insert(fresh);
        if pass.epoch < chain.epoch {
            *pass = fresh;
        }
        (pass.epoch == chain.epoch).then(|| work(pass))
    }

    /// Waits for a turn. A replica gets one request at a time in each lane, because a full one has space to assemble
    /// only a few chunks.
    pub async fn turn(&self, replica: BrickId, lane: Lane) -> OwnedMutexGuard<()> {
        let turns = self.turns.lock().entry((replica, lane)).or_default().clone();
        turns.lock_owned().await
    }

    /// A pass over all chunks begins.
    pub fn begin(&self, chain: ChainRef, replica: BrickId) {
        // An outdated epoch needs nothing.
        let _ = self.with(chain, replica, |pass| pass.missed = pass.missed && pass.complete);
    }

    /// Ends a pass, and returns whether the replica has missed nothing. It may then miss no further write.
    pub fn complete(&self, chain: ChainRef, replica: BrickId) -> bool {
        let complete = self.with(chain, replica, |pass| {
            pass.complete = pass.complete || (!pass.missed && pass.in_flight == 0);
            pass.complete
        });
        complete.unwrap_or(false)
    }

    /// Lets the replica miss a write while the result is held. `None` if it must not.
    pub fn miss(&self, chain: ChainRef, replica: BrickId) -> Option<Missed> {
        let may = self.with(chain, replica, |pass| {
            if !pass.complete {
                pass.missed = true;
                pass.in_flight += 1;
            }
            !pass.complete
        });
        let missed = || Missed { passes: self.passes.clone(), key: (chain.id, replica), epoch: chain.epoch };
        may.unwrap_or(false).then(missed)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// A miss invalidates the pass, a complete pass allows no miss, and a new epoch starts over.
    #[test]
    fn a_complete_pass_misses_nothing() {
        let passes = Passes::default();
        let at = |epoch| ChainRef { id: ChainId(1), epoch: ChainEpoch(epoch) };
        let replica = BrickId(2);
        assert!(!passes.complete(at(1), replica), "no pass was begun");
        passes.begin(at(1), replica);
        let missed = passes.miss(at(1), replica).unwrap();
        assert!(!passes.complete(at(1), replica));
        passes.begin(at(1), replica);
        assert!(!passes.complete(at(1), replica), "one is still to be published");
        drop(missed);
        assert!(!passes.complete(at(1), replica), "it was published after the pass began");
        passes.begin(at(1), replica);
        assert!(passes.complete(at(1), replica));
        assert!(passes.miss(at(1), replica).is_none());
        passes.begin(at(1), replica);
        assert!(passes.miss(at(1), replica).is_none());
        assert!(passes.complete(at(1), replica));
        assert!(passes.miss(at(2), replica).is_some());
        assert!(!passes.complete(at(2), replica));
    }

    /// A change of an older epoch neither spoils the pass nor opens it again.
    #[test]
    fn an_older_epoch_changes_nothing() {
        let passes = Passes::default();
        let at = |epoch| ChainRef { id: ChainId(1), epoch: ChainEpoch(epoch) };
        let replica = BrickId(2);
        let old = passes.miss(at(1), replica).unwrap();
        let missed = passes.miss(at(2), replica).unwrap();
        assert!(passes.miss(at(1), replica).is_none());
        assert!(!passes.complete(at(1), replica));
        passes.begin(at(1), replica);
        drop(missed);
        passes.begin(at(2), replica);
        drop(old);
        assert!(passes.complete(at(2), replica));
        assert!(passes.miss(at(1), replica).is_none());
        assert!(passes.miss(at(2), replica).is_none());
    }
}
