//! Sessions over the net: what ends them, and what does not.

use std::time::Duration;

use wire::id::BootId;
use wire::meta::*;
use wire::status::Status;

use crate::cluster::{Cluster, until};
use crate::service_helpers::{exists, mkdir};

/// The mount has its session from the next attempt. Another process takes it all the same.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_opening_ends_no_session() {
    let cluster = Cluster::new(0, |_| {}).await;
    let late = Attempt::next();
    let one = cluster.client(1).await;
    let open = |attempt| ClusterRequest::OpenSession {
        client: wire::id::NodeId([1; 16]),
        host: "host1".into(),
        mount: "/mnt".into(),
        sharing: Sharing::Shared,
        class: SessionClass::Standard,
        attempt,
    };
    assert_eq!(one.cluster(open(late)).await, Err(Status::Busy));
    assert_eq!(one.renew(None).await, Ok(false));
    one.cluster(open(Attempt { life: BootId(!late.life.0), number: 0 })).await.unwrap();
    assert_eq!(one.renew(None).await, Err(Status::SessionGone));
}

/// A cluster that somebody has for himself can be mounted by others once he is not heard any more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_mount_keeps_nobody_out() {
    let cluster = Cluster::new(0, |config| config.session_ttl = Duration::from_secs(2)).await;
    let sole = cluster.try_client(1, Sharing::Sole).await.unwrap();
    assert_eq!(cluster.try_client(2, Sharing::Shared).await.map(|c| c.session), Err(Status::NotAlone));
    until("it is silent", async || {
        cluster.status().await.sessions.first().filter(|s| s.heard_ms > 2200).map(drop)
    })
    .await;
    let other = cluster.client(2).await;
    assert_eq!(sole.renew(None).await, Err(Status::SessionGone));
    other.fs(mkdir("a")).await.unwrap();
}

/// A mount that is not heard for very long is over: blocked, its tails cut, its files let go.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_session_expires() {
    let cluster = Cluster::new(2, |config| {
        config.session_ttl = Duration::from_millis(500);
        config.session_keep = Duration::from_secs(1);
    })
    .await;
    let silent = cluster.client(1).await;
    let written = silent.file("written", 100).await;
    silent.acquire(written).await;
    let before = cluster.map().await;
    let waited = cluster.ask(ClusterRequest::GetMap { after: before.epoch, wait_ms: 20_000 }).await.unwrap();
    let ClusterReply::MapChanges(changes) = waited else { panic!("{waited:?}") };
    let map = before.with_changes(&changes).unwrap();
    assert!(map.epoch > before.epoch && map.blocked.contains_key(&silent.session));
    assert_eq!(silent.fs(mkdir("d")).await, Err(Status::SessionGone));
    assert_eq!(silent.renew(None).await, Err(Status::SessionGone));
    until("the tail is cut", async || (cluster.cut_by(written, 100).len() == 2).then_some(())).await;
    let again = cluster.client(1).await;
    assert!(again.session > silent.session);
    assert!(exists(&again, written).await);
    cluster.sound().await;
}

/// A mount that comes up again under its name ends its earlier session.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_session_ends_the_earlier_one() {
    let cluster = Cluster::new(0, |_| {}).await;
    let (first, other) = (cluster.client(1).await, cluster.client(2).await);
    let second = cluster.client(1).await;
    assert_eq!(first.fs(mkdir("a")).await, Err(Status::SessionGone));
    second.fs(mkdir("a")).await.unwrap();
    other.fs(mkdir("b")).await.unwrap();
    let sessions = cluster.status().await.sessions;
    assert_eq!(sessions.iter().map(|s| s.host.as_str()).collect::<Vec<_>>(), ["host2", "host1"]);
}
