//! Sessions over the network, and what ends them.

use std::time::Duration;

use wire::id::BootId;
use wire::meta::*;
use wire::status::Status;

use crate::cluster::{Cluster, until};
use crate::service_helpers::{exists, mkdir};

/// An attempt to open a session arrives after the client's next attempt has succeeded, and must not end that session.
/// An attempt from another incarnation does end it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_open_attempt_ends_no_session() {
    let cluster = Cluster::new(0, |_| {}).await;
    let late = SessionAttempt::next();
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
    one.cluster(open(SessionAttempt { incarnation: BootId(!late.incarnation.0), number: 0 })).await.unwrap();
    assert_eq!(one.renew(None).await, Err(Status::SessionGone));
}

/// Other clients can mount a cluster once its sole mount is unresponsive.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unresponsive_sole_session_blocks_no_mount() {
    let cluster = Cluster::new(0, |config| config.session_ttl = Duration::from_secs(2)).await;
    let sole = cluster.try_client(1, Sharing::Sole).await.unwrap();
    assert_eq!(cluster.try_client(2, Sharing::Shared).await.map(|c| c.session), Err(Status::NotAlone));
    until("the session is unresponsive", async || {
        cluster.status().await.sessions.first().filter(|s| s.heartbeat_age_ms > 2200).map(drop)
    })
    .await;
    let other = cluster.client(2).await;
    assert_eq!(sole.renew(None).await, Err(Status::SessionGone));
    other.fs(mkdir("a")).await.unwrap();
}

/// A session that stays unresponsive for `session_retention` is evicted. The map blocks it, and its files are truncated to
/// their flushed sizes and released.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unresponsive_session_expires() {
    let cluster = Cluster::new(2, |config| {
        config.session_ttl = Duration::from_millis(500);
        config.session_retention = Duration::from_secs(1);
    })
    .await;
    let unresponsive = cluster.client(1).await;
    let written = unresponsive.file("written", 100).await;
    unresponsive.acquire(written).await;
    let before = cluster.map().await;
    let waited =
        cluster.request(ClusterRequest::GetMap { after: before.epoch, wait_ms: 20_000 }).await.unwrap();
    let ClusterReply::MapChanges(changes) = waited else { panic!("{waited:?}") };
    let map = before.with_changes(&changes).unwrap();
    assert!(map.epoch > before.epoch && map.blocked.contains_key(&unresponsive.session));
    assert_eq!(unresponsive.fs(mkdir("d")).await, Err(Status::SessionGone));
    assert_eq!(unresponsive.renew(None).await, Err(Status::SessionGone));
    until("the tail is truncated", async || (cluster.truncated_by(written, 100).len() == 2).then_some(()))
        .await;
    let again = cluster.client(1).await;
    assert!(again.session > unresponsive.session);
    assert!(exists(&again, written).await);
    cluster.assert_consistent().await;
}

/// A client that opens a new session under the same node id ends its earlier one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_session_ends_the_earlier_one() {
    let cluster = Cluster::new(0, |_| {}).await;
    let (first, other) = (cluster.client(1).await, cluster.client(2).await);
    let second = cluster.client(1).await;
    assert_eq!(first.fs(mkdir("a")).await, Err(Status::SessionGone));
    second.fs(mkdir("a")).await.unwrap();
    other.fs(mkdir("b")).await.unwrap();
    let sessions = cluster.status().await.sessions;
    assert_eq!(sessions.iter().map(|s| s.host.as_str()).collect::<Vec<_>>(), ["host2", "host1"]);
}
