//! The rules of volumes, snapshots, schedules and clones, one at a time.

use namespace::command::Op;
use namespace::command::bricks::TruncationAck;
use namespace::command::snapshots::SnapshotOp;
use namespace::config::{
    CLONE_LAYERS, DEEP_LAYERS, DIFF_RECORDS, JOB_SNAPSHOT_AGE_S, REPLIES_PER_SESSION, RESERVED_SNAPSHOTS,
    SNAPSHOTS_PER_GUEST, VOLUME_CHECK_LINKS,
};
use namespace::snapshots::replicated::job_snapshots;
use namespace::snapshots::replicated::lifecycle::saved_keys;
use namespace::store::keys;
use namespace::store::volumes::deleted;
use wire::id::{BrickId, Ino, SnapshotId};
use wire::layer::Layer;
use wire::layout::FileLayout;
use wire::meta::volume::*;
use wire::meta::*;
use wire::status::{FsError, Status};
use wire::version::Added;

use super::bricks::{Bricks, CHUNK};
use super::copy::{Reader, Tree, diff, patch};
use super::{clone_file, manage, manual, taken};
use crate::harness::{IMMUTABLE, ROOT, World, file_state, name, new, set_flags, truncation};

const CROSSES: Status = Status::Fs(FsError::CrossesVolume(Added(())));
const STALE: Result<FsReply, Status> = Err(Status::Fs(FsError::Stale));

fn link(ino: Ino, parent: Ino, text: &str) -> FsRequest {
    FsRequest::Link { ino, parent, name: name(text), checked: None.into() }
}

fn rmdir(parent: Ino, text: &str) -> FsRequest {
    FsRequest::Rmdir { parent, name: name(text), checked: None.into() }
}

fn copy(world: &mut World, root: Ino, snapshot: Option<SnapshotRef>) -> Tree {
    Reader { world, bricks: &Bricks::default(), snapshot }.tree(root)
}

fn snapshots(world: &mut World, volume: Ino) -> Vec<SnapshotInfo> {
    match world.manage(VolumeRequest::Snapshots { volume }) {
        VolumeReply::Snapshots(all) => all,
        other => panic!("{other:?}"),
    }
}

fn names(world: &mut World, volume: Ino) -> String {
    snapshots(world, volume).iter().map(|info| info.name.to_string()).collect::<Vec<_>>().join(" ")
}

/// Writes to a file, which adds a layer if a snapshot or a clone has its data.
pub fn touch(world: &mut World, ino: Ino) -> FileState {
    let file = world.acquire(ino);
    world.release(ino);
    file
}

#[test]
fn renames_and_links_do_not_cross_an_edge() {
    let (mut world, volume) = World::with_volume();
    let (other, inner) = (world.make_volume(ROOT, "w"), world.mkdir(volume, "inner"));
    let file = world.file(inner, "f");
    for dir in [ROOT, other] {
        let outside = world.file(dir, "g");
        for mode in [RenameMode::Replace, RenameMode::Exchange] {
            assert_eq!(world.rename((inner, "f"), (dir, "g"), mode), Err(CROSSES));
            assert_eq!(world.rename((dir, "g"), (inner, "f"), mode), Err(CROSSES));
        }
        assert_eq!(world.fs(link(file, dir, "h")), Err(CROSSES));
        assert_eq!(world.fs(link(outside, volume, "h")), Err(CROSSES));
    }
    assert_eq!(world.rename((ROOT, "w"), (inner, "w"), RenameMode::Replace), Err(CROSSES));
    world.rename((inner, "f"), (volume, "f"), RenameMode::Replace).unwrap();
    world.fs(link(file, inner, "h")).unwrap();
    let reserved = Err(FsError::NotPermitted.into());
    assert_eq!(world.rename((volume, "f"), (volume, ".snapshots"), RenameMode::Replace), reserved);
    assert_eq!(world.fs(link(file, volume, ".snapshots")).map(drop), reserved);
    assert_eq!(
        world.err(FsRequest::Mkdir { parent: volume, name: name(".snapshots"), new: new(0o755) }),
        FsError::NotPermitted
    );
    world.mkdir(inner, ".snapshots");
    assert_eq!(world.manage(VolumeRequest::Remove { volume }), VolumeReply::Done);
    world.rename((volume, "f"), (ROOT, "f"), RenameMode::Replace).unwrap();
    world.assert_consistent();
}

#[test]
fn volumes_do_not_nest() {
    let (mut world, volume) = World::with_volume();
    let (inner, outer, cluster) =
        (world.mkdir(volume, "inner"), world.mkdir(ROOT, "outer"), world.mkdir(ROOT, ".cluster"));
    let used = world.mkdir(ROOT, "used");
    world.file(used, ".snapshots");
    world.rename((ROOT, "v"), (outer, "v"), RenameMode::Replace).unwrap();
    for (dir, rejection) in [
        (inner, VolumeRejection::Nested("/outer/v".into())),
        (outer, VolumeRejection::Nested("/outer/v".into())),
        (volume, VolumeRejection::AlreadyVolume),
        (ROOT, VolumeRejection::SystemDirectory),
        (cluster, VolumeRejection::SystemDirectory),
        (used, VolumeRejection::ReservedName),
    ] {
        assert_eq!(world.manage(VolumeRequest::Create { dir }), rejection.into());
    }
    let VolumeReply::Volume(found) = world.manage(VolumeRequest::Find { ino: inner }) else { panic!() };
    assert_eq!((found.root, &found.path[..]), (volume, &b"/outer/v"[..]));
    assert_eq!(world.manage(VolumeRequest::List { after: Ino(0) }), VolumeReply::Volumes(vec![found]));
    assert_eq!(world.manage(VolumeRequest::List { after: volume }), VolumeReply::Volumes(Vec::new()));
    assert_eq!(world.manage(VolumeRequest::Find { ino: outer }), VolumeRejection::NotVolume.into());
    world.assert_consistent();
}

/// The first file has so many links that the search needs a second command.
#[test]
fn hard_link_across_the_edge_prevents_a_volume() {
    let (mut world, _) = World::with_volume();
    let dir = world.mkdir(ROOT, "dir");
    let (many, crossing) = (world.file(dir, "many"), world.file(dir, "crossing"));
    let links = (0..VOLUME_CHECK_LINKS).map(|nth| world.command(link(many, dir, &nth.to_string()))).collect();
    world.batch(links);
    world.fs(link(crossing, ROOT, "outside")).unwrap();
    let create = |world: &mut World| world.manage(VolumeRequest::Create { dir });
    assert!(matches!(create(&mut world), VolumeReply::Volume(VolumeInfo { is_ready: false, .. })));
    assert_eq!(world.fs(link(many, ROOT, "late")), Err(CROSSES));
    assert_eq!(world.manage(VolumeRequest::Take(manual(dir, "s"))), VolumeRejection::NotReady.into());
    assert_eq!(create(&mut world), VolumeRejection::HardLink("/outside".into()).into());
    assert!(!*world.attr(dir).is_volume);
    world.unlink(ROOT, "outside").unwrap();
    assert!(matches!(create(&mut world), VolumeReply::Volume(VolumeInfo { is_ready: true, .. })));
    world.assert_consistent();
}

#[test]
fn creation_recalls_the_delegations_around_a_volume() {
    let (mut world, _) = World::with_volume();
    let (above, beside) = (world.mkdir(ROOT, "above"), world.mkdir(ROOT, "beside"));
    let dir = world.mkdir(above, "dir");
    let below = world.mkdir(dir, "below");
    let is_delegated = |world: &mut World, dir| {
        matches!(
            world.fs(FsRequest::TakeDelegation { dir, uid: 10, reserve: 0 }),
            Ok(FsReply::Delegation { .. })
        )
    };
    assert!(is_delegated(&mut world, beside));
    for delegated in [above, dir, below] {
        assert!(is_delegated(&mut world, delegated));
        let create = world.command(manage(VolumeRequest::Create { dir }));
        let applied = world.batch(vec![create]);
        assert_eq!(
            (applied.answers, applied.effects.needed_delegations),
            (vec![Err(Status::Busy)], vec![delegated])
        );
        world.fs(FsRequest::ReleaseDelegation { dir: delegated }).unwrap();
    }
    assert!(matches!(world.manage(VolumeRequest::Create { dir }), VolumeReply::Volume(_)));
    assert_eq!([above, dir, below].map(|dir| is_delegated(&mut world, dir)), [true, false, true]);
}

#[test]
fn volume_has_its_own_trash() {
    let (mut world, volume) = World::with_volume();
    world.enable_trash(ROOT);
    let inner = world.mkdir(volume, "inner");
    let (inside, outside) = (world.written_file(inner, "f", CHUNK), world.written_file(ROOT, "g", CHUNK));
    world.unlink(inner, "f").unwrap();
    world.unlink(ROOT, "g").unwrap();
    assert_eq!(world.paths(&[inside, outside]), ["/v/.trash/1970-01-01/inner/f", "/.trash/1970-01-01/g"]);
    let trash = namespace::tree::replicated::trash::read(world.store()).unwrap()[&volume];
    assert_eq!((trash.rule, trash.for_s), (TrashRule::AsAbove, 86_400));
    world.assert_consistent();
}

#[test]
fn volume_has_its_own_lost_and_found() {
    let (mut world, volume) = World::with_volume();
    let file = world.file(volume, "f");
    let cookie = world.entry(volume, "f").cookie;
    world.remove(keys::entry(volume, &name("f")));
    world.remove(keys::listed(volume, cookie));
    world.repair();
    assert_eq!(world.paths(&[file]), [format!("/v/lost+found/#{file}")]);
    world.assert_consistent();
}

#[test]
fn snapshots_keep_an_empty_volume_from_being_removed() {
    let (mut world, volume) = World::with_volume();
    let snapshot = world.snapshot(volume, "s");
    world.mkdir(ROOT, "other");
    assert_eq!(world.err(rmdir(ROOT, "v")), FsError::NotEmpty);
    assert_eq!(
        world.rename((ROOT, "other"), (ROOT, "v"), RenameMode::Replace),
        Err(FsError::NotEmpty.into())
    );
    world.manage(VolumeRequest::Delete(snapshot));
    assert_eq!(world.manage(VolumeRequest::Remove { volume }), VolumeRejection::HasSnapshots.into());
    world.fs(rmdir(ROOT, "v")).unwrap();
    assert_eq!(world.manage(VolumeRequest::List { after: Ino(0) }), VolumeReply::Volumes(Vec::new()));
    world.assert_consistent();
}

#[test]
fn snapshot_shows_only_its_volume() {
    let (mut world, volume) = World::with_volume();
    let (outside, old, removed) =
        (world.file(ROOT, "f"), world.file(volume, "old"), world.file(volume, "removed"));
    let unnamed = world.attr_of(FsRequest::CreateUnnamed { parent: volume, new: new(0o600) }).ino;
    world.unlink(volume, "removed").unwrap();
    let snapshot = world.snapshot(volume, "s");
    let later = world.file(volume, "later");
    world.fs(link(unnamed, volume, "named")).unwrap();
    for ino in [ROOT, outside, removed, unnamed, later] {
        assert_eq!(world.read_in(snapshot, ino, SnapshotQuery::GetAttr), STALE, "{ino}");
    }
    assert_eq!(
        world.read_in(snapshot, volume, SnapshotQuery::LookupParent).unwrap().attr().unwrap().ino,
        volume
    );
    assert!(world.read_in(snapshot, old, SnapshotQuery::GetAttr).is_ok());
    world.manage(VolumeRequest::Delete(snapshot));
    assert_eq!(world.read_in(snapshot, old, SnapshotQuery::GetAttr), STALE);
}

/// The owner of an open file that is unlinked can still set its attributes, including its ACL.
#[test]
fn changes_of_an_orphan_reach_no_snapshot() {
    let (mut world, volume) = World::with_volume();
    let file = world.file(volume, "f");
    world.set_xattr(file, "user.old", b"1").unwrap();
    let (snapshot, before) = (world.snapshot(volume, "s"), copy(&mut world, volume, None));
    world.unlink(volume, "f").unwrap();
    for text in ["user.old", "user.new"] {
        world.set_xattr(file, text, b"2").unwrap();
    }
    assert_eq!(copy(&mut world, volume, Some(snapshot)), before);
    let added = world.read_in(snapshot, file, SnapshotQuery::GetXattr("user.new".into()));
    assert_eq!(added, Err(FsError::NoAttribute.into()));
}

/// The directory needs several pages of the view and of the diff.
#[test]
fn snapshot_writes_the_same_records_for_any_tree() {
    let (mut world, volume) = World::with_volume();
    let mut take = |files: usize| {
        for nth in 0..files {
            world.file(volume, &nth.to_string());
        }
        let before = world.store().dump();
        let snapshot = world.snapshot(volume, &files.to_string());
        (snapshot, world.store().dump().iter().filter(|(key, value)| before.get(*key) != Some(value)).count())
    };
    let ((_, of_empty), (first, of_full)) = (take(0), take(DIFF_RECORDS + 100));
    assert_eq!(of_empty, of_full);
    let old = copy(&mut world, volume, None);
    for nth in 0..DIFF_RECORDS + 100 {
        let text = nth.to_string();
        match nth % 4 {
            0 => world.unlink(volume, &text).unwrap(),
            1 => world.rename((volume, &text), (volume, &format!("{text}x")), RenameMode::Replace).unwrap(),
            2 => _ = world.file(volume, &format!("{text}y")),
            _ => {}
        }
    }
    let (second, new) = (world.snapshot(volume, "second"), copy(&mut world, volume, None));
    assert_eq!(copy(&mut world, volume, Some(first)), old);
    assert_eq!(patch(&old, &new, volume, &diff(&mut world, first, second)), new);
}

#[test]
fn snapshot_needs_a_volume_without_writers() {
    let (mut world, volume) = World::with_volume();
    let (dir, outside) = (world.mkdir(volume, "dir"), world.written_file(ROOT, "g", CHUNK));
    let file = world.written_file(dir, "f", CHUNK);
    let take = manage(VolumeRequest::Take(manual(volume, "s")));
    world.acquire(outside);
    world.fs(FsRequest::TakeDelegation { dir, uid: 10, reserve: 0 }).unwrap();
    assert_eq!(world.fs(take.clone()), Err(Status::Busy));
    world.fs(FsRequest::ReleaseDelegation { dir }).unwrap();
    let writer = world.open_session(2);
    world.as_session(writer, |world| world.acquire(file));
    assert_eq!(world.fs(take.clone()), Err(Status::Busy));
    world.evict(writer);
    assert_eq!(
        world.fs(take.clone()),
        Err(Status::Busy),
        "the bricks may still apply that writer's requests"
    );
    let bricks = vec![(BrickId(0), CHUNK), (BrickId(1), CHUNK)];
    let ack = TruncationAck { ino: file, map: world.machine.map().epoch, bricks };
    world.op(Op::TruncationsDone { acks: vec![ack], freed: Vec::new() }).unwrap();
    taken(volume, world.fs(take));
}

/// The session works elsewhere while its request for a snapshot waits, so it can acknowledge no reply.
#[test]
fn full_reply_window_does_not_block_a_snapshot() {
    let (mut world, volume) = World::with_volume();
    let dir = world.mkdir(volume, "dir");
    let file = world.written_file(volume, "f", CHUNK);
    world.acquire(file);
    world.fs(FsRequest::TakeDelegation { dir, uid: 10, reserve: 0 }).unwrap();
    let take = world.command(manage(VolumeRequest::Take(manual(volume, "s"))));
    assert_eq!(world.batch(vec![take.clone()]).answers, [Err(Status::Busy)]);
    let elsewhere = (0..REPLIES_PER_SESSION).map(|_| world.command(rmdir(ROOT, "absent"))).collect();
    world.batch(elsewhere);
    assert_eq!(world.fs(rmdir(ROOT, "absent")), Err(Status::Busy));

    world.flush(file, |flush| flush);
    world.release(file);
    world.fs(FsRequest::ReleaseDelegation { dir }).unwrap();
    assert!(world.batch(vec![take]).answers[0].is_ok());
    assert_eq!(names(&mut world, volume), "s");
}

#[test]
fn other_users_leave_snapshots_to_the_owner() {
    let (mut world, volume) = World::with_volume();
    let take = |world: &mut World, uid: usize| {
        let new = NewSnapshot { uid: uid as u32, ..manual(volume, &world.seq.to_string()) };
        world.fs(manage(VolumeRequest::Take(new)))
    };
    let (first_guest, last_guest) = (100, 999);
    let mut of_guests = Vec::new();
    for nth in 0..MAX_SNAPSHOTS - RESERVED_SNAPSHOTS {
        of_guests.push(taken(volume, take(&mut world, first_guest + nth / SNAPSHOTS_PER_GUEST)));
    }
    assert_eq!(take(&mut world, first_guest), Err(FsError::QuotaExceeded.into()));
    assert_eq!(take(&mut world, last_guest), Ok(VolumeReply::from(VolumeRejection::TooManySnapshots).into()));
    world.snapshot(volume, "owner");

    // Deleted snapshots have their records until the grace has passed.
    of_guests.into_iter().for_each(|snapshot| _ = world.manage(VolumeRequest::Delete(snapshot)));
    let mut reply = take(&mut world, first_guest);
    while reply != Ok(VolumeReply::from(VolumeRejection::Backlog).into()) {
        world.manage(VolumeRequest::Delete(taken(volume, reply)));
        reply = take(&mut world, first_guest);
    }
    taken(volume, take(&mut world, 0));
    world.snapshot(volume, "again");
}

#[test]
fn names_and_counts_of_snapshots_are_limited() {
    let (mut world, volume) = World::with_volume();
    let schedule = |text: &str| VolumeRequest::Schedule {
        volume,
        schedule: text.parse().unwrap(),
        frees_early: false.into(),
    };
    assert_eq!(world.manage(schedule("hourly=254")), VolumeReply::Done);
    let first = world.snapshot(volume, "first");
    for (text, rejection) in [
        ("first", VolumeRejection::NameTaken),
        ("daily-x", VolumeRejection::ScheduledName),
        ("x".repeat(65).as_str(), VolumeRejection::NameTooLong),
    ] {
        assert_eq!(world.manage(VolumeRequest::Take(manual(volume, text))), rejection.into());
    }
    world.snapshot(volume, "second");
    assert_eq!(
        world.manage(VolumeRequest::Take(manual(volume, "third"))),
        VolumeRejection::TooManySnapshots.into()
    );
    assert_eq!(world.manage(schedule("hourly=255")), VolumeRejection::TooManySnapshots.into());
    world.manage(VolumeRequest::Delete(first));
    world.snapshot(volume, "first");
    assert_eq!(names(&mut world, volume), "second first");
}

#[test]
fn diff_of_a_very_long_path_fits_into_a_message() {
    let (mut world, volume) = World::with_volume();
    let deepest = (0..600).fold(volume, |parent, _| world.mkdir(parent, &"n".repeat(255)));
    let old = world.snapshot(volume, "old");
    world.mkdir(deepest, "new");
    let new = world.snapshot(volume, "new");
    let paths = Vec::from_iter(diff(&mut world, old, new).into_iter().map(|difference| match difference {
        Difference::Entry(entry) => entry.old_dir_path,
        Difference::Inode(inode) => inode.new_path,
    }));
    assert!(!paths.is_empty());
    assert!(paths.iter().all(|path| path.len() == 512 * 256 && path.ends_with(b"n")));
}

#[test]
fn status_names_the_late_holds_of_root() {
    let (mut world, volume) = World::with_volume();
    let [of_root, _] = [0, 10].map(|uid| {
        let new = NewSnapshot { uid, hold: Some(name("mirror@600")), ..manual(volume, &uid.to_string()) };
        taken(volume, world.fs(manage(VolumeRequest::Take(new))))
    });
    let late = |world: &World, later_s: i64| {
        let now = Timestamp { secs: world.now + later_s, nanos: 0 };
        let status = namespace::snapshots::replicated::queries::status(world.store(), now).unwrap();
        Vec::from_iter(status.late_holds.into_iter().map(|late| (late.path, late.tag)))
    };
    assert_eq!(late(&world, 0), []);
    assert_eq!(late(&world, 601), [("/v".into(), name("mirror@600"))]);
    world.manage(VolumeRequest::Release(of_root, name("mirror@600")));
    assert_eq!(late(&world, 601), []);
}

#[test]
fn holds_keep_a_snapshot() {
    let (mut world, volume) = World::with_volume();
    let new = NewSnapshot { hold: Some(name("job")), is_temporary: true, ..manual(volume, "temporary") };
    let (temporary, kept) =
        (taken(volume, world.fs(manage(VolumeRequest::Take(new)))), world.snapshot(volume, "kept"));
    for snapshot in [temporary, kept] {
        assert_eq!(world.manage(VolumeRequest::Hold(snapshot, name("backup"))), VolumeReply::Done);
        world.manage(VolumeRequest::Release(snapshot, name("job")));
        assert_eq!(
            world.manage(VolumeRequest::Delete(snapshot)),
            VolumeRejection::Held(name("backup")).into()
        );
        world.op(Op::Snapshots(Added(SnapshotOp::Evict(vec![snapshot])))).unwrap();
    }
    assert_eq!(names(&mut world, volume), "temporary kept");
    for snapshot in [temporary, kept] {
        world.manage(VolumeRequest::Release(snapshot, name("backup")));
    }
    assert_eq!(names(&mut world, volume), "kept");
    let replies: Vec<_> =
        (0..=MAX_HOLDS).map(|nth| world.manage(VolumeRequest::Hold(kept, name(&nth.to_string())))).collect();
    assert_eq!(replies[MAX_HOLDS - 1..], [VolumeReply::Done, VolumeRejection::TooManyHolds.into()]);
    let unknown = SnapshotRef { volume, id: SnapshotId(1) };
    assert_eq!(world.manage(VolumeRequest::Delete(unknown)), VolumeRejection::NoSnapshot.into());
}

#[test]
fn schedule_takes_one_snapshot_an_interval_and_keeps_the_newest() {
    const HOUR: i64 = 3600;
    let (mut world, volume) = World::with_volume();
    world.manage(VolumeRequest::Schedule {
        volume,
        schedule: "hourly=2,daily=1".parse().unwrap(),
        frees_early: false.into(),
    });
    let at = |world: &mut World, secs| {
        world.now = secs;
        for _ in 0..2 {
            world.op(Op::Snapshots(Added(SnapshotOp::TakeDue(volume)))).unwrap();
        }
        names(world, volume).replace("-1970-01", "")
    };
    assert_eq!(at(&mut world, 2000), "hourly-01-0000 daily-01");
    let held = SnapshotRef { volume, id: snapshots(&mut world, volume)[0].id };
    world.manage(VolumeRequest::Hold(held, name("mirror")));
    assert_eq!(at(&mut world, HOUR), "hourly-01-0000 daily-01 hourly-01-0100");
    assert_eq!(at(&mut world, 5 * HOUR), "hourly-01-0000 daily-01 hourly-01-0100 hourly-01-0500");
    world.manage(VolumeRequest::Release(held, name("mirror")));
    world.now = 7 * HOUR;
    assert!(matches!(
        world.manage(VolumeRequest::Find { ino: volume }),
        VolumeReply::Volume(VolumeInfo { overdue_s: 3600, snapshots: 4, .. })
    ));
    // The clock is 20 days ahead for a while.
    assert_eq!(at(&mut world, 480 * HOUR), "hourly-01-0500 hourly-21-0000 daily-21");
    assert_eq!(at(&mut world, 8 * HOUR), "hourly-21-0000 hourly-01-0800 daily-01");
    world.assert_consistent();
}

#[test]
fn schedule_waits_for_the_run_of_a_mirror() {
    let (mut world, volume) = World::with_volume();
    let tag = name("mirror:a:receiving@3600");
    let [of_root, _] = [0, 10].map(|uid| {
        let new = NewSnapshot { uid, hold: Some(tag.clone()), ..manual(volume, &uid.to_string()) };
        taken(volume, world.fs(manage(VolumeRequest::Take(new))))
    });
    world.manage(VolumeRequest::Schedule {
        volume,
        schedule: "daily=2".parse().unwrap(),
        frees_early: false.into(),
    });
    world.now += 1000;
    let take_due = |world: &mut World| {
        world.op(Op::Snapshots(Added(SnapshotOp::TakeDue(volume)))).unwrap();
        names(world, volume)
    };
    assert_eq!(take_due(&mut world), "0 10");
    let found = world.manage(VolumeRequest::Find { ino: volume });
    assert!(matches!(found, VolumeReply::Volume(VolumeInfo { overdue_s: 0, .. })), "{found:?}");
    world.manage(VolumeRequest::Release(of_root, tag));
    assert_eq!(take_due(&mut world), "0 10 daily-1970-01-01");
}

#[test]
fn snapshots_for_jobs_expire() {
    let (mut world, volume) = World::with_volume();
    let [old, held, _] = ["job-1", "job-2", "manual"].map(|text| world.snapshot(volume, text));
    world.manage(VolumeRequest::Hold(held, name("audit")));
    let now = Timestamp { secs: world.now + JOB_SNAPSHOT_AGE_S, nanos: 0 };
    world.snapshot(volume, "job-3");
    assert_eq!(job_snapshots::expired(world.store(), now).unwrap(), [old]);
}

#[test]
fn changed_bytes_include_those_of_a_deleted_successor() {
    let (mut world, volume) = World::with_volume();
    let file = world.written_file(volume, "f", CHUNK);
    let [_, second] = ["first", "second"].map(|text| world.snapshot(volume, text));
    touch(&mut world, file);
    world.snapshot(volume, "third");
    let changed =
        |world: &mut World| Vec::from_iter(snapshots(world, volume).iter().map(|info| info.changed_bytes));
    assert_eq!(changed(&mut world), [0, CHUNK, 0]);
    world.manage(VolumeRequest::Delete(second));
    assert_eq!(changed(&mut world), [CHUNK, 0]);
    let (ticket, _) = deleted(world.store()).unwrap()[0];
    let keys = saved_keys(world.store(), second.id, &[], 100).unwrap();
    world.op(Op::Snapshots(Added(SnapshotOp::Prune { ticket, keys }))).unwrap();
    assert_eq!(changed(&mut world), [CHUNK, 0]);
}

#[test]
fn clone_is_declined_where_it_could_lose_data() {
    let (mut world, volume) = World::with_volume();
    let (source, full) =
        (world.written_file(volume, "source", 3 * CHUNK), world.written_file(ROOT, "full", CHUNK));
    let (empty, leased) = (world.file(ROOT, "empty"), world.file(ROOT, "leased"));
    let declined = |world: &mut World, from, to, len| {
        assert_eq!(world.fs(clone_file(from, None, to, len)), Ok(FsReply::Superseded), "{from} to {to}");
    };
    world.acquire(leased);
    for (to, len) in [(full, 3 * CHUNK), (leased, CHUNK), (empty, 0), (empty, 4 * CHUNK), (source, 3 * CHUNK)]
    {
        declined(&mut world, source, to, len);
    }
    world.acquire(source);
    declined(&mut world, source, empty, CHUNK);
    world.release(source);
    assert!(!*world.attr(source).layered, "a declined clone has sealed its source");

    let before = world.lease(empty).versions;
    let clone = file_state(world.fs(clone_file(source, None, empty, 2 * CHUNK)));
    assert_eq!((clone.attr.layout, clone.attr.allocated_bytes), (world.attr(source).layout, 2 * CHUNK));
    assert!(clone.versions.data > before.data);
    declined(&mut world, source, empty, CHUNK);
    touch(&mut world, source);
    declined(&mut world, source, empty, 3 * CHUNK);
    world.assert_consistent();
}

#[test]
fn layered_file_takes_another_layout_once_it_is_empty() {
    let (mut world, volume) = World::with_volume();
    let (file, clone) = (world.written_file(volume, "f", 9000), world.file(volume, "clone"));
    world.fs(clone_file(file, None, clone, 9000)).unwrap();
    let snapshot = world.snapshot(volume, "s");
    let saved = |world: &World, ino| file_state(world.read_in(snapshot, ino, SnapshotQuery::Layers));
    let old = world.attr(file).layout;
    let layout = FileLayout { seed: old.seed ^ 1, ..old };
    let take = |empty| Flush { storage: Some(Storage::Layout(layout)), ..empty };
    for ino in [file, clone] {
        let top = world.acquire(ino).layers[0].data;
        for size in [9000, 1] {
            let then = truncation(size, world.at());
            world.flush(ino, |empty| Flush { then, ..empty });
            assert_eq!(world.try_flush(ino, take).map(drop), Err(FsError::Invalid.into()));
        }
        let then = truncation(0, world.at());
        world.flush(ino, |empty| Flush { then, ..empty });
        let emptied = world.flush(ino, take);
        assert_eq!((emptied.attr.layout, &emptied.layers[..]), (layout, &[Layer::base(top, layout)][..]));
        world.release(ino);
        let kept = saved(&world, ino);
        let base = Layer { written: kept.layers[0].written, ..Layer::base(file, old) };
        assert_eq!((kept.attr.size, &kept.layers[..]), (9000, &[base][..]));
    }
    world.assert_consistent();
}

#[test]
fn clone_obeys_flags_quotas_and_the_limit_on_layers() {
    let (mut world, volume) = World::with_volume();
    let (source, flagged) = (world.written_file(ROOT, "source", 2 * CHUNK), world.file(ROOT, "flagged"));
    world.fs(set_flags(flagged, IMMUTABLE)).unwrap();
    assert_eq!(world.err(clone_file(source, None, flagged, CHUNK)), FsError::NotPermitted);
    let limited = world.file(volume, "limited");
    let limits = Limits { bytes: Some(CHUNK), files: None };
    world.fs(FsRequest::SetQuota { of: QuotaOf::Dir(volume), limits }).unwrap();
    assert_eq!(world.err(clone_file(source, None, limited, 2 * CHUNK)), FsError::QuotaExceeded);
    for layers in 1..=CLONE_LAYERS {
        let to = world.file(ROOT, &layers.to_string());
        let reply = world.fs(clone_file(source, None, to, CHUNK));
        assert_eq!(reply == Ok(FsReply::Superseded), layers == CLONE_LAYERS, "{layers}");
        touch(&mut world, source);
    }
    world.assert_consistent();
}

#[test]
fn volume_takes_no_snapshot_while_a_file_has_too_many_layers() {
    let (mut world, volume) = World::with_volume();
    let file = world.written_file(volume, "f", CHUNK);
    for layers in 1..=DEEP_LAYERS {
        let snapshot = world.snapshot(volume, "s");
        assert_eq!(touch(&mut world, file).layers.len(), layers + 1);
        world.manage(VolumeRequest::Delete(snapshot));
    }
    assert_eq!(world.manage(VolumeRequest::Take(manual(volume, "s"))), VolumeRejection::Backlog.into());
    world.set_size(file, 0);
    world.snapshot(volume, "s");
}

/// The volumes take turns, and one period keeps its snapshots for longer.
#[test]
fn scheduled_snapshots_keep_the_map_small() {
    let (mut world, first) = World::with_volume();
    let volumes = [first, world.make_volume(ROOT, "w"), world.make_volume(ROOT, "x")];
    for volume in volumes {
        world.manage(VolumeRequest::Schedule {
            volume,
            schedule: "minutely=1,hourly=9".parse().unwrap(),
            frees_early: false.into(),
        });
    }
    for hour in 1..6 {
        world.now = hour * 3600;
        for volume in volumes {
            world.op(Op::Snapshots(Added(SnapshotOp::TakeDue(volume)))).unwrap();
        }
        let before = world.machine.map().epoch;
        for (ticket, _) in deleted(world.store()).unwrap() {
            world.op(Op::Snapshots(Added(SnapshotOp::Prune { ticket, keys: Vec::new() }))).unwrap();
        }
        let map = world.machine.map();
        assert_eq!([map.epoch.0 - before.0, map.blocked.ranges() as u64], [u64::from(hour > 1); 2]);
    }
}

#[test]
fn snapshot_that_was_pruned_after_a_backup_stays_deleted() {
    let (mut world, volume) = World::with_volume();
    let new = NewSnapshot { hold: Some(name("job")), is_temporary: true, ..manual(volume, "held") };
    let held = taken(volume, world.fs(manage(VolumeRequest::Take(new))));
    world.snapshot(volume, "kept");
    let mut restored = crate::rollback::copy(&world);
    let lost = world.snapshot(volume, "lost");
    world.manage(VolumeRequest::Delete(lost));
    world.manage(VolumeRequest::Release(held, name("job")));
    let (ticket, _) = deleted(world.store()).unwrap()[0];
    world.op(Op::Snapshots(Added(SnapshotOp::Prune { ticket, keys: Vec::new() }))).unwrap();
    restored.op(Op::Adopt(Box::new((*world.machine.map()).clone()))).unwrap();
    assert!(restored.snapshot(volume, "new").id > lost.id);
    // A second rollback must not mistake the new snapshot for the lost one.
    let mut again = crate::rollback::copy(&restored);
    restored.evict(restored.session);
    again.op(Op::Adopt(Box::new((*restored.machine.map()).clone()))).unwrap();
    assert_eq!(names(&mut again, volume), "kept new");
    again.assert_consistent();
}
