//! The commands, stored answers and records of protocol 1. The expected values are those of release 0.1.0.

use bytes::Bytes;
use namespace::command::{Op, Outcome};
use namespace::store::{Read, keys};
use wire::chunk::MAX_FILE_BYTES;
use wire::id::{CallSeq, Ino, MapEpoch, SessionId};
use wire::layout::{FileLayout, TableVersion};
use wire::meta::*;
use wire::status::{FsError, Status};

use crate::cluster::Cluster;
use crate::harness::{ROOT, World, acquire, name, new};

const MTIME: Timestamp = Timestamp { secs: 1, nanos: 5 };

fn open(ino: Ino) -> FsRequest {
    FsRequest::Open { ino, access: Access::Write }
}

fn close(ino: Ino) -> FsRequest {
    FsRequest::Close { ino, access: Access::Write }
}

fn create_or_open(text: &str) -> FsRequest {
    FsRequest::Create {
        parent: ROOT,
        name: name(text),
        new: new(0o644),
        exclusive: false,
        access: Access::Write,
    }
}

fn truncate(ino: Ino, size: u64) -> FsRequest {
    FsRequest::SetAttr {
        ino,
        changes: AttrChanges { size: Some(size), ..AttrChanges::default() },
        checked: None.into(),
    }
}

fn legacy_flush(ino: Ino, end: u64, knew: Timestamp) -> FsRequest {
    let report = LegacyFlush { end, mtime: MTIME, allocated_delta_bytes: 4096, known_ctime: knew };
    FsRequest::ReportWrite { ino, report, then: None, closes: false }
}

fn store_inline(ino: Ino, content: &'static str, of: Timestamp) -> FsRequest {
    FsRequest::StoreInline { ino, content: content.into(), of, mtime: MTIME, then: None, closes: true }
}

fn holders(world: &World, ino: Ino) -> Vec<SessionId> {
    world.lease(ino).grants.into_keys().collect()
}

/// The commands of protocol 1 must not write a record that a server of release 0.1.0 does not write.
fn assert_sound_without_lease_records(world: &World) {
    assert_eq!(world.store().all(b"v").unwrap(), []);
    world.assert_consistent();
}

#[test]
fn opens_and_closes_add_and_remove_writers() {
    let mut world = World::new();
    let (one, two) = (world.session, world.open_session(2));
    let (a, b) = (world.file(ROOT, "a"), world.file(ROOT, "b"));
    assert_eq!(world.attr_of(open(a)), world.attr(a));
    assert_eq!(world.err(open(ROOT)), FsError::IsDirectory);
    world.session = two;
    assert!(
        matches!(world.fs(create_or_open("a")), Ok(FsReply::Created { attr, new: false }) if attr.ino == a)
    );
    world.fs(open(b)).unwrap();
    assert_eq!(holders(&world, a), [one, two]);
    assert_eq!(world.fs(FsRequest::CloseAll(vec![(a, Access::Write), (b, Access::Read)])), Ok(FsReply::Done));
    assert_eq!((holders(&world, a), holders(&world, b)), (vec![one], vec![two]));
    assert_eq!(world.fs(close(b)), Ok(FsReply::Done));
    assert_eq!(holders(&world, b), []);
    assert_sound_without_lease_records(&world);
    // After the upgrade, such a writer is the holder of a write lease.
    assert_eq!(world.fs(acquire(a, WriteMode::Shared, None)), Err(Status::Busy));
    world.evict(one);
    assert!(!world.acquire(a).others_write);
}

#[test]
fn flush_keeps_an_mtime_that_its_writer_did_not_know() {
    let mut world = World::new();
    let ino = world.file(ROOT, "f");
    let explicit = Timestamp { secs: 17, nanos: 0 };
    let changes = AttrChanges { mtime: Some(SetTime::To(explicit)), ..AttrChanges::default() };
    let set = world.attr_of(FsRequest::SetAttr { ino, changes, checked: None.into() });
    let before = world.attr_of(legacy_flush(ino, 10, set.ctime.before()));
    assert_eq!((before.size, before.allocated_bytes), (10, 4096));
    assert_eq!((before.mtime, before.ctime), (explicit, set.ctime));
    let after = world.attr_of(legacy_flush(ino, 5, set.ctime));
    assert_eq!((after.size, after.mtime, after.ctime), (10, set.ctime.next(), before.ctime.next()));
    world.fs(open(ino)).unwrap();
    let changes = AttrChanges { mode: Some(0o600), size: Some(3), ..AttrChanges::default() };
    let then = Some(DeferredSetAttr { changes, at: world.at() });
    let last =
        world.attr_of(FsRequest::ReportWrite { ino, report: LegacyFlush::NOTHING, then, closes: true });
    assert_eq!((last.mode, last.size, holders(&world, ino)), (0o600, 3, Vec::new()));
    assert_sound_without_lease_records(&world);
}

#[test]
fn flush_that_raced_with_a_truncation_is_rejected() {
    let mut world = World::new();
    let ino = world.file(ROOT, "f");
    let (one, two) = (world.session, world.open_session(2));
    world.fs(open(ino)).unwrap();
    world.session = two;
    let opened = world.attr_of(open(ino));
    let before = world.attr_of(legacy_flush(ino, 9000, opened.ctime));
    let truncated = world.as_session(one, |world| world.attr_of(truncate(ino, 4096)));
    assert_eq!(world.attr_of(legacy_flush(ino, 4096, before.ctime)).size, 4096);
    for knew in [before.ctime, truncated.ctime] {
        let reply = world.fs(legacy_flush(ino, 9000, knew));
        assert_eq!(reply, Ok(FsReply::WasTruncated { attr: world.attr(ino), size: 4096 }));
    }
    let known = world.attr(ino);
    assert_eq!(world.attr_of(legacy_flush(ino, 9000, known.ctime)).size, 9000);
    // The record of the truncation goes with the last writer.
    for session in [two, one] {
        world.session = session;
        world.fs(close(ino)).unwrap();
    }
    world.fs(open(ino)).unwrap();
    assert_eq!(world.attr_of(legacy_flush(ino, 9001, before.ctime)).size, 9001);
    let own = world.attr_of(truncate(ino, 10));
    assert_eq!(world.attr_of(legacy_flush(ino, 20, own.ctime)).size, 20);
    assert!(matches!(
        world.fs(legacy_flush(ino, 30, known.ctime)),
        Ok(FsReply::WasTruncated { size: 10, .. })
    ));
    assert_sound_without_lease_records(&world);
}

#[test]
fn oversized_flush_fails_before_the_truncation_check() {
    let mut world = World::new();
    let ino = world.attr_of(create_or_open("f")).ino;
    world.fs(legacy_flush(ino, 9000, MTIME)).unwrap();
    let truncated = world.attr_of(truncate(ino, 10));
    assert_eq!(world.err(legacy_flush(ino, MAX_FILE_BYTES + 1, MTIME)), FsError::TooLarge);
    assert_eq!(world.attr(ino), truncated);
}

#[test]
fn inline_data_is_stored_moved_and_dropped() {
    let mut world = World::new();
    let (one, two) = (world.session, world.open_session(2));
    let made = world.attr_of(create_or_open("f"));
    let ino = made.ino;
    let kept = world.attr_of(store_inline(ino, "hello", made.ctime));
    assert_eq!((kept.kept, kept.size, holders(&world, ino)), (true, 5, Vec::new()));
    assert_eq!(world.fs(store_inline(ino, "other", made.ctime)), Ok(FsReply::NotInline(kept.clone())));
    let (content, map) = (Bytes::from("hello"), world.machine.map().epoch);
    let taken = Ok(FsReply::InlineFile { attr: kept.clone(), data: content, moved_by: Some(one), map });
    assert_eq!(world.fs(FsRequest::BeginInlineMove { ino }), taken);
    world.session = two;
    assert_eq!(world.fs(FsRequest::BeginInlineMove { ino }), taken);
    assert_eq!(world.fs(store_inline(ino, "other", kept.ctime)), Ok(FsReply::NotInline(kept.clone())));
    assert!(world.attr_of(FsRequest::EndInlineMove { ino, of: kept.ctime }).kept);
    world.session = one;
    assert!(world.attr_of(FsRequest::EndInlineMove { ino, of: made.ctime }).kept);
    assert!(!world.attr_of(FsRequest::EndInlineMove { ino, of: kept.ctime }).kept);
    assert_sound_without_lease_records(&world);
}

#[test]
fn hole_is_validated_and_recorded() {
    let mut world = World::new();
    let made = world.attr_of(create_or_open("f"));
    let (ino, hole) = (made.ino, |ino, bytes, knew| FsRequest::RecordHole { ino, bytes, known_ctime: knew });
    assert_eq!(world.fs(hole(ino, 10..20, MTIME)), Ok(FsReply::HoleRecorded(world.machine.map().epoch)));
    assert_eq!(world.attr(ino), made);
    let invalid_time = Timestamp { secs: 0, nanos: 1_000_000_000 };
    for bad in [
        hole(ino, 7..7, MTIME),
        hole(ino, 7..u64::MAX, MTIME),
        hole(ROOT, 1..2, MTIME),
        hole(ino, 1..2, invalid_time),
    ] {
        assert_eq!(world.err(bad), FsError::Invalid);
    }
    assert_eq!(world.err(hole(Ino(999), 1..2, MTIME)), FsError::Stale);
    assert_sound_without_lease_records(&world);
}

/// Answers are replicated state, so they too must be the same before and after an upgrade.
#[test]
fn writers_over_a_quota_are_answered_full() {
    let mut world = World::new();
    let (large, small) = (world.file(ROOT, "large"), world.file(ROOT, "small"));
    let limits = Limits { bytes: Some(4096), files: None };
    world.fs(FsRequest::SetQuota { of: QuotaOf::Dir(ROOT), limits }).unwrap();
    for (ino, request) in [
        (large, legacy_flush(large, 9, MTIME)),
        (large, open(large)),
        (small, store_inline(small, "a", MTIME)),
    ] {
        let reply = world.fs(request);
        assert_eq!(reply, Ok(FsReply::Full(world.attr(ino))));
    }
}

#[test]
fn stored_answers_of_protocol_1_are_returned_to_retries() {
    let attr = Attr {
        ino: Ino(7),
        kind: FileKind::File,
        mode: 0o644,
        nlink: 1,
        uid: 10,
        gid: 20,
        rdev: 0,
        size: 9,
        allocated_bytes: 0,
        atime: MTIME,
        mtime: MTIME,
        ctime: MTIME,
        btime: MTIME,
        layout: FileLayout { table: TableVersion(0), seed: 0, stripe: 0, chunk_bytes: 1 << 22 },
        xattrs: 0,
        kept: false,
        layered: false.into(),
        is_volume: false.into(),
        data: Default::default(),
        known_holes: Default::default(),
        written: Default::default(),
        changes: Default::default(),
    };
    let stored_attr =
        &[7, 0, 0xa4, 3, 1, 10, 20, 0, 9, 0, 2, 5, 2, 5, 2, 5, 2, 5, 0, 0, 0, 0x80, 0x80, 0x80, 2, 0, 0][..];
    let answers = [
        ([&[12], stored_attr, &[3]].concat(), FsReply::WasTruncated { attr: attr.clone(), size: 3 }),
        ([&[14], stored_attr].concat(), FsReply::Full(attr.clone())),
        ([&[17], stored_attr].concat(), FsReply::NotInline(attr)),
        (vec![23, 0xac, 2], FsReply::HoleRecorded(MapEpoch(300))),
    ];
    let mut world = World::new();
    for (reply, expected) in answers {
        let retry = world.command(close(Ino(7)));
        // The record format, `Ok` and `Outcome::Fs` come first.
        let record = [&[1, 0, 1], &reply[..]].concat();
        world.store().put_raw(&keys::answer(world.session, CallSeq(world.seq)), Some(record));
        world.reopen();
        assert_eq!(world.batch(vec![retry]).answers, [Ok(Outcome::Fs(expected))]);
    }
}

#[test]
fn new_leader_term_drops_the_records_that_nothing_reads() {
    let mut world = World::new();
    let ino = world.written_file(ROOT, "f", 9);
    let records = b"pqw".map(|tag| [&[tag][..], &ino.0.to_be_bytes()].concat());
    records.iter().for_each(|key| world.store().put_raw(key, Some(vec![1, 0])));
    world.reopen();
    world.assert_consistent();
    let (attr, lease) = (world.attr(ino), world.lease(ino));
    world.op(Op::BeginTerm(1)).unwrap();
    assert_eq!(records.map(|key| world.store().get(&key).unwrap()), [None, None, None]);
    assert_eq!((world.attr(ino), world.lease(ino)), (attr, lease));
    world.assert_consistent();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_rejects_retired_requests() {
    let cluster = Cluster::new(0, |_| {}).await;
    let client = cluster.client(1).await;
    let ino = client.file("f", 9).await;
    let before = client.attr(FsRequest::GetAttr { ino }).await;
    for request in [
        open(ino),
        close(ino),
        FsRequest::Open { ino, access: Access::Read },
        FsRequest::Close { ino, access: Access::Read },
        FsRequest::CloseAll(vec![(ino, Access::Write)]),
        create_or_open("f"),
        truncate(ino, 0),
        legacy_flush(ino, 9000, MTIME),
        store_inline(ino, "a", MTIME),
        FsRequest::BeginInlineMove { ino },
        FsRequest::EndInlineMove { ino, of: MTIME },
        FsRequest::TakeAppendLease { ino, appended_in: None },
        FsRequest::ReleaseAppendLease { ino, turn: 1 },
        FsRequest::GetTruncations { ino },
        FsRequest::RecordHole { ino, bytes: 1..2, known_ctime: MTIME },
    ] {
        assert_eq!(client.fs(request.clone()).await, Err(Status::Malformed), "{request:?}");
    }
    assert_eq!(client.attr(FsRequest::GetAttr { ino }).await, before);
}
