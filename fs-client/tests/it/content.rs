//! Small files, whose content the namespace keeps.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use brickyard_fs_client::{Client, ClientConfig, File, OpenOptions, Sharing};
use wire::brick::BrickRequest;
use wire::id::{Ino, NodeId, SessionId};
use wire::meta::{Access, AttrChanges, FsRequest, MAX_KEPT_BYTES, Name, RenameMode, SetTime, Timestamp};
use wire::status::Status;

use crate::cluster::{Cluster, Fault, pattern, read_write, until};
use crate::namespace::Fate;

async fn keeper(cluster: &Cluster, sharing: Sharing) -> Client {
    keeper_with(cluster, sharing, cluster.config().flush_age).await
}

async fn keeper_with(cluster: &Cluster, sharing: Sharing, flush_age: Duration) -> Client {
    // As many as the namespace has members.
    cluster.world.map.send_modify(|map| map.replicas = 1);
    let config = ClientConfig { kept_bytes: MAX_KEPT_BYTES, sharing, flush_age, ..cluster.config() };
    cluster.client_with(config).await
}

async fn content(client: &Client, ino: Ino) -> Vec<u8> {
    let file = client.open(ino, OpenOptions::read_only()).await.unwrap();
    let content = client.read_at(&file, 0, 1 << 20).await.unwrap().to_vec();
    client.release(file).await.unwrap();
    content
}

fn calls(cluster: &Cluster) -> Vec<FsRequest> {
    std::mem::take(&mut *cluster.namespace.log.lock().unwrap())
}

/// The kernel tells that a descriptor was the last one of its file without waiting, so the removal of the file may be heard of first. Empty, and
/// open for writing, it would be kept by no trash.
#[tokio::test]
async fn what_was_closed_is_not_removed_as_empty() {
    let name = |text: &'static str| Name::new(text.as_bytes()).unwrap();
    for (len, is_replaced) in [(5, false), (100_000, false), (5, true), (100_000, true)] {
        let cluster = Cluster::start().await;
        // Nothing is told for being old.
        let client = keeper_with(&cluster, Sharing::Sole, Duration::from_secs(3600)).await;
        let other = client.create_path(b"other", 0o644, read_write()).await.unwrap();
        client.release(other).await.unwrap();
        let file = client.create_path(b"file", 0o644, read_write()).await.unwrap();
        client.write_at(&file, 0, &pattern(1, len)).await.unwrap();
        client.flush(&file).await.unwrap();
        client.note_close(&file);
        let begun = Instant::now();
        if is_replaced {
            client
                .rename(Ino::ROOT, name("other"), Ino::ROOT, name("file"), RenameMode::Replace)
                .await
                .unwrap();
        } else {
            client.unlink(Ino::ROOT, name("file")).await.unwrap();
        }
        let told = cluster.namespace.size_of(file.ino());
        // Unless telling takes too long, on a busy machine.
        assert!(told == len as u64 || begun.elapsed() >= Duration::from_millis(200), "{told} of {len} bytes");
        until("its size to be told", || cluster.namespace.size_of(file.ino()) == len as u64).await;
        client.release(file).await.unwrap();
        client.shutdown().await.unwrap();
    }
}

/// Two calls make a file with content, mode and times, and bricks hear nothing of it.
#[tokio::test]
async fn a_small_file_is_written_and_closed_in_one_call() {
    let cluster = Cluster::start().await;
    let client = keeper(&cluster, Sharing::Sole).await;
    let file = client.create_path(b"file", 0o644, read_write()).await.unwrap();
    client.write_at(&file, 0, b"hello").await.unwrap();
    client.write_at(&file, 7, b"you").await.unwrap();
    let mtime = Some(SetTime::To(Timestamp { secs: 7, nanos: 8 }));
    let changes = AttrChanges { mode: Some(0o600), mtime, ..AttrChanges::default() };
    client.setattr_behind(file.ino(), changes).await.unwrap();
    client.flush(&file).await.unwrap();
    let ino = file.ino();
    client.release(file).await.unwrap();
    let calls = calls(&cluster);
    assert!(
        matches!(&calls[..], [FsRequest::Create { .. }, FsRequest::KeepContent { closes: true, .. }]),
        "{calls:?}"
    );
    assert_eq!(client.metrics().brick_calls, 0);
    let attr = client.getattr(ino).await.unwrap();
    assert_eq!((attr.size, attr.mode, attr.mtime.secs, attr.kept), (10, 0o600, 7, true));
    assert_eq!(content(&client, ino).await, b"hello\0\0you");
    assert_eq!(client.metrics().brick_calls, 0);
    client.shutdown().await.unwrap();
}

/// One that was to be kept, and goes to bricks after all, was written before its time was set: telling of it moves no time.
#[tokio::test]
async fn a_write_that_is_sent_late_keeps_its_time() {
    let cluster = Cluster::start().await;
    let client = keeper(&cluster, Sharing::Sole).await;
    let file = client.create_path(b"file", 0o644, read_write()).await.unwrap();
    client.write_at(&file, 0, b"hello").await.unwrap();
    let mtime = Some(SetTime::To(Timestamp { secs: 7, nanos: 8 }));
    client.setattr_behind(file.ino(), AttrChanges { mtime, ..AttrChanges::default() }).await.unwrap();
    let set_by = Timestamp::now();
    client.sync_all().await.unwrap();
    let written_at = calls(&cluster).into_iter().find_map(|call| match call {
        FsRequest::ReportWrite { report, .. } => Some(report.mtime),
        _ => None,
    });
    assert!(written_at.unwrap() < set_by);
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// What is added stays with the namespace as long as it is small; then bricks get all of it.
#[tokio::test]
async fn a_file_that_grows_goes_to_bricks() {
    let cluster = Cluster::start().await;
    let client = keeper(&cluster, Sharing::Shared).await;
    let mut model = Vec::new();
    let ino = client.create_path(b"file", 0o644, read_write()).await.unwrap().ino();
    for (number, len) in [10usize, 2000, 2086, 1, 5000].into_iter().enumerate() {
        let file = client.open(ino, read_write()).await.unwrap();
        let data = pattern(number as u64, len);
        client.write_at(&file, model.len() as u64, &data).await.unwrap();
        model.extend(data);
        client.fsync(&file).await.unwrap();
        assert_eq!(cluster.namespace.attr_of(ino).kept, model.len() <= MAX_KEPT_BYTES, "{}", model.len());
        client.release(file).await.unwrap();
        assert!(content(&client, ino).await == model, "{len} bytes more");
    }
    let attr = cluster.namespace.attr_of(ino);
    assert!(cluster.world.durable_file(ino, &attr.layout, attr.size) == model);
    client.shutdown().await.unwrap();
}

/// Two machines that write to it at the same time both get what they have written into it.
#[tokio::test]
async fn two_who_write_to_it_lose_nothing() {
    let cluster = Cluster::start().await;
    let one = keeper(&cluster, Sharing::Shared).await;
    let config = ClientConfig { kept_bytes: MAX_KEPT_BYTES, client: NodeId([6; 16]), ..cluster.config() };
    let other = cluster.client_with(config).await;
    let file = one.create_path(b"file", 0o644, read_write()).await.unwrap();
    let ino = file.ino();
    one.write_at(&file, 0, &[1; 3000]).await.unwrap();
    one.release(file).await.unwrap();
    assert!(cluster.namespace.attr_of(ino).kept);
    for round in 0..20u8 {
        let (a, b) =
            (one.open(ino, read_write()).await.unwrap(), other.open(ino, read_write()).await.unwrap());
        let (left, right) = ([round; 100], [round + 100; 100]);
        let (at, beside) = (u64::from(round) * 200, u64::from(round) * 200 + 100);
        tokio::join!(
            async {
                one.write_at(&a, at, &left).await.unwrap();
                one.flush(&a).await.unwrap()
            },
            async {
                other.write_at(&b, beside, &right).await.unwrap();
                other.flush(&b).await.unwrap()
            },
        );
        one.release(a).await.unwrap();
        other.release(b).await.unwrap();
        for client in [&one, &other] {
            let all = content(client, ino).await;
            assert!(
                all[at as usize..][..100] == left && all[beside as usize..][..100] == right,
                "round {round}"
            );
            assert_eq!(all.len(), 3000.max(at as usize + 200));
        }
    }
    one.shutdown().await.unwrap();
    other.shutdown().await.unwrap();
}

/// One is cut off from the bricks while it moves the content there, and loses its session. Another one may move it then, and write over it.
#[tokio::test(flavor = "multi_thread")]
async fn who_lost_its_session_puts_no_old_content_on_bricks() {
    let cluster = Cluster::start().await;
    let one = keeper(&cluster, Sharing::Shared).await;
    let file = one.create_path(b"file", 0o644, read_write()).await.unwrap();
    let ino = file.ino();
    one.write_at(&file, 0, &[1; 100]).await.unwrap();
    one.fsync(&file).await.unwrap();
    // Its first session, and the next.
    cluster.world.fault(|_, request| {
        let is_cut_off = matches!(request, BrickRequest::Change { writer, .. } if writer.session.0 <= 2);
        is_cut_off.then_some(Fault::Refuse(Status::Busy))
    });
    let takings = || {
        let log = cluster.namespace.log.lock().unwrap();
        log.iter().filter(|call| matches!(call, FsRequest::TakeContent { .. })).count()
    };
    let grow = |client: Client, file: Arc<File>, at, bytes: Vec<u8>| {
        tokio::spawn(async move {
            client.write_at(&file, at, &bytes).await.unwrap();
            client.fsync(&file).await.unwrap();
            client.release(file).await.unwrap();
        })
    };
    let first = grow(one.clone(), file, 10_000, vec![2; 100]);
    until("it moves the content", || takings() == 1).await;
    cluster.namespace.expire_sessions();
    until("it has another session", || cluster.namespace.sessions() == 1).await;
    let config = ClientConfig { kept_bytes: MAX_KEPT_BYTES, client: NodeId([6; 16]), ..cluster.config() };
    let other = cluster.client_with(config).await;
    let second = grow(other.clone(), other.open(ino, read_write()).await.unwrap(), 0, vec![3; 5000]);
    until("the other one is through, or waits for the first", || second.is_finished() || takings() > 3).await;
    cluster.world.heal();
    first.await.unwrap();
    second.await.unwrap();
    assert!(content(&other, ino).await == [vec![3; 5000], vec![0; 5000], vec![2; 100]].concat());
    one.shutdown().await.unwrap();
    other.shutdown().await.unwrap();
}

/// Whether it notices that its session is over before it writes, or after.
#[tokio::test(flavor = "multi_thread")]
async fn what_is_written_lies_above_content_kept_meanwhile() {
    for notices_first in [false, true] {
        let cluster = Cluster::start().await;
        let one = keeper(&cluster, Sharing::Shared).await;
        let config = ClientConfig { kept_bytes: MAX_KEPT_BYTES, client: NodeId([6; 16]), ..cluster.config() };
        let other = cluster.client_with(config).await;
        let small = other.create_path(b"file", 0o644, read_write()).await.unwrap();
        let ino = small.ino();
        let file = one.open(ino, read_write()).await.unwrap();
        cluster.namespace.deaf.store(u64::MAX, Ordering::SeqCst);
        cluster.namespace.expire_session(SessionId(1));
        other.write_at(&small, 0, &[1; 100]).await.unwrap();
        other.release(small).await.unwrap();
        assert!(cluster.namespace.attr_of(ino).kept);
        if notices_first {
            cluster.namespace.deaf.store(0, Ordering::SeqCst);
            until("it is open again", || cluster.namespace.is_open(ino, Access::Write)).await;
        }
        one.write_at(&file, 50, &[2; 5000]).await.unwrap();
        one.fsync(&file).await.unwrap();
        cluster.namespace.deaf.store(0, Ordering::SeqCst);
        one.release(file).await.unwrap();
        assert!(content(&other, ino).await == [vec![1; 50], vec![2; 5000]].concat(), "{notices_first}");
        one.shutdown().await.unwrap();
        other.shutdown().await.unwrap();
    }
}

/// Rule 4. Another machine writes between two sessions: nothing, beside what was offered, over it, or so much that it goes to bricks.
#[tokio::test(flavor = "multi_thread")]
async fn content_that_may_have_been_kept_undoes_nothing() {
    let long = "B".repeat(5000);
    for (fate, at, theirs, expected, is_synced) in [
        (Fate::Done, 0, "BB", "BBaa....", false),
        (Fate::Done, 0, &long[..], &long[..], false),
        (Fate::Done, 0, "", "aaaa....", true),
        (Fate::Done, 6, "BB", "aaaa..BB", true),
        (Fate::Lost, 0, "", "aaaa....", true),
        (Fate::Lost, 6, "BB", "aaaa..BB", true),
        (Fate::Lost, 0, "BB", "BB......", false),
        (Fate::Refused, 0, "BB", "aaaa....", true),
    ] {
        let cluster = Cluster::start().await;
        let one = keeper_with(&cluster, Sharing::Shared, Duration::from_secs(30)).await;
        let other = keeper(&cluster, Sharing::Shared).await;
        let file = one.create_path(b"file", 0o644, read_write()).await.unwrap();
        let ino = file.ino();
        one.write_at(&file, 0, b"........").await.unwrap();
        one.fsync(&file).await.unwrap();
        one.write_at(&file, 0, b"aaaa").await.unwrap();
        cluster.namespace.end_session_at(|call| matches!(call, FsRequest::KeepContent { .. }), fate);
        let meanwhile = cluster.namespace.between_sessions(async {
            let file = other.open(ino, read_write()).await.unwrap();
            other.write_at(&file, at, theirs.as_bytes()).await.unwrap();
            other.fsync(&file).await.unwrap();
            other.release(file).await.unwrap();
        });
        let (synced, ()) = tokio::join!(one.fsync(&file), meanwhile);
        let case = format!("{fate:?}, {} bytes at {at}", theirs.len());
        assert_eq!(String::from_utf8_lossy(&content(&other, ino).await), expected, "{case}");
        assert_eq!(synced.is_ok(), is_synced, "{case}: {synced:?}");
        // It can be written on.
        one.write_at(&file, 0, b"c").await.unwrap();
        one.release(file).await.unwrap();
        assert_eq!(
            String::from_utf8_lossy(&content(&other, ino).await),
            format!("c{}", &expected[1..]),
            "{case}"
        );
        one.shutdown().await.unwrap();
        other.shutdown().await.unwrap();
    }
}

async fn write_synced(client: &Client, ino: Ino, bytes: &[u8]) {
    let file = client.open(ino, read_write()).await.unwrap();
    client.write_at(&file, 0, bytes).await.unwrap();
    client.fsync(&file).await.unwrap();
    client.release(file).await.unwrap();
}

/// Rule 4: only what was offered is given up, not what was written beside it or over it since.
#[tokio::test(flavor = "multi_thread")]
async fn what_was_never_offered_is_not_given_up() {
    for (at, expected) in [(6, "BBaa..cc"), (3, "BBacc..."), (8, "BBaa....cc")] {
        let cluster = Cluster::start().await;
        let one = keeper_with(&cluster, Sharing::Shared, Duration::from_secs(30)).await;
        let other = keeper(&cluster, Sharing::Shared).await;
        let file = one.create_path(b"file", 0o644, read_write()).await.unwrap();
        one.write_at(&file, 0, b"........").await.unwrap();
        one.fsync(&file).await.unwrap();
        one.write_at(&file, 0, b"aaaa").await.unwrap();
        cluster.namespace.end_session_at(|call| matches!(call, FsRequest::KeepContent { .. }), Fate::Done);
        let meanwhile = cluster.namespace.between_sessions(async {
            write_synced(&other, file.ino(), b"BB").await;
            one.write_at(&file, at, b"cc").await.unwrap();
        });
        tokio::join!(one.fsync(&file), meanwhile).0.unwrap_err();
        one.fsync(&file).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&content(&other, file.ino()).await), expected);
        one.release(file).await.unwrap();
        one.shutdown().await.unwrap();
        other.shutdown().await.unwrap();
    }
}

/// Rule 4 is not for content that the namespace has not begun with until the deadline.
#[tokio::test(flavor = "multi_thread")]
async fn content_that_was_certainly_not_kept_is_written() {
    let cluster = Cluster::start().await;
    let other = keeper(&cluster, Sharing::Shared).await;
    let (flush_age, deadline) = (Duration::from_secs(30), Duration::from_secs(3));
    let config = ClientConfig { kept_bytes: MAX_KEPT_BYTES, flush_age, deadline, ..cluster.config() };
    let one = cluster.client_with(config).await;
    let file = one.create_path(b"file", 0o644, read_write()).await.unwrap();
    one.write_at(&file, 0, b"........").await.unwrap();
    one.fsync(&file).await.unwrap();
    one.write_at(&file, 0, b"aaaa").await.unwrap();
    write_synced(&other, file.ino(), b"BB").await;
    *cluster.namespace.no_keeping.lock().unwrap() = Some(Status::NamespaceBehind);
    one.fsync(&file).await.unwrap();
    assert_eq!(content(&other, file.ino()).await, b"aaaa....");
    one.release(file).await.unwrap();
    one.shutdown().await.unwrap();
    other.shutdown().await.unwrap();
}

/// It was asked for again and again, without a pause and without an end.
#[tokio::test(flavor = "multi_thread")]
async fn content_that_is_gone_is_not_waited_for() {
    let cluster = Cluster::start().await;
    let client = keeper(&cluster, Sharing::Shared).await;
    let file = client.create_path(b"file", 0o644, read_write()).await.unwrap();
    client.write_at(&file, 0, &[1; 100]).await.unwrap();
    client.fsync(&file).await.unwrap();
    client.write_at(&file, 10_000, &[2; 100]).await.unwrap();
    cluster.namespace.forget(file.ino());
    let synced = tokio::time::timeout(Duration::from_secs(30), client.fsync(&file)).await;
    synced.expect("it hangs").unwrap_err();
}

/// Nobody knows whether the namespace keeps it when its answer is lost: it is asked before bricks get anything.
#[tokio::test]
async fn a_lost_answer_loses_no_content() {
    let cluster = Cluster::start().await;
    let client = keeper(&cluster, Sharing::Shared).await;
    for number in 0..4u8 {
        let file =
            client.create_path(format!("file-{number}").as_bytes(), 0o644, read_write()).await.unwrap();
        client.write_at(&file, 0, &[number; 100]).await.unwrap();
        cluster.namespace.lose_replies.store(u64::from(number), Ordering::SeqCst);
        client.flush(&file).await.unwrap();
        client.write_at(&file, 50, &[9; 100]).await.unwrap();
        client.fsync(&file).await.unwrap();
        let expected = [vec![number; 50], vec![9; 100]].concat();
        assert!(content(&client, file.ino()).await == expected);
        client.release(file).await.unwrap();
    }
    client.shutdown().await.unwrap();
}

/// A process that is killed while it closes a file leaves it as usable as before.
#[tokio::test]
async fn who_gives_up_waiting_leaves_no_file_stuck() {
    let cluster = Cluster::start().await;
    let client = keeper(&cluster, Sharing::Shared).await;
    let file = client.create_path(b"file", 0o644, read_write()).await.unwrap();
    client.write_at(&file, 0, &[1; 100]).await.unwrap();
    cluster.namespace.lose_replies.store(1, Ordering::SeqCst);
    let given_up = tokio::time::timeout(Duration::from_millis(100), client.flush(&file)).await;
    assert!(given_up.is_err(), "the answer was to be lost");
    client.write_at(&file, 50, &[2; 100]).await.unwrap();
    client.fsync(&file).await.unwrap();
    assert!(content(&client, file.ino()).await == [vec![1; 50], vec![2; 100]].concat());
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}
