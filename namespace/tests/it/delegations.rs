//! Directory delegations, and the flush of the operations that a session has done under them.

use std::sync::Arc;
use std::time::Duration;

use namespace::coherence::replicated::dedup;
use namespace::command::Op;
use namespace::store::records::{DedupRecord, encode};
use namespace::store::{Read, keys};
use namespace::tree::replicated::inode_numbers;
use tokio::time::timeout;
use wire::fuzz::Campaign;
use wire::id::{BootId, DataVersion, DirCookie, Ino, MapEpoch, NodeId, SessionId};
use wire::layout::FileLayout;
use wire::meta::*;
use wire::status::{FsError, Status};
use wire::version::Added;

use crate::cluster::{Client, Cluster, LONG};
use crate::harness::{ROOT, World, empty_flush, flush, name, new, written};

fn take(dir: Ino, numbers: u32) -> FsRequest {
    FsRequest::TakeDelegation { dir, uid: 10, reserve: numbers }
}

fn at(secs: i64) -> Timestamp {
    Timestamp { secs, nanos: 5 }
}

/// Steps that all have the same time.
fn steps(session: SessionId, ops: &[DelegatedOp]) -> Vec<DelegatedStep> {
    ops.iter().map(|op| DelegatedStep { at: at(1000), session, op: op.clone() }).collect()
}

fn legacy_flush(session: SessionId, ops: &[DelegatedOp]) -> FsRequest {
    FsRequest::LegacyFlushDelegated { steps: steps(session, ops), reserve: 0 }
}

/// A flush that carries the client's incarnation and the number of its first step.
fn delegated_flush(session: SessionId, (incarnation, first): (u64, u64), ops: &[DelegatedOp]) -> FsRequest {
    FsRequest::FlushDelegated {
        incarnation: BootId(incarnation),
        first,
        steps: steps(session, ops),
        reserve: 0,
    }
}

/// The steps that failed, and the layouts of the new files.
type Flushed = (Vec<(u32, FsError)>, Vec<(Ino, FileLayout)>);

pub fn create(parent: Ino, text: &str, ino: Ino, is_open: bool) -> DelegatedOp {
    DelegatedOp::Create { parent, name: name(text), ino, new: new(0o640), is_open }
}

impl World {
    /// Takes the delegation of a directory and reserves `count` inode numbers. Returns the first of them.
    pub fn delegate(&mut self, dir: Ino, count: u32) -> Ino {
        match self.fs(take(dir, count)) {
            Ok(FsReply::Delegation { reserved: numbers, .. }) if numbers.count == count => numbers.first,
            other => panic!("{other:?}"),
        }
    }

    /// Flushes without deduplication. Returns the steps that failed, and the files that got a layout.
    pub fn flush_legacy(&mut self, ops: &[DelegatedOp]) -> (Vec<(u32, FsError)>, Vec<Ino>) {
        match self.fs(legacy_flush(self.session, ops)) {
            Ok(FsReply::Flushed { failures, layouts, .. }) => {
                assert!(layouts.iter().all(|(_, layout)| layout.is_valid()));
                (failures, layouts.into_iter().map(|(ino, _)| ino).collect())
            }
            other => panic!("{other:?}"),
        }
    }

    /// Flushes, in the current session, steps that were done in the session `done_in`.
    pub fn flush_delegated(
        &mut self,
        done_in: SessionId,
        position: (u64, u64),
        ops: &[DelegatedOp],
    ) -> Flushed {
        match self.fs(delegated_flush(done_in, position, ops)) {
            Ok(FsReply::Flushed { failures, layouts, .. }) => (failures, layouts),
            other => panic!("{other:?}"),
        }
    }

    /// Flushes steps after the session has lost its delegations and another session has run `others`. Returns the
    /// indexes of the steps that failed.
    pub fn flush_late(&mut self, ops: &[DelegatedOp], others: impl FnOnce(&mut Self)) -> Vec<u32> {
        let (session, at) = (self.session, at(self.now));
        let other = self.open_session(2);
        self.op(Op::RevokeDelegations(session)).unwrap();
        self.as_session(other, others);
        let steps = ops.iter().map(|op| DelegatedStep { at, session, op: op.clone() }).collect();
        match self.fs(FsRequest::FlushDelegated { incarnation: BootId(7), first: 1, steps, reserve: 0 }) {
            Ok(FsReply::Flushed { failures, .. }) => failures.iter().map(|(number, _)| *number).collect(),
            other => panic!("{other:?}"),
        }
    }

    /// The entries of a directory.
    fn names(&mut self, dir: Ino) -> Vec<(Name, Ino)> {
        let (entries, _) = self.page(dir, DirCookie(0), 100);
        entries.into_iter().map(|entry| (entry.name, entry.ino)).collect()
    }
}

/// Invariant 7 of `coherence::replicated::delegations`.
#[test]
fn late_step_fails_if_another_client_has_done_the_same() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    let [linked, moved] = ["linked", "moved"].map(|text| world.file(dir, text));
    world.delegate(dir, 0);
    let ops = [
        DelegatedOp::Link { parent: dir, name: name("first"), ino: linked },
        DelegatedOp::Rename {
            parent: dir,
            name: name("moved"),
            ino: moved,
            new_parent: dir,
            new_name: name("second"),
        },
    ];
    let failed = world.flush_late(&ops, |world| {
        world
            .fs(FsRequest::Link { ino: linked, parent: dir, name: name("first"), checked: None.into() })
            .unwrap();
        world.rename((dir, "moved"), (dir, "second"), RenameMode::NoReplace).unwrap();
    });
    assert_eq!((failed, world.names(dir).len()), (vec![0, 1], 3));
}

/// Invariant 1 of `coherence::replicated::delegations`.
#[test]
fn only_the_holder_changes_a_delegated_directory() {
    let mut world = World::new();
    let other = world.open_session(2);
    let dir = world.mkdir(ROOT, "dir");
    world.delegate(dir, 0);
    let make = || FsRequest::Mkdir { parent: dir, name: name("d"), new: new(0o755) };
    let chmod = || FsRequest::SetAttr {
        ino: dir,
        changes: AttrChanges { mode: Some(0o700), ..Default::default() },
        checked: None.into(),
    };
    let remove = || FsRequest::Rmdir { parent: ROOT, name: name("dir"), checked: Default::default() };
    let before = world.attr(dir);
    for request in [make(), chmod(), remove()] {
        let answer = world.as_session(other, |world| world.fs(request.clone()));
        assert_eq!(answer, Err(Status::Busy), "{request:?}");
    }
    // The other session cannot take the delegation either.
    assert!(matches!(world.as_session(other, |world| world.fs(take(dir, 0))), Ok(FsReply::Attr(_))));
    assert_eq!(world.attr(dir), before);
    world.reopen();
    assert_eq!(
        world.as_session(other, |world| world.fs(make())),
        Err(Status::Busy),
        "the delegation is durable"
    );
    world.fs(make()).unwrap();
    world.as_session(other, |world| world.fs(FsRequest::ReleaseDelegation { dir })).unwrap();
    assert_eq!(
        world.as_session(other, |world| world.fs(chmod())),
        Err(Status::Busy),
        "only the holder can release a delegation"
    );
    world.fs(FsRequest::ReleaseDelegation { dir }).unwrap();
    world.as_session(other, |world| world.fs(chmod())).unwrap();
    // A delegation ends with its session, and with its directory.
    world.delegate(dir, 0);
    world.op(Op::EndSession { session: world.session, clean: false }).unwrap();
    world.session = other;
    world.fs(FsRequest::Rmdir { parent: dir, name: name("d"), checked: Default::default() }).unwrap();
    world.delegate(dir, 0);
    world.fs(remove()).unwrap();
    assert!(
        namespace::coherence::replicated::delegations::read(&**world.machine.store()).unwrap().is_empty()
    );
    world.assert_consistent();
}

/// A directory with a trash, or near a quota, needs the leader for each operation.
#[test]
fn trash_and_near_quota_prevent_delegation() {
    let mut world = World::new();
    let (kept, limited) = (world.mkdir(ROOT, "kept"), world.mkdir(ROOT, "limited"));
    world.enable_trash(kept);
    let below = world.mkdir(limited, "below");
    let limits = Limits { files: Some(100), ..Limits::NONE };
    world.fs(FsRequest::SetQuota { of: QuotaOf::Dir(limited), limits }).unwrap();
    for dir in [kept, limited, below] {
        assert!(matches!(world.fs(take(dir, 9)), Ok(FsReply::Attr(_))), "{dir}");
    }
    let of = QuotaOf::Dir(limited);
    world.fs(FsRequest::SetQuota { of, limits: Limits { files: Some(100_000), ..Limits::NONE } }).unwrap();
    world.delegate(below, 9);
    // With user quotas, a delegation covers only the user for whom it was requested.
    let only = |world: &mut World| match world.fs(take(below, 0)) {
        Ok(FsReply::Delegation { only_uid: only_for, .. }) => only_for,
        other => panic!("{other:?}"),
    };
    assert_eq!(only(&mut world), None);
    let limits = Limits { files: Some(100_000), ..Limits::NONE };
    world.fs(FsRequest::SetQuota { of: QuotaOf::EachUser, limits }).unwrap();
    assert_eq!(only(&mut world), Some(10));
    world.assert_consistent();
}

/// A flush reports a near quota while all unflushed operations still fit, even if it also changes directories without
/// a quota.
#[test]
fn flush_reports_a_near_quota_in_time() {
    let mut world = World::new();
    let [limited, free, elsewhere] = ["limited", "free", "elsewhere"].map(|text| world.mkdir(ROOT, text));
    let limit = |world: &mut World, files: usize| {
        let limits = Limits { files: Some(files as u64), ..Limits::NONE };
        world.fs(FsRequest::SetQuota { of: QuotaOf::Dir(limited), limits }).unwrap();
    };
    limit(&mut world, MAX_UNFLUSHED_STEPS + 2);
    let first = world.delegate(limited, 10);
    world.delegate(free, 0);
    let mut made = 0;
    // Creates one file in each directory.
    let mut is_near_quota = |world: &mut World| {
        let (one, other) = (Ino(first.0 + made), Ino(first.0 + made + 1));
        made += 2;
        let text = made.to_string();
        let ops = [create(limited, &text, one, false), create(free, &text, other, false)];
        match world.fs(legacy_flush(world.session, &ops)) {
            Ok(FsReply::Flushed { failures, is_near_quota: is_scarce, .. }) if failures.is_empty() => {
                is_scarce
            }
            other => panic!("{other:?}"),
        }
    };
    assert!(!is_near_quota(&mut world));
    assert!(is_near_quota(&mut world), "fewer files are left than a client may leave unflushed");
    // Another client with a delegation may have as many unflushed creates.
    limit(&mut world, 2 * MAX_UNFLUSHED_STEPS);
    assert!(!is_near_quota(&mut world));
    let session = world.open_session(2);
    world.as_session(session, |world| world.delegate(elsewhere, 0));
    assert!(is_near_quota(&mut world));
    world.assert_consistent();
}

/// Invariant 2 of `coherence::replicated::delegations`.
#[test]
fn delegated_operations_are_applied_once() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    let first = world.delegate(dir, 10);
    let ino = |n: u64| Ino(first.0 + n);
    let ops = [
        create(dir, "a", ino(0), true),
        create(dir, "b", ino(1), false),
        DelegatedOp::Mkdir { parent: dir, name: name("d"), ino: ino(2), new: new(0o750) },
        create(ino(2), "c", ino(3), false),
        DelegatedOp::Symlink {
            parent: ino(2),
            name: name("l"),
            ino: ino(4),
            target: "a".into(),
            new: new(0),
        },
        DelegatedOp::Rename {
            parent: dir,
            name: name("b"),
            ino: ino(1),
            new_parent: ino(2),
            new_name: name("c"),
        },
        DelegatedOp::SetAttr {
            ino: ino(1),
            changes: AttrChanges { mode: Some(0o600), ..Default::default() },
        },
        create(dir, "gone", ino(5), false),
        DelegatedOp::Unlink { parent: dir, name: name("gone"), ino: ino(5) },
        DelegatedOp::Close { ino: ino(0) },
    ];
    let (failures, layouts) = world.flush_legacy(&ops);
    assert_eq!((failures, layouts), (Vec::new(), vec![ino(0)]));
    let tree = |world: &mut World| {
        let dir = world.attr(dir);
        let names = [ino(0), ino(1), ino(2), ino(4)].map(|ino| world.attr(ino));
        assert_eq!((dir.size, dir.nlink, names[2].size, names[1].mode), (2, 3, 2, 0o600));
        assert_eq!(names[1].btime, at(1000), "the time of the create, not of the flush");
        (names.map(|attr| (attr.ino, attr.nlink)), world.lookup(ino(2), "c").unwrap().ino)
    };
    let before = tree(&mut world);
    assert_eq!(before.1, ino(1));
    world.assert_consistent();
    // The reply was lost, and the session has ended.
    world.session = world.open_session(1);
    world.flush_legacy(&ops);
    assert_eq!(tree(&mut world), before);
    world.assert_consistent();
    // Another client has changed the directory. The conflicting steps fail, and the others are applied.
    let taken = world.file(dir, "taken");
    let (failures, _) = world.flush_legacy(&[
        create(dir, "taken", ino(6), true),
        create(dir, "free", ino(7), false),
        DelegatedOp::Unlink { parent: dir, name: name("taken"), ino: ino(6) },
        DelegatedOp::Rename {
            parent: dir,
            name: name("no"),
            ino: ino(8),
            new_parent: dir,
            new_name: name("nor"),
        },
    ]);
    assert_eq!(failures, [(0, FsError::Exists), (3, FsError::NotFound)]);
    assert_eq!(world.lookup(dir, "taken").unwrap().ino, taken, "the name keeps the other client's file");
    assert_eq!(world.lookup(dir, "free").unwrap().ino, ino(7));
    world.assert_consistent();
}

/// Delegated links, pipes and sockets equal those that direct requests create, even if the flush is repeated.
#[test]
fn delegated_links_and_pipes_match_direct_requests() {
    let mut world = World::new();
    let (delegated, direct) = (world.mkdir(ROOT, "told"), world.mkdir(ROOT, "asked"));
    let first = world.delegate(delegated, 4);
    let ino = |n: u64| Ino(first.0 + n);
    let mknod = |text: &str, ino: Ino, kind| {
        let (parent, name, new) = (delegated, name(text), new(0o640));
        DelegatedOp::Mknod { parent, name, ino, new, kind }
    };
    let ops = [
        create(delegated, "tmp", ino(0), false),
        DelegatedOp::Link { parent: delegated, name: name("file"), ino: ino(0) },
        DelegatedOp::Link { parent: delegated, name: name("other"), ino: ino(0) },
        DelegatedOp::Unlink { parent: delegated, name: name("tmp"), ino: ino(0) },
        mknod("pipe", ino(1), FileKind::Fifo),
        mknod("socket", ino(2), FileKind::Socket),
    ];
    let (failures, _) = world.flush_legacy(&ops);
    assert!(failures.is_empty(), "{failures:?}");
    let mut make = |text: &str, kind| {
        let (parent, name, new) = (direct, name(text), new(0o640));
        world.attr_of(FsRequest::Mknod { parent, name, new, kind, rdev: 0 }).ino
    };
    let file = make("tmp", FileKind::File);
    make("pipe", FileKind::Fifo);
    make("socket", FileKind::Socket);
    for text in ["file", "other"] {
        world
            .fs(FsRequest::Link { ino: file, parent: direct, name: name(text), checked: None.into() })
            .unwrap();
    }
    world.unlink(direct, "tmp").unwrap();
    let seen = |world: &mut World, parent: Ino| {
        let names = ["file", "other", "pipe", "socket"].map(|text| {
            let found = world.lookup(parent, text).unwrap();
            (found.kind, found.mode, found.nlink, found.uid, found.gid, found.size, found.rdev)
        });
        let dir = world.attr(parent);
        (names, dir.size, dir.nlink)
    };
    let expected = seen(&mut world, direct);
    assert_eq!(seen(&mut world, delegated), expected);
    assert_eq!(world.lookup(delegated, "file").unwrap().ino, world.lookup(delegated, "other").unwrap().ino);
    // The reply was lost, and the session has ended.
    world.session = world.open_session(1);
    let (failures, _) = world.flush_legacy(&ops);
    assert!(failures.is_empty(), "{failures:?}");
    assert_eq!(seen(&mut world, delegated), expected);
    let (failures, _) = world.flush_legacy(&[mknod("dir", ino(3), FileKind::Directory)]);
    assert_eq!(failures, [(0, FsError::Invalid)]);
    world.assert_consistent();
}

/// Delegated operations are stored in the log, so their encoding must never change.
#[test]
fn delegated_operation_encodings_are_pinned() {
    let (parent, ino) = (ROOT, Ino(300));
    let [of, mtime] = [5, 6].map(|nanos| Timestamp { secs: 1, nanos });
    let golden: [(DelegatedOp, &[u8]); 4] = [
        (DelegatedOp::Close { ino }, &[7, 0xac, 2]),
        (DelegatedOp::Link { parent, name: name("a"), ino }, &[8, 1, 1, b'a', 0xac, 2]),
        (
            DelegatedOp::Mknod { parent, name: name("a"), ino, new: new(0o100), kind: FileKind::Fifo },
            &[9, 1, 1, b'a', 0xac, 2, 64, 0, 10, 20, 3],
        ),
        (
            DelegatedOp::Write { ino, data: "ab".into(), base_ctime: of, mtime },
            &[10, 0xac, 2, 2, b'a', b'b', 2, 5, 2, 6],
        ),
    ];
    for (op, bytes) in golden {
        assert_eq!(postcard::to_vec(&op).unwrap(), bytes, "{op:?}");
        assert_eq!(postcard::from_bytes::<DelegatedOp>(bytes).unwrap(), op);
    }
    // The same holds for the command that revokes a session's delegations.
    assert_eq!(postcard::to_vec(&Op::RevokeDelegations(SessionId(300))).unwrap(), [35, 0xac, 2]);
}

/// Steps from an ended session do not undo changes that were made since.
#[test]
fn late_flush_undoes_no_later_change() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    let (kept, gone, moved) = (world.file(dir, "kept"), world.file(dir, "gone"), world.file(dir, "moved"));
    let (before, now) = (world.session, Timestamp { secs: world.now, nanos: 5 });
    world.session = world.open_session(1);
    for ino in [kept, moved] {
        let changes = AttrChanges { mode: Some(0o600), ..Default::default() };
        world.fs(FsRequest::SetAttr { ino, changes, checked: None.into() }).unwrap();
    }
    let mode = AttrChanges { mode: Some(0o777), ..Default::default() };
    let ops = [
        DelegatedOp::Unlink { parent: dir, name: name("kept"), ino: kept },
        DelegatedOp::SetAttr { ino: kept, changes: mode },
        DelegatedOp::Unlink { parent: dir, name: name("gone"), ino: gone },
        DelegatedOp::Rename {
            parent: dir,
            name: name("moved"),
            ino: moved,
            new_parent: dir,
            new_name: name("new"),
        },
    ];
    let steps = ops.into_iter().map(|op| DelegatedStep { at: now, session: before, op }).collect();
    match world.fs(FsRequest::LegacyFlushDelegated { steps, reserve: 0 }) {
        Ok(FsReply::Flushed { failures, .. }) => {
            assert_eq!(failures, [0, 3].map(|number| (number, FsError::Stale)));
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(world.lookup(dir, "kept").unwrap().mode, 0o600);
    assert!(world.lookup(dir, "gone").is_err() && world.lookup(dir, "moved").is_ok());
    world.assert_consistent();
}

/// Invariant 6 of `coherence::replicated::delegations`. If the failed steps were only dropped, the steps after them
/// would remove the last name of a durable file, or its only copy.
#[test]
fn late_step_with_a_taken_name_gets_a_lost_name() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    let [f, src, original, log, log_1] =
        ["f", "src", "original", "log", "log.1"].map(|text| world.file(dir, text));
    let out = world.delegate(dir, 2);
    let (copy, long, now) = (Ino(out.0 + 1), "c".repeat(MAX_NAME_BYTES), at(world.now));
    let unlink = |text, ino| DelegatedOp::Unlink { parent: dir, name: name(text), ino };
    let rename = |from, ino, to| DelegatedOp::Rename {
        parent: dir,
        name: name(from),
        ino,
        new_parent: dir,
        new_name: name(to),
    };
    let ops = [
        DelegatedOp::Link { parent: dir, name: name("g"), ino: f },
        unlink("f", f),
        DelegatedOp::Mkdir { parent: dir, name: name("out"), ino: out, new: new(0o755) },
        DelegatedOp::Link { parent: out, name: name("src"), ino: src },
        unlink("src", src),
        create(dir, &long, copy, true),
        DelegatedOp::Write { ino: copy, data: "hello".into(), base_ctime: now, mtime: now.next() },
        unlink("original", original),
        rename("log.1", log_1, "log.2"),
        rename("log", log, "log.1"),
    ];
    let mut theirs = Vec::new();
    let failed = world.flush_late(&ops, |world| {
        theirs.extend(["g", "out", &long, "log.2"].map(|text| (text, world.file(dir, text))));
    });
    assert_eq!(failed, [0, 2, 5, 8]);
    for ((text, theirs), ours) in theirs.into_iter().zip([f, out, copy, log_1]) {
        let lost_name = format!("{:.MAX_NAME_BYTES$}", format!(".lost-{}-{text}", ours.0));
        assert_eq!([text, &lost_name].map(|text| world.lookup(dir, text).unwrap().ino), [theirs, ours]);
    }
    assert_eq!((world.lookup(out, "src").unwrap().ino, world.attr(copy).size), (src, 5));
    world.assert_consistent();
}

/// Invariant 6 of `coherence::replicated::delegations`, after another client has removed the directory, which it saw
/// as empty.
#[test]
fn late_step_without_a_directory_uses_lost_found() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    let (sub, ino) = (world.mkdir(dir, "sub"), world.file(dir, "f"));
    let copy = world.delegate(dir, 1);
    let ops = [
        create(sub, "copy", copy, false),
        DelegatedOp::Link { parent: sub, name: name("g"), ino },
        DelegatedOp::Unlink { parent: dir, name: name("f"), ino },
    ];
    let failed = world.flush_late(&ops, |world| {
        world.fs(FsRequest::Rmdir { parent: dir, name: name("sub"), checked: Default::default() }).unwrap();
    });
    assert_eq!(failed, [0, 1]);
    let found = world.lookup(ROOT, "lost+found").unwrap();
    let lost_entry = |text, ino: Ino| (name(&format!(".lost-{}-{text}", ino.0)), ino);
    assert_eq!(
        (found.mode, world.names(found.ino)),
        (0o700, vec![lost_entry("copy", copy), lost_entry("g", ino)])
    );
    world.assert_consistent();
}

/// Invariant 4 of `coherence::replicated::delegations`, for a file whose write lease another client holds, and for
/// one that it wrote with a slow clock.
#[test]
fn late_unlink_spares_files_that_others_write() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    let files = ["open", "written", "untouched"].map(|text| (text, world.file(dir, text)));
    world.delegate(dir, 0);
    let ops = files.map(|(text, ino)| DelegatedOp::Unlink { parent: dir, name: name(text), ino });
    let failed = world.flush_late(&ops, |world| {
        let [(_, leased), (_, changed), _] = files;
        for ino in [leased, changed] {
            world.acquire(ino);
        }
        world.flush(changed, |empty| Flush { written: written(9, at(1)), release: true, ..empty });
    });
    assert_eq!(failed, [0, 1]);
    assert_eq!(files.map(|(text, _)| world.lookup(dir, text).is_ok()), [true, true, false]);
    world.assert_consistent();
}

/// Invariant 4 of `coherence::replicated::delegations`.
#[test]
fn unresponsive_session_loses_only_its_delegations() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    let (kept, gone) = (world.file(dir, "kept"), world.file(dir, "gone"));
    let open = world.delegate(dir, 1);
    world.flush_legacy(&[create(dir, "open", open, true)]);
    let session = world.session;
    let now = |world: &World| Timestamp { secs: world.now, nanos: 5 };
    let chmod = |world: &mut World| {
        let changes = AttrChanges { mode: Some(0o600), ..Default::default() };
        world.fs(FsRequest::SetAttr { ino: kept, changes, checked: None.into() }).unwrap();
    };
    let unlink = |world: &mut World, at: Timestamp, files: &[(&str, Ino)]| {
        let op = |(text, ino): &(&str, Ino)| DelegatedOp::Unlink { parent: dir, name: name(text), ino: *ino };
        let steps = files.iter().map(|file| DelegatedStep { at, session, op: op(file) }).collect();
        match world.fs(FsRequest::LegacyFlushDelegated { steps, reserve: 0 }) {
            Ok(FsReply::Flushed { failures, .. }) => failures,
            other => panic!("{other:?}"),
        }
    };
    let before = now(&world);
    world.op(Op::RevokeDelegations(session)).unwrap();
    let other = world.open_session(2);
    world.as_session(other, chmod);
    // The client does not know yet that it has lost the delegation.
    assert_eq!(unlink(&mut world, before, &[("kept", kept), ("gone", gone)]), [(0, FsError::Stale)]);
    assert!(world.lookup(dir, "kept").is_ok() && world.lookup(dir, "gone").is_err());
    let has = |world: &World, key: Vec<u8>| world.machine.store().get(&key).unwrap().is_some();
    assert!(has(&world, keys::writer(open, session)), "the session keeps its write lease");
    // Under a new delegation, its steps are not treated as late.
    world.delegate(dir, 0);
    let later = now(&world);
    chmod(&mut world);
    assert!(unlink(&mut world, later, &[("kept", kept)]).is_empty());
    assert!(has(&world, keys::revoked_delegations(session)) && has(&world, keys::delegation(dir)));
    world.op(Op::EndSession { session, clean: true }).unwrap();
    assert!(!has(&world, keys::revoked_delegations(session)) && !has(&world, keys::delegation(dir)));
    world.assert_consistent();
}

/// Invariant 5 of `coherence::replicated::delegations`. A delegated write also gives the same attributes as a direct
/// one.
#[test]
fn delegated_write_overwrites_no_later_change() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    let old = world.written_file(dir, "old", 9);
    let first = world.delegate(dir, 4);
    let ino = |n: u64| Ino(first.0 + n);
    let (before, secs) = (world.session, world.now);
    let moment = |nanos| Timestamp { secs, nanos };
    // Each flush is a few nanoseconds later than the one before.
    let flush_steps = |world: &mut World, number: u64, ops: &[DelegatedOp]| {
        let at = moment(10 * number as u32);
        let steps = ops.iter().map(|op| DelegatedStep { at, session: before, op: op.clone() }).collect();
        match world.fs(FsRequest::FlushDelegated { incarnation: BootId(7), first: number, steps, reserve: 0 })
        {
            Ok(FsReply::Flushed { failures, .. }) => failures,
            other => panic!("{other:?}"),
        }
    };
    let write = |n: u64| DelegatedOp::Write {
        ino: ino(n),
        data: "hello".into(),
        base_ctime: moment(10),
        mtime: moment(11),
    };
    let names = ["told", "late", "theirs", "open"];
    let made: Vec<DelegatedOp> = (0..).zip(names).map(|(n, text)| create(dir, text, ino(n), true)).collect();
    assert!(flush_steps(&mut world, 1, &made).is_empty());
    assert!(flush_steps(&mut world, 5, &[write(0), DelegatedOp::Close { ino: ino(0) }]).is_empty());
    let delegated = world.attr(ino(0));
    assert_eq!((delegated.mtime, delegated.ctime), (moment(11), moment(11)));
    let write_inline = |world: &mut World, ino: Ino| {
        let (storage, written) = (Some(Storage::Inline("their".into())), written(5, moment(1)));
        world.acquire(ino);
        world.flush(ino, |empty| Flush { storage, written, release: true, ..empty }).attr
    };
    let file = world.file(ROOT, "asked");
    let direct = write_inline(&mut world, file);
    let seen = |attr: &Attr| (attr.size, attr.allocated_bytes, attr.kept);
    assert_eq!(seen(&delegated), seen(&direct));
    // The other writes are flushed after the session has ended. Meanwhile another client has written one file with a
    // slow clock, and has leased a second one.
    world.op(Op::EndSession { session: before, clean: false }).unwrap();
    world.session = world.open_session(1);
    let other = world.open_session(2);
    world.as_session(other, |world| {
        write_inline(world, ino(2));
        world.acquire(ino(3));
    });
    let failures = flush_steps(&mut world, 7, &[write(1), write(2), write(3)]);
    assert_eq!(failures, [(1, FsError::Stale), (2, FsError::Stale)]);
    for (n, text) in [(1, "hello"), (2, "their")] {
        match world.fs(FsRequest::ReadInline { ino: ino(n) }) {
            Ok(FsReply::InlineFile { data: content, .. }) => assert_eq!(content, text),
            other => panic!("{other:?}"),
        }
    }
    // A file whose write failed does not replace another file, even after the lease on it is released.
    world.as_session(other, |world| world.release(ino(3)));
    let (new_parent, new_name) = (dir, name("old"));
    let replace = DelegatedOp::Rename { parent: dir, name: name("open"), ino: ino(3), new_parent, new_name };
    assert_eq!(flush_steps(&mut world, 10, &[replace]), [(0, FsError::Stale)]);
    assert_eq!(world.lookup(dir, "old").unwrap().ino, old);
    world.assert_consistent();
}

/// Invariant 1 of `coherence::replicated::dedup`: a repeated flush keeps the changes that other clients have made
/// since.
#[test]
fn flush_repeated_in_a_new_session_changes_nothing() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    let (old, moved) = (world.file(dir, "old"), world.file(dir, "moved"));
    world.fs(FsRequest::Link { ino: old, parent: ROOT, name: name("link"), checked: None.into() }).unwrap();
    world.file(dir, "taken");
    let first = world.delegate(dir, 10);
    let ino = |n: u64| Ino(first.0 + n);
    let ops = [
        create(dir, "kept", ino(0), true),
        create(dir, "gone", ino(1), true),
        create(dir, "empty", ino(2), false),
        DelegatedOp::Unlink { parent: dir, name: name("old"), ino: old },
        DelegatedOp::Rename {
            parent: dir,
            name: name("moved"),
            ino: moved,
            new_parent: dir,
            new_name: name("new"),
        },
        create(dir, "taken", ino(3), true),
        create(dir, "closed", ino(4), true),
        DelegatedOp::Close { ino: ino(4) },
    ];
    let before = world.session;
    let answer = world.flush_delegated(before, (7, 1), &ops);
    assert_eq!(answer.0, [(5, FsError::Exists)]);
    assert_eq!(answer.1.iter().map(|(ino, _)| *ino).collect::<Vec<_>>(), [ino(0), ino(1), ino(4)]);
    // The reply was lost, and the session has ended. Another client undoes the flushed operations.
    world.session = world.open_session(1);
    let other = world.open_session(2);
    world.as_session(other, |world| {
        for text in ["gone", "empty", "taken"] {
            world.unlink(dir, text).unwrap();
        }
        world.op(Op::Reclaim(vec![ino(1), ino(2)])).unwrap();
        world.fs(FsRequest::Link { ino: old, parent: dir, name: name("old"), checked: None.into() }).unwrap();
        world.rename((dir, "new"), (dir, "moved"), RenameMode::Replace).unwrap();
    });
    let names = world.names(dir);
    assert_eq!(world.flush_delegated(before, (7, 1), &ops), answer, "the same reply, even for deleted files");
    assert_eq!(world.names(dir), names);
    let is_open = |world: &World, ino: Ino| {
        world.machine.store().get(&keys::writer(ino, world.session)).unwrap().is_some()
    };
    assert!(is_open(&world, ino(0)), "the new session holds the write lease");
    assert!(!is_open(&world, ino(1)) && !is_open(&world, ino(4)));
    // A write to a deleted file fails as usual.
    let late = Flush { written: written(9, at(1000)), ..empty_flush(ino(1), DataVersion(0)) };
    assert_eq!(world.err(flush(late)), FsError::Stale);
    // The next step is applied exactly once, and so is the first step of the client's next incarnation.
    for (position, text, ino) in [((7, 9), "next", ino(5)), ((8, 1), "anew", ino(6))] {
        let ops = [create(dir, text, ino, false)];
        world.flush_delegated(world.session, position, &ops);
        assert_eq!(world.lookup(dir, text).unwrap().ino, ino);
        world.unlink(dir, text).unwrap();
        world.op(Op::Reclaim(vec![ino])).unwrap();
        world.reopen();
        world.flush_delegated(world.session, position, &ops);
        assert!(world.lookup(dir, text).is_err(), "{text}");
    }
    world.assert_consistent();
}

/// The same invariant for random steps, and random changes by another client.
#[test]
fn repeated_random_flush_changes_no_name() {
    const TEXTS: [&str; 3] = ["a", "b", "c"];
    let mut campaign = Campaign::new(300);
    while campaign.next_round() {
        let mut world = World::new();
        let dir = world.mkdir(ROOT, "dir");
        let first = world.delegate(dir, 8);
        let mut ops = Vec::new();
        for number in 0..8 {
            let (text, new_text) = (*campaign.pick(&TEXTS), *campaign.pick(&TEXTS));
            let ino = Ino(first.0 + campaign.below(number + 1));
            ops.push(match campaign.below(5) {
                0 => DelegatedOp::Unlink { parent: dir, name: name(text), ino },
                1 => {
                    let new_name = name(new_text);
                    DelegatedOp::Rename { parent: dir, name: name(text), ino, new_parent: dir, new_name }
                }
                kind => create(dir, text, Ino(first.0 + number), kind == 2),
            });
        }
        let before = world.session;
        let answer = world.flush_delegated(before, (7, 1), &ops);
        world.session = world.open_session(1);
        let other = world.open_session(2);
        for _ in 0..campaign.below(5) {
            let (from, to) = (*campaign.pick(&TEXTS), *campaign.pick(&TEXTS));
            let is_there = world.lookup(dir, from).is_ok();
            let is_removed = campaign.below(2) == 0;
            world.as_session(other, |world| match (is_there, is_removed) {
                (false, _) => {
                    world.file(dir, from);
                }
                (true, true) => world.unlink(dir, from).unwrap(),
                (true, false) => world.rename((dir, from), (dir, to), RenameMode::Replace).unwrap(),
            });
        }
        world.op(Op::Reclaim((0..8).map(|number| Ino(first.0 + number)).collect())).unwrap();
        let names = world.names(dir);
        assert_eq!(world.flush_delegated(before, (7, 1), &ops), answer, "{ops:?}");
        assert_eq!(world.names(dir), names, "{ops:?}");
        world.assert_consistent();
    }
}

/// Invariant 2 of `coherence::replicated::dedup`.
#[test]
fn deduplication_table_is_bounded() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    let first = world.delegate(dir, 2);
    let known = |world: &World| world.machine.store().all(keys::DEDUP).unwrap().len();
    world.flush_delegated(world.session, (7, 1), &[create(dir, "a", first, false)]);
    world.op(Op::EndSession { session: world.session, clean: false }).unwrap();
    assert_eq!(known(&world), 1, "an evicted client may return");
    world.session = world.open_session(1);
    world.op(Op::EndSession { session: world.session, clean: true }).unwrap();
    assert_eq!(known(&world), 0);
    // The last of these clients has been idle for the longest time.
    let client = |number: usize| {
        let mut id = [0xff; 16];
        id[..8].copy_from_slice(&(number as u64).to_be_bytes());
        NodeId(id)
    };
    for number in 0..dedup::MAX_CLIENTS {
        let at = at((dedup::MAX_CLIENTS - number) as i64);
        let record = DedupRecord { incarnation: BootId(1), upto: 1, rejected: Vec::new(), at };
        world.machine.store().put_raw(&keys::dedup(client(number)), Some(encode(&record).unwrap()));
    }
    world.session = world.open_session(1);
    for step in [1, 2] {
        let ops = [create(dir, &format!("b{step}"), Ino(first.0 + 1), false)];
        world.flush_delegated(world.session, (8, step), &ops);
        assert_eq!(known(&world), dedup::MAX_CLIENTS);
    }
    let is_known = |number| world.machine.store().get(&keys::dedup(client(number))).unwrap().is_some();
    assert!(!is_known(dedup::MAX_CLIENTS - 1) && is_known(dedup::MAX_CLIENTS - 2) && is_known(0));
}

/// Step numbers start at 1 and must not overflow.
#[test]
fn invalid_step_numbers_are_rejected() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    let ino = world.delegate(dir, 1);
    for first in [0, u64::MAX] {
        let request = delegated_flush(world.session, (7, first), &[create(dir, "x", ino, false)]);
        assert_eq!(world.fs(request), Err(Status::Malformed));
    }
    assert!(world.lookup(dir, "x").is_err());
}

/// An invalid time is rejected before any arithmetic on it. A panic would stop all servers at the same log entry.
#[test]
fn step_with_an_invalid_time_is_rejected() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    let ino = world.delegate(dir, 1);
    for nanos in [1_000_000_000, u32::MAX] {
        let op = create(dir, "x", ino, false);
        let step = DelegatedStep { at: Timestamp { secs: 1000, nanos }, session: world.session, op };
        let unlink = DelegatedOp::Unlink { parent: ROOT, name: name("dir"), ino: dir };
        let steps = vec![DelegatedStep { op: unlink, ..step.clone() }, step];
        assert_eq!(world.fs(FsRequest::LegacyFlushDelegated { steps, reserve: 0 }), Err(Status::Malformed));
    }
    assert!(world.lookup(dir, "x").is_err());
    world.assert_consistent();
}

/// Invariant 3 of `coherence::replicated::delegations`.
#[test]
fn reserved_inode_numbers_are_allocated_once() {
    let mut world = World::new();
    let dir = world.mkdir(ROOT, "dir");
    let (first, second) = (world.delegate(dir, 100), world.delegate(dir, 100));
    let next = world.mkdir(ROOT, "other");
    assert!(second.0 >= first.0 + 100 && next.0 >= second.0 + 100);
    // The last number gets `Busy`: a state that was lost in a rollback may have reserved it, and the bricks have yet
    // to report that rollback.
    let rejected = [(Ino(0), Status::Malformed), (ROOT, Status::Malformed), (Ino(next.0 + 1), Status::Busy)];
    for (unreserved, status) in rejected {
        assert_eq!(
            world.fs(legacy_flush(world.session, &[create(dir, "x", unreserved, false)])),
            Err(status)
        );
    }
    world.flush_legacy(&[create(dir, "x", second, false), create(dir, "y", first, false)]);
    assert_eq!((world.lookup(dir, "x").unwrap().ino, world.lookup(dir, "y").unwrap().ino), (second, first));
    world.assert_consistent();
    // The unused numbers stay reserved until the session ends cleanly.
    let left = [Ino(first.0 + 1), Ino(second.0 + 99)];
    let is_reserved =
        |world: &World, ino: Ino| inode_numbers::is_reserved(&**world.machine.store(), ino).unwrap();
    assert!(left.iter().all(|ino| is_reserved(&world, *ino)) && !is_reserved(&world, first));
    world.op(Op::EndSession { session: world.session, clean: true }).unwrap();
    assert!(!left.iter().any(|ino| is_reserved(&world, *ino)));
    world.assert_consistent();
}

/// Waits for the delegations that the leader recalls from a client.
pub async fn recalled_delegations(client: &Client) -> Vec<Ino> {
    let after = MapEpoch(u64::MAX);
    match timeout(LONG, client.cluster(ClusterRequest::GetMap { after, wait_ms: 20_000 })).await.unwrap() {
        Ok(ClusterReply::LeaseRecalls { delegations: estates, .. }) => estates,
        other => panic!("{other:?}"),
    }
}

/// Invariant 1 of `coherence::requests::delegations`. The last round checks it after a restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reader_of_a_delegated_directory_sees_all_changes() {
    let mut cluster = Cluster::new(0, |_| {}).await;
    let (one, other) = (cluster.client(1).await, Arc::new(cluster.client(2).await));
    let make = |text: &str| FsRequest::Mkdir { parent: ROOT, name: name(text), new: new(0o755) };
    for (round, text) in ["a", "b", "c"].into_iter().enumerate() {
        let dir = one.attr(make(text)).await.unwrap().ino;
        let Ok(FsReply::Delegation { reserved: numbers, .. }) = one.fs(take(dir, 1)).await else {
            panic!("the directory was not delegated")
        };
        if round == 2 {
            cluster.restart().await;
        }
        let request = match round {
            // A lookup does not name the delegated inode, so the leader finds it only in the reply.
            0 => FsRequest::Lookup { parent: ROOT, name: name(text) },
            1 => FsRequest::GetAttr { ino: dir },
            _ => FsRequest::Rmdir { parent: ROOT, name: name(text), checked: Default::default() },
        };
        let waiting = tokio::spawn({
            let (other, request) = (other.clone(), request.clone());
            async move { other.fs(request).await }
        });
        assert_eq!(recalled_delegations(&one).await, [dir], "{request:?}");
        one.fs(legacy_flush(one.session, &[create(dir, "x", numbers.first, false)])).await.unwrap();
        if round < 2 {
            assert!(!waiting.is_finished(), "the delegation is still held");
        }
        one.fs(FsRequest::ReleaseDelegation { dir }).await.unwrap();
        match waiting.await.unwrap() {
            Ok(FsReply::Attr(attr)) => assert_eq!((attr.ino, attr.size), (dir, 1)),
            // The client retries after `Busy`.
            Err(Status::Busy) => assert_eq!(other.fs(request).await, Err(FsError::NotEmpty.into())),
            answer => panic!("{answer:?}"),
        }
    }
    cluster.assert_consistent().await;
}

/// Invariant 2 of `coherence::requests::delegations`. The last round checks it after a restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_for_a_file_recalls_the_delegation_of_its_directory() {
    let mut cluster = Cluster::new(0, |_| {}).await;
    let [holder, reader] = cluster.clients().await;
    for (round, text) in ["a", "b", "c"].into_iter().enumerate() {
        let dir = holder.mkdir(ROOT, &format!("dir-{text}")).await;
        let mknod = FsRequest::Mknod {
            parent: ROOT,
            name: name(text),
            new: new(0o644),
            kind: FileKind::File,
            rdev: 0,
        };
        let ino = holder.attr(mknod).await.unwrap().ino;
        let link = FsRequest::Link { ino, parent: dir, name: name("link"), checked: None.into() };
        holder.fs(link).await.unwrap();
        holder.leased(FsRequest::TakeDelegations(Added(vec![dir]))).await;
        if round == 2 {
            cluster.restart().await;
        }
        let waiting = reader.spawn(match round {
            0 => FsRequest::Lookup { parent: ROOT, name: name(text) },
            _ => FsRequest::GetAttr { ino },
        });
        assert_eq!(recalled_delegations(&holder).await, [dir], "round {round}");
        let unlink = DelegatedOp::Unlink { parent: dir, name: name("link"), ino };
        holder.fs(legacy_flush(holder.session, &[unlink])).await.unwrap();
        holder.fs(FsRequest::ReleaseDelegation { dir }).await.unwrap();
        assert_eq!(waiting.await.unwrap().unwrap().attr().unwrap().nlink, 1, "round {round}");
    }
    cluster.assert_consistent().await;
}

/// Invariant 2 of `coherence::requests::delegations`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_delegation_for_removals_covers_files() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [holder, reader, lister] = cluster.clients().await;
    let dir = holder.mkdir(ROOT, "dir").await;
    let ino = holder.create("file", Access::Read).await;
    holder.fs(FsRequest::Link { ino, parent: dir, name: name("link"), checked: None.into() }).await.unwrap();
    holder.fs(take(dir, 0)).await.unwrap();
    assert!(reader.leased(FsRequest::GetAttr { ino }).await.1.is_some());
    holder.leased(FsRequest::TakeDelegations(Added(vec![dir]))).await;
    assert_eq!(reader.recalled_inodes().await, [ino]);
    let list = List { dir: ROOT, start: PageStart::Near(name("file")), max: 9, with_attrs: true };
    let (FsReply::Page(page), _) = lister.leased(FsRequest::List(list)).await else { panic!("no page") };
    assert!(page.entries.iter().any(|entry| entry.ino == ino && entry.attr.is_none()), "{page:?}");
}

/// Invariant 3 of `coherence::requests::delegations`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deposited_name_outlasts_the_delegation() {
    let cluster = Cluster::new(0, |config| config.session_ttl = Duration::from_secs(1)).await;
    let [holder, other] = cluster.clients().await;
    let dir = holder.mkdir(ROOT, "dir").await;
    let Ok(FsReply::Delegation { reserved, .. }) = holder.fs(take(dir, 2)).await else {
        panic!("the directory was not delegated")
    };
    let deposit = |first: u64, op: &DelegatedOp| {
        let steps = steps(holder.session, std::slice::from_ref(op));
        FsRequest::Deposit(Added(Deposit { incarnation: BootId(7), first, steps, flushed: 0, dir }))
    };
    let lock = create(dir, "lock", reserved.first, false);
    assert_eq!(holder.fs(deposit(1, &lock)).await, Ok(FsReply::Done));
    let mkdir = FsRequest::Mkdir { parent: dir, name: name("lock"), new: new(0o755) };
    assert_eq!(other.retried(mkdir).await, Err(FsError::Exists.into()));

    let late = create(dir, "late", Ino(reserved.first.0 + 1), false);
    assert_eq!(holder.fs(deposit(2, &late)).await, Ok(FsReply::Superseded));
    let flushed = holder.fs(delegated_flush(holder.session, (7, 1), &[lock, late])).await;
    assert!(matches!(&flushed, Ok(FsReply::Flushed { failures, .. }) if failures.is_empty()), "{flushed:?}");
    assert_eq!(other.attr(FsRequest::GetAttr { ino: dir }).await.unwrap().size, 2);
    cluster.assert_consistent().await;
}

/// An unresponsive client loses its delegations and keeps its session.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_revokes_an_unresponsive_delegation() {
    let cluster = Cluster::new(0, |config| config.session_ttl = Duration::from_secs(1)).await;
    let (unresponsive, other) = (cluster.client(1).await, cluster.client(2).await);
    let mkdir = FsRequest::Mkdir { parent: ROOT, name: name("dir"), new: new(0o755) };
    let dir = unresponsive.attr(mkdir).await.unwrap().ino;
    assert!(matches!(unresponsive.fs(take(dir, 1)).await, Ok(FsReply::Delegation { .. })));
    assert_eq!(other.attr(FsRequest::GetAttr { ino: dir }).await.unwrap().ino, dir);
    assert_eq!(unresponsive.fs(FsRequest::ReleaseDelegation { dir }).await, Ok(FsReply::Done));
    cluster.assert_consistent().await;
}
