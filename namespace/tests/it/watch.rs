//! Watching for changes, on a single server and on a cluster of three.

use std::collections::BTreeMap;
use std::time::Duration;

use namespace::store::db::Db;
use namespace::store::{Write, keys};
use tokio::time::{Instant, timeout};
use wire::id::{Ino, JournalIndex};
use wire::meta::*;
use wire::status::Status;

use crate::cluster::{Client, Cluster, LONG};
use crate::harness::{name, new};
use crate::raft_harness::{Caller, Load, RaftCluster};

fn watch_request(dir: Ino, after: Option<JournalIndex>, wait_ms: u32) -> FsRequest {
    FsRequest::Watch { dir, after, max: 1000, wait_ms }
}

async fn watch(client: &Client, dir: Ino, after: Option<JournalIndex>, wait_ms: u32) -> Changes {
    match client.fs(watch_request(dir, after, wait_ms)).await {
        Ok(FsReply::Changes(changes)) => changes,
        other => panic!("{other:?}"),
    }
}

fn mkdir(parent: Ino, text: &str) -> FsRequest {
    FsRequest::Mkdir { parent, name: name(text), new: new(0o755) }
}

/// A waiting watcher gets the first change in its directory at once, and no change in another one. A timeout returns
/// the journal's current position. Removing the directory ends the wait.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watcher_gets_a_change_at_once() {
    let mut cluster = Cluster::new(0, |_| {}).await;
    let (ours, theirs) = (cluster.client(1).await, cluster.client(2).await);
    let dir = ours.attr(mkdir(Ino::ROOT, "d")).await.unwrap().ino;
    let begin = watch(&ours, dir, None, 60_000).await;
    assert!(begin.changes.is_empty() && !begin.lost && !begin.gone);
    assert_eq!(watch(&ours, dir, Some(begin.until), 0).await, begin);
    let waiting = watch(&ours, dir, Some(begin.until), 30_000);
    let changes = async {
        theirs.attr(mkdir(Ino::ROOT, "elsewhere")).await.unwrap();
        theirs.attr(mkdir(dir, "x")).await.unwrap();
        Instant::now()
    };
    let (events, changed) = tokio::join!(waiting, changes);
    assert!(changed.elapsed() < Duration::from_secs(25), "the request ran into its timeout");
    let names: Vec<_> = events.changes.iter().map(|(_, change)| change.name.clone()).collect();
    assert_eq!(names, [name("x")]);
    assert_eq!(events.until.0, begin.until.0 + 2);
    theirs.attr(mkdir(Ino::ROOT, "more")).await.unwrap();
    let nothing = watch(&ours, dir, Some(events.until), 50).await;
    assert_eq!((nothing.changes.len(), nothing.until.0), (0, events.until.0 + 1));
    theirs.fs(FsRequest::Rmdir { parent: dir, name: name("x"), checked: Default::default() }).await.unwrap();
    let after = watch(&ours, dir, Some(nothing.until), 30_000).await.until;
    let waiting = watch(&ours, dir, Some(after), 30_000);
    let removed =
        theirs.fs(FsRequest::Rmdir { parent: Ino::ROOT, name: name("d"), checked: Default::default() });
    let (events, removed) = timeout(LONG, async { tokio::join!(waiting, removed) }).await.unwrap();
    assert!(removed.is_ok() && events.gone && events.changes.is_empty());
    cluster.assert_consistent().await;
    cluster.stop().await;
}

/// A stopping service ends all waits. After the restart, a watcher gets the changes that it missed. The administrator
/// can set the journal's limits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_resumes_after_a_restart() {
    let mut cluster = Cluster::new(0, |_| {}).await;
    let client = cluster.client(1).await;
    client.attr(mkdir(Ino::ROOT, "a")).await.unwrap();
    let after = watch(&client, Ino::ROOT, None, 0).await.until;
    let waiting = client.fs(watch_request(Ino::ROOT, Some(after), 30_000));
    let (interrupted, ()) = timeout(LONG, async { tokio::join!(waiting, cluster.stop()) }).await.unwrap();
    // A request that arrives slightly later gets `NotLeader`.
    assert!(matches!(interrupted, Err(Status::Busy | Status::NotLeader(None))), "{interrupted:?}");
    cluster.restart_stopped().await;
    let again = cluster.client(1).await;
    again.attr(mkdir(Ino::ROOT, "b")).await.unwrap();
    let events = watch(&again, Ino::ROOT, Some(after), 30_000).await;
    assert_eq!(events.changes.iter().map(|(index, _)| index.0).collect::<Vec<_>>(), [after.0 + 1]);
    let Ok(ClusterReply::Journal(shown)) =
        cluster.request(ClusterRequest::Journal(JournalLimits::default())).await
    else {
        panic!()
    };
    let change = JournalLimits { max_entries: Some(500), max_age_s: Some(60) };
    let Ok(ClusterReply::Journal(set)) = cluster.request(ClusterRequest::Journal(change)).await else {
        panic!()
    };
    assert_eq!(set, Journal { max_entries: 500, max_age_s: 60, ..shown });
    cluster.stop().await;
}

/// A data directory from before the journal existed gets one at the next start. Earlier events are reported as lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_data_directory_gets_a_journal() {
    let mut cluster = Cluster::new(0, |_| {}).await;
    let client = cluster.client(1).await;
    cluster.stop().await;
    {
        let db = Db::open(&cluster.config.dir).unwrap();
        db.write(&BTreeMap::from([(keys::JOURNAL.to_vec(), None)])).unwrap();
    }
    cluster.restart_stopped().await;
    let begin = loop {
        match client.fs(watch_request(Ino::ROOT, None, 0)).await {
            Ok(FsReply::Changes(begin)) => break begin.until,
            // The journal has not been started yet.
            Err(Status::Busy) => tokio::task::yield_now().await,
            other => panic!("{other:?}"),
        }
    };
    client.attr(mkdir(Ino::ROOT, "a")).await.unwrap();
    assert_eq!(watch(&client, Ino::ROOT, Some(begin), 0).await.changes.len(), 1);
    assert!(watch(&client, Ino::ROOT, Some(JournalIndex(0)), 0).await.lost);
    cluster.assert_consistent().await;
    cluster.stop().await;
}

/// Collects the events of the root directory, up to the one for the name `last`.
async fn collect_events(caller: Caller, mut after: JournalIndex, last: &str) -> Vec<(JournalIndex, Change)> {
    let mut events = Vec::new();
    loop {
        let FsReply::Changes(changes) = caller.fs(watch_request(Ino::ROOT, Some(after), 1000)).await.unwrap()
        else {
            panic!()
        };
        assert!(!changes.lost && !changes.gone);
        after = changes.until;
        events.extend(changes.changes);
        if events.last().is_some_and(|(_, change)| change.name == name(last)) {
            return events;
        }
    }
}

/// The leader is killed repeatedly under load. The watcher gets every acknowledged change once and in order. All
/// servers end with identical journals, including one that was filled from a snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watcher_sees_each_change_once_across_leaders() {
    let short_log = |timing: &mut namespace::config::Timing| {
        timing.snapshot_every = 100;
        timing.keep_entries = 20;
    };
    let mut servers = RaftCluster::new(3, short_log).await;
    let watcher = servers.caller(200).await;
    let FsReply::Changes(begin) = watcher.fs(watch_request(Ino::ROOT, None, 0)).await.unwrap() else {
        panic!()
    };
    let events = tokio::spawn(collect_events(watcher, begin.until, "the-last"));
    let load = Load::start(&servers, 3).await;
    for _ in 0..3 {
        load.await_more(60).await;
        let leader = servers.leader().await;
        servers.kill(leader).await;
        load.await_more(60).await;
        servers.start(leader).await;
    }
    load.await_more(30).await;
    let mut created = load.finish().await;
    servers.caller(201).await.mkdir("the-last").await.unwrap();
    created.insert("the-last".to_owned());
    let events = timeout(LONG, events).await.unwrap().unwrap();
    assert!(
        events.windows(2).all(|pair| pair[1].0.0 == pair[0].0.0 + 1),
        "an event is missing or duplicated"
    );
    let names: std::collections::BTreeSet<_> = events
        .iter()
        .map(|(_, change)| String::from_utf8(change.name.as_bytes().to_vec()).unwrap())
        .collect();
    assert_eq!(events.len(), created.len());
    assert_eq!(names, created);
    servers.stop_and_compare(&created).await;
}
