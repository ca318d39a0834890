//! Tests each rule of the planner on a small cluster. [`super::simulation`] tests random histories.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;

use proptest::prelude::*;
use wire::id::{BootId, BrickId, ChainEpoch, ChainId, ClusterId, NodeId, StoreId};
use wire::map::{BrickInfo, Chain, ClusterMap, Replica, ReplicaState};
use wire::meta::{DesiredState, RepairObstacle};
use wire::net::Endpoint;

use super::growth;
use super::plan::*;
use crate::command::bricks::ChainStep;

const GIB: u64 = 1 << 30;

pub fn brick(id: u32, host: u32) -> BrickInfo {
    BrickInfo {
        id: BrickId(id),
        store: StoreId([id as u8; 16]),
        node: NodeId([id as u8; 16]),
        host: format!("host{host}"),
        endpoint: Endpoint::Memory(u64::from(id) + 1),
        boot: BootId(1),
        alive: true,
    }
}

/// A map with one brick for each element of `hosts`, and no chains.
pub fn bricks(hosts: &[u32], replicas: u8) -> ClusterMap {
    let mut map = ClusterMap::new(ClusterId([1; 16]), replicas);
    for (id, host) in (0..).zip(hosts) {
        map.bricks.insert(BrickId(id), brick(id, *host));
    }
    map
}

pub fn add_chain(map: &mut ClusterMap, members: &[u32]) -> ChainId {
    let id = ChainId(map.chains.len() as u32 + 1);
    let members =
        members.iter().map(|b| Replica { brick: BrickId(*b), state: ReplicaState::Serving }).collect();
    map.chains.insert(id, Chain { id, epoch: ChainEpoch(1), members });
    id
}

/// A new cluster with its initial chains.
pub fn cluster(hosts: &[u32], replicas: u8) -> ClusterMap {
    let mut map = bricks(hosts, replicas);
    for group in growth::due(&map, wire::id::PoolId::DEFAULT, &DesiredState::new(1)) {
        add_chain(&mut map, &group.iter().map(|b| b.0).collect::<Vec<_>>());
    }
    map
}

pub fn facts(map: &ClusterMap) -> Facts {
    let space = Space { total_bytes: 100 * GIB, free_bytes: 90 * GIB, disk_bytes: 0 };
    let informed = map.bricks.keys().copied().collect();
    Facts {
        space: map.bricks.keys().map(|b| (*b, space)).collect(),
        having_map: informed,
        ..Facts::default()
    }
}

fn desired() -> DesiredState {
    DesiredState::new(0)
}

/// Applies the steps of one plan, and finishes one resync in each chain.
fn settle_once(map: &mut ClusterMap, desired: &DesiredState, facts: &Facts) -> Plan {
    let planned = plan(map, desired, facts);
    for step in &planned.steps {
        let mut chain = map.chains[&step.chain()].clone();
        assert!(apply_step(map, &mut chain, desired, &facts.truncating, step), "{step:?} of {chain:?}");
        map.chains.insert(chain.id, chain);
    }
    map.verify().unwrap();
    let chains: Vec<_> = map.chains.keys().copied().collect();
    for id in chains {
        let chain = map.chains.get_mut(&id).unwrap();
        let (epoch, syncing) = (chain.epoch, chain.syncing().next());
        if let Some(replica) = syncing {
            super::sync_done(chain, epoch, replica).unwrap();
        }
    }
    planned
}

/// Applies plans until one is empty. Returns the number of joins.
fn settle(map: &mut ClusterMap, desired: &DesiredState, facts: &Facts) -> usize {
    let mut joins = 0;
    for _ in 0..1000 {
        let planned = settle_once(map, desired, facts);
        if planned.steps.is_empty() {
            return joins;
        }
        joins += planned.steps.iter().filter(|s| matches!(s, ChainStep::Join { .. })).count();
    }
    panic!("the plans do not converge: {map:?}");
}

fn members(map: &ClusterMap, chain: ChainId) -> BTreeSet<u32> {
    map.chains[&chain].members.iter().map(|m| m.brick.0).collect()
}

fn loads(map: &ClusterMap) -> Vec<usize> {
    map.bricks.keys().map(|b| map.chains_of(*b).count()).collect()
}

#[test]
fn healthy_cluster_gets_no_steps() {
    for (hosts, replicas) in [(&[0, 0, 0, 0, 0, 0][..], 2), (&[0, 1, 2, 3, 4, 5], 3), (&[0, 0, 1, 1], 2)] {
        let map = cluster(hosts, replicas);
        assert_eq!(plan(&map, &desired(), &facts(&map)).steps, []);
    }
}

/// The replacement joins first, on a separate host. The draining brick leaves after the resync, and the plans end.
#[test]
fn replacement_joins_before_a_draining_brick_leaves() {
    let mut map = bricks(&[0, 1, 0, 2], 2);
    let chain = add_chain(&mut map, &[0, 1]);
    let mut desired = desired();
    desired.draining.insert(BrickId(1));
    let facts = facts(&map);
    let first = settle_once(&mut map, &desired, &facts);
    // Brick 2 is on the host of brick 0, which stays.
    assert_eq!(first.steps, [ChainStep::Join { chain, epoch: ChainEpoch(1), brick: BrickId(3) }]);
    assert_eq!(members(&map, chain), [0, 1, 3].into());
    let epoch = map.chains[&chain].epoch;
    assert_eq!(plan(&map, &desired, &facts).steps, [ChainStep::Leave { chain, epoch, brick: BrickId(1) }]);
    assert_eq!(settle(&mut map, &desired, &facts), 0);
    assert_eq!(members(&map, chain), [0, 3].into());
}

/// The draining brick stays until its replacement has resynced.
#[test]
fn draining_brick_serves_until_its_replacement_does() {
    let mut map = bricks(&[0, 1, 2], 2);
    let chain = add_chain(&mut map, &[0, 1]);
    let mut desired = desired();
    desired.draining.insert(BrickId(0));
    let facts = facts(&map);
    let step = plan(&map, &desired, &facts).steps[0];
    let mut joined = map.chains[&chain].clone();
    assert!(apply_step(&map, &mut joined, &desired, &facts.truncating, &step));
    map.chains.insert(chain, joined);
    assert_eq!(plan(&map, &desired, &facts).steps, []);
    // Draining bricks also stay if there are no others.
    desired.draining.extend([BrickId(1), BrickId(2)]);
    let planned = plan(&map, &desired, &facts).steps;
    assert!(planned.iter().all(|s| matches!(s, ChainStep::Leave { brick: BrickId(2), .. })), "{planned:?}");
}

/// The planner waits for a partitioned replica as for a dead one. It then picks a replacement that the head can reach.
#[test]
fn long_partitioned_replica_is_replaced() {
    let mut map = bricks(&[0, 1, 2, 3], 2);
    let chain = add_chain(&mut map, &[0, 1]);
    let mut facts = facts(&map);
    let [head, replica, unreachable] = [0, 1, 2].map(BrickId);
    assert!(super::resolve_partition(map.chains.get_mut(&chain).unwrap(), head, replica, replica));
    facts.partitioned = [pair(head, replica), pair(unreachable, head)].into();
    facts.having_map.remove(&replica);
    assert_eq!(plan(&map, &desired(), &facts).steps, [], "the replica may not have the map yet");
    facts.having_map.insert(replica);
    let epoch = map.chains[&chain].epoch;
    let stay = ChainStep::Stay { chain, epoch, brick: replica };
    assert_eq!(plan(&map, &desired(), &facts).steps, [stay]);
    assert!(apply_step(&map, &mut map.chains[&chain].clone(), &desired(), &facts.truncating, &stay));
    assert!(super::cancel_leave(map.chains.get_mut(&chain).unwrap(), replica));
    assert_eq!(plan(&map, &desired(), &facts).steps, [], "the partition may heal");
    facts.long_partitioned = facts.partitioned.clone();
    let epoch = map.chains[&chain].epoch;
    assert_eq!(plan(&map, &desired(), &facts).steps, [ChainStep::Join { chain, epoch, brick: BrickId(3) }]);
}

/// The planner waits for a dead brick until it counts as lost. The dead brick leaves once its replacement serves.
#[test]
fn lost_brick_is_replaced_and_then_leaves() {
    let mut map = cluster(&[0, 1, 2, 3, 4, 5], 2);
    let mut facts = facts(&map);
    map.bricks.get_mut(&BrickId(0)).unwrap().alive = false;
    for chain in map.chains.values_mut() {
        super::died(chain, &[BrickId(0)]);
    }
    assert_eq!(plan(&map, &desired(), &facts).steps, []);
    facts.lost.insert(BrickId(0));
    let had = map.chains_of(BrickId(0)).count();
    assert_eq!(settle(&mut map, &desired(), &facts), had);
    assert_eq!(map.chains_of(BrickId(0)).count(), 0);
    assert!(map.chains.values().all(|c| c.serving().count() == 2 && c.members.len() == 2));
}

/// No other brick has the data of a chain whose last-serving replica is down.
#[test]
fn chain_without_a_head_gets_no_steps() {
    let mut map = bricks(&[0, 1, 2], 2);
    add_chain(&mut map, &[0, 1]);
    let mut facts = facts(&map);
    for id in 0..2 {
        map.bricks.get_mut(&BrickId(id)).unwrap().alive = false;
        facts.lost.insert(BrickId(id));
        for chain in map.chains.values_mut() {
            super::died(chain, &[BrickId(id)]);
        }
    }
    let mut desired = desired();
    desired.rebalancing = true;
    desired.draining.insert(BrickId(0));
    assert_eq!(plan(&map, &desired, &facts).steps, []);
}

/// Invariant 4.
#[test]
fn concurrent_moves_per_brick_are_limited() {
    let mut map = cluster(&[0, 1, 2, 3, 4, 5, 6, 7], 2);
    let mut desired = desired();
    desired.draining.insert(BrickId(0));
    let facts = facts(&map);
    for limit in [1, 2, 3] {
        desired.syncs_per_brick = limit;
        let mut syncs = vec![0; 8];
        for step in plan(&map, &desired, &facts).steps {
            let ChainStep::Join { chain, brick, .. } = step else { panic!("{step:?}") };
            syncs[brick.0 as usize] += 1;
            syncs[map.chains[&chain].head().unwrap().0 as usize] += 1;
        }
        assert!(syncs.iter().all(|n| *n <= limit) && syncs.contains(&limit), "{syncs:?}");
    }
    settle(&mut map, &desired, &facts);
    assert_eq!(map.chains_of(BrickId(0)).count(), 0);
}

/// Invariant 5, both in the plan and when the step is applied.
#[test]
fn brick_with_pending_truncations_does_not_join() {
    let mut map = bricks(&[0, 1, 2, 3], 2);
    let chain = add_chain(&mut map, &[0, 1]);
    let mut desired = desired();
    desired.draining.insert(BrickId(0));
    let mut facts = facts(&map);
    let owing = BTreeSet::from([BrickId(2)]);
    let step = ChainStep::Join { chain, epoch: ChainEpoch(1), brick: BrickId(2) };
    assert!(!apply_step(&map, &mut map.chains[&chain].clone(), &desired, &owing, &step));
    assert!(apply_step(&map, &mut map.chains[&chain].clone(), &desired, &BTreeSet::new(), &step));
    facts.truncating = owing;
    assert_eq!(
        plan(&map, &desired, &facts).steps,
        [ChainStep::Join { chain, epoch: ChainEpoch(1), brick: BrickId(3) }]
    );
}

/// Two copies on one host are separated as soon as another host has a brick that is not full.
#[test]
fn copies_on_one_host_are_separated() {
    let mut map = bricks(&[0, 0], 2);
    let chain = add_chain(&mut map, &[0, 1]);
    let alone = facts(&map);
    assert_eq!(settle(&mut map, &desired(), &alone), 0);
    map.bricks.insert(BrickId(2), brick(2, 1));
    let mut full = facts(&map);
    full.space.insert(BrickId(2), Space { total_bytes: 100 * GIB, free_bytes: GIB, disk_bytes: 0 });
    assert_eq!(settle(&mut map, &desired(), &full), 0);
    let facts = facts(&map);
    assert_eq!(settle(&mut map, &desired(), &facts), 1);
    assert!(members(&map, chain).contains(&2) && members(&map, chain).len() == 2);
}

/// A copy on the same host is better than none. The planner still waits for another host that is only temporarily
/// unavailable.
#[test]
fn shared_host_is_the_last_resort() {
    let mut map = bricks(&[0, 0, 1], 2);
    let chain = add_chain(&mut map, &[0, 2]);
    let mut facts = facts(&map);
    map.bricks.get_mut(&BrickId(2)).unwrap().alive = false;
    super::died(map.chains.get_mut(&chain).unwrap(), &[BrickId(2)]);
    facts.lost.insert(BrickId(2));
    map.bricks.insert(BrickId(3), BrickInfo { alive: false, ..brick(3, 2) });
    assert_eq!(plan(&map, &desired(), &facts).steps, [], "brick 3 may return");
    facts.lost.insert(BrickId(3));
    assert_eq!(settle(&mut map, &desired(), &facts), 1);
    assert_eq!(members(&map, chain), [0, 1].into());
}

/// Brick 2 is on the host of brick 0, and brick 3 is the only one that keeps the second host.
#[test]
fn drain_waits_for_another_host() {
    let mut map = bricks(&[0, 1, 0, 2], 2);
    let chain = add_chain(&mut map, &[0, 1]);
    let mut desired = desired();
    desired.draining.insert(BrickId(1));
    let obstacle = |map: &ClusterMap, facts: &Facts| {
        let planned = plan(map, &desired, facts);
        assert_eq!(planned.steps, []);
        planned.stuck[0].1
    };
    let mut full = facts(&map);
    full.space.insert(BrickId(3), Space { total_bytes: 100 * GIB, free_bytes: 0, disk_bytes: 0 });
    assert!(matches!(obstacle(&map, &full), RepairObstacle::NoSpace { .. }));
    let mut facts = facts(&map);
    map.bricks.get_mut(&BrickId(3)).unwrap().alive = false;
    assert_eq!(obstacle(&map, &facts), RepairObstacle::BricksDown);
    facts.lost.insert(BrickId(3));
    assert_eq!(obstacle(&map, &facts), RepairObstacle::NoBrick);

    // A repair has added brick 2 while the draining brick was lost.
    add_replica(&mut map, chain, 2);
    settle(&mut map, &desired, &facts);
    assert!(members(&map, chain).contains(&1) && members(&map, chain).len() == 2);
    desired.forced.insert(BrickId(1));
    settle(&mut map, &desired, &facts);
    assert_eq!(members(&map, chain), [0, 2].into());
}

fn add_replica(map: &mut ClusterMap, chain: ChainId, brick: u32) {
    let replica = Replica { brick: BrickId(brick), state: ReplicaState::Serving };
    map.chains.get_mut(&chain).unwrap().members.push(replica);
}

/// Invariant 6, with no other brick, none with space, and none alive. A suitable brick then joins.
#[test]
fn stuck_chain_reports_its_obstacle() {
    let mut map = bricks(&[0, 1], 2);
    let chain = add_chain(&mut map, &[0, 1]);
    let mut desired = desired();
    assert_eq!(plan(&map, &desired, &facts(&map)).stuck, [], "the chain is complete");
    desired.draining.insert(BrickId(1));
    assert_eq!(plan(&map, &desired, &facts(&map)).stuck, [(chain, RepairObstacle::NoBrick)]);
    map.bricks.insert(BrickId(2), brick(2, 2));
    let mut full = facts(&map);
    full.space.insert(BrickId(2), Space { total_bytes: 100 * GIB, free_bytes: 14 * GIB, disk_bytes: 0 });
    let planned = plan(&map, &desired, &full);
    let (most_bytes, needed_bytes) = (9 * GIB, 10 * GIB);
    assert_eq!(planned.stuck, [(chain, RepairObstacle::NoSpace { free_bytes: most_bytes, needed_bytes })]);
    assert_eq!(planned.steps, []);
    map.bricks.get_mut(&BrickId(2)).unwrap().alive = false;
    assert_eq!(plan(&map, &desired, &facts(&map)).stuck, [(chain, RepairObstacle::BricksDown)]);
    map.bricks.get_mut(&BrickId(2)).unwrap().alive = true;
    let facts = facts(&map);
    let planned = settle_once(&mut map, &desired, &facts);
    assert_eq!((planned.steps.len(), planned.stuck), (1, vec![]));
    assert_eq!(plan(&map, &desired, &facts).stuck, [], "the draining brick is about to leave");
    for id in [0, 1, 2] {
        super::died(map.chains.get_mut(&chain).unwrap(), &[BrickId(id)]);
    }
    assert_eq!(plan(&map, &desired, &facts).stuck, [], "the remaining replicas may return");
}

/// Invariant 9, within one plan and across plans. The other chain waits, and joins once there is space.
#[test]
fn free_space_is_not_reserved_twice() {
    let mut map = bricks(&[0, 1, 2, 3], 2);
    let chains = [add_chain(&mut map, &[0, 2]), add_chain(&mut map, &[1, 2])];
    for id in [0, 1] {
        map.bricks.get_mut(&BrickId(id)).unwrap().host = "one".to_owned();
    }
    let mut desired = desired();
    desired.draining.insert(BrickId(2));
    desired.syncs_per_brick = 2;
    let mut facts = facts(&map);
    facts.sizes = chains.map(|chain| (chain, 50 * GIB)).into();
    let free = |gib| Space { total_bytes: 200 * GIB, free_bytes: gib * GIB, disk_bytes: 0 };
    facts.space.insert(BrickId(3), free(80));
    let planned = plan(&map, &desired, &facts);
    let [ChainStep::Join { chain, brick: BrickId(3), .. }] = planned.steps[..] else { panic!("{planned:?}") };
    assert!(super::join(map.chains.get_mut(&chain).unwrap(), BrickId(3)));
    assert_eq!(plan(&map, &desired, &facts).steps, []);
    facts.space.insert(BrickId(3), free(110));
    assert_eq!(plan(&map, &desired, &facts).steps.len(), 1);
}

/// A brick twice as large gets twice as many chains.
#[test]
fn shares_follow_sizes() {
    let mut map = cluster(&[0, 1, 2, 3, 4, 5], 2);
    map.bricks.insert(BrickId(6), brick(6, 6));
    let mut facts = facts(&map);
    facts.space.insert(BrickId(6), Space { total_bytes: 200 * GIB, free_bytes: 200 * GIB, disk_bytes: 0 });
    let mut desired = desired();
    desired.rebalancing = true;
    settle(&mut map, &desired, &facts);
    let loads = loads(&map);
    let total: usize = loads.iter().sum();
    assert!(loads[6] * 8 >= total * 2 - 8 && loads[6] * 8 <= total * 2 + 8, "{loads:?}");
    assert!(plan(&map, &desired, &facts).even);
}

proptest! {
    /// Invariant 3: new bricks get their share with few moves, and the loads are then even. Nothing moves before
    /// rebalancing is requested.
    #[test]
    fn rebalancing_evens_loads_with_few_moves(before in 4u32..9, added in 1u32..5, replicas in 1u8..4) {
        let hosts: Vec<_> = (0..before).collect();
        let mut map = cluster(&hosts, replicas);
        for id in before..before + added {
            map.bricks.insert(BrickId(id), brick(id, id));
        }
        let facts = facts(&map);
        prop_assert_eq!(settle(&mut map, &desired(), &facts), 0);
        let mut desired = desired();
        desired.rebalancing = true;
        let total: usize = loads(&map).iter().sum();
        let share = total / (before + added) as usize;
        let moves = settle(&mut map, &desired, &facts);
        let loads = loads(&map);
        prop_assert_eq!(loads.iter().sum::<usize>(), total);
        prop_assert!(loads.iter().max().unwrap() - loads.iter().min().unwrap() <= 1, "{:?}", loads);
        prop_assert!(moves <= (share + 1) * added as usize + 2, "{} moves for {:?}", moves, loads);
        prop_assert!(plan(&map, &desired, &facts).even);
        for chain in map.chains.values() {
            prop_assert_eq!(chain.members.len(), usize::from(replicas));
        }
    }
}

/// A new brick gets part of the existing data, and not only the empty chains that were created for it. Loads that are
/// even in bytes stay, even if the numbers of chains differ.
#[test]
fn rebalancing_evens_stored_bytes() {
    let mut map = cluster(&[0, 1, 2], 2);
    let old: Vec<_> = map.chains.keys().copied().collect();
    map.bricks.insert(BrickId(3), brick(3, 3));
    // The new brick gets as many empty chains as a brick of a new cluster.
    for group in growth::due(&map, wire::id::PoolId::DEFAULT, &DesiredState::new(1)) {
        add_chain(&mut map, &group.iter().map(|b| b.0).collect::<Vec<_>>());
    }
    assert_eq!(loads(&map)[3], 2 * growth::HEADS_PER_BRICK);
    let mut facts = facts(&map);
    for chain in map.chains.keys() {
        facts.sizes.insert(*chain, if old.contains(chain) { 10 * GIB } else { 0 });
    }
    let mut desired = desired();
    desired.rebalancing = true;
    let moves = settle(&mut map, &desired, &facts);
    assert!(moves <= 16, "{moves} moves");
    let held =
        |map: &ClusterMap, id: u32| map.chains_of(BrickId(id)).map(|c| facts.sizes[&c.id]).sum::<u64>() / GIB;
    let mut all: Vec<_> = (0..4).map(|id| held(&map, id)).collect();
    all.sort_unstable();
    assert_eq!(all, [60; 4], "{:?}", map.chains);
    assert!(plan(&map, &desired, &facts).even);
}

/// Rebalancing ends although a brick that would get a share has never registered, or is down.
#[test]
fn rebalancing_does_not_wait_for_a_down_brick() {
    let mut map = cluster(&[0, 1, 2], 2);
    map.bricks.insert(BrickId(3), BrickInfo { alive: false, boot: BootId(0), ..brick(3, 3) });
    let mut desired = desired();
    desired.rebalancing = true;
    for boot in [0, 5] {
        map.bricks.get_mut(&BrickId(3)).unwrap().boot = BootId(boot);
        let facts = facts(&map);
        settle(&mut map, &desired, &facts);
        assert!(plan(&map, &desired, &facts).even, "with boot {boot}");
    }
    map.bricks.get_mut(&BrickId(3)).unwrap().alive = true;
    assert!(!plan(&map, &desired, &facts(&map)).even);
}

/// Invariant 7.
#[test]
fn full_syncing_replica_is_replaced() {
    let mut map = bricks(&[0, 1, 2], 2);
    let chain = add_chain(&mut map, &[0, 1]);
    map.chains.get_mut(&chain).unwrap().members[1].state = ReplicaState::Syncing;
    let mut facts = facts(&map);
    let full = Space { total_bytes: 100 * GIB, free_bytes: GIB / 2, disk_bytes: 0 };
    facts.space.insert(BrickId(1), full);
    let epoch = map.chains[&chain].epoch;
    assert_eq!(plan(&map, &desired(), &facts).steps, [ChainStep::Join { chain, epoch, brick: BrickId(2) }]);
    facts.space.insert(BrickId(2), full);
    assert_eq!(plan(&map, &desired(), &facts).steps, [], "no other brick has space");
    // A small disk counts as full by its free bytes, so the replica would have to move again at once.
    facts.sizes.insert(chain, 1 << 20);
    facts.space.insert(BrickId(2), Space { total_bytes: 100 << 20, free_bytes: 15 << 20, disk_bytes: 0 });
    assert_eq!(plan(&map, &desired(), &facts).steps, [], "no replica joins a small full disk");
    facts.space.insert(BrickId(2), Space { free_bytes: 50 * GIB, ..full });
    let join = plan(&map, &desired(), &facts).steps[0];
    assert!(apply_step(
        &map,
        map.chains.clone().get_mut(&chain).unwrap(),
        &desired(),
        &facts.truncating,
        &join
    ));
    assert!(super::join(map.chains.get_mut(&chain).unwrap(), BrickId(2)));
    let epoch = map.chains[&chain].epoch;
    // A replacement is syncing, so the chain need not wait for the full brick.
    assert_eq!(plan(&map, &desired(), &facts).steps, [ChainStep::Leave { chain, epoch, brick: BrickId(1) }]);
}

/// Invariant 1 of [`growth`]: the first chains need the configured number of bricks, or else as many hosts as there are
/// copies.
#[test]
fn first_chains_wait_for_enough_bricks() {
    let mut map = bricks(&[0, 0, 0], 2);
    let chains = |map: &ClusterMap, initial_bricks| {
        growth::due(map, wire::id::PoolId::DEFAULT, &DesiredState::new(initial_bricks)).len()
    };
    assert_eq!(chains(&map, 0), 0, "all bricks are on one host");
    assert_eq!(chains(&map, 3), 3 * growth::HEADS_PER_BRICK);
    assert_eq!(chains(&map, 4), 0);
    map.bricks.get_mut(&BrickId(2)).unwrap().host = "another".into();
    assert_eq!(chains(&map, 0), 3 * growth::HEADS_PER_BRICK);
    map.bricks.get_mut(&BrickId(1)).unwrap().alive = false;
    assert_eq!(chains(&map, 0), 2 * growth::HEADS_PER_BRICK);
    map.bricks.get_mut(&BrickId(2)).unwrap().alive = false;
    assert_eq!(chains(&map, 1), 0, "one brick cannot hold two copies");
}

/// Whichever brick is the heaviest, the unfinished replacement leaves, and the head stays.
#[test]
fn returning_brick_cancels_its_replacement() {
    for heaviest in 0..3 {
        let mut map = bricks(&[0, 1, 2, 3], 2);
        let id = add_chain(&mut map, &[0, 1]);
        for _ in 0..3 {
            add_chain(&mut map, &[heaviest, 3]);
        }
        let chain = map.chains.get_mut(&id).unwrap();
        super::died(chain, &[BrickId(1)]);
        super::join(chain, BrickId(2));
        super::returned(chain, BrickId(1));
        // The returning brick lacks only the latest writes, so its resync ends first.
        let epoch = chain.epoch;
        super::sync_done(chain, epoch, BrickId(1)).unwrap();
        let known = facts(&map);
        assert_eq!(settle(&mut map, &desired(), &known), 0);
        assert_eq!(members(&map, id), BTreeSet::from([0, 1]));

        let chain = map.chains.get_mut(&id).unwrap();
        chain.members = [0, 1].map(|b| Replica { brick: BrickId(b), state: ReplicaState::Serving }).into();
        super::join(chain, BrickId(2));
        let leaves = ChainStep::Leave { chain: id, epoch: chain.epoch, brick: BrickId(2) };
        let moving = (id, chain.epoch);
        assert_eq!(plan(&map, &desired(), &known).steps, std::slice::from_ref(&leaves));
        if heaviest != 2 {
            let stopped = Facts { stopped_moves: [moving].into(), ..known };
            assert!(!plan(&map, &desired(), &stopped).steps.contains(&leaves), "a move finishes");
        }
    }
}

#[test]
fn repair_avoids_slow_disks_and_hosts_in_maintenance() {
    let mut map = bricks(&[0, 1, 2, 3], 2);
    add_chain(&mut map, &[0]);
    let joining = |desired: &DesiredState, facts: &Facts| match plan(&map, desired, facts).steps[..] {
        [ChainStep::Join { brick, .. }] => Some(brick.0),
        _ => None,
    };
    let mut known = facts(&map);
    let mut desired = desired();
    desired.maintenance.insert("host1".to_owned());
    assert_eq!(joining(&desired, &known), Some(2));
    known.slow.insert(BrickId(2));
    assert_eq!(joining(&desired, &known), Some(3));
    desired.maintenance.insert("host3".to_owned());
    assert_eq!(joining(&desired, &known), Some(2), "a slow copy is better than none");
}
