//! Adding, losing, draining, removing and replacing bricks: in the state machine, and in a service with fake bricks.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use namespace::bricks::chain::growth::{self, HEADS_PER_BRICK, MAX_CHAINS_PER_BRICK};
use namespace::command::bricks::ChainStep;
use namespace::command::{Op, Outcome};
use wire::id::{BootId, BrickId, ChainId, StoreId};
use wire::map::ReplicaState;
use wire::meta::*;
use wire::net::{Endpoint, Role};
use wire::status::Status;

use crate::cluster::{Cluster, until};
use crate::harness::{World, registration};

fn new_brick(store: u8, host: &str) -> NewBrick {
    let (node, endpoint) = (wire::id::NodeId([store; 16]), Endpoint::Memory(u64::from(store) + 1));
    NewBrick { store: StoreId([store; 16]), node, host: host.into(), endpoint }
}

fn add(world: &mut World, store: u8, host: &str) -> BrickId {
    match world.op(Op::AddBrick(new_brick(store, host))).unwrap() {
        Outcome::Added(brick) => brick,
        other => panic!("{other:?}"),
    }
}

fn register(world: &mut World, id: u32, host: &str) {
    let brick = BrickRegistration { host: host.into(), ..registration(id, 7, Endpoint::Memory(1)) };
    world.op(Op::RegisterBrick { brick, survivors: BTreeSet::new() }).unwrap();
}

fn desired_state(world: &World) -> DesiredState {
    namespace::bricks::replicated::desired_state::read(&**world.machine.store(), &world.machine.map())
        .unwrap()
}

/// A request that arrives after a command is stored, but before its map is published, sees the old map with the new
/// desired state.
#[test]
fn newly_added_brick_is_not_taken_for_removed() {
    let mut world = World::new();
    let published = world.machine.map();
    let brick = add(&mut world, 100, "new");
    let (map, desired) =
        namespace::bricks::replicated::desired_state::with_map(&**world.machine.store(), published).unwrap();
    assert!(brick.0 < desired.next_brick && map.bricks.contains_key(&brick));
}

/// Six bricks in chains, on six hosts.
fn six_bricks() -> World {
    let mut world = World::new();
    let bricks = (0..6).map(|id| BrickRegistration {
        host: format!("host{id}"),
        ..registration(id, 1, Endpoint::Memory(1))
    });
    world.op(Op::AddBricks(bricks.collect())).unwrap();
    world
}

/// A brick id is never given to another brick. Adding the same store again returns the same id.
#[test]
fn brick_ids_are_never_reused() {
    let mut world = World::new();
    assert_eq!(add(&mut world, 10, "a"), BrickId(0));
    assert_eq!(add(&mut world, 11, "b"), BrickId(1));
    assert_eq!(add(&mut world, 11, "b"), BrickId(1));
    assert_eq!(add(&mut world, 0, "c"), BrickId(2));
    assert_eq!(add(&mut world, 0, "c"), BrickId(3), "an unformatted directory matches no existing brick");
    assert_eq!(world.op(Op::RemoveBrick { brick: BrickId(3), force: false }), Ok(Outcome::Done));
    world.reopen();
    assert_eq!(add(&mut world, 12, "d"), BrickId(4));
    let removed = registration(3, 9, Endpoint::Memory(1));
    let op = Op::RegisterBrick { brick: removed, survivors: BTreeSet::new() };
    assert_eq!(world.op(op), Err(Status::Forbidden), "the brick was removed");
    world.assert_consistent();
}

/// Bricks join one at a time. The first chains are created once there are two hosts, and each later brick adds chains
/// for new files.
#[test]
fn joining_bricks_create_chains() {
    let mut world = World::new();
    for (store, host) in [(1, "a"), (2, "a"), (3, "b"), (4, "c"), (5, "d"), (6, "e"), (7, "f")] {
        add(&mut world, store, host);
    }
    register(&mut world, 0, "a");
    register(&mut world, 1, "a");
    assert!(world.machine.map().chains.is_empty(), "one host is not enough for two replicas");
    register(&mut world, 2, "b");
    let initial = world.machine.map();
    assert_eq!(initial.tables.len(), 1);
    for chain in initial.chains.values() {
        assert!(chain.state_of(BrickId(2)).is_some() && chain.members.len() == 2, "{chain:?}");
        assert!(chain.members.iter().all(|m| m.state == ReplicaState::Serving));
    }
    for (id, host) in [(3, "c"), (4, "d"), (5, "e"), (6, "f")] {
        register(&mut world, id, host);
    }
    let grown = world.machine.map();
    grown.verify().unwrap();
    for (id, chain) in &initial.chains {
        assert_eq!(grown.chains[id].members, chain.members, "existing chains do not move");
    }
    assert_eq!(grown.current_table().unwrap().len(), grown.chains.len());
    for id in 0..7 {
        let heads = grown.chains.values().filter(|c| c.head() == Some(BrickId(id))).count();
        assert!(
            heads >= HEADS_PER_BRICK && grown.chains_of(BrickId(id)).count() >= 2 * HEADS_PER_BRICK,
            "{id}"
        );
    }
    world.assert_consistent();
}

/// Invariants 3 and 4 of `bricks::chain::growth`: after each join no more chains are due, and the number of chains
/// stays bounded.
#[test]
fn number_of_chains_stays_bounded() {
    let mut world = World::new();
    for id in 0..8 {
        let host = format!("host{}", id / 2);
        add(&mut world, id as u8 + 1, &host);
        register(&mut world, id, &host);
        assert_eq!(
            growth::due(&world.machine.map(), wire::id::PoolId::DEFAULT, &desired_state(&world)).len(),
            0,
            "with {id}"
        );
    }
    assert_eq!(world.op(Op::Rebalance { on: true }), Ok(Outcome::Done));
    // Simulates years of adding and removing bricks.
    for id in 8..48 {
        assert_eq!(
            world.op(Op::DrainBrick { brick: BrickId(id - 8), drain: true, force: false.into() }),
            Ok(Outcome::Done)
        );
        for chain in world.machine.map().chains_of(BrickId(id - 8)).cloned().collect::<Vec<_>>() {
            let to = (id - 7..id).map(BrickId).find(|to| chain.state_of(*to).is_none()).unwrap();
            let (chain, brick) = (chain.id, BrickId(id - 8));
            let epoch = |world: &World| world.machine.map().chains[&chain].epoch;
            for step in 0..4 {
                let epoch = epoch(&world);
                world
                    .op(match step {
                        0 => Op::Move(vec![ChainStep::Join { chain, epoch, brick: to }]),
                        1 => Op::SyncDone { chain, epoch, brick: to },
                        _ => Op::Move(vec![ChainStep::Leave { chain, epoch, brick }]),
                    })
                    .unwrap();
            }
        }
        let remove = Op::RemoveBrick { brick: BrickId(id - 8), force: false };
        assert_eq!(world.op(remove), Ok(Outcome::Done));
        let host = format!("host{}", id / 2);
        add(&mut world, id as u8 + 1, &host);
        register(&mut world, id, &host);
    }
    let map = world.machine.map();
    assert!(map.chains.len() <= 8 * MAX_CHAINS_PER_BRICK, "{} chains", map.chains.len());
}

/// A forced removal needs a dead brick whose data has another copy. A normal removal needs an empty brick.
#[test]
fn brick_removal_never_loses_the_only_copy() {
    let mut world = six_bricks();
    let remove = |world: &mut World, id, force| world.op(Op::RemoveBrick { brick: BrickId(id), force });
    let rejected = |reason| Ok(Outcome::Rejected(reason));
    assert_eq!(remove(&mut world, 9, true), rejected(BrickRejection::Unknown));
    let chains: Vec<ChainId> = world.machine.map().chains_of(BrickId(0)).map(|c| c.id).collect();
    assert_eq!(remove(&mut world, 0, false), rejected(BrickRejection::HoldsChains(chains)));
    assert_eq!(remove(&mut world, 0, true), rejected(BrickRejection::Alive));
    let dead = |world: &mut World, id| {
        world.op(Op::BrickDead { brick: BrickId(id), boot: BootId(1) }).unwrap();
    };
    dead(&mut world, 0);
    dead(&mut world, 1);
    let both: Vec<ChainId> = world
        .machine
        .map()
        .chains_of(BrickId(0))
        .filter(|c| c.state_of(BrickId(1)).is_some())
        .map(|c| c.id)
        .collect();
    assert!(!both.is_empty());
    let before = world.machine.map();
    assert_eq!(remove(&mut world, 1, true), rejected(BrickRejection::OnlyCopy(both)), "it served last");
    assert_eq!(world.machine.map(), before, "a rejected removal changes nothing");
    let back = BrickRegistration { host: "host1".into(), ..registration(1, 2, Endpoint::Memory(1)) };
    world.op(Op::RegisterBrick { brick: back, survivors: BTreeSet::new() }).unwrap();
    assert_eq!(remove(&mut world, 0, true), Ok(Outcome::Done));
    let map = world.machine.map();
    map.verify().unwrap();
    assert!(!map.bricks.contains_key(&BrickId(0)));
    assert!(map.chains.values().all(|c| c.head().is_some()));
    world.op(Op::AddBricks(vec![registration(0, 3, Endpoint::Memory(1))])).unwrap();
    assert_eq!(world.machine.map(), map, "a removed brick cannot be added again");
    world.assert_consistent();
}

/// A drain is rejected if fewer bricks would remain than a chain has replicas.
#[test]
fn drain_that_cannot_finish_is_rejected() {
    let mut world = six_bricks();
    for id in 0..4 {
        assert_eq!(
            world.op(Op::DrainBrick { brick: BrickId(id), drain: true, force: false.into() }),
            Ok(Outcome::Done)
        );
    }
    let last = world.op(Op::DrainBrick { brick: BrickId(4), drain: true, force: false.into() });
    assert_eq!(last, Ok(Outcome::Rejected(BrickRejection::TooFewBricks { remaining: 1, replicas: 2 })));
    assert_eq!(desired_state(&world).draining, (0..4).map(BrickId).collect());
    assert_eq!(
        world.op(Op::DrainBrick { brick: BrickId(0), drain: false, force: false.into() }),
        Ok(Outcome::Done)
    );
    assert_eq!(
        world.op(Op::DrainBrick { brick: BrickId(4), drain: true, force: false.into() }),
        Ok(Outcome::Done)
    );
    world.reopen();
    assert_eq!(desired_state(&world).draining, (1..5).map(BrickId).collect());
}

/// A step is skipped if its epoch is stale or if it would drop a needed replica. The other steps of the command are
/// applied.
#[test]
fn stale_or_unsafe_chain_step_is_skipped() {
    let mut world = six_bricks();
    let map = world.machine.map();
    let chain = &map.chains[&ChainId(1)];
    let spare = map.bricks.keys().copied().find(|b| chain.state_of(*b).is_none()).unwrap();
    let head = chain.head().unwrap();
    let join = ChainStep::Join { chain: chain.id, epoch: chain.epoch, brick: spare };
    let leave = ChainStep::Leave { chain: chain.id, epoch: chain.epoch, brick: head };
    assert_eq!(world.op(Op::Move(vec![leave])), Ok(Outcome::Moved(0)), "the replica has no replacement yet");
    assert_eq!(world.machine.map(), map);
    assert_eq!(world.op(Op::Move(vec![join, join, leave])), Ok(Outcome::Moved(1)));
    let joined = world.machine.map().chains[&chain.id].clone();
    assert_eq!(joined.state_of(spare), Some(ReplicaState::Syncing));
    let early = ChainStep::Leave { chain: chain.id, epoch: joined.epoch, brick: head };
    assert_eq!(world.op(Op::Move(vec![early])), Ok(Outcome::Moved(0)));
    world.op(Op::SyncDone { chain: chain.id, epoch: joined.epoch, brick: spare }).unwrap();
    let epoch = world.machine.map().chains[&chain.id].epoch;
    let now = ChainStep::Leave { chain: chain.id, epoch, brick: head };
    assert_eq!(world.op(Op::Move(vec![now])), Ok(Outcome::Moved(0)), "the replica only begins to leave");
    let leaving = world.machine.map().chains[&chain.id].clone();
    assert_eq!(leaving.state_of(head), Some(ReplicaState::Leaving));
    assert_eq!(world.op(Op::Move(vec![now])), Ok(Outcome::Moved(0)), "the step has a stale epoch");
    let finish = ChainStep::Leave { chain: chain.id, epoch: leaving.epoch, brick: head };
    assert_eq!(world.op(Op::Move(vec![finish])), Ok(Outcome::Moved(1)));
    let after = world.machine.map();
    assert_eq!(after.chains[&chain.id].members.len(), 2);
    assert_eq!(after.tables, map.tables, "the layouts of files stay valid");
    world.assert_consistent();
}

fn is_alive(map: &wire::map::ClusterMap, id: u32) -> bool {
    map.bricks[&BrickId(id)].alive
}

/// The leader notices the closed connection and probes the address, long before the heartbeat timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn brick_whose_process_exits_is_dead_at_once() {
    let mut cluster = Cluster::new(3, |config| config.brick_dead_after = Duration::from_secs(600)).await;
    until("all bricks have sent a heartbeat", async || {
        (cluster.status().await.bricks.len() == 3).then_some(())
    })
    .await;
    cluster.kill(0).await;
    until("brick 0 is dead", async || (!is_alive(&cluster.map().await, 0)).then_some(())).await;
    let map = cluster.map().await;
    assert!(is_alive(&map, 1) && is_alive(&map, 2));
    assert!(map.chains.values().all(|c| c.head().is_some_and(|head| head != BrickId(0))));
    cluster.stop().await;
}

/// A closed connection alone does not show that a brick is dead.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listening_brick_is_not_declared_dead() {
    let mut cluster = Cluster::new(2, |config| config.brick_dead_after = Duration::from_secs(600)).await;
    until("all bricks have sent a heartbeat", async || {
        (cluster.status().await.bricks.len() == 2).then_some(())
    })
    .await;
    cluster.disconnect(0);
    let running = cluster.running.as_ref().unwrap();
    until("the leader has probed the brick", async || (running.metrics().probes >= 3).then_some(())).await;
    assert!(is_alive(&cluster.map().await, 0));
    cluster.stop().await;
}

/// A brick that announces its shutdown is marked dead at once. The announcement has no effect if it names another
/// incarnation or comes from a client.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_brick_is_marked_dead_at_once() {
    let mut cluster = Cluster::new(3, |_| {}).await;
    let stopping = |boot| ClusterRequest::BrickStopping { brick: BrickId(1), boot: BootId(boot) };
    cluster.request(stopping(99)).await.unwrap();
    assert!(is_alive(&cluster.map().await, 1));
    cluster.bricks[1].sends_heartbeats.store(false, std::sync::atomic::Ordering::SeqCst);
    cluster.request(stopping(1)).await.unwrap();
    let map = cluster.map().await;
    assert!(!is_alive(&map, 1) && map.chains.values().all(|c| c.head().is_some()));
    assert_eq!(cluster.running.as_ref().unwrap().metrics().bricks_died, 0);
    let stranger = cluster.net(Role::Client, 77);
    let call = wire::meta::MetaRequest::Cluster(stopping(1));
    let answer = crate::cluster::call(&stranger, cluster.endpoint(), None, 0, call).await;
    assert_eq!(answer, Err(Status::Forbidden));
    cluster.stop().await;
}

/// A brick is rejected if its fence timeout would let it serve after it has been declared dead.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn brick_that_fences_too_late_is_rejected() {
    let mut cluster = Cluster::new(2, |_| {}).await;
    let heartbeat = |fence_after_ms| ClusterRequest::Heartbeat {
        brick: BrickId(0),
        boot: BootId(1),
        map: wire::id::MapEpoch(0),
        fingerprint: None,
        report: BrickReport { fence_after_ms, ..BrickReport::default() },
    };
    assert_eq!(cluster.request(heartbeat(2000)).await, Err(Status::Forbidden));
    assert!(cluster.request(heartbeat(1999)).await.is_ok());
    cluster.stop().await;
}

fn quick(config: &mut namespace::Config) {
    config.plan_every = Duration::from_millis(20);
    config.brick_grace = Duration::from_millis(500);
    config.brick_dead_after = Duration::from_secs(5);
}

async fn until_drained(cluster: &Cluster, id: u32) {
    until("the brick is in no chain", async || {
        cluster.finish_resyncs().await;
        let map = cluster.map().await;
        map.verify().unwrap();
        assert!(map.chains.values().all(|c| c.serving().count() >= 2), "{:?}", map.chains);
        map.chains_of(BrickId(id)).next().is_none().then_some(())
    })
    .await;
}

/// Every chain keeps its replicas during a drain, which continues after a restart of the namespace. The brick can be
/// removed once it has handed off all its chunks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn brick_is_drained_and_removed() {
    let mut cluster = Cluster::new(6, quick).await;
    cluster.bricks[2].chunk_count.store(5, Ordering::SeqCst);
    let drain = ClusterRequest::DrainBrick { brick: BrickId(2), drain: true, force: false.into() };
    assert_eq!(cluster.request(drain).await, Ok(ClusterReply::Done));
    until("the first move is under way", async || {
        cluster.map().await.chains.values().any(|c| c.syncing().next().is_some()).then_some(())
    })
    .await;
    cluster.restart().await;
    until_drained(&cluster, 2).await;
    let status = cluster.status().await;
    assert_eq!(status.desired.draining, [BrickId(2)].into());
    assert!(status.map.chains.values().all(|c| c.members.len() == 2));
    let in_chains = |force| cluster.request(ClusterRequest::RemoveBrick { brick: BrickId(3), force });
    let its_chains = status.map.chains_of(BrickId(3)).map(|chain| chain.id).collect();
    assert_eq!(in_chains(false).await, Ok(ClusterReply::Rejected(BrickRejection::HoldsChains(its_chains))));
    assert_eq!(in_chains(true).await, Ok(ClusterReply::Rejected(BrickRejection::Alive)));
    let remove = |force| ClusterRequest::RemoveBrick { brick: BrickId(2), force };
    let rejected = |chunks| Ok(ClusterReply::Rejected(BrickRejection::HandoffPending(chunks)));
    for force in [false, true] {
        assert_eq!(cluster.request(remove(force)).await, rejected(Some(5)));
    }
    cluster.bricks[2].chunk_count.store(0, Ordering::SeqCst);
    until("the brick is removed", async || {
        (cluster.request(remove(false)).await == Ok(ClusterReply::Done)).then_some(())
    })
    .await;
    let status = cluster.status().await;
    assert!(!status.map.bricks.contains_key(&BrickId(2)) && status.desired.draining.is_empty());
    cluster.stop().await;
    let mut again = cluster;
    again.restart_stopped().await;
    again.assert_consistent().await;
    again.stop().await;
}

/// After `repair_after`, the chains of a dead brick get other replicas. If it returns, it is in none of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn brick_that_stays_down_is_replaced() {
    let mut cluster = Cluster::new(6, quick).await;
    until("all bricks have sent a heartbeat", async || {
        (cluster.status().await.bricks.len() == 6).then_some(())
    })
    .await;
    let chain_count = cluster.map().await.chains_of(BrickId(4)).count();
    cluster.kill(4).await;
    until("the brick is dead", async || (!is_alive(&cluster.map().await, 4)).then_some(())).await;
    let moved = || cluster.running.as_ref().unwrap().metrics().replicas_moved;
    assert_eq!(moved(), 0, "five minutes have not passed");
    let change =
        SettingsChange { repair_after_ms: Some(1), syncs_per_brick: Some(64), ..SettingsChange::default() };
    assert_eq!(cluster.request(ClusterRequest::Configure(change)).await, Ok(ClusterReply::Done));
    until("other bricks have replaced the dead one", async || {
        cluster.finish_resyncs().await;
        let map = cluster.map().await;
        assert!(map.chains.values().all(|c| c.head().is_some()));
        let whole = map.chains.values().all(|c| c.serving().count() == 2 && c.members.len() == 2);
        (whole && map.chains_of(BrickId(4)).next().is_none()).then_some(())
    })
    .await;
    until("each chain has gained and lost one replica", async || {
        (moved() == 2 * chain_count as u64).then_some(())
    })
    .await;
    // The leader probes the address, so the brick borrows that of a running one.
    let (brick, lives) = (registration(4, 2, cluster.serving[0].endpoint()), Vec::new());
    let back = cluster
        .request(ClusterRequest::Register { brick, incarnations: lives, seen: None, records: 0 })
        .await;
    assert!(matches!(back, Ok(ClusterReply::Map(_))));
    assert!(is_alive(&cluster.map().await, 4));
    cluster.stop().await;
}

/// A rebalance gives a new brick its share of the chains, and then switches itself off.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rebalance_gives_a_new_brick_its_share() {
    let mut cluster = Cluster::new(6, quick).await;
    let id = cluster.join().await;
    let before = cluster.map().await;
    assert_eq!(before.chains_of(id).count(), 2 * HEADS_PER_BRICK, "the chains for new files");
    cluster.request(ClusterRequest::Rebalance { on: true }).await.unwrap();
    until("the rebalance has finished", async || {
        cluster.finish_resyncs().await;
        let status = cluster.status().await;
        (!status.desired.rebalancing).then_some(())
    })
    .await;
    let map = cluster.map().await;
    assert_eq!(map.tables, before.tables);
    let loads: Vec<usize> = map.bricks.keys().map(|b| map.chains_of(*b).count()).collect();
    assert!(loads.iter().max().unwrap() - loads.iter().min().unwrap() <= 1, "{loads:?}");
    cluster.stop().await;
}

/// The map blocks every ended session and no live one, however the sessions ended. The list grows only with the
/// number of live sessions. Each end gets a new epoch, so later sessions see it.
#[test]
fn list_of_blocked_sessions_stays_short() {
    let mut world = World::new();
    let live = world.session;
    let mut ended = Vec::new();
    for round in 0..3000u32 {
        let session = world.open_session(7);
        let clean = round % 3 == 0;
        let before = world.machine.map().epoch;
        world.op(Op::EndSession { session, clean }).unwrap();
        let map = world.machine.map();
        assert!(map.epoch > before);
        assert_eq!(map.blocked.since(session), Some(map.epoch), "the session is blocked from the new epoch");
        ended.push(session);
    }
    world.reopen();
    let map = world.machine.map();
    assert!(ended.iter().all(|session| map.blocked.contains_key(session)));
    assert!(!map.blocked.contains_key(&live));
    assert!(map.blocked.ranges() <= 2, "{}", map.blocked.ranges());
    let next = world.open_session(8);
    assert!(!world.machine.map().blocked.contains_key(&next));
    world.assert_consistent();
}
