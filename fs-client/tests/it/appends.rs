//! Several machines that append to one file.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use brickyard_fs_client::{Client, ClientConfig, OpenOptions};
use rustix::io::Errno;
use tokio::sync::Barrier;
use wire::brick::BrickRequest;
use wire::chunk::ChunkKey;
use wire::id::{Ino, SessionId};
use wire::meta::{Access, AttrChanges, FsRequest, MAX_KEPT_BYTES};
use wire::status::Status;

use crate::cluster::{Cluster, Fault, pattern, read_write, until};
use crate::namespace::Fate;

const LINES: usize = 300;

fn to_append() -> OpenOptions {
    OpenOptions { append: true, ..read_write() }
}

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

/// Rules 1 and 2: every line is there once, whole, and behind those that the same machine wrote before.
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

/// Rule 3: the first part takes long, those behind it are there at once.
#[tokio::test(flavor = "multi_thread")]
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
        move |request: &BrickRequest| matches!(request, BrickRequest::Change { key, .. } if *key == first);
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

/// Rule 4. `is_told`: the namespace had taken the last report, and its answer was lost with the session.
async fn lose_a_session(is_told: bool) {
    let cluster = Cluster::start().await;
    let config = ClientConfig { flush_age: Duration::from_secs(30), ..cluster.config() };
    let one = cluster.client_with(config).await;
    let file = one.create_path(b"journal", 0o600, to_append()).await.unwrap();
    let ino = file.ino();
    one.write_at(&file, 0, b"a 1\n").await.unwrap();
    one.fsync(&file).await.unwrap();
    one.write_at(&file, 0, b"a 2\n").await.unwrap();
    let writer = |open: &&(SessionId, Ino, Access)| open.2 == Access::Write;
    let session = cluster.namespace.inner.lock().unwrap().open.iter().find(writer).unwrap().0;
    let syncs = if is_told {
        cluster.namespace.lose_replies.store(1, Ordering::SeqCst);
        let (one, file) = (one.clone(), file.clone());
        let syncs = tokio::spawn(async move { one.fsync(&file).await });
        until("the report to be taken", || cluster.namespace.size_of(ino) == 8).await;
        Some(syncs)
    } else {
        None
    };
    // Nobody hears of it before the other one is done: the namespace does not answer renewals, and bricks take nothing more.
    cluster.namespace.deaf.store(u64::MAX, Ordering::SeqCst);
    cluster.namespace.expire_sessions();
    cluster.world.fault(move |_, request| match request {
        BrickRequest::Change { writer, .. } if writer.session == session => {
            Some(Fault::Refuse(Status::SessionGone))
        }
        _ => None,
    });
    let other = cluster.client().await;
    let theirs = other.open(ino, to_append()).await.unwrap();
    other.write_at(&theirs, 0, b"b 1\n").await.unwrap();
    other.fsync(&theirs).await.unwrap();
    cluster.namespace.deaf.store(0, Ordering::SeqCst);
    one.write_at(&file, 0, b"a 3\n").await.unwrap();
    if let Some(syncs) = syncs {
        syncs.await.unwrap().unwrap();
    }
    one.fsync(&file).await.unwrap();
    let expected: &[u8] = if is_told { b"a 1\na 2\nb 1\na 3\n" } else { b"a 1\nb 1\na 2\na 3\n" };
    for (client, file) in [(one, file), (other, theirs)] {
        let text = client.read_at(&file, 0, 100).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&text), String::from_utf8_lossy(expected));
        client.release(file).await.unwrap();
        client.shutdown().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_appended_before_a_session_ended_is_there_once() {
    lose_a_session(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_told_before_a_session_ended_is_there_once() {
    lose_a_session(true).await;
}

async fn write_over(client: &Client, ino: Ino, bytes: &[u8]) {
    let file = client.open(ino, read_write()).await.unwrap();
    client.write_at(&file, 0, bytes).await.unwrap();
    client.fsync(&file).await.unwrap();
    client.release(file).await.unwrap();
}

async fn text_of(client: &Client, ino: Ino) -> String {
    let file = client.open(ino, OpenOptions::read_only()).await.unwrap();
    let text = client.read_at(&file, 0, 100).await.unwrap();
    client.release(file).await.unwrap();
    String::from_utf8_lossy(&text).into_owned()
}

/// Rule 5. Bricks lose a line while it is being told of, and the session ends before they have it again.
#[tokio::test(flavor = "multi_thread")]
async fn what_is_sent_again_stays_beneath_in_the_next_session() {
    let cluster = Cluster::start().await;
    let (one, other) = (cluster.patient_client(0).await, cluster.client().await);
    let (namespace, first) = (&cluster.namespace, SessionId(1));
    let file = one.create_path(b"journal", 0o600, to_append()).await.unwrap();
    one.write_at(&file, 0, b"a 1\n").await.unwrap();
    let held = namespace.held_cuts.write().await;
    let (flushed, ()) = tokio::join!(one.flush(&file), async {
        until("the report", || namespace.reports_under_way.load(Ordering::SeqCst) > 0).await;
        cluster.world.fault(move |_, request| {
            let is_cut_off =
                matches!(request, BrickRequest::Change { writer, .. } if writer.session == first);
            is_cut_off.then_some(Fault::Refuse(Status::Busy))
        });
        cluster.world.restart_all();
        until("it to be sent again", || one.metrics().resends > 0).await;
        drop(held);
    });
    flushed.unwrap();
    namespace.no_sessions.store(true, Ordering::SeqCst);
    namespace.expire_session(first);
    namespace.between_sessions(write_over(&other, file.ino(), b"B")).await;
    one.fsync(&file).await.unwrap();
    assert_eq!(text_of(&other, file.ino()).await, "B 1\n");
    one.release(file).await.unwrap();
    one.shutdown().await.unwrap();
    other.shutdown().await.unwrap();
}

/// What happens to a line between two sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Since {
    WrittenOver,
    LostAndWrittenOver,
    Cut,
    CutAndGrownAndLost,
}

/// Rule 4: it is neither appended once more, nor written where it was. Nobody knows that it ever was there, so its writer is told.
#[tokio::test(flavor = "multi_thread")]
async fn what_was_told_and_changed_since_is_not_appended_again() {
    for (kept_bytes, fate, since, expected) in [
        (0, Fate::Done, Since::WrittenOver, "B 1\na 2\n"),
        (0, Fate::Done, Since::LostAndWrittenOver, "B 1\na 2\n"),
        (0, Fate::Done, Since::Cut, "a 2\n"),
        (0, Fate::Done, Since::CutAndGrownAndLost, "\0\0\0\0a 2\n"),
        (0, Fate::Lost, Since::Cut, "a 1\na 2\n"),
        (MAX_KEPT_BYTES, Fate::Done, Since::WrittenOver, "B 1\na 2\n"),
        (MAX_KEPT_BYTES, Fate::Done, Since::Cut, "a 2\n"),
        (MAX_KEPT_BYTES, Fate::Lost, Since::Cut, "a 1\na 2\n"),
    ] {
        let cluster = Cluster::start().await;
        if kept_bytes > 0 {
            // As many as the namespace has members.
            cluster.world.map.send_modify(|map| map.replicas = 1);
        }
        let (one, other) = (cluster.patient_client(kept_bytes).await, cluster.client().await);
        let file = one.create_path(b"journal", 0o600, to_append()).await.unwrap();
        let ino = file.ino();
        one.write_at(&file, 0, b"a 1\n").await.unwrap();
        let tells =
            |call: &FsRequest| matches!(call, FsRequest::ReportWrite { .. } | FsRequest::KeepContent { .. });
        cluster.namespace.end_session_at(tells, fate);
        let meanwhile = cluster.namespace.between_sessions(async {
            let resize =
                |size| other.setattr(ino, AttrChanges { size: Some(size), ..AttrChanges::default() });
            match since {
                Since::WrittenOver => write_over(&other, ino, b"B").await,
                Since::LostAndWrittenOver => {
                    cluster.world.restart_all();
                    write_over(&other, ino, b"B").await;
                }
                Since::Cut => drop(resize(0).await.unwrap()),
                Since::CutAndGrownAndLost => {
                    resize(0).await.unwrap();
                    resize(4).await.unwrap();
                    cluster.world.restart_all();
                }
            }
        });
        let flushed = tokio::join!(one.flush(&file), meanwhile).0;
        let heard = [flushed, one.fsync(&file).await].map(|told| told.err().map(|error| error.errno()));
        assert_eq!(
            heard,
            [(fate == Fate::Done).then_some(Errno::IO); 2],
            "{kept_bytes}, {fate:?}, {since:?}"
        );
        one.write_at(&file, 0, b"a 2\n").await.unwrap();
        one.fsync(&file).await.unwrap();
        assert_eq!(text_of(&other, ino).await, expected, "{kept_bytes}, {fate:?}, {since:?}");
        one.release(file).await.unwrap();
        one.shutdown().await.unwrap();
        other.shutdown().await.unwrap();
    }
}

/// Rule 4. Another machine has made the file just as long as a call says that is never carried out.
async fn reach_the_same_size(kept_bytes: usize, fate: Fate) {
    let cluster = Cluster::start().await;
    cluster.world.map.send_modify(|map| map.replicas = if kept_bytes > 0 { 1 } else { 2 });
    let (one, other) = (cluster.patient_client(kept_bytes).await, cluster.client().await);
    // Bricks have at once what the namespace is not to keep.
    let options = OpenOptions { direct: kept_bytes == 0, ..to_append() };
    let file = one.create_path(b"journal", 0o600, options).await.unwrap();
    let ino = file.ino();
    one.write_at(&file, 0, b"a 1\n").await.unwrap();
    one.fsync(&file).await.unwrap();
    let plain = one.open(ino, read_write()).await.unwrap();
    one.write_at(&plain, 0, b"A").await.unwrap();
    one.write_at(&file, 0, b"a 2\n").await.unwrap();
    for size in [4, 8] {
        other.setattr(ino, AttrChanges { size: Some(size), ..AttrChanges::default() }).await.unwrap();
    }
    let tells =
        |call: &FsRequest| matches!(call, FsRequest::ReportWrite { .. } | FsRequest::KeepContent { .. });
    cluster.namespace.end_session_at(tells, fate);
    let (synced, ()) = tokio::join!(one.fsync(&file), cluster.namespace.between_sessions(async {}));
    let found = (text_of(&other, ino).await, synced.err().map(|error| error.errno()));
    let (text, heard) =
        if fate == Fate::Refused { ("A 1\n\0\0\0\0a 2\n", None) } else { ("A 1\n\0\0\0\0", Some(Errno::IO)) };
    assert_eq!(found, (text.to_owned(), heard));
    one.release(file).await.unwrap();
    assert_eq!(one.release(plain).await.is_ok(), heard.is_none());
    one.shutdown().await.unwrap();
    other.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_content_is_appended_whatever_the_size() {
    reach_the_same_size(MAX_KEPT_BYTES, Fate::Refused).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_report_is_appended_whatever_the_size() {
    reach_the_same_size(0, Fate::Refused).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_size_does_not_vouch_for_content() {
    reach_the_same_size(MAX_KEPT_BYTES, Fate::Lost).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_size_does_not_vouch_for_a_report() {
    reach_the_same_size(0, Fate::Lost).await;
}

/// Rule 4. Content is not answered, goes to bricks and is reported with the same size: either may be what was taken.
#[tokio::test(flavor = "multi_thread")]
async fn what_was_told_in_two_ways_undoes_nothing() {
    let cluster = Cluster::start().await;
    cluster.world.map.send_modify(|map| map.replicas = 1);
    let (long, deadline) = (Duration::from_secs(30), Duration::from_secs(4));
    let config = ClientConfig { flush_age: long, commit_age: long, deadline, ..cluster.config() };
    let one = cluster.client_with(ClientConfig { kept_bytes: MAX_KEPT_BYTES, ..config }).await;
    let other = cluster.client().await;
    let file = one.create_path(b"journal", 0o600, to_append()).await.unwrap();
    one.write_at(&file, 0, b"a 1\n").await.unwrap();
    *cluster.namespace.no_keeping.lock().unwrap() = Some(Status::Busy);
    cluster.namespace.end_session_at(|call| matches!(call, FsRequest::ReportWrite { .. }), Fate::Done);
    let meanwhile = cluster.namespace.between_sessions(write_over(&other, file.ino(), b"B"));
    let (flushed, ()) = tokio::join!(one.flush(&file), meanwhile);
    assert_eq!(text_of(&other, file.ino()).await, "B 1\n");
    assert_eq!(flushed.unwrap_err().errno(), Errno::IO);
    one.fsync(&file).await.unwrap_err();
    one.release(file).await.unwrap();
    one.shutdown().await.unwrap();
    other.shutdown().await.unwrap();
}

/// What was appended and gets another place lies on nothing that was written in another way before. `direct`: the bricks have both by then.
async fn move_behind_another_write(direct: bool) {
    let cluster = Cluster::start().await;
    let config = ClientConfig { flush_age: Duration::from_secs(30), ..cluster.config() };
    let client = cluster.client_with(config).await;
    let file = client.create_path(b"log", 0o600, OpenOptions { direct, ..read_write() }).await.unwrap();
    let ino = file.ino();
    let appending = client.open(ino, OpenOptions { direct, ..to_append() }).await.unwrap();
    client.write_at(&file, 0, b"head\n").await.unwrap();
    client.write_at(&appending, 0, b"line\n").await.unwrap();
    let writer = |open: &&(SessionId, Ino, Access)| open.2 == Access::Write;
    let session = cluster.namespace.inner.lock().unwrap().open.iter().find(writer).unwrap().0;
    cluster.namespace.expire_sessions();
    cluster.world.fault(move |_, request| match request {
        BrickRequest::Change { writer, .. } if writer.session == session => {
            Some(Fault::Refuse(Status::SessionGone))
        }
        _ => None,
    });
    client.fsync(&appending).await.unwrap();
    let text = client.read_at(&file, 0, 100).await.unwrap();
    assert_eq!(String::from_utf8_lossy(&text), "head\nline\n");
    assert_eq!(cluster.namespace.size_of(ino), 10);
    client.release(appending).await.unwrap();
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_moved_lies_behind_what_was_written_before() {
    move_behind_another_write(false).await;
    move_behind_another_write(true).await;
}

/// What finds no place leaves nothing in the file, not even its length.
#[tokio::test(flavor = "multi_thread")]
async fn what_is_lost_makes_no_file_longer() {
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
    client.write_at(&file, 0, b"lost\n").await.unwrap();
    cluster.namespace.no_ends.store(true, Ordering::SeqCst);
    cluster.namespace.expire_sessions();
    client.fsync(&file).await.unwrap_err();
    cluster.namespace.no_ends.store(false, Ordering::SeqCst);
    client.write_at(&file, 0, b"later\n").await.unwrap();
    client.fsync(&file).await.unwrap();
    let text = client.read_at(&file, 0, 100).await.unwrap();
    assert_eq!(String::from_utf8_lossy(&text), "kept\nlater\n");
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// The namespace is away for longer than anybody waits when the file is closed: what was appended is told when it is back.
#[tokio::test(flavor = "multi_thread")]
async fn what_was_closed_while_the_namespace_was_silent_is_kept() {
    let cluster = Cluster::start().await;
    let config = ClientConfig {
        flush_age: Duration::from_secs(30),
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
    // That, and two attempts to have the end again.
    until("it to be tried in vain", || client.metrics().deadlines >= 3).await;
    for silence in [&cluster.namespace.deaf, &cluster.namespace.busy] {
        silence.store(0, Ordering::SeqCst);
    }
    until("the namespace to know of it", || cluster.namespace.size_of(ino) == 5).await;
    client.shutdown().await.unwrap();
}
