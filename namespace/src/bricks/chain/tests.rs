//! Random histories of one chain, with an oracle that knows the data on each disk.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;

use proptest::prelude::*;
use wire::id::{BrickId, ChainEpoch, ChainId};
use wire::map::{Chain, Replica, ReplicaState};

use super::*;

fn chain(states: &[ReplicaState]) -> Chain {
    Chain {
        id: ChainId(1),
        epoch: ChainEpoch(1),
        members: (0..).zip(states).map(|(i, s)| Replica { brick: BrickId(i), state: *s }).collect(),
    }
}

fn states(chain: &Chain) -> Vec<(u32, ReplicaState)> {
    chain.members.iter().map(|m| (m.brick.0, m.state)).collect()
}

#[derive(Debug, Clone)]
enum Event {
    Died(u32),
    /// The bricks below this number die at the same moment.
    DiedTogether(u32),
    Returned(u32),
    Restarted(u32),
    /// All live bricks lose their memory at the same moment.
    AllRestarted,
    Replaced(u32),
    Synced(u32),
    /// The replica is surplus, or unreachable from the head.
    Leaves(u32),
    /// A leaving replica reports the current map.
    GotMap(u32),
    Write,
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => (0u32..3).prop_map(Event::Died),
        2 => (2u32..4).prop_map(Event::DiedTogether),
        4 => (0u32..3).prop_map(Event::Returned),
        2 => (0u32..3).prop_map(Event::Restarted),
        1 => Just(Event::AllRestarted),
        1 => (0u32..3).prop_map(Event::Replaced),
        4 => (0u32..3).prop_map(Event::Synced),
        3 => (0u32..3).prop_map(Event::Leaves),
        3 => (0u32..3).prop_map(Event::GotMap),
        4 => Just(Event::Write),
    ]
}

proptest! {
    /// Invariants 1 and 3: the states are valid, and the epoch grows with every change.
    #[test]
    fn every_history_keeps_chain_states_valid(events in prop::collection::vec(event(), 1..60)) {
        let mut chain = chain(&[ReplicaState::Serving; 3]);
        let mut up = [true; 3];
        for event in events {
            let before = chain.clone();
            step(&mut chain, &mut up, &event);
            if chain.members != before.members {
                prop_assert!(chain.epoch > before.epoch);
            }
            let serving = chain.serving().count();
            let last = chain.members.iter().filter(|m| m.state == ReplicaState::LastServing).count();
            prop_assert!(last == 0 || serving == 0, "{:?}", states(&chain));
            prop_assert!(chain.members.iter().take(serving).all(|m| m.state == ReplicaState::Serving));
            prop_assert!(chain.syncing().chain(chain.leaving()).next().is_none() || serving > 0);
            for replica in &chain.members {
                let says_up = matches!(
                    replica.state,
                    ReplicaState::Serving
                        | ReplicaState::Leaving
                        | ReplicaState::Syncing
                        | ReplicaState::Waiting
                );
                prop_assert_eq!(says_up, up[replica.brick.0 as usize], "{:?} after {:?}", states(&chain), event);
            }
        }
    }

    /// A replica that stops serving, and was not the last one, serves again in the same incarnation no earlier than
    /// three epochs later. Clients rely on this (`wire::durability`).
    #[test]
    fn serving_again_takes_three_epochs(events in prop::collection::vec(event(), 1..80)) {
        let mut chain = chain(&[ReplicaState::Serving; 3]);
        let mut up = [true; 3];
        let mut served = [(ChainEpoch(1), true); 3];
        for event in events {
            step(&mut chain, &mut up, &event);
            for (brick, (last, same_incarnation)) in (0u32..).zip(&mut served) {
                *same_incarnation &= match event {
                    Event::Restarted(other) | Event::Replaced(other) => other != brick,
                    Event::AllRestarted => false,
                    _ => true,
                };
                match chain.state_of(BrickId(brick)) {
                    Some(ReplicaState::Serving) => {
                        let gap = chain.epoch.0 - last.0;
                        prop_assert!(gap <= 1 || gap >= 3 || !*same_incarnation, "{brick}: {:?}", states(&chain));
                        (*last, *same_incarnation) = (chain.epoch, true);
                    }
                    Some(ReplicaState::LastServing) => *last = chain.epoch,
                    _ => {}
                }
            }
        }
    }

    /// Invariants 2 and 4: a serving replica has every write, on its disk or in memory, unless the only disk with that
    /// write was replaced.
    #[test]
    fn only_complete_replicas_serve(events in prop::collection::vec(event(), 1..80)) {
        let mut chain = chain(&[ReplicaState::Serving; 3]);
        let mut up = [true; 3];
        // The number of the last write on each brick's disk. Writes are committed at once here, as after `fsync`.
        let mut held = [0u32; 3];
        let mut written = 0;
        for event in events {
            match event {
                Event::Write if chain.head().is_some() => {
                    written += 1;
                    for brick in chain.serving().chain(chain.leaving()) {
                        held[brick.0 as usize] = written;
                    }
                }
                Event::Synced(brick) if chain.state_of(BrickId(brick)) == Some(ReplicaState::Syncing) => {
                    held[brick as usize] = written;
                }
                Event::Replaced(brick) => held[brick as usize] = 0,
                _ => {}
            }
            if step(&mut chain, &mut up, &event) {
                // The successor's data counts as complete from now on.
                written = held[chain.with_all().next().unwrap().0 as usize];
            }
            for brick in chain.serving() {
                prop_assert_eq!(held[brick.0 as usize], written, "{} serves: {:?}", brick, states(&chain));
            }
        }
    }
}

/// Applies an event if it is possible. Returns whether it lost data.
fn step(chain: &mut Chain, up: &mut [bool; 3], event: &Event) -> bool {
    match *event {
        Event::Died(brick) => {
            up[brick as usize] = false;
            died(chain, &[BrickId(brick)]);
        }
        Event::DiedTogether(below) => {
            up[..below as usize].fill(false);
            died(chain, &(0..below).map(BrickId).collect::<Vec<_>>());
        }
        Event::Returned(brick) if !up[brick as usize] => {
            up[brick as usize] = true;
            returned(chain, BrickId(brick));
        }
        Event::Restarted(brick) if up[brick as usize] => {
            let survivors: BTreeSet<BrickId> =
                (0..3).filter(|b| *b != brick && up[*b as usize]).map(BrickId).collect();
            restarted(chain, BrickId(brick), &survivors);
        }
        Event::AllRestarted => {
            for brick in (0..3).filter(|b| up[*b as usize]) {
                restarted(chain, BrickId(brick), &BTreeSet::new());
            }
        }
        Event::Replaced(brick) => {
            up[brick as usize] = true;
            return replaced(chain, BrickId(brick)) == Replaced::Lost;
        }
        Event::Synced(brick) => {
            let epoch = chain.epoch;
            let was = chain.state_of(BrickId(brick));
            let done = sync_done(chain, epoch, BrickId(brick));
            assert_eq!(
                done.is_ok(),
                matches!(was, Some(ReplicaState::Syncing | ReplicaState::Serving)),
                "{was:?}"
            );
        }
        Event::Leaves(brick) if chain.head().is_some() => {
            let (head, demoted) = (chain.head().unwrap(), BrickId(brick));
            let replica = if demoted == head { chain.serving().nth(1).unwrap_or(head) } else { demoted };
            let alone = chain.serving().count() == 1;
            let serves = chain.state_of(replica) == Some(ReplicaState::Serving);
            assert_eq!(resolve_partition(chain, head, replica, demoted), serves && !alone);
        }
        Event::GotMap(brick) => {
            let was = chain.state_of(BrickId(brick));
            assert_eq!(cancel_leave(chain, BrickId(brick)), was == Some(ReplicaState::Leaving));
        }
        _ => {}
    }
    false
}

/// Invariant 6: a serving replica is first leaving, and a separate step removes or resyncs it.
#[test]
fn serving_replica_leaves_in_two_steps() {
    use ReplicaState::*;
    let [zero, one, two] = [0, 1, 2].map(BrickId);
    let mut surplus = chain(&[Serving, Serving, Serving]);
    assert!(leave(&mut surplus, zero, 2));
    assert_eq!(states(&surplus), [(1, Serving), (2, Serving), (0, Leaving)]);
    assert_eq!(surplus.epoch, ChainEpoch(2));
    assert!(!leave(&mut surplus, one, 2), "the chain needs two copies");
    assert!(leave(&mut surplus, zero, 2));
    assert_eq!(states(&surplus), [(1, Serving), (2, Serving)]);
    let mut partitioned = chain(&[Serving, Serving]);
    assert!(!resolve_partition(&mut partitioned, one, zero, zero), "that brick is not the head");
    assert!(!resolve_partition(&mut partitioned, zero, one, two), "the demoted brick is not in the pair");
    assert!(resolve_partition(&mut partitioned, zero, one, zero));
    assert_eq!(states(&partitioned), [(1, Serving), (0, Leaving)]);
    assert!(!resolve_partition(&mut partitioned, one, zero, one), "no other replica serves");
    assert!(!leave(&mut partitioned, zero, 2), "the chain needs this copy");
    let mut restarts = partitioned.clone();
    restarted(&mut restarts, zero, &BTreeSet::new());
    assert_eq!(
        states(&restarts),
        [(1, Serving), (0, Syncing)],
        "the new incarnation has the map, and lost the writes in memory"
    );
    let mut alone = partitioned.clone();
    died(&mut alone, &[one]);
    assert_eq!(states(&alone), [(1, LastServing), (0, Waiting)]);
    assert!(cancel_leave(&mut partitioned, zero));
    assert_eq!(states(&partitioned), [(1, Serving), (0, Syncing)]);
    assert!(!cancel_leave(&mut partitioned, zero));
}

/// The chain waits for its last-serving replica.
#[test]
fn last_serving_replica_returns_serving() {
    use ReplicaState::*;
    let mut chain = chain(&[Serving, Serving]);
    assert!(died(&mut chain, &[BrickId(0)]));
    assert_eq!(states(&chain), [(1, Serving), (0, Offline)]);
    assert!(died(&mut chain, &[BrickId(1)]));
    assert_eq!(states(&chain), [(1, LastServing), (0, Offline)]);
    assert!(returned(&mut chain, BrickId(0)));
    assert_eq!(states(&chain), [(1, LastServing), (0, Waiting)]);
    assert!(returned(&mut chain, BrickId(1)));
    assert_eq!(states(&chain), [(1, Serving), (0, Syncing)]);
    assert_eq!(sync_done(&mut chain, ChainEpoch(1), BrickId(0)), Err(NotSynced::OtherEpoch));
    let epoch = chain.epoch;
    assert_eq!(sync_done(&mut chain, epoch, BrickId(0)), Ok(true));
    assert_eq!(states(&chain), [(1, Serving), (0, Serving)]);
    assert_eq!(sync_done(&mut chain, epoch, BrickId(0)), Ok(false));
}

/// Each of them has a complete copy, so the first to return serves without waiting for the others.
#[test]
fn first_last_serving_replica_to_return_serves() {
    use ReplicaState::*;
    let [zero, one, two] = [0, 1, 2].map(BrickId);
    let mut chain = chain(&[Serving, Serving, Serving]);
    died(&mut chain, &[two]);
    assert!(died(&mut chain, &[zero, one]));
    assert_eq!(states(&chain), [(0, LastServing), (1, LastServing), (2, Offline)]);
    assert!(!has_only_complete_copy(&chain, zero) && !has_only_complete_copy(&chain, two));
    let mut replaces = chain.clone();
    assert_eq!(replaced(&mut replaces, zero), Replaced::Harmless);
    assert_eq!(states(&replaces), [(0, Waiting), (1, LastServing), (2, Offline)]);
    assert!(has_only_complete_copy(&replaces, one));
    assert!(returned(&mut chain, two) && returned(&mut chain, one));
    assert_eq!(states(&chain), [(1, Serving), (0, Offline), (2, Syncing)]);
    assert!(returned(&mut chain, zero));
    assert_eq!(states(&chain), [(1, Serving), (0, Syncing), (2, Syncing)]);
}

/// A survivor resyncs a brick that restarts. If all bricks restart, all keep serving.
#[test]
fn restarted_replica_resyncs_only_from_a_survivor() {
    use ReplicaState::*;
    let mut alone = chain(&[Serving, Serving]);
    restarted(&mut alone, BrickId(0), &BTreeSet::from([BrickId(1)]));
    assert_eq!(states(&alone), [(1, Serving), (0, Syncing)]);
    let mut all = chain(&[Serving, Serving]);
    restarted(&mut all, BrickId(0), &BTreeSet::new());
    restarted(&mut all, BrickId(1), &BTreeSet::new());
    assert_eq!(states(&all), [(0, Serving), (1, Serving)]);
    assert_eq!(all.epoch, ChainEpoch(3));
}

/// After the only complete copy is replaced, a replica with part of the data continues, at once or when it returns.
/// Without such a replica, the empty disk continues.
#[test]
fn chain_continues_after_losing_its_complete_copy() {
    use ReplicaState::*;
    let [zero, one] = [BrickId(0), BrickId(1)];
    let mut live = chain(&[Serving, Serving]);
    died(&mut live, &[zero]);
    died(&mut live, &[one]);
    returned(&mut live, zero);
    assert_eq!(states(&live), [(1, LastServing), (0, Waiting)]);
    assert_eq!(replaced(&mut live, one), Replaced::Lost);
    assert_eq!(states(&live), [(0, Serving), (1, Syncing)]);
    let mut down = chain(&[Serving, Serving]);
    died(&mut down, &[zero]);
    assert_eq!(replaced(&mut down, one), Replaced::Lost);
    assert_eq!(states(&down), [(1, Waiting), (0, LastServing)]);
    let mut both = down.clone();
    returned(&mut down, zero);
    assert_eq!(states(&down), [(0, Serving), (1, Syncing)]);
    assert_eq!(replaced(&mut both, zero), Replaced::Lost);
    assert_eq!(states(&both), [(1, Serving), (0, Syncing)]);
    let mut alone = chain(&[Serving]);
    assert_eq!(replaced(&mut alone, zero), Replaced::Lost);
    assert_eq!(states(&alone), [(0, Serving)]);
}
