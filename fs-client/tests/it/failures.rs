//! What programs see when something breaks.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use brickyard_fs_client::{ClientConfig, Error, FallocateMode, OpenOptions};
use rustix::io::Errno;
use tokio::time::Instant;
use wire::brick::BrickRequest;
use wire::id::BrickId;
use wire::map::ReplicaState;
use wire::status::{FsError, Status};

use crate::bricks::Fault;
use crate::cluster::{Cluster, pattern, read_write, until};
use crate::holds::is_flush;

fn is_change(request: &BrickRequest) -> bool {
    matches!(request, BrickRequest::Write { .. })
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
    cluster.namespace.set_quota(Some(50_000));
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
    cluster.namespace.set_quota(None);
    client.write_at(&file, 100_000, b"more").await.unwrap();
    data.extend_from_slice(b"more");
    client.fsync(&file).await.unwrap();
    assert!(client.read_at(&file, 0, 200_000).await.unwrap() == data);
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// A part of a block whose rest nobody can read can't be written: that is told at once, and what else is written to the file is kept.
#[tokio::test(start_paused = true)]
async fn what_nobody_can_read_is_not_waited_for() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    let first = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let second = client.open(first.ino(), read_write()).await.unwrap();
    let is_lost = |request: &BrickRequest| match request {
        BrickRequest::Write { key, .. } => key.index == 0,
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
#[tokio::test(start_paused = true)]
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
#[tokio::test(start_paused = true)]
async fn an_end_that_cannot_wait_writes_what_can_be_written() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    let stuck = client.create_path(b"stuck", 0o600, read_write()).await.unwrap();
    let whole = client.create_path(b"whole", 0o600, read_write()).await.unwrap();
    let away = stuck.ino();
    let is_of =
        move |request: &BrickRequest| matches!(request, BrickRequest::Write { key, .. } if key.ino == away);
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
#[tokio::test(start_paused = true)]
async fn a_long_line_on_a_slow_link_fails_nobody() {
    let cluster = Cluster::start().await;
    let (attempt_timeout, deadline) = (Duration::from_millis(700), Duration::from_millis(2_500));
    let config = ClientConfig { attempt_timeout, deadline, ..cluster.config() };
    let client = cluster.client_with(config).await;
    let is_large = |r: &BrickRequest| matches!(r, BrickRequest::Write { .. } | BrickRequest::Read { .. });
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
#[tokio::test(start_paused = true)]
async fn writes_in_line_for_a_head_that_hangs_go_to_the_next_one() {
    let cluster = Cluster::start().await;
    let attempt_timeout = Duration::from_secs(6);
    let client = cluster.client_with(ClientConfig { attempt_timeout, ..cluster.config() }).await;
    let is_change = |request: &BrickRequest| matches!(request, BrickRequest::Write { .. });
    let hangs = Fault::Slow(Duration::from_secs(3600));
    cluster.world.fault(move |brick, r| (brick == BrickId(0) && is_change(r)).then_some(hangs));
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let (data, begun) = (pattern(1, 12 << 20), Instant::now());
    client.write_at(&file, 0, &data).await.unwrap();
    until("other heads to have theirs", || cluster.world.changes.load(Ordering::SeqCst) >= 4).await;
    cluster.world.set_state(BrickId(0), ReplicaState::Offline);
    client.fsync(&file).await.unwrap();
    assert!(begun.elapsed() < attempt_timeout.mul_f64(2.5), "{:?}", begun.elapsed());
    assert!(client.read_at(&file, 0, data.len()).await.unwrap() == data);
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// Bricks that are slow, and get on: nothing is given up, however long it takes all in all.
#[tokio::test(start_paused = true)]
async fn an_end_waits_for_who_gets_on() {
    let cluster = Cluster::start().await;
    let client = cluster.client_with(ClientConfig { flights: 1, ..cluster.config() }).await;
    let slow = |request: &BrickRequest| matches!(request, BrickRequest::Write { .. });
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

/// The size is being told to the namespace when fsync is called: it returns when that is done, and not before.
#[tokio::test(flavor = "multi_thread")]
async fn fsync_waits_for_a_report_under_way() {
    let cluster = Cluster::start().await;
    let client = Arc::new(cluster.client().await);
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let held = cluster.namespace.hold_requests(is_flush);
    client.write_at(&file, 0, &pattern(1, 300_000)).await.unwrap();
    // Nobody asked for it: it is told when it is old enough.
    held.until_caught().await;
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
        world.set_state(BrickId(1), ReplicaState::Offline);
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
#[tokio::test(start_paused = true)]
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
        let state = if round % 2 == 0 { ReplicaState::Offline } else { ReplicaState::Serving };
        if state == ReplicaState::Serving {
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
