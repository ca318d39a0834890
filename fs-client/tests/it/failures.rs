//! What programs see when something breaks.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use brickyard_fs_client::{ClientConfig, Error, FallocateMode, OpenOptions};
use rustix::io::Errno;
use wire::brick::BrickRequest;
use wire::chunk::DEFAULT_CHUNK_BYTES;
use wire::id::{BrickId, Ino, NodeId};
use wire::map::MemberState;
use wire::meta::{AttrChanges, Name};
use wire::status::{FsError, Status};

use crate::cluster::{Cluster, FakeBrick, Fault, pattern, read_write, until};

fn is_change(request: &BrickRequest) -> bool {
    matches!(request, BrickRequest::Change { .. })
}

/// A full disk comes out of each handle, with its number: out of fsync or close, and out of a write before that.
#[tokio::test(flavor = "multi_thread")]
async fn an_error_is_told_to_each_handle() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    let first = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let second = client.open(first.ino(), read_write()).await.unwrap();
    let third = client.open(first.ino(), read_write()).await.unwrap();
    cluster.world.fault(|_, r| is_change(r).then_some(Fault::Refuse(Status::Fs(FsError::NoSpace))));
    client.write_at(&first, 0, b"lost").await.unwrap();
    let number = |result: Result<(), Error>| result.unwrap_err().errno();
    assert_eq!(number(client.fsync(&first).await), Errno::NOSPC);
    client.fsync(&first).await.unwrap();
    cluster.world.heal();
    assert_eq!(number(client.write_at(&second, 0, b"not taken").await), Errno::NOSPC);
    client.write_at(&second, 0, b"taken").await.unwrap();
    // The kernel may have kept from the program what the write was told, and it may be a forked child
    // that was told at a close: fsync relies on neither.
    assert_eq!(number(client.flush(&second).await), Errno::NOSPC);
    client.flush(&second).await.unwrap();
    assert_eq!(number(client.fsync(&second).await), Errno::NOSPC);
    client.write_at(&second, 0, b"taken").await.unwrap();
    client.fsync(&second).await.unwrap();
    assert_eq!(number(client.release(third).await), Errno::NOSPC);
    // Somebody heard of it: those who come later do not.
    let late = client.open(first.ino(), read_write()).await.unwrap();
    client.fsync(&late).await.unwrap();
    assert_eq!(&client.read_at(&late, 0, 10).await.unwrap()[..], b"taken");
    for file in [first, second, late] {
        client.release(file).await.unwrap();
    }
    client.shutdown().await.unwrap();
}

/// From the report on that says so nothing makes the file longer, until there is room again. What was taken in stays.
#[tokio::test(flavor = "multi_thread")]
async fn a_used_up_quota_stops_who_writes_more() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let mut data = pattern(1, 100_000);
    cluster.namespace.most_bytes.store(50_000, Ordering::SeqCst);
    client.write_at(&file, 0, &data).await.unwrap();
    client.fsync(&file).await.unwrap();
    let refused = |result: Result<(), Error>| result.unwrap_err().errno() == Errno::DQUOT;
    assert!(refused(client.write_at(&file, 100_000, b"more").await));
    assert!(client.try_write_at(&file, 99_999, b"more").is_none(), "that takes asking");
    data[..9].copy_from_slice(b"different");
    client.write_at(&file, 0, &data[..9]).await.unwrap();
    assert!(refused(client.write_at(&file, 100_000, b"more").await));
    let size = |size| wire::meta::AttrChanges { size: Some(size), ..Default::default() };
    client.setattr(file.ino(), size(9 << 20)).await.unwrap();
    for hole in [102_399, 200_000, 8 << 20] {
        assert!(refused(client.write_at(&file, hole, b"more").await), "into the hole at {hole}");
    }
    client.write_at(&file, 0, &data).await.unwrap();
    client.setattr(file.ino(), size(100_000)).await.unwrap();
    cluster.namespace.most_bytes.store(u64::MAX, Ordering::SeqCst);
    client.write_at(&file, 100_000, b"more").await.unwrap();
    data.extend_from_slice(b"more");
    client.fsync(&file).await.unwrap();
    assert!(client.read_at(&file, 0, 200_000).await.unwrap() == data);
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// A part of a block whose rest nobody can read can't be written: that is told at once, and what else is written to the file is kept.
#[tokio::test(flavor = "multi_thread")]
async fn what_nobody_can_read_is_not_waited_for() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    let first = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let second = client.open(first.ino(), read_write()).await.unwrap();
    let is_lost = |request: &BrickRequest| match request {
        BrickRequest::Change { key, .. } => key.index == 0,
        _ => false,
    };
    cluster.world.fault(move |_, r| is_lost(r).then_some(Fault::Refuse(Status::Corrupt)));
    let begun = Instant::now();
    client.write_at(&first, 5, b"part").await.unwrap();
    client.write_at(&second, 1 << 20, b"elsewhere").await.unwrap();
    let told = client.fsync(&first).await.unwrap_err();
    assert!(matches!(told, Error::Corrupt { .. }) && told.errno() == Errno::IO, "{told}");
    assert!(begun.elapsed() < cluster.config().deadline, "told after {:?}", begun.elapsed());
    client.fsync(&second).await.unwrap_err();
    client.fsync(&second).await.unwrap();
    assert_eq!(&client.read_at(&second, 1 << 20, 20).await.unwrap()[..], b"elsewhere");
    for file in [first, second] {
        // The close of each may tell it, too.
        let _ = client.release(file).await;
    }
    client.shutdown().await.unwrap();
}

/// A brick that has no room to commit until the deadline: fsync says that the disk is full, keeps what was
/// written, and makes it durable when there is room.
#[tokio::test(flavor = "multi_thread")]
async fn no_room_to_commit_is_told_and_loses_nothing() {
    let cluster = Cluster::start().await;
    let mut config = cluster.config();
    config.deadline = Duration::from_secs(1);
    let client = cluster.client_with(config).await;
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let is_commit = |request: &BrickRequest| matches!(request, BrickRequest::Commit);
    cluster.world.fault(move |_, r| is_commit(r).then_some(Fault::Refuse(Status::Fs(FsError::NoSpace))));
    client.write_at(&file, 0, b"kept").await.unwrap();
    assert_eq!(client.fsync(&file).await.unwrap_err().errno(), Errno::NOSPC);
    assert_eq!(client.fsync(&file).await.unwrap_err().errno(), Errno::NOSPC);
    cluster.world.heal();
    client.fsync(&file).await.unwrap();
    let attr = cluster.namespace.attr_of(file.ino());
    assert_eq!(cluster.world.durable_file(file.ino(), &attr.layout, attr.size), b"kept");
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// One chain waits for a brick that is away: who can't wait gives up what belongs there, is told how much, and has all else
/// written, sizes included.
#[tokio::test(flavor = "multi_thread")]
async fn an_end_that_cannot_wait_writes_what_can_be_written() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    let stuck = client.create_path(b"stuck", 0o600, read_write()).await.unwrap();
    let whole = client.create_path(b"whole", 0o600, read_write()).await.unwrap();
    let away = stuck.ino();
    let is_of =
        move |request: &BrickRequest| matches!(request, BrickRequest::Change { key, .. } if key.ino == away);
    cluster.world.fault(move |_, r| is_of(r).then_some(Fault::Refuse(Status::Busy)));
    let (a, b) = (pattern(1, 100_000), pattern(2, 50_000));
    client.write_at(&stuck, 0, &a).await.unwrap();
    client.write_at(&whole, 0, &b).await.unwrap();
    let begun = Instant::now();
    let error = client.shutdown_within(Duration::from_secs(2)).await.unwrap_err();
    assert!(begun.elapsed() < cluster.config().deadline, "{:?}", begun.elapsed());
    let Error::Unwritten { bytes, files, ref why, .. } = error else { panic!("{error}") };
    assert!((100_000..=150_000).contains(&bytes) && (1..=2).contains(&files) && !why.is_empty(), "{error}");
    cluster.world.heal();
    let attr = cluster.namespace.attr_of(whole.ino());
    assert_eq!(attr.size, 50_000, "its size was not told");
    assert_eq!(cluster.world.durable_file(whole.ino(), &attr.layout, attr.size), b);
}

/// As a new head is, while it compares its copies. The map is the newest already: no other one is waited for.
#[tokio::test(flavor = "multi_thread")]
async fn a_brick_that_is_busy_for_a_moment_is_asked_again_at_once() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let mut took = Vec::new();
    for _ in 0..5 {
        let asked = AtomicUsize::new(0);
        cluster.world.fault(move |_, request| {
            let is_busy = is_change(request) && asked.fetch_add(1, Ordering::SeqCst) < 2;
            is_busy.then_some(Fault::Refuse(Status::Busy))
        });
        let begun = Instant::now();
        client.write_at(&file, 0, b"soon").await.unwrap();
        client.fsync(&file).await.unwrap();
        took.push(begun.elapsed());
    }
    took.sort();
    // Waiting for a newer map would add more than a second to every one of them.
    assert!(took[0] < Duration::from_secs(1), "{took:?}");
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// A piece takes longer than a small call may, and the line of them longer than one may be tried for: each is sent once, and none fails.
#[tokio::test(flavor = "multi_thread")]
async fn a_long_line_on_a_slow_link_fails_nobody() {
    let cluster = Cluster::start().await;
    let (attempt_timeout, deadline) = (Duration::from_millis(700), Duration::from_millis(2_500));
    let config = ClientConfig { attempt_timeout, deadline, ..cluster.config() };
    let client = cluster.client_with(config).await;
    let is_large = |r: &BrickRequest| matches!(r, BrickRequest::Change { .. } | BrickRequest::Read { .. });
    cluster.world.fault(move |_, r| is_large(r).then_some(Fault::Slow(attempt_timeout.mul_f64(1.2))));
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let (data, begun) = (pattern(1, 24 << 20), Instant::now());
    client.write_at(&file, 0, &data).await.unwrap();
    client.fsync(&file).await.unwrap();
    assert!(begun.elapsed() > deadline, "{:?}: there was no line", begun.elapsed());
    assert!(cluster.world.most_changing_bytes.load(Ordering::SeqCst) <= 12 << 20, "half of it at most");
    assert!(client.read_at(&file, 0, 16 << 20).await.unwrap() == data[..16 << 20]);
    assert_eq!(client.metrics().retries, 0);
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// A large write may take long, but not where the map has named another head meanwhile.
#[tokio::test(flavor = "multi_thread")]
async fn writes_in_line_for_a_head_that_hangs_go_to_the_next_one() {
    let cluster = Cluster::start().await;
    let attempt_timeout = Duration::from_secs(6);
    let client = cluster.client_with(ClientConfig { attempt_timeout, ..cluster.config() }).await;
    let is_change = |request: &BrickRequest| matches!(request, BrickRequest::Change { .. });
    let hangs = Fault::Slow(Duration::from_secs(3600));
    cluster.world.fault(move |brick, r| (brick == BrickId(0) && is_change(r)).then_some(hangs));
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let (data, begun) = (pattern(1, 12 << 20), Instant::now());
    client.write_at(&file, 0, &data).await.unwrap();
    until("other heads to have theirs", || cluster.world.changes.load(Ordering::SeqCst) >= 4).await;
    cluster.world.set_state(BrickId(0), MemberState::Offline);
    client.fsync(&file).await.unwrap();
    assert!(begun.elapsed() < attempt_timeout.mul_f64(2.5), "{:?}", begun.elapsed());
    assert!(client.read_at(&file, 0, data.len()).await.unwrap() == data);
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// Bricks that are slow, and get on: nothing is given up, however long it takes all in all.
#[tokio::test(flavor = "multi_thread")]
async fn an_end_waits_for_who_gets_on() {
    let cluster = Cluster::start().await;
    let client = cluster.client_with(ClientConfig { flights: 1, ..cluster.config() }).await;
    let slow = |request: &BrickRequest| matches!(request, BrickRequest::Change { .. });
    cluster.world.fault(move |_, r| slow(r).then_some(Fault::Slow(Duration::from_millis(400))));
    let mut files = Vec::new();
    for number in 0..8 {
        let path = format!("file-{number}");
        let file = client.create_path(path.as_bytes(), 0o600, read_write()).await.unwrap();
        client.write_at(&file, 0, &pattern(number, 50_000)).await.unwrap();
        files.push(file);
    }
    let (begun, patience) = (Instant::now(), Duration::from_millis(1_200));
    client.shutdown_within(patience).await.unwrap();
    assert!(begun.elapsed() > 2 * patience, "{:?}: nothing was slow", begun.elapsed());
    for (number, file) in files.iter().enumerate() {
        let attr = cluster.namespace.attr_of(file.ino());
        let durable = cluster.world.durable_file(file.ino(), &attr.layout, attr.size);
        assert!(durable == pattern(number as u64, 50_000), "file {number} is not whole");
    }
}

/// What a restarted brick lost is sent again before fsync returns.
#[tokio::test(flavor = "multi_thread")]
async fn data_lost_by_a_restarted_brick_is_sent_again() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let mut data = pattern(1, 3 << 20);
    client.write_at(&file, 0, &data).await.unwrap();
    client.flush(&file).await.unwrap();
    // Overwritten after the restart of one: the old bytes must not come back.
    cluster.world.restart(BrickId(0));
    client.write_at(&file, 500_000, &[9; 50_000]).await.unwrap();
    data[500_000..550_000].fill(9);
    cluster.world.restart_all();
    client.fsync(&file).await.unwrap();
    assert!(client.metrics().resends > 0);
    let attr = cluster.namespace.attr_of(file.ino());
    assert_eq!(attr.size, 3 << 20);
    assert!(cluster.world.durable_file(file.ino(), &attr.layout, attr.size) == data);
    assert!(client.read_at(&file, 0, 4 << 20).await.unwrap() == data);
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// A file is cut while data of it that restarted bricks have lost is sent again: what was cut stays away.
#[tokio::test(flavor = "multi_thread")]
async fn what_is_sent_again_does_not_come_back_after_a_cut() {
    let cluster = Cluster::start().await;
    let client = Arc::new(cluster.client().await);
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let ino = file.ino();
    let sized = move |size| AttrChanges { size: Some(size), ..AttrChanges::default() };
    client.write_at(&file, 0, &pattern(1, 300_000)).await.unwrap();
    client.flush(&file).await.unwrap();
    let held = cluster.namespace.held_cuts.write().await;
    let cut = tokio::spawn({
        let client = client.clone();
        async move { client.setattr(ino, sized(100)).await }
    });
    until("the cut to be asked for", || cluster.namespace.cuts_under_way.load(Ordering::SeqCst) == 1).await;
    cluster.world.fault(|_, request| is_change(request).then_some(Fault::Slow(Duration::from_millis(200))));
    let commits = cluster.world.commits.load(Ordering::SeqCst);
    cluster.world.restart_all();
    until("the loss to be found", || cluster.world.commits.load(Ordering::SeqCst) > commits).await;
    drop(held);
    cut.await.unwrap().unwrap();
    client.setattr(ino, sized(300_000)).await.unwrap();
    client.fsync(&file).await.unwrap();
    cluster.world.heal();
    let read = client.read_at(&file, 0, 300_000).await.unwrap();
    assert!(read[..100] == pattern(1, 300_000)[..100], "what was not cut is gone");
    assert!(read[100..].iter().all(|byte| *byte == 0), "what was cut is back");
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// The size is being told to the namespace when fsync is called: it returns when that is done, and not before.
#[tokio::test(flavor = "multi_thread")]
async fn fsync_waits_for_a_report_under_way() {
    let cluster = Cluster::start().await;
    let client = Arc::new(cluster.client().await);
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let held = cluster.namespace.held_cuts.write().await;
    client.write_at(&file, 0, &pattern(1, 300_000)).await.unwrap();
    // Nobody asked for it: it is told when it is old enough.
    until("a report", || cluster.namespace.reports_under_way.load(Ordering::SeqCst) > 0).await;
    let (syncing, synced) = (client.clone(), file.clone());
    let mut sync = tokio::spawn(async move { syncing.fsync(&synced).await });
    let early = tokio::time::timeout(Duration::from_millis(500), &mut sync).await;
    assert!(early.is_err(), "durable, and the namespace knows of nothing: {early:?}");
    drop(held);
    sync.await.unwrap().unwrap();
    assert_eq!(cluster.namespace.size_of(file.ino()), 300_000);
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// All bricks have restarted, and what they had in memory is not sent again yet: whoever wrote it reads it all the same, and
/// finds it when looking for data.
#[tokio::test(flavor = "multi_thread")]
async fn what_restarted_bricks_have_lost_is_read() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let old = pattern(1, 300_000);
    client.write_at(&file, 0, &old).await.unwrap();
    client.fsync(&file).await.unwrap();
    let mut new = pattern(2, 300_000);
    client.write_at(&file, 0, &new).await.unwrap();
    client.write_at(&file, 170 * 4096, &new).await.unwrap();
    client.flush(&file).await.unwrap();
    // Commits tell nothing: what was lost is not found by them.
    cluster.world.refuse_commits();
    cluster.world.restart_all();
    let newest = cluster.world.map.borrow().epoch;
    until("the map to be known", || client.map().epoch >= newest).await;
    assert_eq!(client.seek_data(&file, 400_000).await.unwrap(), 170 * 4096);
    let read = client.read_at(&file, 0, 300_000).await.unwrap();
    assert!(read == new, "older bytes, or none");
    // Newer ones are not hidden by what is sent again.
    client.write_at(&file, 1000, b"newest").await.unwrap();
    new[1000..1006].copy_from_slice(b"newest");
    assert!(client.read_at(&file, 0, 300_000).await.unwrap() == new);
    cluster.world.heal();
    client.fsync(&file).await.unwrap();
    let layout = client.getattr(file.ino()).await.unwrap().layout;
    assert!(cluster.world.durable_file(file.ino(), &layout, 300_000) == new);
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// Bricks have lost what this machine wrote, and somebody else writes over it while it is sent again: who reads that here waits for the
/// bricks, and sees what they have.
#[tokio::test(flavor = "multi_thread")]
async fn a_read_waits_for_what_is_sent_again() {
    let cluster = Cluster::start().await;
    let config = ClientConfig { attempt_timeout: Duration::from_secs(10), ..cluster.config() };
    let (client, other) = (cluster.client_with(config).await, cluster.client().await);
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let mut model = pattern(1, 100_000);
    client.write_at(&file, 0, &model).await.unwrap();
    client.flush(&file).await.unwrap();
    let is_again = |request: &BrickRequest| matches!(request, BrickRequest::Change { again: Some(_), .. });
    cluster.world.fault(move |_, r| is_again(r).then_some(Fault::Slow(Duration::from_secs(1))));
    cluster.world.restart_all();
    until("it to be sent again", || client.metrics().resends > 0).await;
    let theirs = other.open(file.ino(), read_write()).await.unwrap();
    other.write_at(&theirs, 50, b"newer").await.unwrap();
    other.flush(&theirs).await.unwrap();
    model[50..55].copy_from_slice(b"newer");
    let read = client.read_at(&file, 0, 100_000).await.unwrap();
    assert!(read == model, "not what the bricks have");
    client.fsync(&file).await.unwrap();
    assert!(other.read_at(&theirs, 0, 100_000).await.unwrap() == model);
    other.release(theirs).await.unwrap();
    client.release(file).await.unwrap();
    other.shutdown().await.unwrap();
    client.shutdown().await.unwrap();
}

/// A hole in what was told long ago makes no file longer that somebody else has cut since, though other writes of this machine are yet to be
/// told.
#[tokio::test(flavor = "multi_thread")]
async fn a_hole_in_what_was_told_makes_no_file_longer() {
    let cluster = Cluster::start().await;
    let config = ClientConfig { flush_age: Duration::from_secs(3600), ..cluster.config() };
    let (client, other) = (cluster.client_with(config).await, cluster.client().await);
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    client.write_at(&file, 0, &pattern(1, 300_000)).await.unwrap();
    // Another write comes while that is being told: the end of the first stays noted.
    let held = cluster.namespace.held_cuts.write().await;
    let syncing = tokio::spawn({
        let (client, file) = (client.clone(), file.clone());
        async move { client.fsync(&file).await }
    });
    until("a report", || cluster.namespace.reports_under_way.load(Ordering::SeqCst) > 0).await;
    client.write_at(&file, 0, b"more").await.unwrap();
    drop(held);
    syncing.await.unwrap().unwrap();
    let cut = AttrChanges { size: Some(100), ..AttrChanges::default() };
    other.setattr(file.ino(), cut).await.unwrap();
    client.fallocate(&file, FallocateMode::PunchHole, 200_000, 50_000).await.unwrap();
    client.fsync(&file).await.unwrap();
    assert_eq!(cluster.namespace.size_of(file.ino()), 100);
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
    other.shutdown().await.unwrap();
}

/// Another machine cuts the file while this one writes behind the cut, knowing nothing of it: what fsync acknowledges is there. What was
/// told before stays cut.
#[tokio::test(flavor = "multi_thread")]
async fn what_others_cut_meanwhile_is_written_again() {
    let cluster = Cluster::start().await;
    // Nothing is told before it is asked for.
    let config = ClientConfig { flush_age: Duration::from_secs(3600), ..cluster.config() };
    let client = cluster.client_with(config).await;
    let other = cluster.client().await;
    let file = client.create_path(b"f", 0o600, OpenOptions { direct: true, ..read_write() }).await.unwrap();
    let ino = file.ino();
    let mut model = pattern(1, 300_000);
    client.write_at(&file, 0, &model).await.unwrap();
    client.fsync(&file).await.unwrap();
    client.write_at(&file, 400_000, &pattern(2, 1000)).await.unwrap();
    client.flush(&file).await.unwrap();
    let pieces = [(50, 3), (250_000, 4), (500_000, 5)];
    for (at, seed) in pieces {
        client.write_at(&file, at, &pattern(seed, 1000)).await.unwrap();
    }
    other.setattr(ino, AttrChanges { size: Some(100), ..AttrChanges::default() }).await.unwrap();
    client.write_at(&file, 600_000, &pattern(6, 1000)).await.unwrap();
    client.fsync(&file).await.unwrap();

    model.truncate(100);
    for (at, seed) in pieces.into_iter().chain([(600_000, 6)]) {
        model.resize(model.len().max(at as usize + 1000), 0);
        model[at as usize..at as usize + 1000].copy_from_slice(&pattern(seed, 1000));
    }
    assert_eq!(cluster.namespace.size_of(ino), 601_000);
    let layout = other.getattr(ino).await.unwrap().layout;
    assert!(cluster.world.durable_file(ino, &layout, 601_000) == model, "acknowledged by fsync, and gone");
    assert!(client.read_at(&file, 0, 700_000).await.unwrap() == model);
    // It knows now, and is not told again.
    let reports = cluster.namespace.reports_under_way.load(Ordering::SeqCst);
    client.write_at(&file, 700_000, &pattern(7, 1000)).await.unwrap();
    client.fsync(&file).await.unwrap();
    assert_eq!(cluster.namespace.reports_under_way.load(Ordering::SeqCst), reports + 1);
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
    other.shutdown().await.unwrap();
}

/// A file gets longer without anything being written there, after others have cut it and before this client was told: it is as long as was asked
/// for.
#[tokio::test(flavor = "multi_thread")]
async fn a_cut_elsewhere_takes_no_length_that_was_asked_for_later() {
    let cluster = Cluster::start().await;
    let (client, other) = (cluster.client().await, cluster.client().await);
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let ino = file.ino();
    client.write_at(&file, 0, &pattern(1, 300_000)).await.unwrap();
    client.fsync(&file).await.unwrap();
    for mode in [FallocateMode::Allocate { keep_size: false }, FallocateMode::ZeroRange { keep_size: false }]
    {
        other.setattr(ino, AttrChanges { size: Some(100), ..AttrChanges::default() }).await.unwrap();
        client.fallocate(&file, mode, 50, 5000).await.unwrap();
        assert_eq!(cluster.namespace.size_of(ino), 5050, "{mode:?}");
    }
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
    other.shutdown().await.unwrap();
}

/// What was reported and is not durable is sent again when bricks lose it, also if the session has ended in between.
#[tokio::test(flavor = "multi_thread")]
async fn what_was_told_before_a_session_ended_is_still_kept() {
    let cluster = Cluster::start().await;
    let config = ClientConfig { flush_age: Duration::from_secs(3600), ..cluster.config() };
    let client = cluster.client_with(config).await;
    let file = client.create_path(b"f", 0o600, OpenOptions { direct: true, ..read_write() }).await.unwrap();
    let ino = file.ino();
    let model = pattern(1, 200_000);
    client.write_at(&file, 0, &model[..100_000]).await.unwrap();
    client.flush(&file).await.unwrap();
    client.write_at(&file, 100_000, &model[100_000..]).await.unwrap();
    cluster.namespace.expire_sessions();
    client.flush(&file).await.unwrap();
    assert_eq!(client.metrics().sessions, 2);
    cluster.world.restart_all();
    client.fsync(&file).await.unwrap();
    let layout = client.getattr(ino).await.unwrap().layout;
    assert!(cluster.world.durable_file(ino, &layout, 200_000) == model, "acknowledged by fsync, and gone");
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// Nothing could be committed for so long that bricks, which have restarted, can't tell any more what was written since. It is sent again
/// if nobody else has written, as after all servers were down.
#[tokio::test(start_paused = true)]
async fn what_is_sent_again_too_late_undoes_nothing() {
    for another_writes in [false, true] {
        let cluster = Cluster::start().await;
        let client = cluster.client().await;
        let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
        cluster.world.refuse_commits();
        client.write_at(&file, 0, b"old").await.unwrap();
        client.flush(&file).await.unwrap();
        cluster.namespace.deaf.store(u64::MAX, Ordering::SeqCst);
        tokio::time::sleep(wire::brick::AGAIN_WITHIN).await;
        cluster.namespace.deaf.store(0, Ordering::SeqCst);
        if another_writes {
            let other =
                cluster.client_with(ClientConfig { client: NodeId([6; 16]), ..cluster.config() }).await;
            let same = other.open(file.ino(), read_write()).await.unwrap();
            other.write_at(&same, 0, b"new").await.unwrap();
            other.release(same).await.unwrap();
        }
        cluster.world.restart_all();
        cluster.world.heal();
        let synced = client.fsync(&file).await.map_err(|error| error.errno());
        let expected = if another_writes { (Err(Errno::IO), 0) } else { (Ok(()), 1) };
        assert_eq!((synced, client.metrics().resends), expected);
    }
}

/// An error that turns up when the kernel gives a handle back, which nobody listens to, is told to who opens the file next.
#[tokio::test(flavor = "multi_thread")]
async fn an_error_after_the_last_close_is_told_to_the_next() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let ino = file.ino();
    client.write_at(&file, 0, b"lost").await.unwrap();
    cluster.world.fault(|_, r| is_change(r).then_some(Fault::Refuse(Status::Fs(FsError::NoSpace))));
    client.release_unheard(file).await.unwrap();
    cluster.world.heal();
    let next = client.open(ino, OpenOptions::read_only()).await.unwrap();
    assert_eq!(client.fsync(&next).await.unwrap_err().errno(), Errno::NOSPC);
    client.fsync(&next).await.unwrap();
    client.release(next).await.unwrap();
    client.shutdown().await.unwrap();
}

/// A truncation ends in an error and comes all the same, later, when the program has written behind it and was told that this is durable.
#[tokio::test(flavor = "multi_thread")]
async fn a_cut_that_comes_late_takes_nothing_that_is_durable() {
    let cluster = Cluster::start().await;
    let config = ClientConfig { deadline: Duration::from_secs(2), ..cluster.config() };
    let client = cluster.client_with(config).await;
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let ino = file.ino();
    let mut model = pattern(1, 300_000);
    client.write_at(&file, 0, &model).await.unwrap();
    client.fsync(&file).await.unwrap();

    let held = cluster.namespace.held_cuts.write().await;
    let size = AttrChanges { size: Some(100), ..AttrChanges::default() };
    assert_eq!(client.setattr(ino, size).await.unwrap_err().errno(), Errno::IO);
    client.write_at(&file, 200_000, b"new").await.unwrap();
    assert_eq!(client.fsync(&file).await.unwrap_err().errno(), Errno::IO, "durable, though it may be cut");
    drop(held);
    until("the cut", || cluster.namespace.size_of(ino) == 100).await;
    client.fsync(&file).await.unwrap();

    model.truncate(100);
    model.resize(200_000, 0);
    model.extend(b"new");
    let layout = client.getattr(ino).await.unwrap().layout;
    assert!(cluster.world.durable_file(ino, &layout, 200_003) == model);
    assert!(client.read_at(&file, 0, 300_000).await.unwrap() == model);
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// A hole is made where restarted bricks have lost what was there: it is not sent again.
#[tokio::test(flavor = "multi_thread")]
async fn what_is_sent_again_does_not_fill_a_hole() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let data = pattern(1, 300_000);
    client.write_at(&file, 0, &data).await.unwrap();
    client.flush(&file).await.unwrap();
    cluster.world.refuse_commits();
    cluster.world.restart_all();
    client.fallocate(&file, FallocateMode::PunchHole, 100_000, 100_000).await.unwrap();
    cluster.world.heal();
    client.fsync(&file).await.unwrap();
    assert!(client.metrics().resends > 0, "nothing was to be sent again");
    let read = client.read_at(&file, 0, 300_000).await.unwrap();
    assert!(
        read[..100_000] == data[..100_000] && read[200_000..] == data[200_000..],
        "what is beside the hole is gone"
    );
    assert!(read[100_000..200_000].iter().all(|byte| *byte == 0), "the hole is filled");
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// A hole that can't be made leaves what fsync has to see to.
#[tokio::test(flavor = "multi_thread")]
async fn a_hole_that_fails_forgets_nothing() {
    let cluster = Cluster::start().await;
    let config = ClientConfig { deadline: Duration::from_secs(3), ..cluster.config() };
    let client = cluster.client_with(config).await;
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let data = pattern(1, 300_000);
    client.write_at(&file, 0, &data).await.unwrap();
    client.flush(&file).await.unwrap();
    // A short hole is made without asking which chunks there are.
    let long = 70 * u64::from(DEFAULT_CHUNK_BYTES);
    client.fallocate(&file, FallocateMode::Allocate { keep_size: false }, 0, long).await.unwrap();
    cluster.world.fault(|_, request| {
        let commits = matches!(request, BrickRequest::Commit);
        let lists = matches!(request, BrickRequest::ListFile { .. } | BrickRequest::Extents { .. });
        (commits || lists).then_some(Fault::Refuse(Status::Busy))
    });
    assert!(client.fallocate(&file, FallocateMode::PunchHole, 100_000, long).await.is_err());
    cluster.world.restart_all();
    cluster.world.heal();
    client.fsync(&file).await.unwrap();
    let layout = cluster.namespace.attr_of(file.ino()).layout;
    assert!(cluster.world.durable_file(file.ino(), &layout, 300_000) == data, "fsync said yes");
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// A closed file's unstable data is sent again by itself when the map tells of a restart, and
/// not if the file was deleted meanwhile.
#[tokio::test(flavor = "multi_thread")]
async fn restarts_are_noticed_without_fsync() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    let data = pattern(1, 100_000);
    let kept = client.create_path(b"kept", 0o600, read_write()).await.unwrap();
    let gone = client.create_path(b"gone", 0o600, read_write()).await.unwrap();
    let (kept_ino, gone_ino) = (kept.ino(), gone.ino());
    for file in [kept, gone] {
        client.write_at(&file, 0, &data).await.unwrap();
        client.release(file).await.unwrap();
    }
    client.unlink(Ino::ROOT, Name::new(&b"gone"[..]).unwrap()).await.unwrap();
    cluster.world.restart_all();
    let layout = cluster.namespace.attr_of(kept_ino).layout;
    // First: what is on its way again does not count as uncommitted.
    let is_durable = || cluster.world.durable_alike(kept_ino, &layout, 100_000).as_ref() == Ok(&data);
    until("all members to have committed it", is_durable).await;
    until("nothing unstable to be left", || client.metrics().uncommitted_bytes_now == 0).await;
    let revived = |brick: &FakeBrick| brick.memory.keys().any(|key| key.ino == gone_ino);
    assert!(!cluster.world.bricks.lock().unwrap().values().any(revived));
    client.shutdown().await.unwrap();
}

/// A member that leaves its chain before it committed holds nobody up.
#[tokio::test(flavor = "multi_thread")]
async fn a_dead_member_does_not_hold_up_fsync() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let data = pattern(2, 3 << 20);
    client.write_at(&file, 0, &data).await.unwrap();
    client.flush(&file).await.unwrap();
    cluster.world.fault(|brick, _| (brick == BrickId(1)).then_some(Fault::Mute));
    let world = cluster.world.clone();
    let leave = tokio::spawn(async move {
        tokio::time::sleep(Duration::from_millis(300)).await;
        world.set_state(BrickId(1), MemberState::Offline);
    });
    client.fsync(&file).await.unwrap();
    leave.await.unwrap();
    // Writing goes on with those that are left.
    client.write_at(&file, 0, &[5; 1000]).await.unwrap();
    client.fsync(&file).await.unwrap();
    let attr = cluster.namespace.attr_of(file.ino());
    let durable = cluster.world.durable_file(file.ino(), &attr.layout, attr.size);
    assert!(durable[..1000] == [5; 1000] && durable[1000..] == data[1000..]);
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// Reads go to another member when one is silent.
#[tokio::test(flavor = "multi_thread")]
async fn reads_survive_a_dead_member() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let data = pattern(2, 3 << 20);
    client.write_at(&file, 0, &data).await.unwrap();
    client.fsync(&file).await.unwrap();
    cluster.world.fault(|brick, _| (brick == BrickId(2)).then_some(Fault::Mute));
    for _ in 0..4 {
        assert!(client.read_at(&file, 0, 4 << 20).await.unwrap() == data);
    }
    cluster.world.heal();
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// A damaged copy is read elsewhere; only when every copy is damaged is it an error.
#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_copy_is_read_elsewhere() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let data = pattern(2, 3 << 20);
    client.write_at(&file, 0, &data).await.unwrap();
    client.fsync(&file).await.unwrap();
    let is_read = |r: &BrickRequest| matches!(r, BrickRequest::Read { .. });
    cluster
        .world
        .fault(move |brick, r| (brick == BrickId(0) && is_read(r)).then_some(Fault::Refuse(Status::Corrupt)));
    for _ in 0..4 {
        assert!(client.read_at(&file, 0, 4 << 20).await.unwrap() == data);
    }
    assert!(client.metrics().bad_copies > 0);
    cluster.world.fault(move |_, r| is_read(r).then_some(Fault::Refuse(Status::Corrupt)));
    let error = client.read_at(&file, 0, 100).await.unwrap_err();
    assert!(matches!(error, Error::Corrupt { .. }), "{error}");
    assert_eq!(error.errno(), Errno::IO);
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// Bricks that have lost the namespace take nothing. A program that goes on without asking loses nothing by that.
#[tokio::test(flavor = "multi_thread")]
async fn what_nobody_waits_for_is_kept_while_the_namespace_is_silent() {
    let cluster = Cluster::start().await;
    let config = ClientConfig {
        deadline: Duration::from_secs(2),
        flush_age: Duration::from_millis(100),
        ..cluster.config()
    };
    let client = cluster.client_with(config).await;
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    cluster.namespace.deaf.store(u64::MAX, Ordering::SeqCst);
    cluster.world.fault(|_, request| is_change(request).then_some(Fault::Refuse(Status::Busy)));
    client.write_at(&file, 0, &[7; 100]).await.unwrap();
    until("it to be tried again", || client.metrics().flights >= 2).await;
    cluster.namespace.deaf.store(0, Ordering::SeqCst);
    cluster.world.heal();
    client.fsync(&file).await.unwrap();
    assert_eq!(client.read_at(&file, 0, 200).await.unwrap()[..], [7; 100]);
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// Nothing waits for ever: an operation that can't be done ends in an I/O error at its
/// deadline, and can be asked meanwhile what it waits for.
#[tokio::test(flavor = "multi_thread")]
async fn deadlines_end_in_io_errors() {
    let cluster = Cluster::start().await;
    let mut config = cluster.config();
    config.deadline = Duration::from_secs(3);
    let client = cluster.client_with(config).await;
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    client.write_at(&file, 0, &[1; 100]).await.unwrap();
    client.fsync(&file).await.unwrap();
    cluster.world.fault(|_, _| Some(Fault::Refuse(Status::Busy)));
    let begun = Instant::now();
    let reading = {
        let (client, file) = (client.clone(), file.clone());
        tokio::spawn(async move { client.read_at(&file, 0, 10).await })
    };
    until("the read to be stuck", || client.stuck().iter().any(|s| s.what == "read")).await;
    let stuck = client.stuck();
    assert!(stuck.iter().any(|s| s.what == "read" && s.waiting_for.contains("busy")), "{stuck:?}");
    let error = reading.await.unwrap().unwrap_err();
    assert!(matches!(error, Error::Deadline { .. }), "{error}");
    assert_eq!(error.errno(), Errno::IO);
    client.write_at(&file, 0, &[2; 100]).await.unwrap();
    assert_eq!(client.fsync(&file).await.unwrap_err().errno(), Errno::IO);
    assert!(begun.elapsed() < Duration::from_secs(45));
    cluster.world.heal();
    // What was lost was told; the file works on.
    client.write_at(&file, 0, &[3; 100]).await.unwrap();
    client.fsync(&file).await.unwrap();
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// Calls refused since the map moved on are repeated with the new map.
#[tokio::test(flavor = "multi_thread")]
async fn map_changes_are_followed() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let data = pattern(3, 2 << 20);
    for round in 0..5u64 {
        let state = if round % 2 == 0 { MemberState::Offline } else { MemberState::Serving };
        if state == MemberState::Serving {
            // Brought up to date by its chain.
            let mut bricks = cluster.world.bricks.lock().unwrap();
            let mut all = bricks[&BrickId(1)].memory.clone();
            all.extend(bricks[&BrickId(2)].memory.clone());
            bricks.get_mut(&BrickId(0)).unwrap().memory = all;
        }
        cluster.world.set_state(BrickId(0), state);
        client.write_at(&file, 0, &data).await.unwrap();
        client.fsync(&file).await.unwrap();
        assert!(client.read_at(&file, 0, 2 << 20).await.unwrap() == data);
    }
    let reader = client.open(file.ino(), OpenOptions::read_only()).await.unwrap();
    assert!(client.read_at(&reader, 0, 2 << 20).await.unwrap() == data);
    client.release(reader).await.unwrap();
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// A brick restarts, and the rounds of several `fsync` and of the background race to send again what it lost: none returns before that is durable.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn fsync_waits_for_what_another_round_sends_again() {
    let cluster = Cluster::start().await;
    let client = cluster.client_with(ClientConfig { kept_bytes: 0, ..cluster.config() }).await;
    let file = std::sync::Arc::new(client.create_path(b"file", 0o644, read_write()).await.unwrap());
    for round in 0..1500 {
        let data = pattern(round, 100);
        client.write_at(&file, 0, &data).await.unwrap();
        client.flush(&file).await.unwrap();
        cluster.world.restart(BrickId(round as u32 % 3));
        let layout = cluster.namespace.attr_of(file.ino()).layout;
        let mut syncs = tokio::task::JoinSet::new();
        for _ in 0..4 {
            let (client, file, world) = (client.clone(), file.clone(), cluster.world.clone());
            syncs.spawn(async move {
                client.fsync(&file).await.unwrap();
                world.durable_alike(file.ino(), &layout, 100)
            });
        }
        for durable in syncs.join_all().await {
            assert_eq!(durable, Ok(data.clone()), "round {round}");
        }
    }
}

/// That there is no room counts once a brick lives.
#[tokio::test(flavor = "multi_thread")]
async fn fallocate_waits_for_bricks_that_are_away() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let set_alive = |alive| {
        cluster.world.map.send_modify(|map| {
            map.epoch.0 += 1;
            map.bricks.values_mut().for_each(|brick| brick.alive = alive);
        });
    };
    set_alive(false);
    let mut asked =
        std::pin::pin!(client.fallocate(&file, FallocateMode::Allocate { keep_size: false }, 0, 1 << 40));
    tokio::select! {
        answer = &mut asked => panic!("{answer:?}"),
        () = until("it waits", || client.metrics().retries > 3) => set_alive(true),
    }
    assert_eq!(asked.await.unwrap_err().errno(), Errno::NOSPC);
}
