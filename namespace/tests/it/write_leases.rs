//! Write leases in the state machine: grants, attribute flushes and releases.

use namespace::command::Op;
use namespace::gates::ORDERED_DATA;
use wire::id::{DataVersion, Ino};
use wire::layout::{FileLayout, TableVersion};
use wire::meta::WriteMode::{Exclusive, Shared};
use wire::meta::*;
use wire::net::Endpoint;
use wire::status::{FsError, Status};
use wire::version::PROTOCOL_VERSION;

use crate::delegations::create;
use crate::harness::{
    ROOT, World, acquire, empty_flush, file_state, flush, registration, release, truncation, written,
};

const EXPLICIT_MTIME: Timestamp = Timestamp { secs: 17, nanos: 0 };

#[test]
fn late_flush_changes_nothing() {
    let mut world = World::new();
    let ino = world.written_file(ROOT, "f", 4096);
    let (one, two) = (world.session, world.open_session(2));
    let released = world.acquire(ino).versions.data;
    world.release(ino);
    let replaced = world.as_session(two, |world| world.acquire(ino)).versions.data;
    let held = world.as_session(two, |world| world.acquire(ino)).versions.data;
    let before = (world.attr(ino), world.lease(ino));
    for (session, grant) in [(one, released), (one, held), (two, replaced)] {
        world.session = session;
        let (written, then) = (written(9000, world.at()), truncation(5, world.at()));
        let late = Flush { written, then, release: true, ..empty_flush(ino, grant) };
        assert_eq!(world.fs(flush(late)), Ok(FsReply::Superseded));
        assert_eq!(world.fs(release(ino, grant)), Ok(FsReply::Done));
        assert_eq!((world.attr(ino), world.lease(ino)), before);
    }
    world.assert_consistent();
}

/// A write and another client's truncation are ordered by the lease, so neither undoes the other.
#[test]
fn truncation_is_ordered_with_another_clients_writes() {
    let mut world = World::new();
    let ino = world.file(ROOT, "f");
    let other = world.open_session(2);
    let first = world.acquire(ino).versions;
    assert_eq!(world.as_session(other, |world| world.fs(acquire(ino, Exclusive, None))), Err(Status::Busy));
    let written = written(9000, world.at());
    world.flush(ino, |empty| Flush { written, release: true, ..empty });
    assert_eq!(world.as_session(other, |world| world.set_size(ino, 4096)).size, 4096);
    assert_eq!(world.fs(flush(Flush { written, ..empty_flush(ino, first.data) })), Ok(FsReply::Superseded));
    let again = world.acquire(ino);
    assert_eq!((again.attr.size, again.versions.truncations), (4096, first.truncations + 1));
    assert_eq!(world.flush(ino, |empty| Flush { written, ..empty }).attr.size, 9000);
    world.assert_consistent();
}

#[test]
fn shared_holders_extend_but_do_not_truncate() {
    let mut world = World::new();
    let ino = world.file(ROOT, "f");
    let (one, two) = (world.session, world.open_session(2));
    assert!(!world.acquire_shared(ino).others_write);
    world.session = two;
    assert!(world.acquire_shared(ino).others_write);
    for (session, end) in [(one, 9000), (two, 4096)] {
        world.session = session;
        let (written, then) = (written(end, world.at()), truncation(0, world.at()));
        assert_eq!(world.flush(ino, |empty| Flush { written, ..empty }).attr.size, 9000);
        assert_eq!(world.try_flush(ino, |empty| Flush { then, ..empty }), Err(Status::Malformed));
        assert_eq!(world.fs(acquire(ino, Exclusive, None)), Err(Status::Busy));
    }
    world.as_session(one, |world| world.release(ino));
    assert_eq!(world.acquire(ino).mode, Exclusive);
    world.assert_consistent();
}

#[test]
fn evicted_holder_resumes_unless_superseded() {
    let mut world = World::new();
    let ino = world.written_file(ROOT, "journal", 300);
    let lost = world.acquire(ino).versions.data;
    // The client misses the first reply, loses that session too, and asks with the same grant again.
    for later in 1..=2 {
        world.session = world.open_session(1);
        let resumed = file_state(world.fs(acquire(ino, Exclusive, Some(lost))));
        assert_eq!((resumed.attr.size, resumed.versions.data), (300, DataVersion(lost.0 + later)));
    }
    world.session = world.open_session(1);
    let other = world.open_session(2);
    world.as_session(other, |world| world.acquire(ino));
    assert_eq!(world.fs(acquire(ino, Exclusive, Some(lost))), Ok(FsReply::Superseded));
    world.as_session(other, |world| world.release(ino));
    world.reopen();
    assert_eq!(world.fs(acquire(ino, Exclusive, Some(lost))), Ok(FsReply::Superseded));
    assert!(world.lease(ino).grants.is_empty());
    world.assert_consistent();
}

#[test]
fn file_of_zeros_takes_another_layout() {
    let mut world = World::new();
    world.op(Op::AddBricks((0..4).map(|id| registration(id, 1, Endpoint::Memory(1))).collect())).unwrap();
    let source = world.written_file(ROOT, "source", 9000);
    let layout = FileLayout { chunk_bytes: 1 << 20, ..world.attr(source).layout };
    let take = |world: &mut World, ino: Ino, layout| {
        world.try_flush(ino, |empty| Flush { storage: Some(Storage::Layout(layout)), ..empty })
    };
    let (copy, inline, shared) =
        (world.file(ROOT, "copy"), world.file(ROOT, "inline"), world.file(ROOT, "shared"));
    assert_ne!(world.acquire(copy).attr.layout, layout);
    for bad in [FileLayout { chunk_bytes: 3, ..layout }, FileLayout { table: TableVersion(99), ..layout }] {
        assert_eq!(take(&mut world, copy, bad), Err(FsError::Invalid.into()));
    }
    let (storage, written) = (Some(Storage::Layout(layout)), written(9000, world.at()));
    let attr = world.flush(copy, |empty| Flush { storage, written, ..empty }).attr;
    assert_eq!((attr.layout, attr.size), (layout, 9000));
    world.acquire(inline);
    world.flush(inline, |empty| Flush { storage: Some(Storage::Inline("a".into())), ..empty });
    assert_eq!(take(&mut world, inline, layout), Err(FsError::Invalid.into()));
    let wider = FileLayout { chunk_bytes: 8 << 20, ..layout };
    let attr = world.flush(copy, |empty| Flush { storage: Some(Storage::Layout(wider)), ..empty }).attr;
    assert_eq!((attr.layout, attr.size, attr.allocated_bytes), (wider, 9000, 0));
    world.acquire_shared(shared);
    assert_eq!(take(&mut world, shared, layout), Err(Status::Malformed));
    world.assert_consistent();
}

#[test]
fn only_files_have_leases_and_batches_are_limited() {
    let mut world = World::new();
    assert_eq!(world.err(acquire(ROOT, Shared, None)), FsError::IsDirectory);
    assert_eq!(world.err(acquire(Ino(999), Shared, None)), FsError::Stale);
    let grants = vec![(ROOT, DataVersion(0)); MAX_LEASE_BATCH + 1];
    assert_eq!(world.fs(FsRequest::Lease(LeaseRequest::Release(grants))), Err(Status::Malformed));
}

/// The holder's clock may be behind or ahead of the leader's.
#[test]
fn every_flushed_write_moves_the_times_forward() {
    let mut world = World::new();
    let ino = world.file(ROOT, "f");
    let changes = AttrChanges { mtime: Some(SetTime::To(EXPLICIT_MTIME)), ..AttrChanges::default() };
    let set = world.attr_of(FsRequest::SetAttr { ino, changes, checked: None.into() });
    world.acquire(ino);
    let write = |world: &mut World, end, secs| {
        let written = written(end, Timestamp { secs, nanos: 0 });
        world.flush(ino, |empty| Flush { written, ..empty }).attr
    };
    let behind = write(&mut world, 10, 500);
    assert_eq!((behind.mtime, behind.ctime), (set.ctime.next(), set.ctime.next()));
    let again = write(&mut world, 5, 500);
    assert_eq!((again.mtime, again.size), (behind.mtime.next(), 10));
    world.now += 100;
    let secs = world.now - 40;
    let past = write(&mut world, 5, secs);
    assert_eq!((past.mtime.secs, past.ctime.secs), (secs, secs), "the times are those of the write");
    let ahead = write(&mut world, 5, i64::MAX);
    assert_eq!(ahead.mtime.secs, world.now);
    assert_eq!(world.flush(ino, |empty| Flush { release: true, ..empty }).attr, ahead);
    assert_eq!(world.acquire(ino).attr, ahead, "a grant changes no attribute");
    world.assert_consistent();
}

/// `cp -p` writes and then sets the attributes.
#[test]
fn flush_applies_attribute_changes_after_its_writes() {
    let mut world = World::new();
    let ino = world.file(ROOT, "f");
    world.acquire(ino);
    world.now += 100;
    let (wrote, at) =
        (Timestamp { secs: world.now - 40, nanos: 7 }, Timestamp { secs: world.now - 30, nanos: 8 });
    let apply = |world: &mut World, written, changes| {
        world.try_flush(ino, |empty| Flush { written, then: Some(DeferredSetAttr { changes, at }), ..empty })
    };
    let none = AttrChanges::default();
    let (mtime, atime) = (Some(SetTime::To(EXPLICIT_MTIME)), Some(SetTime::Now));
    let changes = AttrChanges { mode: Some(0o4711), uid: Some(5), mtime, atime, ..none };
    let attr = file_state(apply(&mut world, written(10, wrote), changes)).attr;
    assert_eq!((attr.mode, attr.uid, attr.size, attr.allocated_bytes), (0o4711, 5, 10, 10));
    assert_eq!((attr.mtime, attr.atime, attr.ctime), (EXPLICIT_MTIME, at, at));
    let truncated =
        file_state(apply(&mut world, written(5000, at), AttrChanges { size: Some(3), ..none })).attr;
    assert_eq!((truncated.size, truncated.mtime), (3, truncated.ctime));
    let last = file_state(apply(&mut world, None, AttrChanges { mode: Some(0o600), ..none })).attr;
    assert_eq!((last.mode, last.mtime, last.ctime), (0o600, truncated.mtime, truncated.ctime.next()));
    let mtime = Some(SetTime::To(Timestamp { secs: 0, nanos: 1_000_000_000 }));
    assert_eq!(
        apply(&mut world, written(77, at), AttrChanges { mtime, ..none }),
        Err(FsError::Invalid.into())
    );
    assert_eq!(world.attr(ino), last, "a rejected flush stores none of its parts");
    world.assert_consistent();
}

/// The deduplication table knows the create in incarnation 7, and does not know it in incarnation 8.
#[test]
fn repeated_delegated_create_takes_no_other_lease() {
    for incarnation in [7, 8] {
        let mut world = World::new();
        let dir = world.mkdir(ROOT, "dir");
        let ino = world.delegate(dir, 1);
        let (ops, before) = ([create(dir, "f", ino, true)], world.session);
        world.flush_delegated(before, (7, 1), &ops);
        assert_eq!(world.grant(ino), Some(DataVersion(0)));
        world.session = world.open_session(1);
        let other = world.open_session(2);
        world.as_session(other, |world| world.acquire(ino));
        world.flush_delegated(before, (incarnation, 1), &ops);
        assert_eq!(Vec::from_iter(world.lease(ino).grants.into_keys()), [other], "{incarnation}");
    }
}

/// The bricks may have overwritten bytes that no flush has reported. A client that ends by itself with a lease has
/// discarded writes too.
#[test]
fn lost_writer_changes_the_ctime() {
    for (is_finalized, clean) in [(true, false), (true, true), (false, false)] {
        let mut world = World::at_version(if is_finalized { PROTOCOL_VERSION } else { ORDERED_DATA - 1 });
        let (full, empty) = (world.written_file(ROOT, "full", 4096), world.file(ROOT, "empty"));
        let session = world.open_session(2);
        let granted_after = world.at();
        let before = [full, empty].map(|ino| world.as_session(session, |world| world.acquire(ino)).attr);
        world.op(Op::EndSession { session, clean }).unwrap();
        let after = [full, empty].map(|ino| world.attr(ino));
        assert_eq!(after[0].ctime >= granted_after, is_finalized, "{before:?}, {after:?}");
        assert_eq!(after[0].ctime > before[0].ctime, is_finalized);
        assert_eq!((after[0].size, after[0].mtime, &after[1]), (4096, before[0].mtime, &before[1]));
        world.assert_consistent();
    }
}
