//! Repairs of usage that touch only the records which a scan has named.

use std::sync::Arc;

use namespace::command::inconsistency::Inconsistency;
use namespace::command::{Command, Op, Outcome};
use namespace::fsck::scan::{verify, verify_in_pages};
use namespace::store::db::Db;
use namespace::store::records::{BackLink, TreeUsage, UserUsage, encode};
use namespace::store::{Changes, Read, Write, identity, keys};
use namespace::txn::load;
use wire::id::{DirCookie, Ino};
use wire::meta::*;

use crate::harness::{CLUSTER, ROOT, World, name, new};
use crate::heap;
use crate::repair::tree;

fn corrupt_totals(world: &World, dir: Ino, change: impl FnOnce(&mut TreeUsage)) {
    let mut totals: TreeUsage = load(world.store(), &keys::tree_usage(dir)).unwrap().unwrap();
    change(&mut totals);
    world.put_record(keys::tree_usage(dir), &totals);
}

/// The only repair that a scan lists.
fn correction(world: &World) -> Inconsistency {
    let mut all: Vec<_> = verify(world.store()).unwrap().inconsistencies.into_values().flatten().collect();
    assert!(matches!(all[..], [Inconsistency::UsageTotals(_)]), "{all:?}");
    all.remove(0)
}

/// Invariant 1 of `tree::replicated::usage_recount`. A repeated correction changes nothing.
#[test]
fn usage_is_corrected_after_later_changes() {
    let (mut world, tree) = tree();
    let other = world.mkdir(ROOT, "other");
    corrupt_totals(&world, tree.sub, |totals| totals.usage = Usage::default());
    corrupt_totals(&world, other, |totals| totals.usage.dirs = 3);
    world.remove(keys::user_usage(10));
    let found = correction(&world);
    world.written_file(tree.sub, "new", 70_000);
    world.rename((tree.dir, "sub"), (other, "sub"), RenameMode::NoReplace).unwrap();
    world.mkdir(tree.sub, "deeper");
    world.unlink(ROOT, "hard").unwrap();
    assert_eq!(world.repair_one(found.clone()).len(), 1);
    world.assert_consistent();
    assert_eq!(world.repair_one(found), Vec::<String>::new());
    world.assert_consistent();
}

#[test]
fn too_large_total_is_corrected_without_harm_to_its_ancestors() {
    let (mut world, tree) = tree();
    corrupt_totals(&world, tree.sub, |totals| totals.usage.bytes = 1 << 50);
    let found = correction(&world);
    assert_eq!(world.repair_one(found), ["recounted the usage of directories and users: 1 records changed"]);
    world.assert_consistent();
}

/// The quota of a directory survives the loss of its back link.
#[test]
fn back_links_and_usage_records_are_restored() {
    let (mut world, tree) = tree();
    let limits = Limits { bytes: Some(1 << 30), files: None };
    world.fs(FsRequest::SetQuota { of: QuotaOf::Dir(tree.dir), limits }).unwrap();
    let other = world.mkdir(ROOT, "other");
    let records = |world: &World| [b"P", b"Y", b"G", b"Z"].map(|tag| world.store().all(tag).unwrap());
    let before = records(&world);
    let newest: BackLink = load(world.store(), &keys::back_link(tree.deep)).unwrap().unwrap();
    world.remove(keys::back_link(tree.dir));
    world.remove(world.store().all(&keys::other_back_links(tree.file)).unwrap().remove(0).0);
    world.put_record(keys::other_back_link(tree.deep, newest), &());
    world.put_record(keys::other_back_link(Ino(77), BackLink { parent: ROOT, cookie: DirCookie(90) }), &());
    world.remove(keys::tree_usage(tree.sub));
    world.put_record(keys::tree_usage(tree.file), &TreeUsage::default());
    corrupt_totals(&world, other, |totals| totals.parent = tree.dir);
    world.put_record(keys::user_usage(77), &UserUsage::default());
    // Four back links, three usage records, and the totals.
    let done = world.repair();
    assert_eq!(done.len(), 8, "{done:?}");
    assert_eq!(records(&world), before);
    world.assert_consistent();
}

/// Applies requests as one batch, and returns the inodes that they have created.
fn create(world: &mut World<Db>, requests: impl Iterator<Item = FsRequest>) -> Vec<Ino> {
    let mut commands: Vec<Command> = requests.map(|request| world.command(request)).collect();
    // A session has only a limited number of unacknowledged replies.
    for caller in commands.iter_mut().filter_map(|command| command.caller.as_mut()) {
        caller.answered_below = caller.seq;
    }
    let created = |answer| match answer {
        Ok(Outcome::Fs(FsReply::Attr(attr) | FsReply::Created { attr, .. })) => attr.ino,
        other => panic!("{other:?}"),
    };
    world.batch(commands).answers.into_iter().map(created).collect()
}

/// The peak of the heap during the scans and the commands that repair a lost back link and wrong totals. The database's
/// own memory is not on that heap.
fn memory_of_a_repair(inodes: usize) -> u64 {
    const PAGE_INODES: usize = 50;
    let dir = tempfile::tempdir().unwrap();
    identity::claim(dir.path(), CLUSTER).unwrap();
    let db = Arc::new(Db::open(dir.path()).unwrap());
    let mut world = World::over(db.clone());
    let numbered = |number: usize| name(&format!("{number:05}"));
    let mkdir = |number| FsRequest::Mkdir { parent: ROOT, name: numbered(number), new: new(0o755) };
    let dirs = create(&mut world, (0..inodes / 10).map(mkdir));
    let mknod = |number: usize| FsRequest::Mknod {
        parent: dirs[number % dirs.len()],
        name: numbered(number),
        new: new(0o644),
        kind: FileKind::File,
        rdev: 0,
    };
    let files = create(&mut world, (dirs.len()..inodes).map(mknod));
    let emptied = encode(&TreeUsage { parent: ROOT, ..TreeUsage::default() }).unwrap();
    let damage = Changes::from([
        (keys::back_link(files[0]), None),
        (keys::tree_usage(dirs[1]), Some(emptied)),
        (keys::user_usage(10), None),
    ]);
    db.write(&damage).unwrap();
    heap::reset();
    for _ in 0..2 {
        let report = verify_in_pages(&*db, PAGE_INODES).unwrap();
        assert_eq!(report.repairable(), 1, "{report:?}");
        for inconsistency in report.inconsistencies.into_values().flatten() {
            world.op(Op::Repair(inconsistency)).unwrap();
        }
    }
    assert_eq!(verify_in_pages(&*db, PAGE_INODES).unwrap().problems, Vec::<String>::new());
    heap::peak_bytes()
}

/// Invariant 4 of `fsck::scan`.
#[test]
fn memory_of_a_repair_does_not_grow_with_the_files() {
    let small = memory_of_a_repair(1_000);
    let large = memory_of_a_repair(10_000);
    // That is less than one byte for each further inode.
    assert!(small > 0 && large < small + 8_000, "{small} and {large} bytes");
}
