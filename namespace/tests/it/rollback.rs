//! A state that was restored from a backup: how the state machine and the service detect the rollback, and what they
//! adopt.

use std::collections::BTreeSet;
use std::sync::Arc;

use namespace::bricks::replicated::map_history::{self, knows};
use namespace::command::{Op, Outcome};
use namespace::machine::adoption;
use namespace::reclaim::replicated::garbage::as_garbage;
use namespace::store::records::Counters;
use namespace::store::{Write, keys};
use namespace::tree::replicated::inode_numbers;
use wire::chunk::ChunkKey;
use wire::fingerprint::MapFingerprint;
use wire::id::{BootId, BrickId, Ino, MapEpoch, NodeId, SessionId, StoreId};
use wire::map::{ClusterMap, LOST_SESSIONS, ROLLBACK_EPOCH_GAP};
use wire::meta::*;
use wire::net::{Endpoint, Role};
use wire::status::Status;

use crate::cluster::Cluster;
use crate::delegations::create;
use crate::harness::{ROOT, World, registration};
use crate::store::MemStore;

fn with_bricks(count: u32) -> World {
    let mut world = World::new();
    let bricks = (0..count).map(|id| registration(id, 1, Endpoint::Memory(1))).collect();
    world.op(Op::AddBricks(bricks)).unwrap();
    world
}

/// Copies the state, as a backup and its restore would.
pub fn copy(world: &World) -> World {
    let store = MemStore::default();
    let all = world.machine.store().dump().into_iter().map(|(key, value)| (key, Some(value))).collect();
    store.write(&all).unwrap();
    let at = Timestamp { secs: world.now, nanos: 0 };
    let machine = namespace::machine::Machine::open(Arc::new(store), crate::harness::CLUSTER, 2, at).unwrap();
    World { machine, now: world.now, seq: world.seq, session: world.session }
}

fn seen_map(world: &World) -> SeenMap {
    let map = world.machine.map();
    SeenMap { epoch: map.epoch, fingerprint: MapFingerprint::of(&map) }
}

fn is_known(world: &World, seen: SeenMap) -> bool {
    knows(&**world.machine.store(), &world.machine.map(), seen).unwrap()
}

fn counters(world: &World) -> Counters {
    namespace::txn::load(&**world.machine.store(), keys::COUNTERS).unwrap().unwrap()
}

/// Whether the chunks of an inode count as garbage.
fn is_garbage(world: &World, ino: Ino) -> bool {
    let next = counters(world).next_ino;
    as_garbage(&**world.machine.store(), next, ChunkKey { ino, index: 0 }).unwrap().is_some()
}

fn dead(world: &mut World, id: u32) {
    world.op(Op::BrickDead { brick: BrickId(id), boot: BootId(1) }).unwrap();
}

fn add(world: &mut World, store: u8) -> BrickId {
    let new = NewBrick {
        store: StoreId([store; 16]),
        node: NodeId([store; 16]),
        host: format!("host{store}"),
        endpoint: Endpoint::Memory(u64::from(store)),
    };
    match world.op(Op::AddBrick(new)).unwrap() {
        Outcome::Added(brick) => brick,
        other => panic!("{other:?}"),
    }
}

#[test]
fn rolled_back_state_detects_maps_that_it_lost() {
    let mut world = with_bricks(3);
    let before = seen_map(&world);
    let mut restored = copy(&world);
    dead(&mut world, 0);
    let lost = seen_map(&world);
    assert!(is_known(&world, before) && is_known(&world, lost) && is_known(&restored, before));
    assert!(!is_known(&restored, lost), "the lost map is newer");
    // The restored state continues. It reuses the lost epochs for other maps, and then passes them.
    dead(&mut restored, 1);
    assert_eq!(seen_map(&restored).epoch, lost.epoch);
    assert!(!is_known(&restored, lost) && is_known(&restored, seen_map(&restored)));
    dead(&mut restored, 2);
    assert!(
        seen_map(&restored).epoch > lost.epoch && !is_known(&restored, lost) && is_known(&restored, before)
    );
    restored.reopen();
    assert!(!is_known(&restored, lost));
    let map = world.machine.map();
    assert_eq!(restored.op(Op::Adopt(Box::new(map.as_ref().clone()))), Ok(Outcome::Done));
    let now = restored.machine.map();
    assert!(is_known(&restored, lost) && is_known(&restored, seen_map(&restored)));
    assert!(!now.bricks[&BrickId(0)].alive && now.bricks[&BrickId(1)].alive && now.bricks[&BrickId(2)].alive);
    restored.op(Op::Adopt(Box::new(map.as_ref().clone()))).unwrap();
    assert_eq!(restored.machine.map(), now, "the map is already adopted");
    restored.assert_consistent();
}

#[test]
fn map_history_is_bounded() {
    let mut world = with_bricks(2);
    let first = seen_map(&world);
    for _ in 0..map_history::KEPT_FINGERPRINTS + 10 {
        let session = world.open_session(9);
        world.op(Op::EndSession { session, clean: true }).unwrap();
    }
    let fingerprints =
        world.machine.store().dump().into_keys().filter(|key| key.starts_with(keys::FINGERPRINTS)).count();
    assert_eq!(fingerprints as u64, map_history::KEPT_FINGERPRINTS);
    assert!(is_known(&world, first) && is_known(&world, seen_map(&world)));
}

#[test]
fn adoption_reuses_no_lost_number() {
    let mut world = with_bricks(3);
    let open = world.file(ROOT, "open");
    let ended = world.session;
    let surviving = world.open_session(2);
    let mut restored = copy(&world);
    // The rollback loses a file, a session, a new brick, the replacement of a disk and the end of a session.
    let lost_file = world.file(ROOT, "lost");
    let lost_session = world.open_session(7);
    let joined = add(&mut world, 50);
    let mut other = registration(0, 2, Endpoint::Memory(1));
    other.store = StoreId([99; 16]);
    world.op(Op::RegisterBrick { brick: other, survivors: BTreeSet::new() }).unwrap();
    world.op(Op::EndSession { session: ended, clean: true }).unwrap();
    let newest = world.machine.map();
    let (before, map_before) = (counters(&restored), restored.machine.map());

    restored.op(Op::DrainBrick { brick: BrickId(0), drain: true, force: false.into() }).unwrap();
    restored.op(Op::Adopt(Box::new(newest.as_ref().clone()))).unwrap();
    restored.assert_consistent();
    let (after, map) = (counters(&restored), restored.machine.map());
    map.verify().unwrap();
    assert!(map.epoch.0 >= newest.epoch.0 + ROLLBACK_EPOCH_GAP);
    assert_eq!((&map.bricks, &map.tables, map.current), (&newest.bricks, &newest.tables, newest.current));
    for (id, chain) in &newest.chains {
        assert_eq!(map.chains[id].members, chain.members);
        let known = map_before.chains[id].epoch.max(chain.epoch);
        assert!(map.chains[id].epoch.0 >= known.0 + ROLLBACK_EPOCH_GAP);
    }
    assert_eq!(after.next_ino, newest.inodes_below + inode_numbers::LOST_INODES);
    assert!(map.inodes_below > after.next_ino);
    assert!(lost_file.0 >= before.next_ino && lost_file.0 < after.next_ino);
    let new_session = restored.open_session(8);
    assert!(new_session.0 >= before.next_session + LOST_SESSIONS && new_session > lost_session);
    for session in [ended, lost_session, SessionId(new_session.0 - 1)] {
        assert!(map.blocked.contains_key(&session), "session {session} is not blocked");
    }
    for live in [surviving, new_session] {
        assert!(!map.blocked.contains_key(&live), "session {live} is blocked");
    }
    restored.session = surviving;
    assert!(restored.file(ROOT, "new").0 >= after.next_ino && open.0 < before.next_ino);
    assert_eq!(add(&mut restored, 60), BrickId(joined.0 + 1));
    let former = registration(0, 3, Endpoint::Memory(1));
    let rejected = restored.op(Op::RegisterBrick { brick: former, survivors: BTreeSet::new() });
    assert_eq!(rejected, Err(Status::OtherDisk), "the adopted map names the new disk");
    restored.reopen();
    restored.assert_consistent();
}

#[test]
fn every_rollback_raises_the_count() {
    let count = |world: &World| {
        let map = world.machine.map();
        let highest = map.blocked.each().last().map_or(0, |(_, last, _)| last.0);
        let locks: Option<wire::id::LockGeneration> =
            namespace::txn::load(&**world.machine.store(), keys::LOCK_GENERATION).unwrap();
        assert_eq!(locks.unwrap_or_default().0 / adoption::LOST_LOCKS, highest / LOST_SESSIONS);
        highest / LOST_SESSIONS
    };
    let backup = with_bricks(2);
    let restore = || {
        let mut restored = copy(&backup);
        adoption::skip_lost_numbers(&**restored.machine.store()).unwrap();
        restored.reopen();
        restored.assert_consistent();
        restored
    };
    let mut lost = restore();
    assert_eq!((count(&backup), count(&lost)), (0, 1));
    assert!(is_known(&lost, seen_map(&backup)), "an unchanged map needs no adoption");
    for expected in 2..5 {
        let session = lost.open_session(7);
        lost.op(Op::EndSession { session, clean: true }).unwrap();
        let mut restored = restore();
        restored.op(Op::Adopt(Box::new(lost.machine.map().as_ref().clone()))).unwrap();
        assert_eq!(count(&restored), expected);
        assert!(counters(&restored).next_session > session.0);
        lost = restored;
    }
}

#[test]
fn chunks_of_lost_inodes_are_kept() {
    let mut world = with_bricks(2);
    let deleted = world.written_file(ROOT, "gone", 100);
    let mut restored = copy(&world);
    let lost = world.written_file(ROOT, "lost", 100);
    dead(&mut world, 0);
    restored.unlink(ROOT, "gone").unwrap();
    restored.op(Op::Reclaim(vec![deleted])).unwrap();
    restored.op(Op::Adopt(Box::new(world.machine.map().as_ref().clone()))).unwrap();
    assert!(!is_garbage(&restored, lost), "the chunks may still be needed");
    let pending = namespace::txn::load::<namespace::store::records::PendingTruncation>(
        &**restored.machine.store(),
        &keys::pending_truncation(deleted),
    );
    assert_eq!(pending.unwrap().unwrap().pending.len(), 2, "the deletion is pending on all bricks");
    assert_eq!(restored.op(Op::Collect(vec![ChunkKey { ino: lost, index: 0 }])), Ok(Outcome::Collected(0)));
    restored.op(Op::FreeLost).unwrap();
    assert!(is_garbage(&restored, lost));
    restored.assert_consistent();
}

#[test]
fn foreign_or_invalid_map_is_not_adopted() {
    let mut world = with_bricks(2);
    let map = world.machine.map();
    let mut foreign = ClusterMap { epoch: MapEpoch(map.epoch.0 + 1), ..map.as_ref().clone() };
    foreign.cluster = wire::id::ClusterId([0; 16]);
    assert_eq!(world.op(Op::Adopt(Box::new(foreign))), Err(Status::Malformed));
    let mut broken = ClusterMap { epoch: MapEpoch(map.epoch.0 + 1), ..map.as_ref().clone() };
    broken.bricks.clear();
    assert_eq!(world.op(Op::Adopt(Box::new(broken))), Err(Status::Malformed));
    assert_eq!(world.machine.map(), map);
    world.assert_consistent();
}

/// The service stops serving when a brick reports a newer map. It adopts that map once all live bricks have reported.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolled_back_service_adopts_the_newest_map() {
    let mut cluster = Cluster::new(2, |_| {}).await;
    let client = cluster.client(1).await;
    let before = cluster.map().await;
    let mut newest = ClusterMap { epoch: MapEpoch(before.epoch.0 + 7), ..before.clone() };
    for (id, alive) in [(7, true), (8, false)] {
        let brick = wire::map::BrickInfo {
            id: BrickId(id),
            store: StoreId([id as u8 + 1; 16]),
            alive,
            ..before.bricks[&BrickId(0)].clone()
        };
        newest.bricks.insert(BrickId(id), brick);
    }
    let register = |map: &ClusterMap| ClusterRequest::Register {
        brick: registration(7, 1, Endpoint::Memory(77)),
        incarnations: vec![BootId(1)],
        seen: Some(SeenMap { epoch: map.epoch, fingerprint: MapFingerprint::of(map) }),
        records: 0,
    };
    assert_eq!(cluster.request(register(&before)).await, Err(Status::Busy), "the brick is unknown");
    assert_eq!(cluster.request(register(&newest)).await, Ok(ClusterReply::RolledBack { send_map: true }));
    let rollback = cluster.status().await.rollback.unwrap();
    assert_eq!((rollback.newest, rollback.by), (newest.epoch, BrickId(7)));
    let none = client.cluster(ClusterRequest::GetMap { after: MapEpoch(0), wait_ms: 0 }).await;
    assert_eq!(none, Err(Status::NamespaceBehind));
    assert_eq!(client.attr(FsRequest::GetAttr { ino: ROOT }).await, Err(Status::NamespaceBehind));
    assert!(client.renew(None).await.is_err());
    let stopping = ClusterRequest::BrickStopping { brick: BrickId(0), boot: BootId(1) };
    assert_eq!(cluster.request(stopping).await, Err(Status::NamespaceBehind));
    let adopt = |without: &[u32]| ClusterRequest::Adopt {
        without: without.iter().copied().map(BrickId).collect(),
        lose_data: false.into(),
    };
    let rejected = cluster.request(adopt(&[])).await.unwrap();
    assert!(matches!(rejected, ClusterReply::AdoptRejected(AdoptRejection::WaitsFor(_))), "{rejected:?}");
    for id in 0..2 {
        let registration_request = ClusterRequest::Register {
            brick: registration(id, 1, Endpoint::Memory(u64::from(id))),
            incarnations: Vec::new(),
            seen: Some(SeenMap { epoch: before.epoch, fingerprint: MapFingerprint::of(&before) }),
            records: 0,
        };
        assert_eq!(
            cluster.request(registration_request).await,
            Ok(ClusterReply::RolledBack { send_map: false })
        );
    }
    let report = ClusterRequest::ReportMap { brick: BrickId(7), map: Box::new(newest.clone()) };
    cluster.request(report).await.unwrap();
    crate::cluster::until("the service resumes", async || {
        client.attr(FsRequest::GetAttr { ino: ROOT }).await.ok()
    })
    .await;
    let now = cluster.map().await;
    assert!(
        now.epoch > newest.epoch
            && now.bricks.contains_key(&BrickId(7))
            && now.bricks.contains_key(&BrickId(8))
    );
    assert!(client.renew(None).await.is_ok(), "the session survives");
    assert_eq!(
        cluster.request(adopt(&[])).await,
        Ok(ClusterReply::AdoptRejected(AdoptRejection::NotRolledBack))
    );
    let as_client = cluster.net(Role::Client, 3);
    let denied =
        crate::cluster::call(&as_client, cluster.endpoint(), None, 0, MetaRequest::Cluster(adopt(&[])));
    assert_eq!(denied.await.unwrap_err(), Status::Forbidden);
    cluster.stop().await;
}

/// A running brick's next heartbeat shows that the namespace has a different map for the same epoch.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heartbeat_fingerprint_reveals_a_rollback() {
    let mut cluster = Cluster::new(2, |_| {}).await;
    let map = cluster.map().await;
    let heartbeat = |mark| ClusterRequest::Heartbeat {
        brick: BrickId(0),
        boot: BootId(1),
        map: map.epoch,
        fingerprint: Some(mark),
        report: BrickReport::default(),
    };
    assert!(cluster.request(heartbeat(MapFingerprint::of(&map))).await.is_ok());
    assert_eq!(cluster.status().await.rollback, None);
    assert_eq!(cluster.request(heartbeat(MapFingerprint(1))).await, Err(Status::NamespaceBehind));
    let rollback = cluster.status().await.rollback.unwrap();
    assert_eq!((rollback.newest, rollback.by), (map.epoch, BrickId(0)));
    cluster.stop().await;
}

fn begin_term(world: &mut World) {
    assert_eq!(world.op(Op::BeginTerm(7)), Ok(Outcome::Done));
}

/// No brick and no session changed between the backup and the loss, so the map does not reveal the rollback.
#[test]
fn undetected_rollback_reuses_no_inode_number() {
    let mut world = with_bricks(2);
    begin_term(&mut world);
    let kept = world.written_file(ROOT, "kept", 100);
    let mut restored = copy(&world);
    let before = seen_map(&world);
    let lost: Vec<Ino> =
        (0..20).map(|number| world.written_file(ROOT, &format!("lost{number}"), 100)).collect();
    assert_eq!(seen_map(&world), before);
    assert!(is_known(&restored, before));
    begin_term(&mut restored);
    let new: Vec<Ino> = (0..20).map(|number| restored.file(ROOT, &format!("new{number}"))).collect();
    assert!(new.iter().all(|new| !lost.contains(new) && *new > kept), "{new:?} {lost:?}");
    assert!(lost.iter().all(|ino| !is_garbage(&restored, *ino)), "the chunks may still be needed");
    restored.op(Op::FreeLost).unwrap();
    assert!(lost.iter().all(|ino| is_garbage(&restored, *ino)));
    restored.reopen();
    restored.assert_consistent();
}

/// Since the backup, a client has used inode numbers that it reserved before. It continues with the rest of them.
#[test]
fn chunks_of_reserved_inodes_survive_a_rollback() {
    let mut world = with_bricks(2);
    begin_term(&mut world);
    let dir = world.mkdir(ROOT, "dir");
    let first = world.delegate(dir, 10);
    let ino = |number: u64| Ino(first.0 + number);
    world.flush_legacy(&[create(dir, "gone", ino(0), false), create(dir, "kept", ino(1), false)]);
    world.unlink(dir, "gone").unwrap();
    world.op(Op::Reclaim(vec![ino(0)])).unwrap();
    let mut restored = copy(&world);
    world.flush_legacy(&[create(dir, "lost", ino(2), false), create(dir, "lost too", ino(3), false)]);
    let later = world.delegate(dir, 10);
    world.flush_legacy(&[create(dir, "later", later, false)]);
    assert!(!is_garbage(&world, ino(4)), "the client may be about to flush the create");
    assert!(!is_garbage(&restored, ino(2)));

    begin_term(&mut restored);
    let lost = [ino(2), ino(3), later];
    let ranges = inode_numbers::lost(&**restored.machine.store()).unwrap();
    let is_listed = |ino: Ino| ranges.iter().any(|(first, last)| (*first..=*last).contains(&ino));
    assert!(lost.iter().all(|ino| is_listed(*ino) && !is_garbage(&restored, *ino)), "{ranges:?}");
    assert!(is_garbage(&restored, ino(0)) && !is_listed(ino(0)), "the file was removed before the backup");
    // The client does not know of the rollback yet.
    let next = Ino(later.0 + 1);
    let (failures, _) =
        restored.flush_legacy(&[create(dir, "new", ino(4), false), create(dir, "newer", next, false)]);
    assert!(failures.is_empty(), "{failures:?}");
    let made = ["new", "newer"].map(|text| restored.lookup(dir, text).unwrap().ino);
    assert_eq!(made, [ino(4), next]);
    let given = restored.delegate(dir, 10);
    assert!(given.0 > later.0 + 10);
    assert!(
        lost.iter().all(|ino| !is_garbage(&restored, *ino)),
        "a later flush does not make the lost inodes garbage"
    );
    restored.op(Op::FreeLost).unwrap();
    assert!(lost.iter().all(|ino| is_garbage(&restored, *ino)) && !is_garbage(&restored, given));
    restored.reopen();
    restored.assert_consistent();
}

#[test]
fn list_of_unused_reservations_is_bounded() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    let given: Vec<Ino> = (0..inode_numbers::MAX_UNUSED + 2).map(|_| world.delegate(dir, 1)).collect();
    begin_term(&mut world);
    let lost = inode_numbers::lost(&**world.machine.store()).unwrap();
    assert_eq!(lost.len(), inode_numbers::MAX_UNUSED + 1, "one more range for the skipped numbers");
    assert_eq!(lost[0], (given[2], given[2]));
    world.assert_consistent();
}

/// The backup is made while no server leads. The next leader of the restored state reaches the same epoch as the lost
/// leader did, but its nonce reveals the rollback.
#[test]
fn rollback_to_before_a_leader_term_is_detected() {
    let mut world = with_bricks(2);
    let mut restored = copy(&world);
    world.op(Op::BeginTerm(8)).unwrap();
    let lost = world.file(ROOT, "lost");
    assert!(!is_known(&restored, seen_map(&world)));
    restored.op(Op::BeginTerm(9)).unwrap();
    assert_eq!(seen_map(&restored).epoch, seen_map(&world).epoch);
    assert!(!is_known(&restored, seen_map(&world)));
    let early = restored.file(ROOT, "early");
    assert_ne!(early, lost, "the numbers differ even before a brick reports");
    restored.op(Op::Adopt(Box::new(world.machine.map().as_ref().clone()))).unwrap();
    assert!(restored.file(ROOT, "new") > lost.max(early));
    restored.assert_consistent();
}

/// The lost state allocated so many inodes that it raised the limit in its map, so the bricks can report the
/// rollback.
#[test]
fn raised_inode_limit_reveals_a_rollback() {
    let mut world = with_bricks(2);
    let mut restored = copy(&world);
    let allowed = world.machine.map().inodes_below;
    // Nearly half of the allowed inode numbers are used.
    let given = Counters { next_ino: allowed - inode_numbers::BLOCK / 2 - 5, ..counters(&world) };
    let given = namespace::store::records::encode(&given).unwrap();
    world.machine.store().write(&[(keys::COUNTERS.to_vec(), Some(given))].into()).unwrap();
    world.reopen();
    let before = seen_map(&world);
    let files: Vec<Ino> = (0..10).map(|number| world.file(ROOT, &format!("file{number}"))).collect();
    assert_eq!(
        seen_map(&world).epoch.0,
        before.epoch.0 + 1,
        "the map changes long before the limit is reached"
    );
    assert!(files[9].0 + inode_numbers::BLOCK / 4 < allowed && !is_known(&restored, seen_map(&world)));
    begin_term(&mut restored);
    assert!(!is_known(&restored, seen_map(&world)), "the restored state has another map for that epoch");
    restored.op(Op::Adopt(Box::new(world.machine.map().as_ref().clone()))).unwrap();
    let new = restored.file(ROOT, "new");
    assert!(new.0 > world.machine.map().inodes_below + inode_numbers::LOST_INODES - 1);
    restored.assert_consistent();
}

#[test]
fn list_of_skipped_ranges_is_bounded() {
    let mut world = with_bricks(2);
    let first = counters(&world).next_ino;
    let file = |world: &mut World| {
        world.file(ROOT, "file");
        world.unlink(ROOT, "file").unwrap();
    };
    for _ in 0..inode_numbers::MAX_SKIPS {
        file(&mut world);
        begin_term(&mut world);
        begin_term(&mut world);
    }
    let lost = |world: &World| inode_numbers::lost(&**world.machine.store()).unwrap();
    assert_eq!(lost(&world).len(), inode_numbers::MAX_SKIPS, "two consecutive skips form one range");
    assert_eq!(lost(&world)[0].0, Ino(first + 1));
    let seen = ClusterMap { epoch: MapEpoch(1 << 40), ..world.machine.map().as_ref().clone() };
    world.op(Op::Adopt(Box::new(seen))).unwrap();
    let kept = lost(&world);
    for _ in 0..inode_numbers::MAX_SKIPS + 2 {
        file(&mut world);
        begin_term(&mut world);
    }
    let now = lost(&world);
    assert_eq!(now.len(), inode_numbers::MAX_SKIPS + 1);
    assert_eq!(now.first(), kept.last(), "the range from the adoption is kept");
    world.assert_consistent();
}
