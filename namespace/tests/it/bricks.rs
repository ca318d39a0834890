//! Bricks, chains and truncations in the state machine.

use std::collections::BTreeSet;

use namespace::bricks::replicated::high_water::{is_force_admitted, stored_marks};
use namespace::command::bricks::{ChainStep, PurgeAck, TruncationAck};
use namespace::command::{Op, Outcome};
use namespace::store::keys;
use namespace::store::records::PendingTruncation;
use namespace::txn::load;
use wire::chunk::ChunkKey;
use wire::id::{BootId, BrickId, Ino, StoreId};
use wire::map::ReplicaState;
use wire::meta::{BrickRejection, Flush, FsRequest, NewBrick, Written};
use wire::net::Endpoint;
use wire::status::Status;

use crate::harness::{ROOT, World, name, registration};

fn with_bricks(count: u32) -> World {
    let mut world = World::new();
    let bricks = (0..count).map(|id| registration(id, 1, Endpoint::Memory(1))).collect();
    world.op(Op::AddBricks(bricks)).unwrap();
    world
}

fn dead(world: &mut World, id: u32, boot: u64) {
    world.op(Op::BrickDead { brick: BrickId(id), boot: BootId(boot) }).unwrap();
}

fn register(world: &mut World, id: u32, boot: u64, stayed: &[u32]) {
    let brick = registration(id, boot, Endpoint::Memory(1));
    let stayed = stayed.iter().copied().map(BrickId).collect();
    world.op(Op::RegisterBrick { brick, survivors: stayed }).unwrap();
}

fn states(world: &World, id: u32) -> BTreeSet<ReplicaState> {
    let map = world.machine.map();
    map.verify().unwrap();
    map.chains_of(BrickId(id)).filter_map(|c| c.state_of(BrickId(id))).collect()
}

fn pending(world: &World, ino: Ino) -> Vec<(u32, u64)> {
    let record: Option<PendingTruncation> =
        load(&**world.machine.store(), &keys::pending_truncation(ino)).unwrap();
    record.map(|t| t.pending.iter().map(|(b, s)| (b.0, *s)).collect()).unwrap_or_default()
}

fn ack(world: &mut World, ino: Ino, brick: u32, size: u64) {
    world.op(Op::PurgesDone(vec![PurgeAck { ino, brick: BrickId(brick), size }])).unwrap();
}

/// A brick that joins a chain may be sent chunks that still await truncation, so it inherits the pending truncation.
/// An acknowledgement under the earlier map does not complete it.
#[test]
fn joining_replica_inherits_pending_truncations() {
    let mut world = with_bricks(2);
    let file = world.written_file(ROOT, "f", 10_000);
    world.set_size(file, 10);
    let (two, third) = ([0, 1], 2);
    let up = registration(third, 1, Endpoint::Memory(1));
    let new = NewBrick { store: up.store, node: up.node, host: up.host, endpoint: up.endpoint };
    assert_eq!(world.op(Op::AddBrick(new)), Ok(Outcome::Added(BrickId(third))));
    register(&mut world, third, 1, &[]);
    assert_eq!(pending(&world, file), [(0, 10), (1, 10)]);
    let map = world.machine.map();
    let acknowledge = |map, bricks: &[u32]| {
        let bricks = bricks.iter().map(|brick| (BrickId(*brick), 10)).collect();
        Op::LegacyTruncationsDone(vec![TruncationAck { ino: file, map, bricks }])
    };
    let chain = world.attr(file).layout.chain(&map, 0).unwrap();
    let step = ChainStep::Join { chain, epoch: map.chains[&chain].epoch, brick: BrickId(third) };
    assert_eq!(world.op(Op::Move(vec![step])), Ok(Outcome::Moved(1)));
    assert_eq!(pending(&world, file).len(), 3, "the third brick gets copies");
    world.op(acknowledge(map.epoch, &two)).unwrap();
    assert_eq!(pending(&world, file).len(), 3, "the acknowledgement names the old map");
    let now = world.machine.map().epoch;
    world.op(acknowledge(now, &[0, 1, 2])).unwrap();
    assert_eq!(pending(&world, file), []);
    // A truncation that is pending only on a dead brick does not spread to the others.
    world.set_size(file, 5);
    dead(&mut world, two[0], 1);
    let now = world.machine.map();
    let live: Vec<u32> = pending(&world, file).into_iter().map(|(b, _)| b).filter(|b| *b != two[0]).collect();
    let bricks = live.iter().map(|brick| (BrickId(*brick), 5)).collect();
    world.op(Op::LegacyTruncationsDone(vec![TruncationAck { ino: file, map: now.epoch, bricks }])).unwrap();
    assert_eq!(pending(&world, file), [(two[0], 5)]);
    dead(&mut world, live[0], 1);
    assert_eq!(pending(&world, file), [(two[0], 5)]);
    world.assert_consistent();
}

const KIB: u64 = 1 << 10;
const GIB: u64 = 1 << 30;

/// Allocates more bytes in a file, and extends it to 1 GiB.
fn write(world: &mut World, ino: Ino, allocated_delta_bytes: u64) {
    world.acquire(ino);
    let (mtime, allocated_delta_bytes) = (world.at(), allocated_delta_bytes as i64);
    let written = Some(Written { end: GIB, mtime, allocated_delta_bytes });
    world.flush(ino, |empty| Flush { written, release: true, ..empty });
}

/// Reports that bricks have freed `bytes` of a file. With `completes`, all of them also acknowledge the pending
/// truncation.
fn freed(world: &mut World, ino: Ino, bytes: u64, completes: bool) {
    let bricks = pending(world, ino).into_iter().map(|(brick, size)| (BrickId(brick), size)).collect();
    let ack = TruncationAck { ino, map: world.machine.map().epoch, bricks };
    let acks = if completes { vec![ack] } else { Vec::new() };
    world.op(Op::TruncationsDone { acks, freed: vec![(ino, bytes)] }).unwrap();
}

/// Truncating a sparse file subtracts the bytes that the bricks freed. Bytes that the new size already excludes are
/// not subtracted twice. Lost data does not count as a hole.
#[test]
fn allocated_size_follows_freed_bytes() {
    let mut world = with_bricks(3);
    let file = world.file(ROOT, "f");
    write(&mut world, file, 64 * KIB);
    for _ in 0..3 {
        // Write at the end of the file and truncate it, several times.
        write(&mut world, file, 32 * KIB);
        assert_eq!(world.set_size(file, GIB / 2).allocated_bytes, 96 * KIB);
        // Some bricks answer later.
        freed(&mut world, file, 12 * KIB, false);
        assert_eq!(world.attr(file).allocated_bytes, 84 * KIB);
        freed(&mut world, file, 20 * KIB, true);
        assert_eq!(world.attr(file).allocated_bytes, 64 * KIB);
        assert_eq!(pending(&world, file), []);
        world.assert_consistent();
    }
    // Bytes that are freed while no truncation is pending do not count.
    freed(&mut world, file, 8 * KIB, true);
    assert_eq!(world.attr(file).allocated_bytes, 64 * KIB);
    // The new size already accounts for these bytes.
    assert_eq!(world.set_size(file, 40 * KIB).allocated_bytes, 40 * KIB);
    freed(&mut world, file, 24 * KIB, true);
    assert_eq!(world.attr(file).allocated_bytes, 40 * KIB);
    assert_eq!(world.set_size(file, 20 * KIB).allocated_bytes, 20 * KIB);
    // The bricks have lost all of the data.
    freed(&mut world, file, 0, true);
    assert_eq!(world.attr(file).allocated_bytes, 20 * KIB);
    // All of the data lay past the new size.
    let hole = world.file(ROOT, "hole");
    write(&mut world, hole, 64 * KIB);
    world.set_size(hole, GIB / 2);
    freed(&mut world, hole, 64 * KIB, true);
    assert_eq!(world.attr(hole).allocated_bytes, 0);
    world.assert_consistent();
}

/// If the freed bytes may include writes that were never flushed, only the size limits the allocated size.
#[test]
fn unflushed_bytes_are_not_subtracted() {
    let mut world = with_bricks(3);
    let me = world.session;
    let other = world.open_session(2);
    // Another holder of a shared lease is evicted.
    let shared = world.file(ROOT, "shared");
    write(&mut world, shared, 64 * KIB);
    world.acquire_shared(shared);
    world.as_session(other, |world| world.acquire_shared(shared));
    world.evict(other);
    world.acquire(shared);
    world.set_size(shared, GIB / 2);
    freed(&mut world, shared, 64 * KIB, true);
    assert_eq!(world.attr(shared).allocated_bytes, 64 * KIB);
    // The bricks free more than the truncated range can hold.
    let file = world.file(ROOT, "f");
    write(&mut world, file, 64 * KIB);
    world.set_size(file, GIB - 8 * KIB);
    freed(&mut world, file, 12 * KIB, true);
    assert_eq!(world.attr(file).allocated_bytes, 64 * KIB);
    // The truncating client dies with the lease, and may have written past the end.
    world.acquire(file);
    world.set_size(file, GIB / 2);
    world.op(Op::EndSession { session: me, clean: false }).unwrap();
    freed(&mut world, file, 32 * KIB, true);
    assert_eq!(world.attr(file).allocated_bytes, 64 * KIB);
    world.assert_consistent();
}

/// Adding the same bricks again changes nothing. New files use the newest chain table.
#[test]
fn adding_bricks_creates_chains_once() {
    let mut world = with_bricks(6);
    let map = world.machine.map();
    assert_eq!(map.bricks.len(), 6);
    assert!(map.chains.len() >= 12 && map.tables.len() == 1);
    let again = (0..6).map(|id| registration(id, 5, Endpoint::Memory(2))).collect();
    world.op(Op::AddBricks(again)).unwrap();
    assert_eq!(world.machine.map(), map);
    let file = world.file(ROOT, "f");
    let layout = world.attr(file).layout;
    assert!(layout.chain(&map, 0).is_some());
    world.op(Op::AddBricks(vec![registration(6, 1, Endpoint::Memory(1))])).unwrap();
    let grown = world.machine.map();
    assert_eq!(grown.tables.len(), 2);
    for (id, chain) in &map.chains {
        assert_eq!(grown.chains[id].members, chain.members);
    }
    let newer = world.file(ROOT, "g");
    assert!(world.attr(newer).layout.table > layout.table);
    world.reopen();
    assert_eq!(world.machine.map(), grown);
    world.assert_consistent();
}

/// A brick dies, returns and resyncs, and the epochs grow.
#[test]
fn dead_brick_returns_and_resyncs() {
    let mut world = with_bricks(3);
    let before = world.machine.map();
    dead(&mut world, 0, 7);
    assert_eq!(world.machine.map(), before, "the command names another incarnation");
    dead(&mut world, 0, 1);
    let map = world.machine.map();
    assert_eq!(map.epoch.0, before.epoch.0 + 1);
    assert_eq!(states(&world, 0), BTreeSet::from([ReplicaState::Offline]));
    register(&mut world, 0, 2, &[]);
    assert_eq!(states(&world, 0), BTreeSet::from([ReplicaState::Syncing]));
    let chains: Vec<_> = world.machine.map().chains_of(BrickId(0)).map(|c| (c.id, c.epoch)).collect();
    for (chain, epoch) in chains {
        assert!(epoch > before.chains[&chain].epoch);
        world.op(Op::SyncDone { chain, epoch, brick: BrickId(0) }).unwrap();
        world.op(Op::SyncDone { chain, epoch, brick: BrickId(0) }).unwrap();
    }
    assert_eq!(states(&world, 0), BTreeSet::from([ReplicaState::Serving]));
    register(&mut world, 0, 3, &[1, 2]);
    assert_eq!(states(&world, 0), BTreeSet::from([ReplicaState::Syncing]));
    world.assert_consistent();
}

/// A new disk under an old brick id starts empty. If it replaces the last serving replica, the chain continues with
/// the data of the others. The old disk and another brick's disk are rejected.
#[test]
fn replaced_disk_resyncs_and_old_disk_is_rejected() {
    let mut world = with_bricks(2);
    let mut other = registration(0, 2, Endpoint::Memory(1));
    other.store = StoreId([99; 16]);
    world.op(Op::RegisterBrick { brick: other.clone(), survivors: BTreeSet::new() }).unwrap();
    assert_eq!(states(&world, 0), BTreeSet::from([ReplicaState::Syncing]));
    dead(&mut world, 1, 1);
    assert_eq!(states(&world, 1), BTreeSet::from([ReplicaState::LastServing]));
    let mut last = registration(1, 2, Endpoint::Memory(1));
    last.store = StoreId([98; 16]);
    // The old disk is the last serving replica, so the administrator must first accept its loss and name the new
    // disk.
    let register = Op::RegisterBrick { brick: last.clone(), survivors: BTreeSet::new() };
    let replace = |store: u8, lose_data: bool| {
        let store = StoreId([store; 16]);
        Op::ReplaceBrick { brick: BrickId(1), store, lose_data, pools: Default::default() }
    };
    assert_eq!(world.op(register.clone()), Err(Status::OnlyDisk));
    let rejected = world.op(replace(98, false));
    assert!(
        matches!(rejected, Ok(Outcome::Rejected(BrickRejection::OnlyCopy(chains))) if !chains.is_empty())
    );
    world.op(replace(97, true)).unwrap();
    assert_eq!(world.op(register.clone()), Err(Status::OnlyDisk), "the replacement names another disk");
    assert_eq!(states(&world, 1), BTreeSet::from([ReplicaState::LastServing]));
    world.op(replace(98, true)).unwrap();
    let (at, op) = (world.at(), register);
    let applied = world.batch(vec![namespace::command::Command { at, caller: None, op }]);
    let lost: BTreeSet<_> = applied.effects.lost_chains.iter().map(|(chain, _)| *chain).collect();
    let map = world.machine.map();
    assert!(!lost.is_empty() && lost.len() < map.chains.len());
    assert!(map.chains.values().all(|chain| chain.head().is_none() == lost.contains(&chain.id)));
    let rejected = |world: &mut World, id: u32, store: StoreId| {
        let mut brick = registration(id, 9, Endpoint::Memory(1));
        brick.store = store;
        let before = world.machine.map();
        let answer = world.op(Op::RegisterBrick { brick, survivors: BTreeSet::new() });
        assert_eq!(answer, Err(Status::OtherDisk));
        assert_eq!(world.machine.map(), before);
    };
    for (id, former) in [
        (0, registration(0, 1, Endpoint::Memory(1)).store),
        (1, registration(1, 1, Endpoint::Memory(1)).store),
    ] {
        rejected(&mut world, id, former);
        dead(&mut world, id, 2);
        rejected(&mut world, id, former);
        rejected(&mut world, id, registration(1 - id, 1, Endpoint::Memory(1)).store);
    }
    rejected(&mut world, 0, StoreId([98; 16]));
    world.reopen();
    rejected(&mut world, 1, StoreId([99; 16]));
    world.assert_consistent();
}

/// A truncation is pending on the bricks that may hold the bytes, and each brick acknowledges it separately.
#[test]
fn truncation_is_pending_where_the_bytes_may_be() {
    let mut world = with_bricks(6);
    let small = world.written_file(ROOT, "small", 10);
    world.unlink(ROOT, "small").unwrap();
    world.op(Op::Reclaim(vec![small])).unwrap();
    assert_eq!(pending(&world, small).len(), 2, "one chunk, two copies");
    let empty = world.file(ROOT, "empty");
    world.unlink(ROOT, "empty").unwrap();
    world.op(Op::Reclaim(vec![empty])).unwrap();
    assert!(pending(&world, empty).is_empty());
    let open = world.written_file(ROOT, "open", 10);
    world.acquire(open);
    world.set_size(open, 5);
    assert_eq!(pending(&world, open).len(), 6, "a writer may have written anywhere");
    world.set_size(open, 3);
    assert!(pending(&world, open).iter().all(|(_, size)| *size == 3));
    ack(&mut world, open, 0, 5);
    assert_eq!(pending(&world, open).len(), 6, "a stale acknowledgement completes nothing");
    for brick in 0..6 {
        ack(&mut world, open, brick, 3);
    }
    assert!(pending(&world, open).is_empty());
    let (brick, size) = pending(&world, small)[0];
    ack(&mut world, small, brick, size);
    assert_eq!(pending(&world, small).len(), 1);
    world.assert_consistent();
}

/// A brick that missed a truncation performs it before it rejoins a chain, even if the file has grown again.
#[test]
fn dead_brick_truncates_before_it_rejoins() {
    let mut world = with_bricks(2);
    let file = world.written_file(ROOT, "f", 100);
    dead(&mut world, 0, 1);
    world.set_size(file, 50);
    ack(&mut world, file, 1, 50);
    world.set_size(file, 1000);
    assert_eq!(pending(&world, file), [(0, 50)]);
    register(&mut world, 0, 2, &[]);
    assert_eq!(states(&world, 0), BTreeSet::from([ReplicaState::Offline]));
    assert!(world.machine.map().bricks[&BrickId(0)].alive);
    ack(&mut world, file, 0, 50);
    assert_eq!(states(&world, 0), BTreeSet::from([ReplicaState::Syncing]));
    world.assert_consistent();
}

/// Bytes that an evicted writer may have left past the end are truncated: at once, or when the last writer releases
/// its lease.
#[test]
fn evicted_writers_leave_no_tail() {
    let mut world = with_bricks(2);
    let alone = world.written_file(ROOT, "alone", 100);
    let shared = world.written_file(ROOT, "shared", 100);
    let live = world.open_session(7);
    world.acquire(alone);
    world.acquire_shared(shared);
    let dying = std::mem::replace(&mut world.session, live);
    world.acquire_shared(shared);
    world.op(Op::EndSession { session: dying, clean: false }).unwrap();
    assert_eq!(pending(&world, alone), [(0, 100), (1, 100)]);
    assert!(pending(&world, shared).is_empty());
    world.assert_consistent();
    world.release(shared);
    assert_eq!(pending(&world, shared), [(0, 100), (1, 100)]);
    // A session that ends cleanly has released its flushed files, and discarded its writes to the others.
    let [released, held] = ["released", "held"].map(|name| world.written_file(ROOT, name, 100));
    world.acquire(released);
    world.release(released);
    world.acquire(held);
    world.op(Op::EndSession { session: live, clean: true }).unwrap();
    assert!(pending(&world, released).is_empty());
    assert_eq!(pending(&world, held), [(0, 100), (1, 100)]);
    world.assert_consistent();
}

/// An unlinked file exists until its writer releases the lease. Then it is freed and its chunks are deleted.
#[test]
fn write_lease_keeps_an_unlinked_file() {
    let mut world = with_bricks(2);
    let file = world.written_file(ROOT, "f", 100);
    world.acquire(file);
    world.fs(FsRequest::Unlink { parent: ROOT, name: name("f"), checked: Default::default() }).unwrap();
    world.op(Op::Reclaim(vec![file])).unwrap();
    assert_eq!(world.attr(file).nlink, 0);
    world.release(file);
    world.op(Op::Reclaim(vec![file])).unwrap();
    assert!(world.fs(FsRequest::GetAttr { ino: file }).is_err());
    assert_eq!(pending(&world, file), [(0, 0), (1, 0)]);
    world.assert_consistent();
}

fn collect(world: &mut World, ino: Ino, index: u64) -> u64 {
    match world.op(Op::Collect(vec![ChunkKey { ino, index }])).unwrap() {
        Outcome::Collected(files) => files,
        other => panic!("{other:?}"),
    }
}

/// Chunks of deleted files, and chunks past the end of a file, are truncated on all bricks, including dead ones.
#[test]
fn garbage_chunks_are_collected() {
    let mut world = with_bricks(6);
    let deleted = world.written_file(ROOT, "gone", 10);
    world.unlink(ROOT, "gone").unwrap();
    world.op(Op::Reclaim(vec![deleted])).unwrap();
    for (brick, size) in pending(&world, deleted) {
        ack(&mut world, deleted, brick, size);
    }
    dead(&mut world, 3, 1);
    assert_eq!(collect(&mut world, deleted, 0), 1);
    assert_eq!(pending(&world, deleted), (0..6).map(|brick| (brick, 0)).collect::<Vec<_>>());
    world.assert_consistent();
    let short = world.written_file(ROOT, "short", 10);
    assert_eq!(collect(&mut world, short, 1), 1);
    assert_eq!(pending(&world, short).len(), 6);
    assert!(pending(&world, short).iter().all(|(_, size)| *size == 10));
    world.assert_consistent();
}

/// Collection skips a chunk that has come into use since a brick listed it, one whose truncation is pending, and one
/// whose inode number was never allocated.
#[test]
fn collection_skips_chunks_in_use() {
    let mut world = with_bricks(2);
    let held = world.written_file(ROOT, "held", 10);
    assert_eq!(collect(&mut world, held, 0), 0, "the chunk holds the file's data");
    world.acquire(held);
    assert_eq!(collect(&mut world, held, 1), 0, "a session holds the write lease");
    world.release(held);
    world.set_size(held, 5);
    let before = pending(&world, held);
    ack(&mut world, held, before[0].0, 5);
    assert_eq!(collect(&mut world, held, 1), 0, "a truncation is pending");
    assert_eq!(pending(&world, held), before[1..]);
    let dying = world.written_file(ROOT, "dying", 10);
    let live = world.open_session(7);
    let first = std::mem::replace(&mut world.session, live);
    world.acquire(dying);
    world.fs(FsRequest::Unlink { parent: ROOT, name: name("dying"), checked: Default::default() }).unwrap();
    world.op(Op::EndSession { session: first, clean: false }).unwrap();
    assert_eq!(collect(&mut world, dying, 0), 0, "a writer keeps the file");
    assert_eq!(collect(&mut world, Ino(1 << 40), 0), 0, "the inode number was never allocated");
    assert_eq!(collect(&mut world, Ino(u64::MAX), u64::MAX), 0);
    world.assert_consistent();
}

/// A high-water mark only grows, and is recorded only for the disks that the map names.
#[test]
fn high_water_mark_grows_and_names_the_current_disk() {
    let mut world = with_bricks(2);
    let store = |brick: u32| registration(brick, 1, Endpoint::Memory(1)).store;
    let mut record = |marks: &[(u32, StoreId, u64)]| {
        let marks =
            marks.iter().map(|(brick, store, records)| (BrickId(*brick), (*store, *records))).collect();
        world.op(Op::RecordHighWater(marks)).unwrap();
        stored_marks(&**world.machine.store())
            .unwrap()
            .into_iter()
            .map(|(brick, of)| (brick.0, of.1))
            .collect::<Vec<_>>()
    };
    assert_eq!(record(&[(0, store(0), 9), (1, store(1), 4)]), [(0, 9), (1, 4)]);
    assert_eq!(record(&[(0, store(0), 7), (1, StoreId([77; 16]), 50), (5, store(5), 1)]), [(0, 9), (1, 4)]);
    assert_eq!(record(&[(1, store(1), 5)]), [(0, 9), (1, 5)]);
}

/// Invariant 2 of `bricks::replicated::high_water`.
#[test]
fn force_admit_applies_to_one_disk_once() {
    let mut world = with_bricks(2);
    let store = registration(0, 1, Endpoint::Memory(1)).store;
    let is_admitted = |world: &World| is_force_admitted(&**world.machine.store(), BrickId(0), store).unwrap();
    let force_admit = |world: &mut World, brick: u32| world.op(Op::ForceAdmit(BrickId(brick)));
    world.op(Op::RecordHighWater([(BrickId(0), (store, 9))].into())).unwrap();
    assert_eq!(force_admit(&mut world, 7), Ok(Outcome::Rejected(BrickRejection::Unknown)));
    assert_eq!(force_admit(&mut world, 0), Ok(Outcome::Rejected(BrickRejection::Alive)));
    dead(&mut world, 0, 1);
    assert!(!is_admitted(&world));
    assert_eq!(force_admit(&mut world, 0), Ok(Outcome::Done));
    assert!(is_admitted(&world));
    assert!(
        !is_force_admitted(&**world.machine.store(), BrickId(0), StoreId([77; 16])).unwrap(),
        "another disk"
    );
    register(&mut world, 0, 2, &[]);
    assert!(
        !is_admitted(&world) && stored_marks(&**world.machine.store()).unwrap().is_empty(),
        "the registration resets the mark"
    );
    world.assert_consistent();
}
