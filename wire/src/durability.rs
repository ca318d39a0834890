//! Decides whether an acknowledged write is durable, from the commit replies of the replicas that hold it.
//!
//! A write is acknowledged once every serving replica has it in memory. A commit in the same incarnation puts it on
//! that replica's disk, unless a resync has removed it meanwhile. A replica that leaves its chain is resynced before it
//! serves again, possibly from a peer that lost the write in a restart. An unchanged incarnation is therefore not
//! enough (`resynced_replica_proves_nothing`). A write is durable in either of two cases:
//!
//! 1. *All* holders commit in the incarnations in which they applied the write. None of them has lost its memory, so no
//!    replica without the write can ever have served.
//! 2. One holder that was serving at the write commits in the same incarnation, and is serving at most two epochs after
//!    the acknowledgement. All other holders that are in sync in that map also commit in the same incarnations. Leaving,
//!    resyncing and serving again takes three epochs, so that holder has served without a break, and every later replica
//!    gets the write from these holders (`continuously_serving_replica_proves_durability`).
//!
//! A holder that was syncing at the write proves nothing, because it may receive older data before it serves. It must
//! still commit, because it may serve soon (`syncing_replica_proves_nothing`).
//!
//! In every other case the client replays the write, which is always safe.

use std::sync::Arc;

use crate::id::{BootId, BrickId, ChainEpoch, ChainId};
use crate::map::{Chain, ReplicaState};

/// A replica that applied a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Holder {
    /// The brick.
    pub brick: BrickId,
    /// The incarnation in which it applied the write.
    pub boot: BootId,
    /// Whether it was serving at that time, and not syncing.
    pub was_serving: bool,
}

/// The replicas that acknowledged a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holders {
    /// The chain of the write.
    pub chain: ChainId,
    /// The chain's epoch at the write.
    pub epoch: ChainEpoch,
    /// Every replica that applied the write.
    pub replicas: Arc<[Holder]>,
}

/// What a round of commits proves about a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The write is durable.
    Durable,
    /// A replica whose commit is needed did not answer.
    Unknown,
    /// The write may be lost, and the client must replay it.
    Replay,
}

/// Within this many epochs of a chain, no replica can leave it and serve again in the same incarnation.
const UNBROKEN_EPOCHS: u64 = 2;

impl Holders {
    /// The holders of a write that the replicas in `applied` acknowledged. `chain` is the chain at that time.
    pub fn of(chain: &Chain, applied: &[(BrickId, BootId)]) -> Holders {
        let holder = |&(brick, boot): &(BrickId, BootId)| {
            let served = chain.state_of(brick) == Some(ReplicaState::Serving);
            Holder { brick, boot, was_serving: served }
        };
        Holders { chain: chain.id, epoch: chain.epoch, replicas: applied.iter().map(holder).collect() }
    }

    /// Decides whether the write is durable. `chain` must come from a map that is not older than the acknowledgement.
    /// `committed` returns the incarnation in which a brick confirmed its commit, or `None` if it did not confirm.
    pub fn judge(&self, chain: Option<&Chain>, committed: impl Fn(BrickId) -> Option<BootId>) -> Verdict {
        let unbroken = chain.is_some_and(|chain| chain.epoch.0 <= self.epoch.0 + UNBROKEN_EPOCHS);
        let (mut witnesses, mut absent, mut unknown) = (0, 0, false);
        for &Holder { brick, boot, was_serving: served } in self.replicas.iter() {
            let state = chain.and_then(|chain| chain.state_of(brick));
            // A last-serving replica returns with its data unchanged, and the others resync from it.
            let in_sync = matches!(
                state,
                Some(
                    ReplicaState::Serving
                        | ReplicaState::Syncing
                        | ReplicaState::LastServing
                        | ReplicaState::Leaving
                )
            );
            match committed(brick) {
                Some(now) if now == boot => {
                    witnesses += usize::from(served && unbroken && state == Some(ReplicaState::Serving));
                }
                _ if !in_sync => absent += 1,
                Some(_) => return Verdict::Replay,
                None => unknown = true,
            }
        }
        match (unknown, witnesses) {
            (true, _) => Verdict::Unknown,
            (false, 0) if absent > 0 || self.replicas.is_empty() => Verdict::Replay,
            (false, _) => Verdict::Durable,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::Replica;
    use ReplicaState::{LastServing, Offline, Serving, Syncing, Waiting};

    const A: BrickId = BrickId(1);
    const B: BrickId = BrickId(2);
    const C: BrickId = BrickId(3);

    fn chain(epoch: u64, members: &[(BrickId, ReplicaState)]) -> Chain {
        let members = members.iter().map(|&(brick, state)| Replica { brick, state }).collect();
        Chain { id: ChainId(1), epoch: ChainEpoch(epoch), members }
    }

    /// Judges a write that A and B applied in epoch 5, in their incarnations 10 and 20.
    fn judge(later: &Chain, committed: &[(BrickId, u64)]) -> Verdict {
        let then = chain(5, &[(A, Serving), (B, Serving)]);
        let holders = Holders::of(&then, &[(A, BootId(10)), (B, BootId(20))]);
        let of = |brick| committed.iter().find(|(b, _)| *b == brick).map(|(_, boot)| BootId(*boot));
        holders.judge(Some(later), of)
    }

    /// Both replicas commit, or one commits while the other is down.
    #[test]
    fn continuously_serving_replica_proves_durability() {
        let both = chain(5, &[(A, Serving), (B, Serving)]);
        assert_eq!(judge(&both, &[(A, 10), (B, 20)]), Verdict::Durable);
        assert_eq!(judge(&both, &[(B, 20)]), Verdict::Unknown);
        assert_eq!(judge(&both, &[(A, 11), (B, 20)]), Verdict::Replay);
        let one = chain(6, &[(B, Serving), (A, Offline)]);
        assert_eq!(judge(&one, &[(B, 20)]), Verdict::Durable);
        assert_eq!(judge(&one, &[]), Verdict::Unknown);
        assert_eq!(judge(&one, &[(A, 11), (B, 21)]), Verdict::Replay);
        // A has left the chain and is resyncing. B has served throughout.
        let back = chain(7, &[(B, Serving), (A, Syncing)]);
        assert_eq!(judge(&back, &[(B, 20), (A, 10)]), Verdict::Durable);
        assert_eq!(judge(&chain(8, &[(B, Serving), (A, Offline)]), &[(B, 20)]), Verdict::Replay);
        let last = chain(7, &[(B, LastServing), (A, Offline)]);
        assert_eq!(judge(&last, &[]), Verdict::Unknown);
        // No holder has restarted, so their current states do not matter.
        assert_eq!(judge(&chain(9, &[(C, Serving)]), &[(A, 10), (B, 20)]), Verdict::Durable);
        let no_holders = Holders { chain: ChainId(1), epoch: ChainEpoch(5), replicas: Arc::new([]) };
        assert_eq!(no_holders.judge(Some(&both), |_| None), Verdict::Replay);
    }

    /// B applies the write while it is syncing. A, the only serving replica, loses the write in a restart, resyncs B
    /// from its older data and leaves.
    #[test]
    fn syncing_replica_proves_nothing() {
        let then = chain(5, &[(A, Serving), (B, Syncing)]);
        let holders = Holders::of(&then, &[(A, BootId(10)), (B, BootId(20))]);
        let after = chain(7, &[(B, Serving)]);
        assert_eq!(holders.judge(Some(&after), |brick| (brick == B).then_some(BootId(20))), Verdict::Replay);
        // The syncing replica must still commit.
        let meanwhile = |brick| (brick == A).then_some(BootId(10));
        assert_eq!(holders.judge(Some(&then), meanwhile), Verdict::Unknown);
        assert_eq!(
            holders.judge(Some(&chain(6, &[(A, Serving), (B, Offline)])), meanwhile),
            Verdict::Durable
        );
    }

    /// A loses the unstable write in a restart and returns as the serving replica. B is briefly down and is resynced
    /// from A, and then A fails. B has the same incarnation as at the write, but no longer has the write.
    #[test]
    fn resynced_replica_proves_nothing() {
        let after = chain(9, &[(B, Serving), (A, Offline)]);
        assert_eq!(judge(&after, &[(B, 20)]), Verdict::Replay);
        let replaced = chain(9, &[(C, Serving), (B, Serving)]);
        assert_eq!(judge(&replaced, &[(B, 20)]), Verdict::Replay);
        // The same holds during the resync.
        for state in [Syncing, Waiting] {
            let meanwhile = chain(6, &[(C, Serving), (B, state), (A, Offline)]);
            assert_eq!(judge(&meanwhile, &[(B, 20)]), Verdict::Replay);
        }
    }
}
