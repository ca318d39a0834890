//! Calls to the namespace and their session, when answers are late or lost and sessions end.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use brickyard_fs_client::{ClientConfig, OpenOptions};
use rustix::io::Errno;
use wire::id::Ino;
use wire::meta::{Access, FsRequest, Name, NewInode, RenameMode};

use crate::cluster::{Cluster, read_write, until};

/// A call waits for long, and rightly. Others are asked who leads meanwhile, nobody does instead, and it is answered where it was asked, once.
#[tokio::test(flavor = "multi_thread")]
async fn a_call_that_waits_rightly_goes_on_waiting() {
    let cluster = Cluster::start().await;
    let (follower, serving) = cluster.follower().await;
    let mut config = cluster.config();
    config.attempt_timeout = Duration::from_secs(10);
    config.namespaces.push(serving.endpoint());
    let client = cluster.client_with(config).await;
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let held = cluster.namespace.held_looks.write().await;
    let asking = tokio::spawn({
        let (client, ino) = (client.clone(), file.ino());
        async move { client.getattr(ino).await }
    });
    until("another member to be asked, again and again", || follower.asked.load(Ordering::SeqCst) >= 3).await;
    assert!(!asking.is_finished());
    assert_eq!(cluster.namespace.looks_under_way.load(Ordering::SeqCst), 1, "it was asked for again");
    drop(held);
    assert_eq!(asking.await.unwrap().unwrap().ino, file.ino());
    assert_eq!(client.metrics().retries, 0);
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// A call whose answer was lost is done once.
#[tokio::test(flavor = "multi_thread")]
async fn lost_replies_do_not_repeat_changes() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    cluster.namespace.lose_replies.store(1, Ordering::SeqCst);
    let new = NewInode { mode: 0o755, umask: 0, uid: 0, gid: 0 };
    client.mkdir(Ino::ROOT, Name::new(&b"d"[..]).unwrap(), new).await.unwrap();
    cluster.namespace.busy.store(3, Ordering::SeqCst);
    cluster.namespace.lose_replies.store(2, Ordering::SeqCst);
    client.rmdir(Ino::ROOT, Name::new(&b"d"[..]).unwrap()).await.unwrap();
    let log = cluster.namespace.log.lock().unwrap().clone();
    assert_eq!(log.iter().filter(|r| matches!(r, FsRequest::Mkdir { .. })).count(), 1);
    assert_eq!(log.iter().filter(|r| matches!(r, FsRequest::Rmdir { .. })).count(), 1);
    assert!(client.metrics().retries >= 5);
    client.shutdown().await.unwrap();
}

/// The answer to a rename is lost, and then the session; somebody else has made the old name anew meanwhile: that one stays. What was asked first
/// in a session that is gone is done in the next one.
#[tokio::test(flavor = "multi_thread")]
async fn names_are_not_changed_again_in_another_session() {
    let cluster = Cluster::start().await;
    let (client, other) = (cluster.client().await, cluster.client().await);
    let name = |text: &str| Name::new(text.as_bytes().to_vec()).unwrap();
    let new = NewInode { mode: 0o755, umask: 0, uid: 0, gid: 0 };
    client.mkdir(Ino::ROOT, name("old"), new.clone()).await.unwrap();
    cluster.namespace.lose_replies.store(1, Ordering::SeqCst);
    let renaming = tokio::spawn({
        let (client, old, to) = (client.clone(), name("old"), name("new"));
        async move { client.rename(Ino::ROOT, old, Ino::ROOT, to, RenameMode::Replace).await }
    });
    until("the rename", || cluster.namespace.lose_replies.load(Ordering::SeqCst) == 0).await;
    cluster.namespace.expire_sessions();
    let anew = other.mkdir(Ino::ROOT, name("old"), new).await.unwrap();
    assert_eq!(renaming.await.unwrap().unwrap_err().errno(), Errno::IO);
    assert_eq!(client.lookup(Ino::ROOT, name("old")).await.unwrap().ino, anew.ino);
    let log = cluster.namespace.log.lock().unwrap().clone();
    assert_eq!(log.iter().filter(|request| matches!(request, FsRequest::Rename { .. })).count(), 1);
    client.shutdown().await.unwrap();
    other.shutdown().await.unwrap();
}

/// A session that is gone is replaced, and what was open is open in the new one.
#[tokio::test(flavor = "multi_thread")]
async fn a_lost_session_is_replaced() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    client.write_at(&file, 0, b"before").await.unwrap();
    cluster.namespace.expire_sessions();
    client.write_at(&file, 6, b" and after").await.unwrap();
    client.fsync(&file).await.unwrap();
    assert!(cluster.namespace.is_open(file.ino(), Access::Write));
    assert_eq!(client.metrics().sessions, 2);
    // Idle sessions are replaced by the renewal.
    cluster.namespace.expire_sessions();
    until("a third session", || client.metrics().sessions == 3).await;
    until("the file to be open in it", || cluster.namespace.is_open(file.ino(), Access::Write)).await;
    assert_eq!(&client.read_at(&file, 0, 100).await.unwrap()[..], b"before and after");
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// In a new session the namespace is told what is open until it knows, and what is closed meanwhile is not open in the end.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_session_knows_what_is_open() {
    let cluster = Cluster::start().await;
    let config = ClientConfig { attempt_timeout: Duration::from_secs(10), ..cluster.config() };
    let client = cluster.client_with(config).await;
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let ino = file.ino();
    cluster.namespace.busy.store(1, Ordering::SeqCst);
    cluster.namespace.expire_sessions();
    until("the file to be open again", || cluster.namespace.is_open(ino, Access::Write)).await;

    let opens = cluster.namespace.opens_under_way.load(Ordering::SeqCst);
    let held = cluster.namespace.held_cuts.write().await;
    cluster.namespace.expire_sessions();
    until("it to be opened", || cluster.namespace.opens_under_way.load(Ordering::SeqCst) > opens).await;
    let closing = client.clone();
    let mut closing = tokio::spawn(async move { closing.release(file).await });
    let early = tokio::time::timeout(Duration::from_millis(300), &mut closing).await;
    assert!(early.is_err(), "closed before it is open: {early:?}");
    drop(held);
    closing.await.unwrap().unwrap();
    assert!(!cluster.namespace.is_open(ino, Access::Write));
    client.shutdown().await.unwrap();
}

/// No answer to it came in time.
#[tokio::test(flavor = "multi_thread")]
async fn a_close_that_failed_may_be_done() {
    let cluster = Cluster::start().await;
    let client =
        cluster.client_with(ClientConfig { deadline: Duration::from_secs(2), ..cluster.config() }).await;
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let ino = file.ino();
    cluster.namespace.lose_replies.store(u64::MAX, Ordering::SeqCst);
    client.release(file).await.unwrap_err();
    assert!(!cluster.namespace.is_open(ino, Access::Write));
    cluster.namespace.lose_replies.store(0, Ordering::SeqCst);
    let file = client.open(ino, read_write()).await.unwrap();
    assert!(cluster.namespace.is_open(ino, Access::Write));
    // Or not: it is made up for, though a reader stays.
    let reader = client.open(ino, OpenOptions { write: false, ..read_write() }).await.unwrap();
    cluster.namespace.busy.store(u64::MAX, Ordering::SeqCst);
    client.release(file).await.unwrap_err();
    cluster.namespace.busy.store(0, Ordering::SeqCst);
    until("it to be closed for writing", || !cluster.namespace.is_open(ino, Access::Write)).await;
    assert!(cluster.namespace.is_open(ino, Access::Read));
    client.release(reader).await.unwrap();
    client.shutdown().await.unwrap();
}

/// Closes wait a moment for each other, and `open` with `O_CREAT` gets ahead of them.
#[tokio::test(flavor = "multi_thread")]
async fn what_is_created_beside_its_close_is_open() {
    let cluster = Cluster::start().await;
    let client = cluster
        .client_with(ClientConfig { closes_every: Duration::from_micros(1), ..cluster.config() })
        .await;
    let create = async || client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let mut file = create().await;
    for round in 0..200 {
        let closing = client.clone();
        let closing = tokio::spawn(async move { closing.release(file).await });
        // Each round at another point of the close.
        std::thread::sleep(Duration::from_micros(20 * round));
        file = create().await;
        closing.await.unwrap().unwrap();
        assert!(cluster.namespace.is_open(file.ino(), Access::Write), "round {round}");
    }
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// The member that is asked first leads no more, and neither does the next one.
#[tokio::test(flavor = "multi_thread")]
async fn a_session_is_ended_with_whoever_leads_by_then() {
    let cluster = Cluster::start().await;
    let client = cluster
        .client_with(ClientConfig { attempt_timeout: Duration::from_secs(10), ..cluster.config() })
        .await;
    cluster.namespace.refused_ends.store(2, Ordering::SeqCst);
    client.shutdown().await.unwrap();
    assert_eq!(cluster.namespace.sessions(), 0);
}

/// Everything is written, and nobody leads: that is no loss, and not waited for as long as data would be.
#[tokio::test(flavor = "multi_thread")]
async fn a_session_that_cannot_be_ended_is_left_to_run_out() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    cluster.namespace.refused_ends.store(u64::MAX, Ordering::SeqCst);
    let begun = Instant::now();
    client.shutdown().await.unwrap();
    assert!(begun.elapsed() < cluster.config().deadline, "{:?}", begun.elapsed());
    assert_eq!(cluster.namespace.sessions(), 1);
}
