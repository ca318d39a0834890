//! Several machines that append to one file.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use brickyard_fs_client::{Client, ClientConfig, Error, OpenOptions};
use tokio::sync::Barrier;
use wire::brick::BrickRequest;
use wire::chunk::ChunkKey;
use wire::id::Ino;
use wire::meta::MAX_INLINE_BYTES;
use wire::status::Status;

use crate::bricks::Fault;
use crate::cluster::{Cluster, FIRST, pattern, read_write, until};
use crate::holds::{is_acquire, is_flush, is_inline_flush};
use crate::namespace::Fate;
use crate::operations::{assert_overtaken_once, is_overtaken, resize, text, to_append, write_synced};

const LINES: usize = 300;

fn line(who: char, number: usize) -> String {
    format!("{who} {number} {}\n", "-".repeat(number * 37 % 300))
}

async fn append(client: Client, ino: Ino, who: char, both: Arc<Barrier>) {
    let file = client.open(ino, to_append()).await.unwrap();
    for number in 0..LINES {
        client.write_at(&file, 0, line(who, number).as_bytes()).await.unwrap();
        if number % 10 == 0 {
            // So that both are at it at the same time.
            both.wait().await;
        }
        if number % 100 == 0 {
            client.fsync(&file).await.unwrap();
        }
    }
    client.release(file).await.unwrap();
}

/// Every line is in the file once and whole, after the earlier lines of the same client.
#[tokio::test(flavor = "multi_thread")]
async fn two_machines_append_in_turns() {
    let cluster = Cluster::start().await;
    let (one, other) = (cluster.client().await, cluster.client().await);
    let file = one.create_path(b"journal", 0o600, read_write()).await.unwrap();
    let ino = file.ino();
    let both = Arc::new(Barrier::new(2));
    let here = tokio::spawn(append(one.clone(), ino, 'a', both.clone()));
    let there = tokio::spawn(append(other.clone(), ino, 'b', both));
    here.await.unwrap();
    there.await.unwrap();
    let text = one.read_at(&file, 0, 16 << 20).await.unwrap();
    let text = String::from_utf8(text.to_vec()).unwrap();
    for who in ['a', 'b'] {
        let found: String =
            text.split_inclusive('\n').filter(|line| line.starts_with(who)).map(str::to_owned).collect();
        let expected: String = (0..LINES).map(|number| line(who, number)).collect();
        assert!(found == expected, "lines of {who} are missing, torn or in another order:\n{text}");
    }
    assert_eq!(text.lines().count(), 2 * LINES);
    one.release(file).await.unwrap();
    one.shutdown().await.unwrap();
    other.shutdown().await.unwrap();
}

/// The first chunk of an append is slow. The stored size does not cover it before the bricks have it.
#[tokio::test(start_paused = true)]
async fn nobody_sees_a_length_before_the_bytes() {
    let cluster = Cluster::start().await;
    let config = ClientConfig {
        attempt_timeout: Duration::from_secs(5),
        flush_age: Duration::from_millis(10),
        ..cluster.config()
    };
    let client = cluster.client_with(config).await;
    let file = client.create_path(b"f", 0o600, to_append()).await.unwrap();
    let first = ChunkKey { ino: file.ino(), index: 0 };
    let is_first =
        move |request: &BrickRequest| matches!(request, BrickRequest::Write { key, .. } if *key == first);
    cluster.world.fault(move |_, r| is_first(r).then_some(Fault::Slow(Duration::from_millis(2_500))));
    let data = pattern(1, 3 << 20);
    client.write_at(&file, 0, &data).await.unwrap();
    until("the later parts to be there", || cluster.world.changes.load(Ordering::SeqCst) >= 2).await;
    // What is written later is told by and by, twice: this file has had its turn by then.
    let later = client.create_path(b"later", 0o600, read_write()).await.unwrap();
    for size in 1..=2 {
        client.write_at(&later, size - 1, b"x").await.unwrap();
        until("another file to be told of", || cluster.namespace.size_of(later.ino()) == size).await;
    }
    client.release(later).await.unwrap();
    // In this order: the first part may come between the two looks.
    let told = cluster.namespace.size_of(file.ino());
    if cluster.world.bricks.lock().unwrap().values().all(|brick| !brick.memory.contains_key(&first)) {
        assert_eq!(told, 0, "others would read zeros");
    }
    client.fsync(&file).await.unwrap();
    assert_eq!(cluster.namespace.size_of(file.ino()), 3 << 20);
    assert!(client.read_at(&file, 0, 4 << 20).await.unwrap() == data);
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// A client appends a line and is cut off. Another client evicts it and appends too.
#[tokio::test(flavor = "multi_thread")]
async fn an_evicted_client_appends_no_line_twice() {
    for is_sent in [false, true] {
        let cluster = Cluster::start().await;
        let (one, other) = (cluster.patient_client(0).await, cluster.client().await);
        let file = one.create_path(b"journal", 0o600, to_append()).await.unwrap();
        one.write_at(&file, 0, b"a 1\n").await.unwrap();
        one.fsync(&file).await.unwrap();
        one.write_at(&file, 0, b"a 2\n").await.unwrap();
        if is_sent {
            one.flush(&file).await.unwrap();
        }
        cluster.namespace.partition(FIRST);
        let theirs = other.open(file.ino(), to_append()).await.unwrap();
        other.write_at(&theirs, 0, b"b 1\n").await.unwrap();
        other.fsync(&theirs).await.unwrap();
        cluster.namespace.reconnect();
        until("a new session", || one.metrics().sessions == 2).await;
        assert_overtaken_once(&one, &file).await;
        one.write_at(&file, 0, b"a 3\n").await.unwrap();
        for (client, file) in [(one, file), (other, theirs)] {
            assert_eq!(text(&client, file.ino()).await, "a 1\nb 1\na 3\n");
            client.release(file).await.unwrap();
            client.shutdown().await.unwrap();
        }
    }
}

/// The bricks lose a line, and the session ends before they accept its replay.
#[tokio::test(flavor = "multi_thread")]
async fn a_pending_replay_overwrites_nothing_in_the_next_session() {
    let cluster = Cluster::start().await;
    let (one, other) = (cluster.patient_client(0).await, cluster.client().await);
    let file = one.create_path(b"journal", 0o600, to_append()).await.unwrap();
    one.write_at(&file, 0, b"a 1\n").await.unwrap();
    one.flush(&file).await.unwrap();
    cluster.world.refuse_changes_of(FIRST);
    cluster.world.restart_all();
    until("a replay", || one.metrics().resends > 0).await;
    cluster.namespace.partition(FIRST);
    write_synced(&other, file.ino(), 0, b"B").await;
    cluster.world.heal();
    cluster.namespace.reconnect();
    assert_overtaken_once(&one, &file).await;
    assert_eq!(text(&other, file.ino()).await, "B");
    one.release(file).await.unwrap();
    one.shutdown().await.unwrap();
    other.shutdown().await.unwrap();
}

/// What happens to a line between two sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Since {
    Nothing,
    Lost,
    Overwritten,
    LostAndOverwritten,
    Truncated,
    TruncatedAndGrownAndLost,
}

/// The session ends with the flush of a line. The line is never appended twice, and it overwrites nothing.
#[tokio::test(flavor = "multi_thread")]
async fn an_append_whose_flush_ends_the_session_is_resumed_or_reported() {
    for (kept_bytes, fate, since, expected) in [
        (0, Fate::Done, Since::Nothing, "a 1\na 2\n"),
        (0, Fate::Lost, Since::Nothing, "a 1\na 2\n"),
        (0, Fate::Done, Since::Lost, "a 1\na 2\n"),
        (0, Fate::Done, Since::Overwritten, "B 1\na 2\n"),
        (0, Fate::Done, Since::LostAndOverwritten, "B 1\na 2\n"),
        (0, Fate::Done, Since::Truncated, "a 2\n"),
        (0, Fate::Done, Since::TruncatedAndGrownAndLost, "\0\0\0\0a 2\n"),
        (0, Fate::Lost, Since::Truncated, "a 2\n"),
        (MAX_INLINE_BYTES, Fate::Done, Since::Nothing, "a 1\na 2\n"),
        (MAX_INLINE_BYTES, Fate::Lost, Since::Nothing, "a 1\na 2\n"),
        (MAX_INLINE_BYTES, Fate::Done, Since::Overwritten, "B 1\na 2\n"),
        (MAX_INLINE_BYTES, Fate::Done, Since::Truncated, "a 2\n"),
        (MAX_INLINE_BYTES, Fate::Lost, Since::Truncated, "a 2\n"),
    ] {
        let cluster = Cluster::start().await;
        let (one, other) = (cluster.patient_client(kept_bytes).await, cluster.client().await);
        let file = one.create_path(b"journal", 0o600, to_append()).await.unwrap();
        let (ino, case) = (file.ino(), format!("{kept_bytes}, {fate:?}, {since:?}"));
        one.write_at(&file, 0, b"a 1\n").await.unwrap();
        cluster.namespace.end_session_at(is_flush, fate);
        let meanwhile = cluster.namespace.between_sessions(async {
            match since {
                Since::Nothing => {}
                Since::Lost => cluster.world.restart_all(),
                Since::Overwritten => write_synced(&other, ino, 0, b"B").await,
                Since::LostAndOverwritten => {
                    cluster.world.restart_all();
                    write_synced(&other, ino, 0, b"B").await;
                }
                Since::Truncated => drop(resize(&other, ino, 0).await.unwrap()),
                Since::TruncatedAndGrownAndLost => {
                    resize(&other, ino, 0).await.unwrap();
                    resize(&other, ino, 4).await.unwrap();
                    cluster.world.restart_all();
                }
            }
        });
        let synced = tokio::join!(one.fsync(&file), meanwhile).0;
        assert_eq!(is_overtaken(synced), !matches!(since, Since::Nothing | Since::Lost), "{case}");
        one.write_at(&file, 0, b"a 2\n").await.unwrap();
        one.fsync(&file).await.unwrap();
        assert_eq!(text(&other, ino).await, expected, "{case}");
        one.release(file).await.unwrap();
        one.shutdown().await.unwrap();
        other.shutdown().await.unwrap();
    }
}

/// Another client gives the file the size that an unexecuted flush would have stored.
#[tokio::test(flavor = "multi_thread")]
async fn an_equal_size_does_not_confirm_a_flush() {
    for (kept_bytes, expected) in [(0, "A 1\n\0\0\0\0"), (MAX_INLINE_BYTES, "a 1\n\0\0\0\0")] {
        for fate in [Fate::Refused, Fate::Lost] {
            let cluster = Cluster::start().await;
            let (one, other) = (cluster.patient_client(kept_bytes).await, cluster.client().await);
            let file = one.create_path(b"journal", 0o600, to_append()).await.unwrap();
            let ino = file.ino();
            one.write_at(&file, 0, b"a 1\n").await.unwrap();
            one.fsync(&file).await.unwrap();
            let plain = one.open(ino, read_write()).await.unwrap();
            one.write_at(&plain, 0, b"A").await.unwrap();
            one.write_at(&file, 0, b"a 2\n").await.unwrap();
            cluster.namespace.end_session_at(is_flush, fate);
            let meanwhile = async { assert_eq!(resize(&other, ino, 8).await.unwrap().size, 8) };
            let (synced, ()) = tokio::join!(one.fsync(&file), cluster.namespace.between_sessions(meanwhile));
            assert!(is_overtaken(synced), "{kept_bytes}, {fate:?}");
            assert_eq!(text(&other, ino).await, expected, "{fate:?}");
            one.release(file).await.unwrap();
            assert!(is_overtaken(one.release(plain).await));
            one.shutdown().await.unwrap();
            other.shutdown().await.unwrap();
        }
    }
}

/// The namespace declines a line as inline data. The session ends with the flush that follows.
#[tokio::test(flavor = "multi_thread")]
async fn a_declined_line_overwrites_nothing_in_the_next_session() {
    let cluster = Cluster::start().await;
    let (one, other) = (cluster.patient_client(MAX_INLINE_BYTES).await, cluster.client().await);
    let file = one.create_path(b"journal", 0o600, to_append()).await.unwrap();
    one.write_at(&file, 0, b"a 1\n").await.unwrap();
    cluster.namespace.inner.lock().unwrap().declines_inline = true;
    cluster.namespace.end_session_at(|call| is_flush(call) && !is_inline_flush(call), Fate::Done);
    let meanwhile = cluster.namespace.between_sessions(write_synced(&other, file.ino(), 0, b"B"));
    let (synced, ()) = tokio::join!(one.fsync(&file), meanwhile);
    assert_eq!(text(&other, file.ino()).await, "B 1\n");
    assert!(is_overtaken(synced));
    one.fsync(&file).await.unwrap();
    one.release(file).await.unwrap();
    one.shutdown().await.unwrap();
    other.shutdown().await.unwrap();
}

/// With `direct`, the bricks have both writes when the session ends.
async fn append_after_a_write(direct: bool) {
    let cluster = Cluster::start().await;
    let config = ClientConfig { flush_age: Duration::from_secs(30), ..cluster.config() };
    let client = cluster.client_with(config).await;
    let file = client.create_path(b"log", 0o600, OpenOptions { direct, ..read_write() }).await.unwrap();
    let ino = file.ino();
    let appending = client.open(ino, OpenOptions { direct, ..to_append() }).await.unwrap();
    client.write_at(&file, 0, b"head\n").await.unwrap();
    client.write_at(&appending, 0, b"line\n").await.unwrap();
    cluster.namespace.expire_sessions();
    client.fsync(&appending).await.unwrap();
    let text = client.read_at(&file, 0, 100).await.unwrap();
    assert_eq!(String::from_utf8_lossy(&text), "head\nline\n");
    assert_eq!(cluster.namespace.size_of(ino), 10);
    client.release(appending).await.unwrap();
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resumed_append_stays_after_an_earlier_write() {
    append_after_a_write(false).await;
    append_after_a_write(true).await;
}

/// The client cannot resume its lease before the deadline. It keeps the line, and the stored size stays meanwhile.
#[tokio::test(start_paused = true)]
async fn an_append_is_kept_until_the_lease_is_resumed() {
    let cluster = Cluster::start().await;
    let config = ClientConfig {
        flush_age: Duration::from_secs(30),
        deadline: Duration::from_secs(2),
        ..cluster.config()
    };
    let client = cluster.client_with(config).await;
    let options = OpenOptions { direct: true, ..to_append() };
    let file = client.create_path(b"journal", 0o600, options).await.unwrap();
    client.write_at(&file, 0, b"kept\n").await.unwrap();
    client.fsync(&file).await.unwrap();
    // The bricks have it, and the namespace does not know.
    client.write_at(&file, 0, b"late\n").await.unwrap();
    *cluster.namespace.refused.lock().unwrap() = Some((is_acquire, Status::Busy));
    cluster.namespace.expire_sessions();
    assert!(matches!(client.fsync(&file).await, Err(Error::Deadline { .. })));
    assert_eq!(cluster.durable(file.ino()), b"kept\n");
    *cluster.namespace.refused.lock().unwrap() = None;
    client.write_at(&file, 0, b"later\n").await.unwrap();
    client.fsync(&file).await.unwrap();
    let text = client.read_at(&file, 0, 100).await.unwrap();
    assert_eq!(String::from_utf8_lossy(&text), "kept\nlate\nlater\n");
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// The namespace is away for longer than anybody waits when the file is closed: what was appended is told when it is back.
#[tokio::test(start_paused = true)]
async fn what_was_closed_while_the_namespace_was_silent_is_kept() {
    let cluster = Cluster::start().await;
    let config = ClientConfig {
        flush_age: Duration::from_secs(5),
        deadline: Duration::from_secs(1),
        ..cluster.config()
    };
    let client = cluster.client_with(config).await;
    let options = OpenOptions { direct: true, ..to_append() };
    let file = client.create_path(b"journal", 0o600, options).await.unwrap();
    let ino = file.ino();
    client.write_at(&file, 0, b"line\n").await.unwrap();
    for silence in [&cluster.namespace.deaf, &cluster.namespace.busy] {
        silence.store(u64::MAX, Ordering::SeqCst);
    }
    client.release(file).await.unwrap_err();
    // The close, and two more requests.
    until("it to be tried in vain", || client.metrics().deadlines >= 3).await;
    for silence in [&cluster.namespace.deaf, &cluster.namespace.busy] {
        silence.store(0, Ordering::SeqCst);
    }
    until("the namespace to know of it", || cluster.namespace.size_of(ino) == 5).await;
    client.shutdown().await.unwrap();
}
