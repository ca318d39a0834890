//! The ends of files that several machines append to, as mounts ask for them.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::timeout;
use wire::id::{Ino, MapEpoch};
use wire::map::ClusterMap;
use wire::meta::*;
use wire::status::{FsError, Status};

use crate::cluster::{Client, Cluster, LONG, until};

/// Takes the end; the size that it knows then.
async fn take(client: &Client, ino: Ino) -> Result<(u64, MapEpoch), Status> {
    match client.fs(FsRequest::TakeEnd { ino, appended_in: None }).await? {
        FsReply::End { attr, map, .. } => Ok((attr.size, map)),
        other => panic!("{other:?}"),
    }
}

fn spawn_take(client: &Arc<Client>, ino: Ino) -> JoinHandle<Result<(u64, MapEpoch), Status>> {
    let client = client.clone();
    tokio::spawn(async move { take(&client, ino).await })
}

/// What a mount is asked for.
async fn wanted(client: &Client) -> Vec<(Ino, u64)> {
    let after = MapEpoch(u64::MAX);
    match timeout(LONG, client.cluster(ClusterRequest::GetMap { after, wait_ms: 20_000 })).await.unwrap() {
        Ok(ClusterReply::Wanted { ends, .. }) => ends,
        other => panic!("{other:?}"),
    }
}

async fn report(client: &Client, ino: Ino, end: u64) {
    let report = WriteReport { end, mtime: Timestamp::now(), ..WriteReport::NOTHING };
    client.fs(FsRequest::ReportWrite { ino, report, then: None, closes: false }).await.unwrap();
}

async fn open(client: &Client, ino: Ino) {
    client.fs(FsRequest::Open { ino, access: Access::Write }).await.unwrap();
}

/// Rule 1 of the verbs, and who is asked after a new start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_end_of_a_file_goes_from_one_to_the_other() {
    let mut cluster = Cluster::new(0, |_| {}).await;
    let (one, other) = (Arc::new(cluster.client(1).await), Arc::new(cluster.client(2).await));
    let ino = one.create("journal", Access::Write).await;
    assert_eq!(take(&other, ino).await, Err(FsError::Invalid.into()), "it is not open there");
    open(&other, ino).await;
    assert_eq!(take(&one, ino).await.unwrap().0, 0);
    let waits = spawn_take(&other, ino);
    let asked = wanted(&one).await;
    assert_eq!(asked[0].0, ino);
    report(&one, ino, 300).await;
    assert!(!waits.is_finished(), "it is not given up yet");
    one.fs(FsRequest::GiveEnd { ino, turn: asked[0].1 }).await.unwrap();
    assert_eq!(waits.await.unwrap().unwrap().0, 300);
    // Whoever leads now knows nothing of that.
    cluster.restart().await;
    let waits = spawn_take(&one, ino);
    let (earlier, asked) = (asked, wanted(&other).await);
    assert!(asked[0].0 == ino && asked[0].1 > earlier[0].1, "{asked:?} after {earlier:?}");
    report(&other, ino, 500).await;
    other.fs(FsRequest::GiveEnd { ino, turn: asked[0].1 }).await.unwrap();
    assert_eq!(waits.await.unwrap().unwrap().0, 500);
    // Who closes the file has no end to give up.
    one.fs(FsRequest::Close { ino, access: Access::Write }).await.unwrap();
    assert_eq!(take(&other, ino).await.unwrap().0, 500);
    cluster.sound().await;
}

/// Rule 1: one that is not heard any more is over, and the next one knows by which map.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_machine_loses_the_end() {
    let cluster = Cluster::new(0, |config| config.session_ttl = Duration::from_secs(1)).await;
    let (silent, other) = (cluster.client(1).await, cluster.client(2).await);
    let ino = silent.create("journal", Access::Write).await;
    take(&silent, ino).await.unwrap();
    open(&other, ino).await;
    let map = until("it is over", async || {
        // Who waits is heard.
        other.renew(None).await.unwrap();
        match take(&other, ino).await {
            Ok((_, map)) => Some(map),
            Err(status) => {
                assert_eq!(status, Status::Busy);
                None
            }
        }
    })
    .await;
    // At once: sessions that end later are told of with this one. A map is durable a moment before it is handed out, and mounts wait for it too.
    let named = ClusterRequest::GetMap { after: MapEpoch(map.0 - 1), wait_ms: 20_000 };
    let Ok(ClusterReply::Map(ClusterMap { blocked, .. })) = cluster.ask(named).await else {
        panic!("no map")
    };
    assert_eq!(silent.renew(None).await, Err(Status::SessionGone));
    assert!(blocked.since(silent.session).is_some_and(|since| since <= map));
}

/// Rule 1 of what is left open.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_comes_back_hears_where_it_left_the_file() {
    let cluster = Cluster::new(0, |_| {}).await;
    let before = cluster.client(1).await;
    let ino = before.create("journal", Access::Write).await;
    report(&before, ino, 300).await;
    // Another session of the same mount ends that one.
    let back = cluster.client(1).await;
    open(&back, ino).await;
    report(&back, ino, 500).await;
    for (session, expected) in [(before.session, Some(300)), (back.session, None)] {
        match back.fs(FsRequest::TakeEnd { ino, appended_in: Some(session) }).await {
            Ok(FsReply::End { attr, left_at, .. }) => assert_eq!((attr.size, left_at), (500, expected)),
            other => panic!("{other:?}"),
        }
    }
    cluster.sound().await;
}

/// Rule 2 of the verbs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_appends_is_asked_before_a_cut() {
    let cluster = Cluster::new(0, |_| {}).await;
    let (appends, cuts) = (cluster.client(1).await, Arc::new(cluster.client(2).await));
    let ino = appends.create("journal", Access::Write).await;
    take(&appends, ino).await.unwrap();
    let cut = {
        let cuts = cuts.clone();
        tokio::spawn(async move { cuts.set_size(ino, 10).await.unwrap().size })
    };
    let asked = wanted(&appends).await;
    report(&appends, ino, 300).await;
    assert!(!cut.is_finished());
    appends.fs(FsRequest::GiveEnd { ino, turn: asked[0].1 }).await.unwrap();
    assert_eq!(cut.await.unwrap(), 10);
    assert_eq!(take(&appends, ino).await.unwrap().0, 10);
    // Who has the end cuts at once, and who does not answer is not waited for for ever.
    assert_eq!(appends.set_size(ino, 5).await.unwrap().size, 5);
    assert_eq!(timeout(LONG, cuts.set_size(ino, 3)).await.unwrap().unwrap().size, 3);
    cluster.sound().await;
}
