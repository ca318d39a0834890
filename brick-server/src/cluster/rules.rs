//! Which replica may do what in a chain. These functions do no I/O and read no clock.
//!
//! 1. A brick rejects a request with another chain epoch (`calls_in_another_epoch_are_refused`).
//! 2. Only the head accepts writes. Only serving replicas that have peered answer reads (`roles_in_a_chain_decide`).
//! 3. A brick has peered if it is the only serving replica. It has also peered if it has compared its chunks in this
//!    incarnation and has served without a break since (`peering_lasts_only_through_unbroken_service`).
//! 4. Chains of a pool with one replica keep no hung or full brick in its other chains
//!    (`scratch_chains_do_not_make_a_brick_needed`).

use std::collections::BTreeMap;

use wire::brick::ChainRef;
use wire::id::{BrickId, ChainEpoch, ChainId};
use wire::map::{Chain, ClusterMap, ReplicaState};
use wire::status::Status;

/// The kind of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// A client's read.
    Read,
    /// A write, or another request for the head.
    Write,
    /// A write or patch that the head sends.
    Apply,
    /// A peer's look at this copy, in any replica state.
    Inspect,
}

/// A brick's state in one chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LocalReplica {
    /// The chain's epoch.
    pub epoch: ChainEpoch,
    /// The brick is a serving replica.
    pub serving: bool,
    /// The brick is the head.
    pub head: bool,
    /// The brick's copies are known to be those of the chain.
    pub peered: bool,
}

/// A brick's state in each of its chains.
pub type LocalReplicas = BTreeMap<ChainId, LocalReplica>;

/// The replica states under a new map.
pub fn next_states(old: &LocalReplicas, map: &ClusterMap, me: BrickId) -> LocalReplicas {
    map.chains_of(me)
        .map(|chain| {
            let serving = chain.state_of(me) == Some(ReplicaState::Serving);
            let head = chain.head() == Some(me);
            let alone = serving && chain.serving().count() == 1;
            let before = old.get(&chain.id).filter(|s| s.serving && s.peered);
            let unbroken = before.is_some_and(|s| {
                // After a gap of more than one epoch, others may have served without this brick. A new head may hold
                // writes that not all replicas have.
                s.epoch == chain.epoch || (s.epoch.0 + 1 == chain.epoch.0 && (s.head || !head))
            });
            let peered = alone || (serving && unbroken);
            (chain.id, LocalReplica { epoch: chain.epoch, serving, head, peered })
        })
        .collect()
}

/// The chain, if it is at the caller's epoch. An error says which side has to refresh its map.
pub fn find(map: &ClusterMap, wanted: ChainRef) -> Result<&Chain, Status> {
    let chain = map.chains.get(&wanted.id).ok_or(Status::OldMap(map.epoch))?;
    match chain.epoch.cmp(&wanted.epoch) {
        std::cmp::Ordering::Equal => Ok(chain),
        std::cmp::Ordering::Greater => Err(Status::ChainChanged(chain.epoch)),
        std::cmp::Ordering::Less => Err(Status::MapBehind),
    }
}

/// Whether a replica in this state gets every change.
pub fn takes_changes(state: ReplicaState) -> bool {
    matches!(state, ReplicaState::Serving | ReplicaState::Leaving | ReplicaState::Syncing)
}

/// Whether `me` may serve this kind of request in `chain`.
pub fn may(chain: &Chain, replica: Option<&LocalReplica>, me: BrickId, access: Access) -> Result<(), Status> {
    let state = chain.state_of(me).ok_or(Status::WrongMember)?;
    let peered = replica.is_some_and(|s| s.peered && s.epoch == chain.epoch);
    let is_head = chain.head() == Some(me);
    match access {
        Access::Inspect => Ok(()),
        Access::Apply if is_head => Err(Status::WrongMember),
        Access::Apply if takes_changes(state) => Ok(()),
        Access::Write if !is_head => Err(Status::WrongMember),
        Access::Read if state != ReplicaState::Serving => Err(Status::WrongMember),
        Access::Write | Access::Read if !peered => Err(Status::Busy),
        Access::Write | Access::Read => Ok(()),
        Access::Apply => Err(Status::WrongMember),
    }
}

/// Whether a brick must stay although it cannot commit: it is the only serving replica of a chain (invariant 4).
pub fn is_needed(map: &ClusterMap, me: BrickId) -> bool {
    map.chains_of(me).any(|chain| !map.is_unreplicated(chain.id.pool()) && chain.serving().eq([me]))
}

/// Whether a full brick stays. One without replicated chains stalls no other pool, and its data is still readable.
pub fn stays_when_full(map: &ClusterMap, me: BrickId) -> bool {
    is_needed(map, me)
        || (map.has_pools() && map.chains_of(me).all(|chain| map.is_unreplicated(chain.id.pool())))
}

/// Whether all replicas serve.
pub fn is_whole(chain: &Chain) -> bool {
    chain.serving().count() == chain.members.len()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::id::{ClusterId, MapEpoch};
    use wire::map::Replica;

    use super::*;

    const ME: BrickId = BrickId(1);
    const OTHER: BrickId = BrickId(2);
    const CHAIN: ChainId = ChainId(5);

    fn map(epoch: u64, members: &[(BrickId, ReplicaState)]) -> ClusterMap {
        let mut map = ClusterMap::new(ClusterId([0; 16]), 2);
        let members = members.iter().map(|&(brick, state)| Replica { brick, state }).collect();
        map.chains.insert(CHAIN, Chain { id: CHAIN, epoch: ChainEpoch(epoch), members });
        map
    }

    fn peered(states: &LocalReplicas) -> bool {
        states[&CHAIN].peered
    }

    /// A brick must peer after a restart or a break, unless it is the only serving replica.
    #[test]
    fn peering_lasts_only_through_unbroken_service() {
        use ReplicaState::{Offline, Serving, Syncing};
        let both = map(3, &[(ME, Serving), (OTHER, Serving)]);
        let fresh = next_states(&LocalReplicas::new(), &both, ME);
        assert!(!peered(&fresh));
        let mut compared = fresh;
        compared.get_mut(&CHAIN).unwrap().peered = true;
        let alone = map(4, &[(ME, Serving), (OTHER, Offline)]);
        assert!(peered(&next_states(&compared, &alone, ME)));
        assert!(peered(&next_states(&LocalReplicas::new(), &alone, ME)));
        let syncing = map(4, &[(OTHER, Serving), (ME, Syncing)]);
        let gone = next_states(&compared, &syncing, ME);
        assert!(!peered(&gone));
        let back = map(5, &[(OTHER, Serving), (ME, Serving)]);
        assert!(!peered(&next_states(&gone, &back, ME)), "what came before it synced is not sure");
        assert!(!peered(&next_states(&compared, &back, ME)), "it missed an epoch");
        assert!(peered(&next_states(&compared, &map(4, &[(ME, Serving), (OTHER, Serving)]), ME)));
        let mut follower =
            next_states(&LocalReplicas::new(), &map(3, &[(OTHER, Serving), (ME, Serving)]), ME);
        follower.get_mut(&CHAIN).unwrap().peered = true;
        let third = (BrickId(3), Serving);
        assert!(
            !peered(&next_states(&follower, &map(4, &[(ME, Serving), third]), ME)),
            "a new head compares"
        );
    }

    #[test]
    fn scratch_chains_do_not_make_a_brick_needed() {
        use ReplicaState::{Offline, Serving};
        let with_scratch = |members: &[(BrickId, ReplicaState)]| {
            let (mut map, pool, id) = (map(3, members), wire::id::PoolId(1), ChainId(1_000_001));
            let record =
                wire::map::PoolRecord::new(pool, "scratch".into(), None, wire::map::Redundancy::Copies(1));
            map.pools.records.insert(pool, record);
            let members = vec![Replica { brick: ME, state: Serving }];
            map.chains.insert(id, Chain { id, epoch: ChainEpoch(1), members });
            (is_needed(&map, ME), stays_when_full(&map, ME))
        };
        assert_eq!(with_scratch(&[(ME, Serving), (OTHER, Serving)]), (false, false));
        assert_eq!(with_scratch(&[(ME, Serving), (OTHER, Offline)]), (true, true));
        assert_eq!(with_scratch(&[(OTHER, Serving)]), (false, true));
        let one_copy = ClusterMap { replicas: 1, ..map(3, &[(ME, Serving)]) };
        assert!(is_needed(&one_copy, ME), "a cluster with one pool has nothing else to protect");
    }

    /// The caller learns what to refresh.
    #[test]
    fn calls_in_another_epoch_are_refused() {
        let mut map = map(3, &[(ME, ReplicaState::Serving)]);
        map.epoch = MapEpoch(9);
        let at = |epoch| ChainRef { id: CHAIN, epoch: ChainEpoch(epoch) };
        assert!(find(&map, at(3)).is_ok());
        assert_eq!(find(&map, at(2)).unwrap_err(), Status::ChainChanged(ChainEpoch(3)));
        assert_eq!(find(&map, at(4)).unwrap_err(), Status::MapBehind);
        let unknown = ChainRef { id: ChainId(6), epoch: ChainEpoch(1) };
        assert_eq!(find(&map, unknown).unwrap_err(), Status::OldMap(MapEpoch(9)));
    }

    /// Each kind of request is accepted only in the right replica state.
    #[test]
    fn roles_in_a_chain_decide() {
        use ReplicaState::{Leaving, Offline, Serving, Syncing};
        let leaves = (BrickId(6), Leaving);
        let map =
            map(3, &[(OTHER, Serving), (ME, Serving), (BrickId(3), Syncing), (BrickId(4), Offline), leaves]);
        let chain = &map.chains[&CHAIN];
        let replica = |peered| LocalReplica { epoch: ChainEpoch(3), serving: true, head: false, peered };
        let (yes, no) = (replica(true), replica(false));
        assert_eq!(may(chain, Some(&yes), OTHER, Access::Write), Ok(()));
        assert_eq!(may(chain, Some(&no), OTHER, Access::Write), Err(Status::Busy));
        assert_eq!(may(chain, Some(&yes), OTHER, Access::Apply), Err(Status::WrongMember));
        assert_eq!(may(chain, Some(&yes), ME, Access::Write), Err(Status::WrongMember));
        assert_eq!(may(chain, Some(&no), ME, Access::Read), Err(Status::Busy));
        assert_eq!(may(chain, Some(&no), ME, Access::Apply), Ok(()));
        assert_eq!(may(chain, None, BrickId(3), Access::Read), Err(Status::WrongMember));
        assert_eq!(may(chain, None, BrickId(3), Access::Apply), Ok(()));
        assert_eq!(may(chain, None, BrickId(4), Access::Apply), Err(Status::WrongMember));
        assert_eq!(may(chain, None, BrickId(6), Access::Apply), Ok(()));
        assert_eq!(may(chain, Some(&yes), BrickId(6), Access::Read), Err(Status::WrongMember));
        assert_eq!(may(chain, None, BrickId(4), Access::Inspect), Ok(()));
        assert_eq!(may(chain, None, BrickId(5), Access::Inspect), Err(Status::WrongMember));
    }
}
