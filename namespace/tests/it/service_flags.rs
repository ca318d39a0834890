//! File flags over the network: the leader recalls write leases and delegations before it sets them.

use std::time::Duration;

use wire::id::{Ino, MapEpoch};
use wire::meta::trash::Day;
use wire::meta::*;
use wire::status::{FsError, Status};

use crate::cluster::{Client, Cluster, until};
use crate::harness::{APPEND_ONLY, IMMUTABLE, ROOT, acquire, file_state, name, set_flags};
use crate::service_helpers::{CREATORS_GRANT, read};

/// The delegations that are recalled from a client, after waiting for at most `wait_ms`.
async fn recalled_delegations(client: &Client, wait_ms: u32) -> Vec<Ino> {
    match client.cluster(ClusterRequest::GetMap { after: MapEpoch(u64::MAX), wait_ms }).await {
        Ok(ClusterReply::LeaseRecalls { delegations: estates, .. }) => estates,
        Ok(ClusterReply::Map(_)) => Vec::new(),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flags_are_set_after_the_holders_writes() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [writer, admin] = cluster.clients().await;
    let ino = writer.create("f", Access::Write).await;
    let setting = admin.spawn(set_flags(ino, IMMUTABLE));
    writer.until_recalled(ino, CREATORS_GRANT).await;
    // A holder does not wait in the queue, so it can get another grant meanwhile.
    let grant = writer.acquire(ino).await.versions.data;
    tokio::select! {
        biased;
        _ = writer.until_recalled(ino, grant) => {}
        () = until("the flags are set", async || setting.is_finished().then_some(())) => panic!("the lease is held"),
    }
    writer.write_and_release(ino, grant, 300).await;
    assert_eq!(setting.await.unwrap(), Ok(FsReply::Done));
    assert_eq!(writer.fs(acquire(ino, WriteMode::Exclusive, None)).await, Err(FsError::NotPermitted.into()));
    let file = file_state(writer.fs(read(ino)).await);
    assert_eq!((file.flags, file.attr.size), (IMMUTABLE, 300));
    cluster.assert_consistent().await;
}

/// With its lease, the holder could return and write to the immutable file.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn setting_flags_evicts_an_unresponsive_holder() {
    let cluster = Cluster::new(0, |config| config.session_ttl = Duration::from_secs(1)).await;
    let [holder, admin] = cluster.clients().await;
    let ino = holder.create("f", Access::Write).await;
    assert_eq!(admin.retried(set_flags(ino, IMMUTABLE)).await, Ok(FsReply::Done));
    assert_eq!(holder.renew(None).await, Err(Status::SessionGone));
    let resume = acquire(ino, WriteMode::Exclusive, Some(CREATORS_GRANT));
    assert_eq!(cluster.client(1).await.fs(resume).await, Err(FsError::NotPermitted.into()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delegation_is_recalled_for_flags_and_then_denied() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [holder, admin] = cluster.clients().await;
    let ino = holder.file("f", 9).await;
    let dirs = [holder.mkdir(ROOT, "older").await, holder.mkdir(ROOT, "newest").await];
    let take = |dir| FsRequest::TakeDelegation { dir, uid: 10, reserve: 0 };
    for parent in dirs {
        holder.fs(FsRequest::Link { ino, parent, name: name("link"), checked: None.into() }).await.unwrap();
        assert!(matches!(holder.fs(take(parent)).await, Ok(FsReply::Delegation { .. })));
    }
    let setting = admin.spawn(set_flags(ino, APPEND_ONLY));
    assert_eq!(recalled_delegations(&holder, 20_000).await, dirs);
    for dir in dirs {
        assert!(!setting.is_finished());
        holder.fs(FsRequest::ReleaseDelegation { dir }).await.unwrap();
    }
    assert_eq!(setting.await.unwrap(), Ok(FsReply::Done));
    for dir in dirs {
        assert!(matches!(holder.fs(take(dir)).await, Ok(FsReply::Attr(_))));
    }
    cluster.assert_consistent().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn setting_flags_recalls_the_callers_own_delegation() {
    let cluster = Cluster::new(0, |_| {}).await;
    let client = cluster.client(1).await;
    let dir = client.mkdir(ROOT, "dir").await;
    for ino in [client.mkdir(dir, "sub").await, dir] {
        let taken = client.fs(FsRequest::TakeDelegation { dir, uid: 10, reserve: 0 }).await;
        assert!(matches!(taken, Ok(FsReply::Delegation { .. })), "{taken:?}");
        assert_eq!(client.fs(set_flags(ino, IMMUTABLE)).await, Ok(FsReply::Done));
        assert_eq!(recalled_delegations(&client, 5_000).await, [dir]);
        client.fs(FsRequest::ReleaseDelegation { dir }).await.unwrap();
        client
            .fs(FsRequest::RemoveXattr { ino, name: FLAGS_XATTR.into(), checked: None.into() })
            .await
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_day_keeps_its_immutable_files() {
    let mut cluster = Cluster::new(0, |_| {}).await;
    let client = cluster.client(1).await;
    let rule = TrashRule::Keep { for_s: 3600, min_age_s: 0, frees_early: false.into() };
    client.fs(FsRequest::SetTrash { ino: ROOT, rule }).await.unwrap();
    let day = format!(".trash/{}", Day::of(Timestamp::now().secs));
    client.remove_files(ROOT, 2, 10).await;
    let (protected, expired) = (format!("{day}/file0"), format!("{day}/file1"));
    let ino = client.find(&protected).await.unwrap();
    client.fs(set_flags(ino, IMMUTABLE)).await.unwrap();
    cluster.config.clock_offset_s = 3 * 86_400;
    cluster.restart().await;
    until("the other file expires", async || client.find(&expired).await.is_none().then_some(())).await;
    assert_eq!(client.find(&protected).await, Some(ino));
    client.fs(FsRequest::RemoveXattr { ino, name: FLAGS_XATTR.into(), checked: None.into() }).await.unwrap();
    until("the day expires", async || client.find(&day).await.is_none().then_some(())).await;
    cluster.assert_consistent().await;
}
