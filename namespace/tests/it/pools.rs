//! Pools and storage classes: in the state machine, and in a service with fake bricks.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use namespace::command::bricks::PoolOp;
use namespace::command::{Op, Outcome};
use namespace::gates::{POOLS, SMALL_FILE_RULE};
use namespace::machine::Machine;
use wire::id::{BootId, BrickId, Ino, PoolId, StoreId};
use wire::map::{Code, Redundancy};
use wire::meta::*;
use wire::net::{Endpoint, Role};
use wire::status::{FsError, Status};
use wire::version::Added;

use crate::cluster::{Cluster, call, until};
use crate::harness::{CLUSTER, ROOT, World, name, new, registration};
use crate::service_helpers::mkdir;

pub fn coded(data: u8, parity: u8, per_host: u8) -> Redundancy {
    Redundancy::Coded { code: Code { data, parity }, per_host }
}

pub fn create(name: &str, redundancy: Redundancy) -> PoolChange {
    PoolChange::CreatePool { name: name.into(), disks: None, redundancy }
}

fn set_copies(name: &str, copies: u8) -> PoolChange {
    PoolChange::SetPool { name: name.into(), copies: Some(copies), per_host: None, disks: None }
}

pub fn class(name: &str, pool: &str, cold: Option<&str>) -> PoolChange {
    let cold = cold.map(|pool| (pool.to_owned(), 60));
    PoolChange::PutClass { name: name.into(), pool: pool.into(), cold, exists: false, keep_below: 0.into() }
}

pub fn set_class(dir: Ino, class: Option<&str>) -> PoolChange {
    PoolChange::SetClass { dir, class: class.map(str::to_owned) }
}

/// Brick `id` of six on three hosts.
fn brick(id: u32) -> BrickRegistration {
    BrickRegistration { host: format!("host{}", id / 2), ..registration(id, 1, Endpoint::Memory(1)) }
}

fn six_bricks_at(version: u16) -> World {
    let mut world = World::at_version(version);
    world.op(Op::AddBricks((0..6).map(brick).collect())).unwrap();
    world
}

fn six_bricks() -> World {
    six_bricks_at(wire::version::PROTOCOL_VERSION)
}

fn apply(world: &mut World, op: PoolOp) -> Result<(), PoolRejection> {
    match world.op(Op::Pools(Added(op))) {
        Ok(Outcome::Done) => Ok(()),
        Ok(Outcome::Rejected(BrickRejection::Pool(why))) => Err(why.0),
        other => panic!("{other:?}"),
    }
}

fn change(world: &mut World, change: PoolChange) -> Result<(), PoolRejection> {
    apply(world, PoolOp::Change(change))
}

/// A cluster with the directory `/scratch`, whose class and pool have one copy.
fn with_scratch() -> (World, PoolId, Ino) {
    let mut world = six_bricks();
    let dir = world.mkdir(ROOT, "scratch");
    for step in
        [create("one", Redundancy::Copies(1)), class("scratch", "one", None), set_class(dir, Some("scratch"))]
    {
        change(&mut world, step).unwrap();
    }
    (world, PoolId(1), dir)
}

fn pool_of_new_file(world: &mut World, dir: Ino, text: &str) -> PoolId {
    let ino = world.file(dir, text);
    world.attr(ino).layout.pool()
}

fn kill(world: &mut World, bricks: &[u32]) {
    world.op(Op::BricksDead(bricks.iter().map(|id| (BrickId(*id), BootId(1))).collect())).unwrap();
}

fn register_new_disk(world: &mut World, id: u32) -> Result<Outcome, Status> {
    let brick = BrickRegistration { store: StoreId([100 + id as u8; 16]), ..brick(id) };
    world.op(Op::RegisterBrick { brick, survivors: BTreeSet::new() })
}

#[test]
fn existing_cluster_becomes_the_pool_default_and_keeps_its_chains() {
    let mut world = six_bricks_at(POOLS - 1);
    let file = world.written_file(ROOT, "old", 1 << 30);
    let (before, layout) = (world.machine.map(), world.attr(file).layout);
    assert_eq!(change(&mut world, create("one", Redundancy::Copies(1))), Err(PoolRejection::NotFinalized));
    world.op(Op::RaiseVersion(Added(POOLS))).unwrap();
    change(&mut world, create("archive", coded(4, 2, 2))).unwrap();
    world.reopen();
    let after = world.machine.map();
    assert!(after.chains_in(PoolId::DEFAULT).eq(before.chains.values()));
    assert_eq!((after.default_pool(), world.attr(file).layout), (before.default_pool(), layout));
    assert_eq!(after.groups_in(PoolId(1)).count(), 8);
    let new = world.file(ROOT, "new");
    assert_eq!(world.attr(new).layout, wire::layout::FileLayout { seed: new.0 as u32, ..layout });
}

#[test]
fn rule_for_small_files_waits_for_its_version() {
    let mut world = six_bricks_at(SMALL_FILE_RULE - 1);
    let put = PoolChange::PutClass {
        name: "data".into(),
        pool: "default".into(),
        cold: None,
        exists: false,
        keep_below: 1.into(),
    };
    assert_eq!(change(&mut world, put.clone()), Err(PoolRejection::NotFinalized));
    world.op(Op::RaiseVersion(Added(SMALL_FILE_RULE))).unwrap();
    assert_eq!(change(&mut world, put), Ok(()));
}

#[test]
fn new_files_take_the_pool_of_their_class() {
    let (mut world, scratch, dir) = with_scratch();
    let deep = world.mkdir(dir, "deep");
    let kept = world.mkdir(deep, "kept");
    change(&mut world, set_class(kept, Some("default"))).unwrap();
    world.reopen();
    let pools = [ROOT, dir, deep, kept].map(|dir| pool_of_new_file(&mut world, dir, "f"));
    assert_eq!(pools, [PoolId::DEFAULT, scratch, scratch, PoolId::DEFAULT]);
    let (map, layout) = (world.machine.map(), world.lookup(deep, "f").unwrap().layout);
    let heads: BTreeSet<_> =
        layout.chains_of(&map, 0..1 << 40).map(|chain| map.chains[&chain].head()).collect();
    assert_eq!((layout.stripe, heads.len()), (4, 4), "a file with one copy is on four bricks");
    change(&mut world, set_class(kept, None)).unwrap();
    assert_eq!(pool_of_new_file(&mut world, kept, "g"), scratch);
    world.rename((dir, "deep"), (ROOT, "deep"), RenameMode::Replace).unwrap();
    assert_eq!(pool_of_new_file(&mut world, kept, "h"), PoolId::DEFAULT);
    world.assert_consistent();
}

#[test]
fn delegated_create_takes_the_pool_of_its_class() {
    let (mut world, scratch, dir) = with_scratch();
    let Ok(FsReply::Delegation { reserved, .. }) =
        world.fs(FsRequest::TakeDelegation { dir, uid: 10, reserve: 4 })
    else {
        panic!("no delegation")
    };
    let (sub, ino) = (reserved.first, Ino(reserved.first.0 + 1));
    let (at, session) = (world.at(), world.session);
    let ops = [
        DelegatedOp::Mkdir { parent: dir, name: name("d"), ino: sub, new: new(0o755) },
        DelegatedOp::Create { parent: sub, name: name("f"), ino, new: new(0o644), is_open: true },
    ];
    let steps = ops.map(|op| DelegatedStep { at, session, op }).to_vec();
    match world.fs(FsRequest::FlushDelegated { incarnation: BootId(7), first: 1, steps, reserve: 0 }) {
        Ok(FsReply::Flushed { layouts, .. }) => {
            assert_eq!((layouts[0].0, layouts[0].1.pool()), (ino, scratch))
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn file_does_not_take_the_layout_of_another_pool() {
    let (mut world, _, dir) = with_scratch();
    let (source, same, other) = (world.file(dir, "from"), world.file(dir, "to"), world.file(ROOT, "to"));
    let storage = Some(Storage::Layout(world.attr(source).layout));
    let results = [same, other].map(|ino| {
        world.acquire(ino);
        world.try_flush(ino, |empty| Flush { storage: storage.clone(), ..empty }).map(drop)
    });
    assert_eq!(results, [Ok(()), Err(FsError::Invalid.into())]);
}

#[test]
fn rejected_change_changes_nothing() {
    use PoolRejection as R;
    let (mut world, ..) = with_scratch();
    change(&mut world, create("archive", coded(4, 2, 2))).unwrap();
    let (before, text) = (world.machine.map(), str::to_owned);
    let on_ssd = |name: &str| PoolChange::SetPool {
        name: name.into(),
        copies: None,
        per_host: None,
        disks: Some(Some("ssd".into())),
    };
    let few = |pool, disks: Option<&str>, needed, found| R::TooFewBricks {
        pool: text(pool),
        disks: disks.map(text),
        needed,
        found,
    };
    let wide = Code { data: 17, parity: 2 };
    for (refused, why) in [
        (create("a b", Redundancy::Copies(1)), R::BadName(text("a b"))),
        (create("", Redundancy::Copies(1)), R::BadName(String::new())),
        (create("default", Redundancy::Copies(1)), R::PoolExists(text("default"))),
        (create("x", Redundancy::Copies(4)), R::BadCopies(4)),
        (create("x", coded(17, 2, 1)), R::BadCode(wide)),
        (create("x", coded(4, 2, 3)), R::BadPerHost { code: Code { data: 4, parity: 2 } }),
        (create("x", coded(8, 3, 3)), few("x", None, 11, 6)),
        (
            create("x", coded(4, 2, 1)),
            R::TooFewHosts { pool: text("x"), needed: 6, per_host: 1, hosts: 3, found: 3 },
        ),
        (on_ssd("default"), few("default", Some("ssd"), 2, 0)),
        (on_ssd("x"), R::UnknownPool(text("x"))),
        (set_copies("one", 0), R::BadCopies(0)),
        (set_copies("archive", 2), R::Coded(text("archive"))),
        (class("c", "archive", None), R::Coded(text("archive"))),
        (class("c", "one", Some("one")), R::SamePool),
        (class("scratch", "one", None), R::ClassExists(text("scratch"))),
        (class("default", "one", None), R::BuiltIn),
        (set_class(ROOT, Some("c")), R::UnknownClass(text("c"))),
        (PoolChange::LoseData(BrickId(0)), R::Alive(BrickId(0))),
        (
            PoolChange::SetDiskClass { bricks: vec![BrickId(0), BrickId(9)], class: Some(text("ssd")) },
            R::UnknownBrick(BrickId(9)),
        ),
    ] {
        assert_eq!(change(&mut world, refused), Err(why));
        assert_eq!(world.machine.map(), before);
    }
    let drain = world.op(Op::DrainBrick { brick: BrickId(0), drain: true, force: false.into() });
    assert_eq!(drain, Ok(Outcome::Rejected(BrickRejection::Pool(Added(few("archive", None, 6, 5))))));
    let made = (0..6).map(|n| change(&mut world, create(&format!("p{n}"), Redundancy::Copies(1))));
    assert_eq!(made.last(), Some(Err(R::TooManyPools)));
}

/// Each host has two bricks, and the pool `three` needs all three hosts.
#[test]
fn change_that_costs_a_machine_is_rejected() {
    let mut world = six_bricks();
    let ssd = |bricks: std::ops::Range<u32>, class: Option<&str>| PoolChange::SetDiskClass {
        bricks: bricks.map(BrickId).collect(),
        class: class.map(str::to_owned),
    };
    change(&mut world, ssd(0..6, Some("ssd"))).unwrap();
    let three = PoolChange::CreatePool {
        name: "three".into(),
        disks: Some("ssd".into()),
        redundancy: Redundancy::Copies(3),
    };
    change(&mut world, three).unwrap();
    let fewer = PoolRejection::FewerHosts(Added("three".into()));
    assert_eq!(change(&mut world, ssd(4..6, None)), Err(fewer.clone()));

    let mut drain = |brick, drain, force: bool| {
        world.op(Op::DrainBrick { brick: BrickId(brick), drain, force: force.into() }).unwrap()
    };
    let rejected = Outcome::Rejected(BrickRejection::Pool(Added(fewer)));
    assert_eq!(drain(4, true, false), Outcome::Done);
    assert_eq!(drain(5, true, false), rejected);
    assert_eq!(drain(5, true, true), Outcome::Done);
    assert_eq!(drain(5, true, false), Outcome::Done, "a repeated command keeps the drain forced");
    assert_eq!(drain(5, false, false), Outcome::Done);
    assert_eq!(drain(5, true, false), rejected);
}

#[test]
fn pool_or_class_in_use_stays() {
    let (mut world, pool, _) = with_scratch();
    let remove_class = || PoolChange::RemoveClass("scratch".into());
    let used = PoolRejection::UsedByClass { pool: "one".into(), class: "scratch".into() };
    assert_eq!(apply(&mut world, PoolOp::Remove { pool, generation: 1 }), Err(used));
    let set = PoolRejection::ClassInUse { class: "scratch".into(), directories: 1 };
    assert_eq!(change(&mut world, remove_class()), Err(set));
    world.fs(FsRequest::Rmdir { parent: ROOT, name: name("scratch"), checked: Default::default() }).unwrap();
    change(&mut world, remove_class()).unwrap();
    assert_eq!(world.op(Op::Pools(Added(PoolOp::Remove { pool, generation: 0 }))), Err(Status::Busy));
    apply(&mut world, PoolOp::Remove { pool, generation: 1 }).unwrap();
    change(&mut world, create("one", Redundancy::Copies(1))).unwrap();
    let map = world.machine.map();
    map.verify().unwrap();
    assert_eq!((map.pool_named("one").unwrap().id, map.chains_in(pool).count()), (PoolId(2), 0));
}

#[test]
fn lost_scratch_chain_never_serves_again() {
    let (mut world, pool, _) = with_scratch();
    let on = |world: &World, brick| -> Vec<_> {
        world
            .machine
            .map()
            .chains_of(BrickId(brick))
            .map(|chain| chain.id)
            .filter(|id| id.pool() == pool)
            .collect()
    };
    let lost = [on(&world, 0), on(&world, 1)].concat();
    kill(&mut world, &[0, 1]);
    assert_eq!(register_new_disk(&mut world, 0), Err(Status::OnlyDisk));
    world
        .op(Op::ReplaceBrick {
            brick: BrickId(0),
            store: StoreId([100; 16]),
            lose_data: true,
            pools: Default::default(),
        })
        .unwrap();
    register_new_disk(&mut world, 0).unwrap();
    let remove = Op::RemoveBrick { brick: BrickId(1), force: true };
    assert_eq!(world.op(remove.clone()), Ok(Outcome::Rejected(BrickRejection::OnlyCopy(on(&world, 1)))));
    change(&mut world, PoolChange::LoseData(BrickId(1))).unwrap();
    assert_eq!(world.op(remove), Ok(Outcome::Done));
    let map = world.machine.map();
    map.verify().unwrap();
    assert!(lost.len() == 8 && lost.iter().all(|chain| map.is_lost(*chain)));
    let table = map.pool(pool).unwrap().current_table().unwrap();
    assert!(table.iter().all(|chain| map.is_served(*chain)));
    assert_eq!((table.len(), on(&world, 0).len()), (20, 4), "the new disk has new chains");
}

/// Release 0.2.0 continues such a chain from the empty disk, and so does a cluster until its upgrade is finalized.
#[test]
fn lone_pool_loses_its_chains_too() {
    for (bricks, is_finalized) in [(1, false), (1, true), (3, true)] {
        let at = Timestamp { secs: 1000, nanos: 0 };
        let mut world =
            World { machine: Machine::open(Default::default(), CLUSTER, 1, at).unwrap(), ..World::new() };
        world.op(Op::AddBricks((0..bricks).map(brick).collect())).unwrap();
        if is_finalized {
            world.op(Op::RaiseVersion(Added(POOLS))).unwrap();
        }
        let held: Vec<_> = world.machine.map().chains_of(BrickId(0)).map(|chain| chain.id).collect();
        kill(&mut world, &[0]);
        world
            .op(Op::ReplaceBrick {
                brick: BrickId(0),
                store: StoreId([100; 16]),
                lose_data: true,
                pools: Default::default(),
            })
            .unwrap();
        register_new_disk(&mut world, 0).unwrap();
        let map = world.machine.map();
        map.verify().unwrap();
        assert!(!held.is_empty() && held.iter().all(|chain| map.is_lost(*chain) == is_finalized));
        let table = map.default_pool().current_table().unwrap();
        assert!(table.iter().all(|chain| map.is_served(*chain)), "new files avoid the lost chains");
        assert!(map.chains_of(BrickId(0)).any(|chain| table.contains(&chain.id)));
    }
}

#[test]
fn disk_with_fragments_is_replaced_while_its_groups_can_be_decoded() {
    let mut world = six_bricks();
    change(&mut world, create("archive", coded(4, 2, 2))).unwrap();
    kill(&mut world, &[0, 1]);
    assert_eq!([0, 1].map(|id| register_new_disk(&mut world, id)), [Ok(Outcome::Done), Ok(Outcome::Done)]);
    let map = world.machine.map();
    assert!(map.groups_in(PoolId(1)).all(|group| group.serving(&map) == 4));
    kill(&mut world, &[2]);
    match world.op(Op::ReplaceBrick {
        brick: BrickId(2),
        store: StoreId([102; 16]),
        lose_data: false,
        pools: Default::default(),
    }) {
        Ok(Outcome::Rejected(BrickRejection::OnlyCopy(chains))) => {
            assert_eq!(chains.iter().filter(|chain| chain.pool() == PoolId(1)).count(), 8);
        }
        other => panic!("{other:?}"),
    }
}

pub async fn ask(cluster: &Cluster, change: PoolChange) -> PoolReply {
    match cluster.request(ClusterRequest::Pools(Added(PoolRequest::Change(change)))).await {
        Ok(ClusterReply::Pools(reply)) => reply.0,
        other => panic!("{other:?}"),
    }
}

async fn service(bricks: u32) -> Cluster {
    Cluster::new(bricks, |config| {
        config.plan_every = std::time::Duration::from_millis(20);
        config.brick_grace = std::time::Duration::from_secs(1);
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_change_online() {
    let cluster = service(3).await;
    for copies in [3, 1] {
        assert_eq!(ask(&cluster, set_copies("default", copies)).await, PoolReply::Done);
        until("every chain has its copies", async || {
            cluster.finish_resyncs().await;
            let map = cluster.map().await;
            let has_them = |chain: &wire::map::Chain| {
                [chain.members.len(), chain.serving().count()] == [usize::from(copies); 2]
            };
            map.chains.values().all(has_them).then_some(())
        })
        .await;
        assert_eq!(cluster.status().await.pools[0].tolerance.unwrap().disks, copies - 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pool_with_files_is_not_removed() {
    let cluster = service(3).await;
    let client = cluster.client(1).await;
    let dir = client.fs(mkdir("d")).await.unwrap().attr().unwrap().ino;
    for step in [create("one", Redundancy::Copies(1)), class("c", "one", None), set_class(dir, Some("c"))] {
        assert_eq!(ask(&cluster, step).await, PoolReply::Done);
    }
    let space = async |request| match client.fs(request).await {
        Ok(FsReply::StatFs(space)) => (space.total_bytes >> 30, space.free_bytes >> 30),
        other => panic!("{other:?}"),
    };
    assert_eq!(space(FsRequest::StatFsAt { ino: ROOT }).await, (1500, 750));
    assert_eq!(space(FsRequest::StatFsAt { ino: dir }).await, (3000, 1500));
    assert_eq!(space(FsRequest::PoolSpace(Added(PoolId(1)))).await, (3000, 1500));
    // Nothing converts a file whose write lease is held.
    let (exclusive, access) = (true, Access::Write);
    let created =
        client.fs(FsRequest::Create { parent: dir, name: name("f"), new: new(0o644), exclusive, access });
    let ino = created.await.unwrap().attr().unwrap().ino;
    for step in [set_class(dir, None), PoolChange::RemoveClass("c".into())] {
        assert_eq!(ask(&cluster, step).await, PoolReply::Done);
    }
    let in_use = PoolReply::Rejected(PoolRejection::HoldsData("one".into()));
    assert_eq!(ask(&cluster, PoolChange::RemovePool("one".into())).await, in_use);
    client.fs(FsRequest::Unlink { parent: dir, name: name("f"), checked: Default::default() }).await.unwrap();
    client.fs(crate::harness::release(ino, Default::default())).await.unwrap();
    until("the file is freed", async || match ask(&cluster, PoolChange::RemovePool("one".into())).await {
        PoolReply::Done => Some(()),
        PoolReply::Rejected(PoolRejection::HoldsData(_)) => None,
        other => panic!("{other:?}"),
    })
    .await;
    assert!(!cluster.map().await.has_pools());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_begins_the_rebuilds_of_a_lost_brick() {
    let cluster = service(4).await;
    assert_eq!(ask(&cluster, create("archive", coded(2, 1, 1))).await, PoolReply::Done);
    let settings = SettingsChange { repair_after_ms: Some(0), ..SettingsChange::default() };
    cluster.request(ClusterRequest::Configure(settings)).await.unwrap();
    cluster.bricks[0].sends_heartbeats.store(false, Ordering::SeqCst);
    cluster.request(ClusterRequest::BrickStopping { brick: BrickId(0), boot: BootId(1) }).await.unwrap();
    until("every damaged group has a rebuild", async || {
        let map = cluster.map().await;
        map.groups_in(PoolId(1)).all(|group| group.serving(&map) + group.rebuilds.len() == 3).then_some(())
    })
    .await;
    assert_eq!(cluster.status().await.pools[1].tolerance.map(|left| left.disks), Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_administrator_changes_pools_and_a_server_its_own_disks() {
    let cluster = service(3).await;
    let label = |brick| PoolChange::SetDiskClass { bricks: vec![BrickId(brick)], class: Some("ssd".into()) };
    for (role, change, is_allowed) in [
        (Role::Brick, label(1), true),
        (Role::Brick, label(2), false),
        (Role::Client, label(1), false),
        (Role::Brick, set_copies("default", 1), false),
        (Role::Client, set_class(ROOT, Some("default")), false),
    ] {
        let request = MetaRequest::Cluster(ClusterRequest::Pools(Added(PoolRequest::Change(change))));
        let answer = call(&cluster.net(role, 1), cluster.endpoint(), None, 0, request).await;
        assert_eq!(answer.err(), (!is_allowed).then_some(Status::Forbidden), "{role:?}");
    }
    assert_eq!(cluster.map().await.pools.disk_classes.len(), 1);
}
