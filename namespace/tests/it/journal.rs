//! The change journal in the state machine.

use std::collections::BTreeMap;
use std::sync::Arc;

use namespace::command::{Command, LogIndex, Op, Outcome};
use namespace::config::JOURNAL_ENTRIES;
use namespace::gates::SCALED_UPKEEP;
use namespace::machine::Machine;
use namespace::store::records::Counters;
use namespace::store::{Read, keys};
use namespace::tree::replicated::journal::{TRUNCATE_EVERY, changes};
use namespace::txn::{TxnError, load};
use proptest::prelude::*;
use wire::id::{DirCookie, Ino, JournalIndex};
use wire::meta::*;
use wire::status::{FsError, Status};

use crate::harness::{CLUSTER, ROOT, World, acquire, empty_flush, flush, name, new, truncation, written};
use crate::store::MemStore;

type Listing = BTreeMap<Name, Ino>;

fn journal(world: &World) -> Journal {
    load(&**world.machine.store(), keys::JOURNAL).unwrap().unwrap()
}

fn events_after(world: &World, dir: Ino, after: Option<u64>, max: usize) -> Changes {
    match changes(&**world.machine.store(), dir, after.map(JournalIndex), max) {
        Ok(page) => page,
        Err(TxnError::Status(status)) => panic!("{status}"),
        Err(TxnError::Store(error)) => panic!("{error}"),
    }
}

fn listing(world: &mut World, dir: Ino) -> Listing {
    world.page(dir, DirCookie(0), 1000).0.into_iter().map(|entry| (entry.name, entry.ino)).collect()
}

/// Applies a change event to a listing, and checks that the event is consistent with it.
fn replay(listing: &mut Listing, change: &Change) {
    let Change { name, ino, what, .. } = change;
    match what {
        What::Create | What::Mkdir | What::Mknod | What::Symlink | What::Link => {
            assert_eq!(listing.insert(name.clone(), *ino), None, "{change:?}");
        }
        What::Unlink | What::Rmdir | What::RenameFrom { .. } => {
            assert_eq!(listing.remove(name), Some(*ino), "{change:?}");
        }
        What::RenameTo { .. } => {
            listing.insert(name.clone(), *ino);
        }
        What::SetAttr | What::Truncate | What::SetXattr | What::Write => {
            assert_eq!(listing.get(name), Some(ino), "{change:?}");
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct Step {
    kind: u8,
    dir: usize,
    other: usize,
    x: usize,
    y: usize,
    n: u8,
}

const NAMES: [&str; 4] = ["a", "b", "c", ".brickyard.watch"];

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = (0..15u8, 0..6usize, 0..6usize, 0..4usize, 0..4usize, any::<u8>())
        .prop_map(|(kind, dir, other, x, y, n)| Step { kind, dir, other, x, y, n });
    prop::collection::vec(step, 1..120)
}

fn request(world: &World, step: &Step, dirs: &[Ino], inodes: &[Ino]) -> FsRequest {
    let (parent, other) = (dirs[step.dir % dirs.len()], dirs[step.other % dirs.len()]);
    let (x, y) = (name(NAMES[step.x]), name(NAMES[step.y]));
    let ino = inodes[usize::from(step.n) % inodes.len()];
    let empty = empty_flush(ino, world.grant(ino).unwrap_or_default());
    let new = new(0o755);
    match step.kind {
        0 | 1 => FsRequest::Mkdir { parent, name: x, new },
        2 => {
            let access = if step.n & 1 == 0 { Access::Write } else { Access::Read };
            FsRequest::Create { parent, name: x, new, exclusive: access == Access::Write, access }
        }
        3 => FsRequest::Mknod { parent, name: x, new, kind: FileKind::Fifo, rdev: 0 },
        4 => FsRequest::Symlink { parent, name: x, target: "to".into(), new },
        5 => FsRequest::Link { ino, parent, name: x, checked: None.into() },
        6 => FsRequest::Unlink { parent, name: x, checked: Default::default() },
        7 => FsRequest::Rmdir { parent, name: x, checked: Default::default() },
        8..=10 => {
            let modes = [
                RenameMode::Replace,
                RenameMode::NoReplace,
                RenameMode::Exchange,
                RenameMode::Whiteout,
                RenameMode::NoReplaceWhiteout,
            ];
            let mode = modes[usize::from(step.n) % modes.len()];
            FsRequest::Rename {
                parent,
                name: x,
                new_parent: other,
                new_name: y,
                mode,
                checked: Default::default(),
            }
        }
        11 if step.n & 1 == 0 => {
            flush(Flush { then: truncation(u64::from(step.n), Timestamp::default()), ..empty })
        }
        11 => FsRequest::SetAttr {
            ino,
            changes: AttrChanges { mode: Some(0o700), ..AttrChanges::default() },
            checked: None.into(),
        },
        12 => {
            let name = "user.a".into();
            FsRequest::SetXattr { ino, name, value: "x".into(), mode: XattrMode::Any, checked: None.into() }
        }
        13 => acquire(ino, WriteMode::Exclusive, None),
        _ => flush(Flush { written: written(u64::from(step.n), Timestamp::default()), ..empty }),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    /// Replaying the later events on any earlier listing of a directory gives its final listing, with each event once
    /// and in order. A failed command adds no event. Other batch boundaries give the same state. All of this also
    /// holds with a trash.
    #[test]
    fn replayed_journal_reproduces_every_listing(steps in steps(), has_trash in any::<bool>()) {
        let mut world = World::new();
        if has_trash {
            let rule = TrashRule::Keep { for_s: 1000, min_age_s: 0, frees_early: false.into() };
            world.fs(FsRequest::SetTrash { ino: ROOT, rule }).unwrap();
        }
        let mut dirs = vec![ROOT, world.mkdir(ROOT, "d"), world.mkdir(ROOT, "e")];
        let mut inodes = vec![world.file(ROOT, "f"), world.file(dirs[1], "g")];
        let begin = world.machine.store().dump();
        let mut commands: Vec<Command> = Vec::new();
        let mut snapshots: Vec<(u64, BTreeMap<Ino, Listing>)> = Vec::new();
        for step in &steps {
            let command = world.command(request(&world, step, &dirs, &inodes));
            commands.push(command.clone());
            let before = journal(&world);
            let answer = world.batch(vec![command]).answers.remove(0);
            match answer {
                Ok(Outcome::Fs(FsReply::Attr(attr) | FsReply::Created { attr, .. })) => {
                    let known = if attr.kind == FileKind::Directory { &mut dirs } else { &mut inodes };
                    if !known.contains(&attr.ino) {
                        known.push(attr.ino);
                    }
                }
                Err(_) => prop_assert_eq!(journal(&world), before),
                Ok(_) => {}
            }
            let now = journal(&world).newest().0;
            let listings = dirs.iter().map(|dir| (*dir, listing(&mut world, *dir))).collect();
            snapshots.push((now, listings));
        }
        world.assert_consistent();
        let (_, last) = snapshots.last().unwrap().clone();
        let mut all = 0;
        for (index, listings) in &snapshots {
            for (dir, listed) in listings {
                let (mut listed, mut at, mut entries) = (listed.clone(), *index, Vec::new());
                // Read in pages, as a client does.
                loop {
                    let page = events_after(&world, *dir, Some(at), 3);
                    prop_assert!(!page.lost && page.until.0 >= at);
                    at = page.until.0;
                    let end = page.changes.len() < 3;
                    entries.extend(page.changes);
                    if end {
                        break;
                    }
                }
                prop_assert!(entries.is_sorted_by_key(|(index, _)| *index));
                entries.iter().for_each(|(_, change)| replay(&mut listed, change));
                prop_assert_eq!(&listed, &last[dir]);
                all += entries.len();
            }
        }
        prop_assert!(all > 0 || journal(&world).next <= JournalIndex(20));
        let again = Arc::new(MemStore::default());
        begin.into_iter().for_each(|(key, value)| again.put_raw(&key, Some(value)));
        let at = Timestamp::default();
        let mut other = Machine::open(again.clone(), CLUSTER, 2, at).unwrap();
        for part in commands.chunks(7) {
            let first = other.applied().0 + 1;
            let entries: Vec<_> = (first..).map(LogIndex).zip(part.iter().cloned()).collect();
            other.apply(&entries).unwrap();
        }
        prop_assert_eq!(world.machine.store().dump(), again.dump());
    }
}

/// The two events of a rename refer to each other. An exchange removes no name, and a rename onto the same file is no
/// event.
#[test]
fn rename_is_recorded_in_both_directories() {
    let mut world = World::new();
    let (d, e) = (world.mkdir(ROOT, "d"), world.mkdir(ROOT, "e"));
    let (x, y) = (world.file(d, "x"), world.file(e, "y"));
    let from = journal(&world).newest().0;
    let events = |world: &World, dir: Ino, after: u64| -> Vec<(Vec<u8>, Ino, What)> {
        let changes = events_after(world, dir, Some(after), 99).changes.into_iter();
        changes.map(|(_, change)| (change.name.as_bytes().to_vec(), change.ino, change.what)).collect()
    };
    world.rename((d, "x"), (e, "y"), RenameMode::Replace).unwrap();
    let moved_out = What::RenameFrom { dir: e, name: name("y") };
    assert_eq!(events(&world, d, from), [(b"x".to_vec(), x, moved_out)]);
    assert_eq!(events(&world, e, from), [(b"y".to_vec(), x, What::RenameTo { dir: d, name: name("x") })]);
    let from = journal(&world).newest().0;
    let z = world.file(d, "z");
    world.rename((d, "z"), (e, "y"), RenameMode::Exchange).unwrap();
    let moved_in = What::RenameTo { dir: e, name: name("y") };
    assert_eq!(events(&world, d, from + 1), [(b"z".to_vec(), x, moved_in)]);
    assert_eq!(events(&world, e, from), [(b"y".to_vec(), z, What::RenameTo { dir: d, name: name("z") })]);
    world.fs(FsRequest::Link { ino: z, parent: e, name: name("same"), checked: None.into() }).unwrap();
    let from = journal(&world).newest().0;
    world.rename((e, "y"), (e, "same"), RenameMode::Replace).unwrap();
    assert_eq!(journal(&world).newest().0, from);
    assert!(world.attr(y).nlink == 0);
}

/// No operation can create the name of the watch file. An entry that already has this name can be renamed.
#[test]
fn name_of_the_watch_file_is_reserved() {
    let mut world = World::new();
    let file = world.file(ROOT, "f");
    let (parent, watch) = (ROOT, name(".brickyard.watch"));
    for request in [
        FsRequest::Mkdir { parent, name: watch.clone(), new: new(0o755) },
        FsRequest::Mknod { parent, name: watch.clone(), new: new(0), kind: FileKind::File, rdev: 0 },
        FsRequest::Symlink { parent, name: watch.clone(), target: "f".into(), new: new(0) },
        FsRequest::Link { ino: file, parent, name: watch.clone(), checked: None.into() },
        FsRequest::Create {
            parent,
            name: watch.clone(),
            new: new(0),
            exclusive: true,
            access: Access::Write,
        },
    ] {
        assert_eq!(world.err(request), FsError::NotPermitted);
    }
    let rejected = world.rename((ROOT, "f"), (ROOT, ".brickyard.watch"), RenameMode::Replace);
    assert_eq!(rejected, Err(Status::Fs(FsError::NotPermitted)));
    // Give a file the name, as an older state may have.
    let store = world.machine.store().clone();
    let entry = store.get(&keys::entry(ROOT, &name("f"))).unwrap();
    store.put_raw(&keys::entry(ROOT, &watch), entry);
    store.put_raw(&keys::entry(ROOT, &name("f")), None);
    world.rename((ROOT, ".brickyard.watch"), (ROOT, "g"), RenameMode::Replace).unwrap();
    assert_eq!(world.lookup(ROOT, "g").unwrap().ino, file);
}

/// Events beyond the limit of count or age are dropped in batches, the oldest first. The limits can be changed, and
/// invalid ones are rejected.
#[test]
fn journal_is_truncated_to_its_limits() {
    let mut world = World::new();
    let dirs = [ROOT, world.mkdir(ROOT, "d")];
    let configure = |world: &mut World, most_entries, most_age_s| {
        world.op(Op::Journal(JournalLimits { max_entries: most_entries, max_age_s: most_age_s }))
    };
    for (most_entries, most_age_s) in
        [(Some(TRUNCATE_EVERY - 1), None), (Some(u64::MAX), None), (None, Some(0))]
    {
        assert_eq!(configure(&mut world, most_entries, most_age_s), Err(Status::Malformed));
    }
    let made = configure(&mut world, Some(1000), None);
    assert!(matches!(made, Ok(Outcome::Journal(Journal { max_entries: 1000, .. }))), "{made:?}");
    let mut longest = 0;
    let mut make = |world: &mut World, number: usize| {
        world.file(dirs[number % 2], &number.to_string());
        let kept = journal(world);
        longest = longest.max(kept.next.0 - kept.first.0);
    };
    for number in 0..4000 {
        make(&mut world, number);
    }
    let kept = journal(&world);
    assert!(kept.next.0 - kept.first.0 >= 1000 - 1);
    world.assert_consistent();
    // The clock advances by one second for each command.
    configure(&mut world, None, Some(300)).unwrap();
    for number in 4000..6000 {
        make(&mut world, number);
    }
    assert!(longest <= 1000 + TRUNCATE_EVERY, "{longest}");
    let kept = journal(&world);
    assert!((300..=300 + TRUNCATE_EVERY).contains(&(kept.next.0 - kept.first.0)), "{kept:?}");
    let store = world.machine.store();
    assert_eq!(store.all(b"J").unwrap().len() as u64, kept.next.0 - kept.first.0);
    world.assert_consistent();
    // The indexes continue after a restart.
    world.reopen();
    world.file(ROOT, "last");
    assert_eq!(journal(&world).next.0, kept.next.0 + 1);
    world.assert_consistent();
}

/// Invariant 6. A limit that the administrator has set does not grow.
#[test]
fn default_limit_grows_with_the_inodes() {
    const INODES: u64 = 16 * JOURNAL_ENTRIES;
    for (version, inodes, max_entries, limit) in [
        (SCALED_UPKEEP, INODES, None, INODES / 4),
        (SCALED_UPKEEP, 2, None, JOURNAL_ENTRIES),
        (SCALED_UPKEEP, INODES, Some(1000), 1000),
        (SCALED_UPKEEP - 1, INODES, None, JOURNAL_ENTRIES),
    ] {
        let mut world = World::at_version(version);
        world.file(ROOT, "oldest");
        // The records claim that more inodes and more events have followed.
        let counters: Counters = load(world.store(), keys::COUNTERS).unwrap().unwrap();
        world.put_record(keys::COUNTERS.to_vec(), &Counters { inodes, ..counters });
        let next = JournalIndex(2 * JOURNAL_ENTRIES);
        world.put_record(keys::JOURNAL.to_vec(), &Journal { next, ..journal(&world) });
        world.reopen();
        let shown = world.op(Op::Journal(JournalLimits { max_entries, max_age_s: None }));
        assert_eq!(shown, Ok(Outcome::Journal(Journal { max_entries: limit, ..journal(&world) })));
        assert_eq!(journal(&world).covers(JournalIndex(0)), limit > next.0);
    }
}

/// A read from an index that was dropped, or that was never assigned, reports lost events.
#[test]
fn read_outside_the_journal_reports_lost_events() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "d");
    let all = events_after(&world, ROOT, Some(0), 99);
    assert!(!all.lost && all.changes.len() == 1);
    assert!(events_after(&world, ROOT, Some(2), 99).lost);
    world.op(Op::Journal(JournalLimits { max_entries: Some(TRUNCATE_EVERY), max_age_s: None })).unwrap();
    for number in 0..3 * TRUNCATE_EVERY {
        world.file(dir, &number.to_string());
    }
    let kept = journal(&world);
    let lost = events_after(&world, dir, Some(kept.first.0 - 2), 99);
    assert_eq!((lost.lost, lost.until, lost.changes.len()), (true, kept.newest(), 0));
    let oldest = events_after(&world, dir, Some(kept.first.0 - 1), 99);
    assert_eq!((oldest.lost, oldest.changes[0].0, oldest.changes.len()), (false, kept.first, 99));
    assert_eq!(oldest.until.0, kept.first.0 + 98);
    let beyond = events_after(&world, dir, Some(kept.newest().0), 99);
    assert_eq!((beyond.lost, beyond.until), (false, kept.newest()));
    assert!(events_after(&world, dir, Some(kept.next.0), 99).lost);
    // The position also advances past other directories' events, so the watcher of an idle directory loses nothing.
    assert_eq!(events_after(&world, ROOT, Some(kept.newest().0), 99).until, kept.newest());
}

/// A state from before the journal existed records nothing until a command starts the journal. A read of earlier
/// events reports them as lost.
#[test]
fn state_without_a_journal_gets_one() {
    let mut old = World::new();
    let store = old.machine.store().clone();
    store.put_raw(keys::JOURNAL, None);
    old.reopen();
    old.file(ROOT, "before");
    old.assert_consistent();
    assert!(store.all(b"J").unwrap().is_empty() && store.all(b"E").unwrap().is_empty());
    let not_yet = changes(&*store, ROOT, None, 9);
    assert!(matches!(not_yet, Err(TxnError::Status(Status::Busy))));
    old.op(Op::Journal(JournalLimits::default())).unwrap();
    assert!(events_after(&old, ROOT, Some(0), 99).lost);
    let now = events_after(&old, ROOT, None, 99).until;
    old.file(ROOT, "f");
    assert_eq!(events_after(&old, ROOT, Some(now.0), 99).changes.len(), 1);
    assert!(events_after(&old, ROOT, Some(0), 99).lost);
    old.assert_consistent();
}

/// A removed directory returns its last events and reports that it is gone. Watching a file fails.
#[test]
fn removed_directory_reports_its_last_events() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "d");
    let before = journal(&world).newest().0;
    world.file(dir, "f");
    world.unlink(dir, "f").unwrap();
    world.fs(FsRequest::Rmdir { parent: ROOT, name: name("d"), checked: Default::default() }).unwrap();
    for freed in [false, true] {
        if freed {
            world.op(Op::Reclaim(vec![dir])).unwrap();
        }
        let last = events_after(&world, dir, Some(before), 99);
        assert_eq!((last.gone, last.changes.len()), (true, 2));
        let part = events_after(&world, dir, Some(before), 1);
        assert_eq!((part.gone, part.changes.len()), (false, 1));
    }
    let store = world.machine.store().clone();
    assert!(matches!(changes(&*store, dir, None, 9), Err(TxnError::Status(Status::Fs(FsError::Stale)))));
    let file = world.file(ROOT, "f");
    let rejected = changes(&*store, file, None, 9);
    assert!(matches!(rejected, Err(TxnError::Status(Status::Fs(FsError::NotDirectory)))));
}

#[test]
fn whole_journal_is_read_in_pages() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    world.file(dir, "file");
    world.file(ROOT, "other");
    let read = |after, max| {
        let page =
            namespace::tree::replicated::journal::page(world.store(), wire::id::JournalIndex(after), max)
                .unwrap();
        page.entries.into_iter().map(|(dir, change)| (dir, change.name)).collect::<Vec<_>>()
    };
    assert_eq!(read(0, 2), [(ROOT, name("dir")), (dir, name("file"))]);
    assert_eq!(read(2, 2), [(ROOT, name("other"))]);
    assert_eq!([read(3, 2), read(u64::MAX, 2)], [Vec::new(), Vec::new()]);
}
