//! The kinds of damage that a repair must handle, one case each.

use std::collections::BTreeMap;

use bytes::Bytes;
use namespace::store::records::{
    BackLink, Counters, Entry, LegacyTruncation, Listed, PendingTruncation, TreeUsage as Sums, UserUsage,
};
use namespace::store::{Read, keys};
use namespace::tree::replicated::inode_numbers;
use namespace::tree::replicated::lost_found::lost_found;
use namespace::txn::load;
use wire::id::*;
use wire::meta::*;
use wire::status::FsError;

use crate::harness::{ROOT, World, name};
use crate::repair::Tree;

/// A title, the damage, a fragment of the scan's report, a fragment of the repair's description, and a check of the
/// result.
pub type Case = (&'static str, fn(&mut World, &Tree), &'static str, &'static str, fn(&mut World, &Tree));

fn nothing(_: &mut World, _: &Tree) {}

fn paths_are_as_before(world: &mut World, tree: &Tree) {
    let deep = world.lookup(tree.sub, "deep").unwrap();
    assert_eq!((deep.ino, deep.size), (tree.deep, 300));
    assert_eq!(world.lookup(tree.dir, "file").unwrap().ino, tree.file);
    assert_eq!(world.lookup(ROOT, "hard").unwrap().nlink, 2);
    assert_eq!(world.paths(&[tree.sub, tree.deep]), ["/dir/sub", "/dir/sub/deep"]);
}

pub const NAMES: &[Case] = &[
    (
        "a listing record without its entry",
        |world, tree| world.remove(keys::entry(tree.dir, &name("file"))),
        "lists 2, has 1 entries",
        "recreated the entry",
        paths_are_as_before,
    ),
    (
        "an entry without its listing record",
        |world, tree| {
            let cookie = world.entry(tree.dir, "sub").cookie;
            world.remove(keys::listed(tree.dir, cookie));
        },
        "is missing from the listing",
        "was restored in the listing",
        paths_are_as_before,
    ),
    (
        "leftover listing records",
        |world, tree| {
            let listed = Listed { name: name("gone"), ino: Ino(77), kind: FileKind::File };
            world.put_record(keys::listed(tree.dir, DirCookie(17)), &listed);
            world.put_record(keys::listed(tree.dir, DirCookie(99)), &listed);
        },
        "lists 3, has 2 entries",
        "from the listing: it has no matching entry",
        paths_are_as_before,
    ),
    (
        "an entry with an unallocated cookie",
        |world, tree| {
            let entry = world.entry(tree.dir, "sub");
            world.remove(keys::listed(tree.dir, entry.cookie));
            let entry = Entry { cookie: DirCookie(1 << 63), ..entry };
            world.put_record(keys::entry(tree.dir, &name("sub")), &entry);
        },
        "was never issued",
        "was restored in the listing",
        paths_are_as_before,
    ),
    (
        "a directory whose cookie counter was reset",
        |world, tree| world.corrupt_inode(tree.dir, |dir| dir.next_cookie = DirCookie(16)),
        "was never issued",
        "was restored in the listing",
        paths_are_as_before,
    ),
    (
        "an entry whose inode is missing",
        |world, tree| world.remove(keys::inode(tree.deep)),
        "does not exist",
        "removed the entry",
        |world, tree| {
            assert_eq!(world.lookup(tree.sub, "deep").unwrap_err(), FsError::NotFound.into());
            let lost = inode_numbers::lost(world.store()).unwrap();
            assert_eq!(lost, [(tree.deep, tree.deep)], "the file's chunks are kept");
        },
    ),
    (
        "an entry with the wrong file type",
        |world, tree| {
            let entry = Entry { kind: FileKind::Fifo, ..world.entry(tree.sub, "deep") };
            world.put_record(keys::entry(tree.sub, &name("deep")), &entry);
        },
        "is Fifo in the entry and File in the inode",
        "now has its inode's type, File",
        paths_are_as_before,
    ),
    (
        "a directory without its inode",
        |world, tree| world.remove(keys::inode(tree.dir)),
        "is not a directory",
        "was recreated",
        |world, tree| {
            paths_are_as_before(world, tree);
            assert_eq!(world.inode(tree.dir).parent, ROOT);
        },
    ),
    (
        "a directory without its inode and its entry",
        |world, tree| {
            world.forget(ROOT, "dir");
            world.remove(keys::inode(tree.dir));
        },
        "is not a directory",
        "was recreated",
        |world, tree| {
            let path = format!("/lost+found/#{}/sub/deep", tree.dir);
            assert_eq!(world.paths(&[tree.deep]), [path]);
        },
    ),
    (
        "a missing root",
        |world, _| world.remove(keys::inode(ROOT)),
        "there is no root directory",
        "was recreated",
        paths_are_as_before,
    ),
    (
        "a root that is marked as unlinked",
        |world, _| {
            world.corrupt_inode(ROOT, |root| root.nlink = 0);
            world.put_record(keys::orphan(ROOT), &());
        },
        "the root directory is marked as an orphan",
        "is no longer marked as an orphan",
        paths_are_as_before,
    ),
    (
        "a file without a name",
        |world, tree| world.forget(tree.sub, "deep"),
        "link count 1, 0 names",
        "had no name, and was linked",
        |world, tree| {
            let lost = lost_found(world.store()).unwrap().unwrap();
            let deep = world.lookup(lost, &format!("#{}", tree.deep)).unwrap();
            assert_eq!((deep.ino, deep.size, deep.nlink), (tree.deep, 300, 1));
        },
    ),
    (
        "a directory without a name",
        |world, _| world.forget(ROOT, "dir"),
        "cannot be reached from the root",
        "had no name, and was linked",
        |world, tree| {
            assert_eq!(world.paths(&[tree.sub]), [format!("/lost+found/#{}/sub", tree.dir)]);
            assert_eq!(world.attr(ROOT).nlink, 3);
        },
    ),
    (
        "a wrong back link",
        |world, tree| {
            world.put_record(keys::back_link(tree.sub), &BackLink { parent: ROOT, cookie: DirCookie(90) })
        },
        "its back link to cookie 90",
        "corrected its back link",
        paths_are_as_before,
    ),
    (
        "a directory with two names",
        |world, tree| {
            let entry = Entry { cookie: DirCookie(40), ..world.entry(ROOT, "dir") };
            world.put_record(keys::entry(tree.sub, &name("again")), &entry);
            let listed = Listed { name: name("again"), ino: tree.dir, kind: FileKind::Directory };
            world.put_record(keys::listed(tree.sub, entry.cookie), &listed);
        },
        "2 names",
        "had several names: removed",
        paths_are_as_before,
    ),
    (
        "a directory within itself",
        |world, tree| {
            world.forget(ROOT, "dir");
            let entry = Entry { ino: tree.dir, kind: FileKind::Directory, cookie: DirCookie(40) };
            world.put_record(keys::entry(tree.sub, &name("again")), &entry);
            let listed = Listed { name: name("again"), ino: tree.dir, kind: FileKind::Directory };
            world.put_record(keys::listed(tree.sub, entry.cookie), &listed);
        },
        "cannot be reached from the root",
        "was its own ancestor",
        |world, tree| {
            assert_eq!(world.paths(&[tree.sub]), [format!("/lost+found/#{}/sub", tree.dir)]);
        },
    ),
];

pub const INODES: &[Case] = &[
    (
        "a wrong link count",
        |world, tree| world.corrupt_inode(tree.file, |inode| inode.nlink = 7),
        "link count 7, 2 names",
        "is 2, and was 7",
        paths_are_as_before,
    ),
    (
        "a wrong size and link count of a directory",
        |world, tree| world.corrupt_inode(tree.dir, |dir| (dir.size, dir.nlink) = (9, 9)),
        "size 9, 2 entries",
        "is 2, and was 9",
        paths_are_as_before,
    ),
    (
        "a directory with a wrong parent",
        |world, tree| world.corrupt_inode(tree.sub, |dir| dir.parent = ROOT),
        "its recorded parent is 1",
        "the parent of directory",
        paths_are_as_before,
    ),
    (
        "a linked file in the orphan list",
        |world, tree| world.put_record(keys::orphan(tree.deep), &()),
        "link count 1 and orphan: true",
        "is no longer marked as an orphan",
        paths_are_as_before,
    ),
    (
        "an unlinked file missing from the orphan list",
        |world, tree| {
            world.forget(tree.sub, "deep");
            world.corrupt_inode(tree.deep, |inode| inode.nlink = 0);
        },
        "link count 0 and orphan: false",
        "had no name, and was linked",
        nothing,
    ),
    (
        "an orphan without an inode",
        |world, _| world.put_record(keys::orphan(Ino(77)), &()),
        "orphan 77 does not exist",
        "removed the orphan record",
        paths_are_as_before,
    ),
    (
        "extended attributes without an inode",
        |world, _| world.put_record(keys::xattr(Ino(77), b"user.b"), &Bytes::new()),
        "extended attributes of inode 77",
        "extended attributes of inode 77, which does not exist",
        paths_are_as_before,
    ),
    (
        "a wrong count of extended attributes",
        |world, tree| world.corrupt_inode(tree.deep, |inode| inode.xattrs = 0),
        "counts 0 extended attributes, has 1",
        "is 1, and was 0",
        |world, tree| assert_eq!(world.attr(tree.deep).xattrs, 1),
    ),
    (
        "an mtime later than the ctime",
        |world, tree| world.corrupt_inode(tree.deep, |inode| inode.mtime.secs += 1 << 30),
        "mtime is later than ctime",
        "counts as set",
        paths_are_as_before,
    ),
];

pub const HELD: &[Case] = &[
    (
        "a lock missing from its session's index",
        |world, tree| world.remove(keys::holds(world.session, tree.written)),
        "lacks inode",
        "to the lock index",
        nothing,
    ),
    (
        "a session's index entry without a lock",
        |world, tree| world.put_record(keys::holds(world.session, tree.deep), &()),
        "on which it holds no lock",
        "from the lock index",
        nothing,
    ),
    (
        "an empty lock record",
        |world, tree| world.put_record(keys::locks(tree.deep, LockKind::Range), &Vec::<LockHeld>::new()),
        "an empty lock record",
        "removed an empty lock record",
        nothing,
    ),
    (
        "locks without an inode",
        |world, tree| {
            let locks = world.store().get(&keys::locks(tree.written, LockKind::Flock)).unwrap();
            world.store().put_raw(&keys::locks(Ino(77), LockKind::Flock), locks);
            world.put_record(keys::holds(world.session, Ino(77)), &());
        },
        "locks on inode 77, which does not exist",
        "removed the locks on inode 77",
        nothing,
    ),
    (
        "a lock with an unallocated generation",
        |world, _| world.put_record(keys::LOCK_GENERATION.to_vec(), &LockGeneration(0)),
        "is ahead of its counter",
        "continue after",
        nothing,
    ),
    (
        "a recall of a lock that is not held",
        |world, tree| world.put_record(keys::recalled(world.session, tree.deep), &vec![LockHandle(5)]),
        "that it does not hold",
        "dropped the recalls",
        nothing,
    ),
    (
        "an ended session that still has records",
        |world, _| world.remove(keys::session(world.session)),
        "which has ended",
        "it is now fenced",
        |world, tree| {
            assert!(world.machine.map().blocked.contains_key(&world.session));
            assert!(!world.store().any(&keys::writers(tree.written)).unwrap());
            assert_eq!(world.attr(tree.written).size, 9000);
        },
    ),
    (
        "a directory that is open for writing",
        |world, tree| world.put_record(keys::writer(tree.dir, world.session), &()),
        "is open for writing but is not a file",
        "removed the write lease",
        paths_are_as_before,
    ),
    (
        "a leftover truncation record",
        |world, tree| {
            let at = Timestamp { secs: 1, nanos: 0 };
            world.put_record(
                keys::legacy_truncation(tree.deep),
                &LegacyTruncation { size: 1, by: world.session, at, completed: None },
            );
        },
        "a truncation record of inode",
        "removed a truncation record",
        paths_are_as_before,
    ),
    (
        "a lease record without an inode",
        |world, _| world.put_record(keys::file_lease(Ino(9999)), &FileLease::default()),
        "a lease record of inode 9999",
        "removed the lease record",
        paths_are_as_before,
    ),
];

pub const NUMBERS: &[Case] = &[
    (
        "wrong usage of directories and users",
        |world, tree| {
            let sum: Sums = load(world.store(), &keys::tree_usage(tree.dir)).unwrap().unwrap();
            world.put_record(
                keys::tree_usage(tree.dir),
                &Sums { usage: Usage { bytes: 7, ..sum.usage }, ..sum },
            );
            world.remove(keys::tree_usage(tree.sub));
            world.remove(keys::user_usage(10));
            world.put_record(keys::user_usage(77), &UserUsage { usage: sum.usage, ..UserUsage::default() });
        },
        "its recorded usage is wrong",
        "recounted the usage",
        nothing,
    ),
    (
        "a missing back link of a hard link",
        |world, tree| {
            let others = world.store().all(&keys::other_back_links(tree.file)).unwrap();
            assert_eq!(others.len(), 1);
            world.remove(others[0].0.clone());
        },
        "its back links do not match its names",
        "corrected its back link",
        paths_are_as_before,
    ),
    (
        "a truncation that is pending on no brick",
        |world, _| {
            world.put_record(
                keys::pending_truncation(Ino(5)),
                &PendingTruncation { chunk_bytes: 1, pending: BTreeMap::new() },
            )
        },
        "is pending on no brick",
        "a truncation of inode 5",
        nothing,
    ),
    (
        "wrong counters",
        |world, _| {
            let mut counters: Counters = load(world.store(), keys::COUNTERS).unwrap().unwrap();
            (counters.inodes, counters.orphans, counters.truncations) = (1, 8, 9);
            counters.pending.insert(BrickId(3), 4);
            world.put_record(keys::COUNTERS.to_vec(), &counters);
        },
        "counted inodes, orphans and truncations",
        "corrected the counts",
        nothing,
    ),
    (
        "an inode counter below an existing inode",
        |world, tree| {
            let mut counters: Counters = load(world.store(), keys::COUNTERS).unwrap().unwrap();
            counters.next_ino = tree.file.0;
            world.put_record(keys::COUNTERS.to_vec(), &counters);
        },
        "is ahead of its counter",
        "the next inode number is",
        |world, tree| {
            let new = world.mkdir(ROOT, "new");
            assert!(new > tree.written, "{new}");
        },
    ),
    (
        "an inode counter above the map's limit",
        |world, _| {
            let mut counters: Counters = load(world.store(), keys::COUNTERS).unwrap().unwrap();
            counters.next_ino += 10 * inode_numbers::BLOCK;
            world.put_record(keys::COUNTERS.to_vec(), &counters);
        },
        "the map allows them below",
        "the map now allows the issued inode numbers up to",
        paths_are_as_before,
    ),
    (
        "a gap in the change journal",
        |world, _| world.remove(keys::journal(JournalIndex(3))),
        "change journal: found entry 4, expected 3",
        "the change journal begins at entry 4",
        nothing,
    ),
    (
        "a journal entry missing from its directory",
        |world, tree| {
            let index = JournalIndex(2);
            let dir: Ino = load(world.store(), &keys::journal(index)).unwrap().unwrap();
            assert_eq!(dir, tree.dir);
            world.remove(keys::change(dir, index));
        },
        "does not have entry 2",
        "the change journal begins at entry 3",
        nothing,
    ),
    (
        "a directory's event missing from the journal",
        |world, tree| {
            let change = world.store().get(&keys::change(ROOT, JournalIndex(1))).unwrap();
            world.store().put_raw(&keys::change(tree.deep, JournalIndex(1)), change);
        },
        "in the directories",
        "which the change journal does not have",
        nothing,
    ),
    (
        "a change journal that begins too late",
        |world, _| {
            let mut journal: Journal = load(world.store(), keys::JOURNAL).unwrap().unwrap();
            journal.first = JournalIndex(4);
            world.put_record(keys::JOURNAL.to_vec(), &journal);
        },
        ", expected 4",
        "from before the start of the change journal",
        nothing,
    ),
    (
        "a change journal that ends too early",
        |world, _| {
            let mut journal: Journal = load(world.store(), keys::JOURNAL).unwrap().unwrap();
            journal.next = JournalIndex(journal.next.0 - 1);
            world.put_record(keys::JOURNAL.to_vec(), &journal);
        },
        "but its recorded end is",
        "the change journal begins",
        nothing,
    ),
];
