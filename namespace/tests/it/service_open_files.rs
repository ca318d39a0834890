//! Files that are removed while they are open, and when the service frees them.

use std::time::Duration;

use wire::id::MapEpoch;
use wire::meta::*;
use wire::status::{FsError, Status};

use crate::cluster::{Cluster, until};
use crate::service_helpers::{exists, gone};

/// Invariant 2 of the room.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unlinked_files_live_while_open() {
    let cluster = Cluster::new(2, |_| {}).await;
    let (one, two) = (cluster.client(1).await, cluster.client(2).await);
    let kept = one.file("kept", 100).await;
    let other = one.file("other", 100).await;
    two.fs(FsRequest::Open { ino: kept, access: Access::Read }).await.unwrap();
    one.unlink("kept").await;
    one.unlink("other").await;
    gone(&one, other).await;
    assert_eq!(one.attr(FsRequest::GetAttr { ino: kept }).await.unwrap().nlink, 0);
    assert_eq!(cluster.status().await.orphans, 1);
    two.fs(FsRequest::Close { ino: kept, access: Access::Read }).await.unwrap();
    gone(&one, kept).await;
    until("chunks are cut", async || (cluster.cut_by(kept, 0).len() == 2).then_some(())).await;
    until("nothing is owed", async || (cluster.status().await.trims == 0).then_some(())).await;
    assert_eq!(two.fs(FsRequest::Open { ino: kept, access: Access::Read }).await, Err(FsError::Stale.into()));
    // A session that ends lets go of what it had.
    let held = two.create("held", Access::Read).await;
    one.unlink("held").await;
    assert!(exists(&one, held).await);
    two.cluster(ClusterRequest::CloseSession).await.unwrap();
    gone(&one, held).await;
    cluster.sound().await;
}

/// Its repetition was answered, and the file opened again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_close_frees_no_file() {
    let cluster = Cluster::new(0, |_| {}).await;
    let one = cluster.client(1).await;
    let (ino, other) = (one.create("kept", Access::Read).await, one.create("other", Access::Write).await);
    let closes = [
        (one.next(), FsRequest::Close { ino, access: Access::Read }),
        (one.next(), FsRequest::CloseAll(vec![(ino, Access::Read), (other, Access::Write)])),
    ];
    let close = async || {
        for (seq, request) in &closes {
            one.fs_as(*seq, request.clone()).await.unwrap();
        }
    };
    close().await;
    one.fs(FsRequest::Open { ino, access: Access::Read }).await.unwrap();
    close().await;
    one.unlink("kept").await;
    one.unlink("other").await;
    gone(&one, other).await;
    assert!(exists(&one, ino).await);
    one.fs(FsRequest::Close { ino, access: Access::Read }).await.unwrap();
    gone(&one, ino).await;
}

/// After a restart nothing is freed before every session has said what it has open.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_files_survive_a_restart() {
    let mut cluster = Cluster::new(2, |_| {}).await;
    let (one, two) = (cluster.client(1).await, cluster.client(2).await);
    let kept = one.create("kept", Access::Read).await;
    let other = two.create("other", Access::Read).await;
    one.unlink("kept").await;
    one.unlink("other").await;
    let renewal = |map, open| one.cluster(ClusterRequest::Renew { map, open });
    let Ok(ClusterReply::Renewed { map, .. }) = renewal(MapEpoch(0), None).await else { panic!() };
    cluster.restart().await;
    renewal(map, Some(Vec::new())).await.unwrap();
    assert!(one.renew(None).await.unwrap(), "it is asked, though a list for the reign before has come");
    assert!(!one.renew(Some(vec![(kept, Access::Read)])).await.unwrap());
    assert!(exists(&one, other).await, "the second was not heard yet");
    assert!(!two.renew(Some(Vec::new())).await.unwrap());
    gone(&one, other).await;
    assert!(exists(&one, kept).await);
    one.fs(FsRequest::Close { ino: kept, access: Access::Read }).await.unwrap();
    gone(&one, kept).await;
    cluster.sound().await;
}

/// After a restart files that were removed wait for those to be heard who may have them open, and not for ever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_files_do_not_wait_for_the_silent() {
    let mut cluster = Cluster::new(0, |config| {
        config.session_ttl = Duration::from_millis(500);
        config.sweep = Duration::from_millis(100);
    })
    .await;
    let (silent, other) = (cluster.client(1).await, cluster.client(2).await);
    let kept = other.create("kept", Access::Read).await;
    other.unlink("kept").await;
    cluster.restart().await;
    assert_eq!(other.renew(Some(vec![])).await, Ok(false));
    gone(&other, kept).await;
    assert_eq!(silent.renew(None).await, Err(Status::SessionGone));
    // With nothing to be freed it would have lived.
    let silent = cluster.client(1).await;
    cluster.restart().await;
    assert_eq!(other.renew(Some(vec![])).await, Ok(false));
    until("it is silent", async || {
        let sessions = cluster.status().await.sessions;
        sessions.iter().find(|s| s.session == silent.session).filter(|s| s.heard_ms > 700).map(drop)
    })
    .await;
    assert_eq!(silent.renew(None).await, Ok(true));
}
