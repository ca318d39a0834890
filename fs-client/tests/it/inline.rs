//! Small files, whose data the namespace stores inline.

use std::sync::atomic::Ordering;
use std::time::Duration;

use brickyard_fs_client::{Client, ClientConfig, Error, Sharing};
use wire::id::Ino;
use wire::meta::{AttrChanges, FsRequest, MAX_INLINE_BYTES, Name, RenameMode, SetTime, Storage, Timestamp};
use wire::status::Status;

use crate::cluster::{Cluster, FIRST, pattern, read_write, until};
use crate::holds::{as_flush, is_inline_flush};
use crate::namespace::Fate;
use crate::operations::{assert_overtaken_once, content, create, is_overtaken, text, write_synced};

async fn keeper(cluster: &Cluster, sharing: Sharing) -> Client {
    keeper_with(cluster, sharing, cluster.config().flush_age).await
}

async fn keeper_with(cluster: &Cluster, sharing: Sharing, flush_age: Duration) -> Client {
    // As many as the namespace has members.
    cluster.world.map.send_modify(|map| map.replicas = 1);
    let config = ClientConfig { kept_bytes: MAX_INLINE_BYTES, sharing, flush_age, ..cluster.config() };
    cluster.client_with(config).await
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
        if is_replaced {
            client
                .rename(Ino::ROOT, name("other"), Ino::ROOT, name("file"), RenameMode::Replace)
                .await
                .unwrap();
        } else {
            client.unlink(Ino::ROOT, name("file")).await.unwrap();
        }
        assert_eq!(cluster.namespace.size_of(file.ino()), len as u64);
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
    assert!(matches!(&calls[..], [FsRequest::Create { .. }, last] if is_inline_flush(last)), "{calls:?}");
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
    cluster.namespace.inner.lock().unwrap().declines_inline = true;
    client.sync_all().await.unwrap();
    let written = calls(&cluster).iter().rev().find_map(|call| as_flush(call)?.written);
    assert!(written.unwrap().mtime < set_by);
    let attr = cluster.namespace.attr_of(file.ino());
    assert_eq!((attr.kept, attr.mtime.secs), (false, 7));
    assert_eq!(cluster.durable(file.ino()), b"hello");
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
        assert_eq!(cluster.namespace.attr_of(ino).kept, model.len() <= MAX_INLINE_BYTES, "{}", model.len());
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
    let config = ClientConfig { kept_bytes: MAX_INLINE_BYTES, ..cluster.config() };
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

/// A client loses its session while it moves inline data to the bricks. Another client may overwrite the data meanwhile.
#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_move_to_the_bricks_overwrites_nothing() {
    for other_writes in [false, true] {
        let cluster = Cluster::start().await;
        let (one, other) = (keeper(&cluster, Sharing::Shared).await, keeper(&cluster, Sharing::Shared).await);
        let (file, namespace) = (create(&one, "file").await, &cluster.namespace);
        one.write_at(&file, 0, &[1; 100]).await.unwrap();
        one.fsync(&file).await.unwrap();
        cluster.world.refuse_changes_of(FIRST);
        one.write_at(&file, 10_000, &[2; 100]).await.unwrap();
        let (synced, ()) = tokio::join!(one.fsync(&file), async {
            let is_move =
                |call: &FsRequest| as_flush(call).is_some_and(|flush| flush.storage == Some(Storage::Moving));
            until("the move to begin", || namespace.log.lock().unwrap().iter().any(is_move)).await;
            namespace.partition(FIRST);
            namespace.expire_session(FIRST);
            if other_writes {
                write_synced(&other, file.ino(), 0, &[3; 5000]).await;
            }
            namespace.reconnect();
        });
        assert_eq!(is_overtaken(synced), other_writes);
        one.fsync(&file).await.unwrap();
        let expected =
            if other_writes { vec![3; 5000] } else { [vec![1; 100], vec![0; 9900], vec![2; 100]].concat() };
        assert!(content(&other, file.ino()).await == expected && cluster.durable(file.ino()) == expected);
        one.release(file).await.unwrap();
        one.shutdown().await.unwrap();
        other.shutdown().await.unwrap();
    }
}

/// Whether it notices that its session is over before it writes, or after.
#[tokio::test(flavor = "multi_thread")]
async fn what_is_written_lies_above_content_kept_meanwhile() {
    for notices_first in [false, true] {
        let cluster = Cluster::start().await;
        let one = keeper(&cluster, Sharing::Shared).await;
        let config = ClientConfig { kept_bytes: MAX_INLINE_BYTES, ..cluster.config() };
        let other = cluster.client_with(config).await;
        let small = other.create_path(b"file", 0o644, read_write()).await.unwrap();
        let ino = small.ino();
        let file = one.open(ino, read_write()).await.unwrap();
        cluster.namespace.deaf.store(u64::MAX, Ordering::SeqCst);
        cluster.namespace.expire_session(FIRST);
        other.write_at(&small, 0, &[1; 100]).await.unwrap();
        other.release(small).await.unwrap();
        assert!(cluster.namespace.attr_of(ino).kept);
        cluster.namespace.deaf.store(0, Ordering::SeqCst);
        if notices_first {
            until("the file to be open again", || cluster.namespace.is_open(ino)).await;
        }
        one.write_at(&file, 50, &[2; 5000]).await.unwrap();
        one.fsync(&file).await.unwrap();
        one.release(file).await.unwrap();
        assert!(content(&other, ino).await == [vec![1; 50], vec![2; 5000]].concat(), "{notices_first}");
        one.shutdown().await.unwrap();
        other.shutdown().await.unwrap();
    }
}

/// The session ends with an inline flush. Another client then writes nothing, a few bytes, or too many for inline data.
#[tokio::test(flavor = "multi_thread")]
async fn an_unanswered_inline_flush_overwrites_nothing() {
    let long = "B".repeat(5000);
    for (fate, at, theirs, expected, is_synced) in [
        (Fate::Done, 0, "BB", "BBaa....", false),
        (Fate::Done, 0, &long[..], &long[..], false),
        (Fate::Done, 0, "", "aaaa....", true),
        (Fate::Done, 6, "BB", "aaaa..BB", false),
        (Fate::Lost, 0, "", "aaaa....", true),
        (Fate::Lost, 6, "BB", "......BB", false),
        (Fate::Lost, 0, "BB", "BB......", false),
        (Fate::Refused, 0, "BB", "BB......", false),
        (Fate::Refused, 0, "", "aaaa....", true),
    ] {
        let cluster = Cluster::start().await;
        let one = keeper_with(&cluster, Sharing::Shared, Duration::from_secs(30)).await;
        let other = keeper(&cluster, Sharing::Shared).await;
        let file = one.create_path(b"file", 0o644, read_write()).await.unwrap();
        let ino = file.ino();
        one.write_at(&file, 0, b"........").await.unwrap();
        one.fsync(&file).await.unwrap();
        one.write_at(&file, 0, b"aaaa").await.unwrap();
        cluster.namespace.end_session_at(is_inline_flush, fate);
        let meanwhile = cluster.namespace.between_sessions(write_synced(&other, ino, at, theirs.as_bytes()));
        let (synced, ()) = tokio::join!(one.fsync(&file), meanwhile);
        let case = format!("{fate:?}, {} bytes at {at}", theirs.len());
        assert_eq!(String::from_utf8_lossy(&content(&other, ino).await), expected, "{case}");
        assert_eq!(is_overtaken(synced), !is_synced, "{case}");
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

/// A write that follows an unanswered flush shares the fate of the lease.
#[tokio::test(start_paused = true)]
async fn a_write_after_an_unanswered_inline_flush_is_kept_or_reported() {
    for (at, expected) in [(6, "aaaa..cc"), (3, "aaacc..."), (8, "aaaa....cc")] {
        for other_writes in [false, true] {
            let cluster = Cluster::start().await;
            let (one, other) =
                (cluster.patient_client(MAX_INLINE_BYTES).await, keeper(&cluster, Sharing::Shared).await);
            let (file, namespace) = (create(&one, "file").await, &cluster.namespace);
            one.write_at(&file, 0, b"........").await.unwrap();
            one.fsync(&file).await.unwrap();
            let second = one.open(file.ino(), read_write()).await.unwrap();
            one.write_at(&file, 0, b"aaaa").await.unwrap();
            namespace.lose_replies.store(1, Ordering::SeqCst);
            let (synced, ()) = tokio::join!(one.fsync(&file), async {
                until("the flush", || namespace.lose_replies.load(Ordering::SeqCst) == 0).await;
                one.write_at(&second, at, b"cc").await.unwrap();
                namespace.partition(FIRST);
                namespace.expire_session(FIRST);
                if other_writes {
                    write_synced(&other, file.ino(), 0, b"BB").await;
                }
                namespace.reconnect();
            });
            assert_eq!(is_overtaken(synced), other_writes);
            if other_writes {
                assert_overtaken_once(&one, &second).await;
            }
            one.fsync(&file).await.unwrap();
            assert_eq!(text(&other, file.ino()).await, if other_writes { "BBaa...." } else { expected });
            one.shutdown().await.unwrap();
            other.shutdown().await.unwrap();
        }
    }
}

/// The namespace refuses the flush until the deadline. The client keeps the data for the next `fsync`.
#[tokio::test(start_paused = true)]
async fn a_refused_inline_flush_is_repeated() {
    let cluster = Cluster::start().await;
    let other = keeper(&cluster, Sharing::Shared).await;
    let (flush_age, deadline) = (Duration::from_secs(30), Duration::from_secs(3));
    let config = ClientConfig { kept_bytes: MAX_INLINE_BYTES, flush_age, deadline, ..cluster.config() };
    let one = cluster.client_with(config).await;
    let file = one.create_path(b"file", 0o644, read_write()).await.unwrap();
    one.write_at(&file, 0, b"........").await.unwrap();
    one.fsync(&file).await.unwrap();
    write_synced(&other, file.ino(), 0, b"BB").await;
    one.write_at(&file, 0, b"aaaa").await.unwrap();
    *cluster.namespace.refused.lock().unwrap() = Some((is_inline_flush, Status::NamespaceBehind));
    assert!(matches!(one.fsync(&file).await, Err(Error::Deadline { .. })));
    *cluster.namespace.refused.lock().unwrap() = None;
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

/// The client repeats an inline flush whose reply is lost.
#[tokio::test(start_paused = true)]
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
