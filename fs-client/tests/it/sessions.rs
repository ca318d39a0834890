//! Calls to the namespace and their session, when answers are late or lost and sessions end.

use std::sync::atomic::Ordering;
use std::time::Duration;

use brickyard_fs_client::{Client, ClientConfig, Error, OpenOptions, Sharing};
use bytes::Bytes;
use rustix::io::Errno;
use tokio::time::Instant;
use wire::id::Ino;
use wire::meta::{AttrChanges, FsRequest, Name, NewInode, RenameMode, XattrMode};

use crate::cluster::{Cluster, read_write, until};
use crate::holds::{is_flush, is_opens, is_stat, is_truncation};
use crate::namespace::Fate;
use crate::operations::{assert_overtaken_once, name};

/// A call waits for long, and rightly. Others are asked who leads meanwhile, nobody does instead, and it is answered where it was asked, once.
#[tokio::test(start_paused = true)]
async fn a_call_that_waits_rightly_goes_on_waiting() {
    let cluster = Cluster::start().await;
    let (follower, serving) = cluster.follower().await;
    let mut config = cluster.config();
    config.attempt_timeout = Duration::from_secs(10);
    config.namespaces.push(serving.endpoint());
    let client = cluster.client_with(config).await;
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let held = cluster.namespace.hold_replies(is_stat);
    let asking = tokio::spawn({
        let (client, ino) = (client.clone(), file.ino());
        async move { client.getattr(ino).await }
    });
    until("another member to be asked, again and again", || follower.asked.load(Ordering::SeqCst) >= 3).await;
    assert!(!asking.is_finished());
    assert_eq!(held.caught(), 1, "it was asked for again");
    drop(held);
    assert_eq!(asking.await.unwrap().unwrap().ino, file.ino());
    assert_eq!(client.metrics().retries, 0);
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// A call whose answer was lost is done once.
#[tokio::test(start_paused = true)]
async fn lost_replies_do_not_repeat_changes() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    cluster.namespace.lose_replies.store(1, Ordering::SeqCst);
    let new = NewInode { mode: 0o755, umask: 0, uid: 0, gid: 0, creator: None.into() };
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
    let new = NewInode { mode: 0o755, umask: 0, uid: 0, gid: 0, creator: None.into() };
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

fn to_mode(mode: u16) -> AttrChanges {
    AttrChanges { mode: Some(mode), ..AttrChanges::default() }
}

/// What may have been done is an error, and what another machine has set since stays. What was refused is done in the next session.
#[tokio::test(flavor = "multi_thread")]
async fn attributes_are_not_changed_again_in_another_session() {
    for fate in [Fate::Done, Fate::Refused] {
        let cluster = Cluster::start().await;
        let (client, other) = (cluster.client().await, cluster.client().await);
        let (namespace, is_refused) = (&cluster.namespace, fate == Fate::Refused);
        let new = NewInode { mode: 0o755, umask: 0, uid: 0, gid: 0, creator: None.into() };
        let ino = client.mkdir(Ino::ROOT, Name::new(&b"d"[..]).unwrap(), new).await.unwrap().ino;
        let heard = if is_refused { None } else { Some(Errno::IO) };

        namespace.end_session_at(|call| matches!(call, FsRequest::SetAttr { .. }), fate);
        let theirs = async {
            other.setattr(ino, to_mode(0o700)).await.unwrap();
        };
        let (set, ()) = tokio::join!(client.setattr(ino, to_mode(0o777)), namespace.between_sessions(theirs));
        assert_eq!(namespace.attr_of(ino).mode, if is_refused { 0o777 } else { 0o700 });
        assert_eq!(set.err().map(|error| error.errno()), heard);

        let name = || Bytes::from_static(b"user.owner");
        let theirs = async || other.setxattr(ino, name(), "theirs".into(), XattrMode::Any).await.unwrap();
        namespace.end_session_at(|call| matches!(call, FsRequest::SetXattr { .. }), fate);
        let set = client.setxattr(ino, name(), "ours".into(), XattrMode::Any);
        let (set, ()) = tokio::join!(set, namespace.between_sessions(theirs()));
        assert_eq!(other.getxattr(ino, name()).await.unwrap(), if is_refused { "ours" } else { "theirs" });
        assert_eq!(set.err().map(|error| error.errno()), heard);

        namespace.end_session_at(|call| matches!(call, FsRequest::RemoveXattr { .. }), fate);
        let (removed, ()) =
            tokio::join!(client.removexattr(ino, name()), namespace.between_sessions(theirs()));
        assert_eq!(other.getxattr(ino, name()).await.is_err(), is_refused);
        assert_eq!(removed.err().map(|error| error.errno()), heard);
        client.shutdown().await.unwrap();
        other.shutdown().await.unwrap();
    }
}

/// Neither the cut nor what was written before it comes over what another machine has written since.
#[tokio::test(flavor = "multi_thread")]
async fn a_file_is_not_cut_again_in_another_session() {
    for fate in [Fate::Done, Fate::Refused] {
        let cluster = Cluster::start().await;
        let (client, other) = (cluster.client().await, cluster.client().await);
        let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
        let theirs = other.open(file.ino(), read_write()).await.unwrap();
        client.write_at(&file, 0, b"what was before").await.unwrap();
        cluster.namespace.end_session_at(is_truncation, fate);
        let cut = client.setattr_through(&file, AttrChanges { size: Some(0), ..AttrChanges::default() });
        let meanwhile = cluster.namespace.between_sessions(async {
            other.write_at(&theirs, 0, b"theirs").await.unwrap();
            other.fsync(&theirs).await.unwrap();
        });
        let (cut, ()) = tokio::join!(cut, meanwhile);
        // The first write was not committed when the other client got the lease.
        assert_overtaken_once(&client, &file).await;
        let found = (other.read_at(&theirs, 0, 100).await.unwrap(), cut.err().map(|error| error.errno()));
        let expected =
            if fate == Fate::Done { ("theirs".into(), Some(Errno::IO)) } else { (Bytes::new(), None) };
        assert_eq!(found, expected);
        // It can be written on.
        client.write_at(&file, 6, b" and ours").await.unwrap();
        client.fsync(&file).await.unwrap();
        assert_eq!(cluster.namespace.size_of(file.ino()), 15);
        for (client, file) in [(client, file), (other, theirs)] {
            client.release(file).await.unwrap();
            client.shutdown().await.unwrap();
        }
    }
}

/// Nobody else has done anything that could be undone.
#[tokio::test(flavor = "multi_thread")]
async fn the_only_mount_cuts_and_sets_again_in_another_session() {
    let cluster = Cluster::start().await;
    let namespace = &cluster.namespace;
    let flush_age = Duration::from_secs(30);
    let client =
        cluster.client_with(ClientConfig { sharing: Sharing::Sole, flush_age, ..cluster.config() }).await;
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let ino = file.ino();
    client.write_at(&file, 1 << 20, &[1; 4096]).await.unwrap();
    namespace.end_session_at(is_truncation, Fate::Done);
    let cut = client.setattr(ino, AttrChanges { size: Some(0), ..AttrChanges::default() });
    let (cut, ()) = tokio::join!(cut, namespace.between_sessions(async {}));
    client.fsync(&file).await.unwrap();
    assert_eq!(namespace.size_of(ino), 0);
    cut.unwrap();
    client.release(file).await.unwrap();

    namespace.end_session_at(|call| matches!(call, FsRequest::SetAttr { .. }), Fate::Lost);
    tokio::join!(client.setattr(ino, to_mode(0o640)), namespace.between_sessions(async {})).0.unwrap();
    assert_eq!(namespace.attr_of(ino).mode, 0o640);
    namespace.end_session_at(|call| matches!(call, FsRequest::SetXattr { .. }), Fate::Lost);
    let set = client.setxattr(ino, "user.owner".into(), "ours".into(), XattrMode::Any);
    tokio::join!(set, namespace.between_sessions(async {})).0.unwrap();
    client.shutdown().await.unwrap();
}

/// The call that has changed them has returned: nobody could be told of a doubt.
#[tokio::test(flavor = "multi_thread")]
async fn attributes_that_are_told_late_outlive_a_session() {
    let cluster = Cluster::start().await;
    let config = ClientConfig { flush_age: Duration::from_secs(30), ..cluster.config() };
    let client = cluster.client_with(config).await;
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    client.write_at(&file, 0, b"data").await.unwrap();
    client.setattr_behind(file.ino(), to_mode(0o640)).await.unwrap();
    cluster.namespace.end_session_at(is_flush, Fate::Lost);
    tokio::join!(client.fsync(&file), cluster.namespace.between_sessions(async {})).0.unwrap();
    let attr = cluster.namespace.attr_of(file.ino());
    assert_eq!((attr.size, attr.mode), (4, 0o640));
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// Another machine takes rights away: between two sessions, or before, unknown to this one.
#[tokio::test(flavor = "multi_thread")]
async fn privileges_are_taken_from_the_mode_as_it_is() {
    for fate in [Some(Fate::Done), Some(Fate::Lost), Some(Fate::Refused), None] {
        let cluster = Cluster::start().await;
        let (client, other) = (cluster.client().await, cluster.client().await);
        let file = client.create_path(b"f", 0o4777, read_write()).await.unwrap();
        let drop_set_user_id = || client.drop_bits(Some(&file), file.ino(), &|attr| attr.mode & !0o4000);
        let theirs = async {
            other.setattr(file.ino(), to_mode(0o4700)).await.unwrap();
        };
        if let Some(fate) = fate {
            cluster.namespace.end_session_at(|call| matches!(call, FsRequest::SetAttr { .. }), fate);
            tokio::join!(drop_set_user_id(), cluster.namespace.between_sessions(theirs)).0.unwrap();
        } else {
            theirs.await;
            drop_set_user_id().await.unwrap();
        }
        assert_eq!(cluster.namespace.attr_of(file.ino()).mode, 0o700, "{fate:?}");
        client.release(file).await.unwrap();
        client.shutdown().await.unwrap();
        other.shutdown().await.unwrap();
    }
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
    until("the file to be open", || cluster.namespace.is_open(file.ino())).await;
    assert_eq!(client.metrics().sessions, 2);
    // Idle sessions are replaced by the renewal.
    cluster.namespace.expire_sessions();
    until("a third session", || client.metrics().sessions == 3).await;
    until("the file to be open in it", || cluster.namespace.is_open(file.ino())).await;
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
    until("the file to be open again", || cluster.namespace.is_open(ino)).await;

    let held = cluster.namespace.hold_requests(is_opens);
    cluster.namespace.expire_sessions();
    held.until_caught().await;
    let closing = client.clone();
    let mut closing = tokio::spawn(async move { closing.release(file).await });
    let early = tokio::time::timeout(Duration::from_millis(300), &mut closing).await;
    assert!(early.is_err(), "closed before it is open: {early:?}");
    drop(held);
    closing.await.unwrap().unwrap();
    assert!(!cluster.namespace.is_open(ino));
    client.shutdown().await.unwrap();
}

/// The namespace executes a close and its reply is lost, or it refuses the close until the deadline.
#[tokio::test(start_paused = true)]
async fn a_close_that_failed_may_be_done() {
    let cluster = Cluster::start().await;
    let namespace = &cluster.namespace;
    let client =
        cluster.client_with(ClientConfig { deadline: Duration::from_secs(2), ..cluster.config() }).await;
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let ino = file.ino();
    until("the file to be open", || namespace.is_open(ino)).await;
    let held = namespace.hold_replies(is_opens);
    client.release(file).await.unwrap_err();
    assert!(!namespace.is_open(ino));
    drop(held);
    let file = client.open(ino, read_write()).await.unwrap();
    until("the file to be open again", || namespace.is_open(ino)).await;
    let reader = client.open(ino, OpenOptions::read_only()).await.unwrap();
    client.write_at(&file, 0, b"data").await.unwrap();
    namespace.busy.store(u64::MAX, Ordering::SeqCst);
    client.release(file).await.unwrap_err();
    namespace.busy.store(0, Ordering::SeqCst);
    until("the lease to be released", || !namespace.is_leased(ino)).await;
    assert!(namespace.is_open(ino), "the reader still has it open");
    assert_eq!(cluster.durable(ino), b"data");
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
        // An unlink sends the pending opens and closes first.
        client.unlink(Ino::ROOT, name("missing")).await.unwrap_err();
        assert!(cluster.namespace.is_open(file.ino()), "round {round}");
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_whose_last_upgrade_is_not_finalized_is_refused() {
    let cluster = Cluster::start().await;
    cluster.world.map.send_modify(|map| *map.finalized = Some(wire::version::OLDEST_VERSION - 1));
    let error = Client::connect(cluster.config(), cluster.client_net()).await.err().unwrap();
    assert!(matches!(error, Error::TooOld(_)) && error.to_string().contains("upgrade finalize"), "{error}");
}
