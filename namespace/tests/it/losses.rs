//! Known data, chains that lose their last complete copy, and the evidence of lost data.

use std::collections::BTreeSet;

use namespace::bricks::replicated::losses;
use namespace::command::bricks::PoolOp;
use namespace::command::{Op, Outcome};
use namespace::fsck::readers;
use wire::id::{BootId, BrickId, Ino, PoolId, StoreId};
use wire::map::{ClusterMap, Epochs};
use wire::meta::*;
use wire::net::Endpoint;
use wire::ranges::{HoleChanges, Ranges};
use wire::version::Added;

use crate::harness::{ROOT, World, registration, written};
use crate::snapshots::clone_file;

fn kill(world: &mut World, bricks: &[u32]) {
    world.op(Op::BricksDead(bricks.iter().map(|id| (BrickId(*id), BootId(1))).collect())).unwrap();
}

fn announce(world: &mut World, id: u32, pools: &[PoolId]) -> Outcome {
    let store = StoreId([100 + id as u8; 16]);
    world
        .op(Op::ReplaceBrick { brick: BrickId(id), store, lose_data: true, pools: pools.to_vec().into() })
        .unwrap()
}

fn replace(world: &mut World, id: u32) {
    assert_eq!(announce(world, id, &[]), Outcome::Done);
    let brick = BrickRegistration {
        store: StoreId([100 + id as u8; 16]),
        ..registration(id, 1, Endpoint::Memory(1))
    };
    world.op(Op::RegisterBrick { brick, survivors: BTreeSet::new() }).unwrap();
}

fn write(world: &mut World, ino: Ino, data: Ranges) -> Attr {
    let end = data.iter().last().map_or(0, |last| last.end);
    let written = written(end, Timestamp::default());
    let holes = HoleChanges { untouched: data.complement(0..u64::MAX), punched: Ranges::default() }.into();
    world.acquire(ino);
    world.flush(ino, |empty| Flush { written, data: data.into(), holes, release: true, ..empty }).attr
}

fn are_lost(before: &ClusterMap, world: &World) -> bool {
    let map = world.machine.map();
    map.verify().unwrap();
    before.chains.keys().all(|chain| map.is_lost(*chain))
}

#[test]
fn chain_never_continues_from_an_empty_disk() {
    // The disks fail together, or the second one while it resyncs a new one, or one after the other.
    let histories: [fn(&mut World); 3] = [
        |world| {
            kill(world, &[0, 1]);
            replace(world, 0);
        },
        |world| {
            kill(world, &[0]);
            replace(world, 0);
            kill(world, &[1]);
        },
        |world| {
            kill(world, &[0]);
            kill(world, &[1]);
            replace(world, 0);
        },
    ];
    for history in histories {
        let (mut world, _) = World::with_volume();
        let before = world.machine.map();
        history(&mut world);
        assert!(!losses::read(world.store()).unwrap().is_any());
        assert!(matches!(
            announce(&mut world, 1, &[PoolId(7)]),
            Outcome::Rejected(BrickRejection::OnlyCopy(_))
        ));
        replace(&mut world, 1);
        assert!(are_lost(&before, &world) && losses::read(world.store()).unwrap().is_unchecked());
    }
}

#[test]
fn dead_bricks_are_removed_in_any_order_once_their_data_is_given_up() {
    for (deaths, order) in [(&[&[0, 1][..]][..], [0, 1]), (&[&[0], &[1]], [0, 1]), (&[&[0], &[1]], [1, 0])] {
        let (mut world, _) = World::with_volume();
        let before = world.machine.map();
        deaths.iter().for_each(|bricks| kill(&mut world, bricks));
        for brick in order.map(BrickId) {
            world.op(Op::Pools(Added(PoolOp::Change(PoolChange::LoseData(brick))))).unwrap();
            assert_eq!(world.op(Op::RemoveBrick { brick, force: true }), Ok(Outcome::Done));
        }
        assert!(are_lost(&before, &world) && world.machine.map().missed.gaps.is_empty());
    }
}

#[test]
fn outdated_replica_continues_with_a_gap() {
    let (mut world, volume) = World::with_volume();
    let files = ["unchanged", "changed", "saved"].map(|name| world.file(volume, name));
    files.iter().for_each(|file| drop(write(&mut world, *file, (0..100).into())));
    kill(&mut world, &[0]);
    let first = world.machine.map().epoch;
    files[1..].iter().for_each(|file| drop(write(&mut world, *file, (0..100).into())));
    world.snapshot(volume, "during");
    kill(&mut world, &[1]);
    replace(&mut world, 1);
    let map = world.machine.map();
    let gap = Epochs { first, last: map.epoch };
    assert!(
        map.chains
            .values()
            .all(|chain| chain.with_all().eq([BrickId(0)]) && map.missed.gaps[&chain.id] == [gap])
    );

    // Later writes, and new layers, change nothing of that.
    kill(&mut world, &[1]);
    let is_outdated = files.map(|file| {
        write(&mut world, file, (0..100).into());
        let layers = world.acquire(file).layers;
        layers.iter().any(|layer| world.machine.map().has_outdated(layer, 100))
    });
    assert_eq!(is_outdated, [false, true, true]);
}

#[test]
fn survivor_leaves_its_lost_chains() {
    let (mut world, volume) = World::with_volume();
    let [saved, empty] = ["saved", "empty"].map(|name| world.file(volume, name));
    let plain = world.file(ROOT, "plain");
    [saved, plain].into_iter().for_each(|file| drop(write(&mut world, file, (0..100).into())));
    world.snapshot(volume, "before");
    let old = world.attr(plain).layout;
    kill(&mut world, &[0, 1]);
    replace(&mut world, 0);
    replace(&mut world, 1);
    world.op(Op::AddBricks((2..4).map(|id| registration(id, 1, Endpoint::Memory(1))).collect())).unwrap();
    let table = world.machine.map().pool(old.pool()).unwrap().current.unwrap();
    assert_ne!(table, old.table);

    for (file, limits) in [(plain, &[100][..]), (saved, &[100]), (empty, &[])] {
        let state = world.acquire(file);
        assert_eq!(state.attr.layout.table, table);
        assert_eq!(state.layers.len().saturating_sub(1), limits.len());
        assert!(state.layers.iter().zip(limits).all(|(upper, limit)| upper.limit == *limit));
        world.release(file);
    }
    world.assert_consistent();
}

#[test]
fn known_data_follows_truncations_holes_and_clones() {
    let (mut world, _) = World::with_volume();
    let file = world.file(ROOT, "file");
    write(&mut world, file, Ranges::from_iter([0..5000, 9000..20_000]));
    let before = world.acquire(file).versions.truncations;
    let storage = Some(Storage::Forget(Added((4096, 12_288))));
    let state = world.flush(file, |empty| Flush { storage, release: true, ..empty });
    assert_eq!(state.versions.truncations, before + 1);
    assert_eq!(*world.set_size(file, 15_000).data, Ranges::from_iter([0..4096, 12_288..15_000]));
    assert_eq!(*world.set_size(file, 30_000).data, Ranges::from_iter([0..4096, 12_288..15_000]));

    let many = (0..40).map(|nth| 100_000 + nth * 100..100_010 + nth * 100).collect();
    let data = write(&mut world, file, many).data;
    assert_eq!((data.len(), data.iter().next()), (MAX_DATA_RANGES, Some(0..4096)));

    let clone = world.file(ROOT, "clone");
    world.fs(clone_file(file, None, clone, 13_000)).unwrap();
    assert_eq!(*world.attr(clone).data, Ranges::from_iter([0..4096, 12_288..13_000]));
}

#[test]
fn known_holes_follow_writes_truncations_and_clones() {
    let (mut world, _) = World::with_volume();
    let file = world.file(ROOT, "file");
    assert_eq!(
        *write(&mut world, file, Ranges::from_iter([0..100, 900..1000])).known_holes,
        (100..900).into()
    );
    assert_eq!(*world.set_size(file, 2000).known_holes, Ranges::from_iter([100..900, 1000..2000]));
    assert_eq!(*world.set_size(file, 800).known_holes, (100..800).into());
    assert_eq!(
        *write(&mut world, file, (200..300).into()).known_holes,
        Ranges::from_iter([100..200, 300..800])
    );

    let clone = world.file(ROOT, "clone");
    world.fs(clone_file(file, None, clone, 400)).unwrap();
    assert_eq!(*world.attr(clone).known_holes, Ranges::from_iter([100..200, 300..400]));

    // The file forgets the shortest holes, although it forgets data too.
    let many: Ranges = (0..40).map(|nth| 1000 + nth * 100..1010 + nth * 100).collect();
    let holes = write(&mut world, file, many.clone()).known_holes;
    assert_eq!(holes.len(), Attr::MAX_KNOWN_HOLES);
    assert!(holes.overlaps(300..1000) && many.iter().all(|data| !holes.overlaps(data)));

    // A client that has not seen the finalization yet does not say where it has written.
    world.acquire(file);
    let written = written(10_000, Timestamp::default());
    assert!(world.flush(file, |empty| Flush { written, release: true, ..empty }).attr.known_holes.is_empty());
}

#[test]
fn lost_writer_leaves_no_known_hole() {
    let (mut world, _) = World::with_volume();
    let [released, leased] = ["released", "leased"].map(|name| world.file(ROOT, name));
    for file in [released, leased] {
        write(&mut world, file, (900..1000).into());
    }
    world.acquire(leased);
    let session = world.session;
    world.op(Op::EndSession { session, clean: false }).unwrap();
    assert_eq!(*world.attr(released).known_holes, (0..900).into());
    assert!(world.attr(leased).known_holes.is_empty());
}

#[test]
fn check_clears_only_what_it_has_examined() {
    let (mut world, _) = World::with_volume();
    let mut report = |report| {
        world.op(Op::ReportLoss(Added(report))).unwrap();
        losses::read(world.store()).unwrap().is_any()
    };
    assert!(report(LossReport::Read(Ino(5))));
    assert!(report(LossReport::Checked { events: 0, files: 0 }), "the check began before the read");
    assert!(report(LossReport::Checked { events: 1, files: 3 }));
    assert!(report(LossReport::Checked { events: 0, files: 0 }), "an older check has ended later");
    assert!(!report(LossReport::Checked { events: 1, files: 0 }));
}

#[test]
fn readers_are_listed_with_their_snapshots() {
    const CLONES: usize = 700;
    let (mut world, volume) = World::with_volume();
    let file = world.file(volume, "file");
    write(&mut world, file, (0..100).into());
    world.snapshot(volume, "first");
    let mut expected = vec!["/v/.snapshots/first/file".to_owned()];
    for name in (0..CLONES).map(|number| format!("clone{number}")) {
        let clone = world.file(ROOT, &name);
        world.fs(clone_file(file, None, clone, 100)).unwrap();
        expected.push(format!("/{name}"));
    }
    world.unlink(volume, "file").unwrap();

    let mut query = ReadersQuery { data: vec![file], after: None };
    let mut pages = Vec::new();
    while pages.last().is_none_or(|page: &Readers| page.finished == 0) {
        let page = readers::page(world.store(), &query).unwrap();
        query.after = page.after;
        pages.push(page);
    }
    let paths = pages.iter().flat_map(|page| &page.files).map(|file| file.path.clone().unwrap());
    assert_eq!(Vec::from_iter(paths), expected);
    assert!(pages.len() > 1);
}
