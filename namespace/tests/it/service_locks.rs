//! File locks over the network, with holders that are unresponsive, close their files or have their locks broken.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::timeout;
use wire::id::{Ino, LockGeneration, LockHandle, LockOwner, MapEpoch};
use wire::meta::*;
use wire::status::{FsError, Status};
use wire::timing::RELEASED_WITHIN;
use wire::version::Added;

use crate::cluster::{Client, Cluster, LONG, until};

pub fn whole_file(ino: Ino) -> LockRequest {
    LockRequest {
        ino,
        kind: LockKind::Flock,
        owner: LockOwner(1),
        handle: LockHandle(5),
        range: LockRange::ALL,
        mode: LockMode::Exclusive,
        pid: 7,
    }
}

/// An unresponsive client keeps its session and locks until another client needs one of them. Then only that session
/// is evicted, and the other client gets the lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unresponsive_session_is_evicted_only_on_conflict() {
    let cluster = Cluster::new(2, |config| config.session_ttl = Duration::from_secs(2)).await;
    let (unresponsive, bystander, other) =
        (cluster.client(1).await, cluster.client(2).await, cluster.client(3).await);
    let until_unresponsive = async |session| {
        until("the session is unresponsive", async || {
            let sessions = cluster.status().await.sessions;
            sessions.iter().find(|s| s.session == session).filter(|s| s.heartbeat_age_ms > 2200).map(drop)
        })
        .await;
    };
    let ino = unresponsive.file("f", 100).await;
    let lock = whole_file(ino);
    assert!(matches!(unresponsive.fs(FsRequest::Lock(lock)).await, Ok(FsReply::Locked { .. })));
    let FsReply::Locks { locks, .. } = unresponsive.fs(FsRequest::ListLocks { ino }).await.unwrap() else {
        panic!()
    };
    // The client renews before another one needs the lock, so it loses nothing.
    until_unresponsive(unresponsive.session).await;
    assert_eq!(unresponsive.renew(None).await, Ok(false));
    let held = other.fs(FsRequest::Lock(lock)).await.unwrap();
    assert_eq!(held, FsReply::LockedBy(Some(locks[0].1)), "the holder has just renewed its session");
    // A waiter gets the lock when the holder's TTL expires.
    let waiting = FsRequest::AwaitLock { lock, wait_ms: 20_000 };
    other.renew(None).await.unwrap();
    assert_eq!(other.fs(waiting).await, Ok(FsReply::LockedBy(None)));
    assert!(matches!(other.fs(FsRequest::Lock(lock)).await, Ok(FsReply::Locked { .. })));
    assert_eq!(unresponsive.renew(None).await, Err(Status::SessionGone));
    assert!(cluster.map().await.blocked.contains_key(&unresponsive.session));
    // If the holder is already unresponsive, a non-blocking request gets the lock at once.
    until_unresponsive(other.session).await;
    let third = cluster.client(4).await;
    assert!(matches!(third.fs(FsRequest::Lock(lock)).await, Ok(FsReply::Locked { .. })));
    assert_eq!(other.renew(None).await, Err(Status::SessionGone));
    // This session blocked no other client.
    assert_eq!(bystander.renew(None).await, Ok(false));
    cluster.assert_consistent().await;
}

/// The holder has closed a descriptor that may be the last one. A conflicting request waits a limited time for the
/// lock's release. It does not wait if another client is queued for the lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_request_waits_briefly_after_a_close() {
    let cluster = Cluster::new(0, |_| {}).await;
    let (holder, other, waiter) = (cluster.client(1).await, cluster.client(2).await, cluster.client(3).await);
    let lock = whole_file(holder.file("f", 0).await);
    assert!(matches!(holder.fs(FsRequest::Lock(lock)).await, Ok(FsReply::Locked { .. })));
    let close = async || holder.fs(FsRequest::MayDropLocks { handle: lock.handle }).await.unwrap();
    let time_until_denied = async || {
        let started = Instant::now();
        close().await;
        assert!(matches!(other.fs(FsRequest::Lock(lock)).await, Ok(FsReply::LockedBy(Some(_)))));
        started.elapsed()
    };
    assert!(time_until_denied().await >= RELEASED_WITHIN);
    tokio::select! {
        took = time_until_denied() => assert!(took < 20 * RELEASED_WITHIN, "{took:?}"),
        _ = async { loop { close().await; } } => {}
    }
    tokio::select! {
        () = until("the lock is denied at once", async || (time_until_denied().await < RELEASED_WITHIN).then_some(())) => {}
        _ = async { loop { waiter.fs(FsRequest::AwaitLock { lock, wait_ms: 20_000 }).await.unwrap(); } } => {}
    }
}

/// The leader recalls a broken lock at once, and evicts a holder that does not release it in time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn broken_lock_is_recalled_and_enforced() {
    let mut cluster = Cluster::new(0, |config| config.recall_grace = Duration::from_millis(700)).await;
    let (holder, other) = (Arc::new(cluster.client(1).await), Arc::new(cluster.client(2).await));
    let ino = holder.file("f", 100).await;
    let lock = whole_file(ino);
    let locked = async |client: &Client| match client.fs(FsRequest::Lock(lock)).await {
        Ok(FsReply::Locked { generation, .. }) => generation,
        other => panic!("{other:?}"),
    };
    let generation = locked(&holder).await;
    let epoch = cluster.map().await.epoch;
    let waiting = {
        let holder = holder.clone();
        tokio::spawn(
            async move { holder.cluster(ClusterRequest::GetMap { after: epoch, wait_ms: 20_000 }).await },
        )
    };
    let breaking = {
        let other = other.clone();
        tokio::spawn(async move { other.fs(FsRequest::BreakLock { ino, generation }).await })
    };
    let Ok(ClusterReply::LockRecalls { recalls, .. }) = timeout(LONG, waiting).await.unwrap().unwrap() else {
        panic!("the lock was not recalled")
    };
    assert_eq!(recalls, [LockRecall { ino, handle: LockHandle(5) }]);
    holder.fs(FsRequest::DropLocks { ino, handle: LockHandle(5) }).await.unwrap();
    assert_eq!(breaking.await.unwrap(), Ok(FsReply::Done));
    assert_eq!(holder.renew(None).await, Ok(false), "a holder that releases the lock keeps its session");
    // A holder that ignores the recall is evicted, even across a restart of the namespace.
    let generation = locked(&other).await;
    let breaking = {
        let holder = holder.clone();
        tokio::spawn(async move { holder.fs_as(77, FsRequest::BreakLock { ino, generation }).await })
    };
    until("the lock is recalled", async || {
        let reply = other.cluster(ClusterRequest::GetMap { after: MapEpoch(0), wait_ms: 0 }).await;
        matches!(reply, Ok(ClusterReply::LockRecalls { .. })).then_some(())
    })
    .await;
    cluster.restart().await;
    let _ = breaking.await.unwrap();
    let again = holder.fs_as(77, FsRequest::BreakLock { ino, generation }).await;
    assert_eq!(again, Ok(FsReply::Done));
    assert_eq!(other.renew(None).await, Err(Status::SessionGone));
    cluster.assert_consistent().await;
}

const DELEGATION_HANDLE: LockHandle = LockHandle(9);

/// Creates a file, and takes the delegation of its locks.
async fn delegated_file(holder: &Client, name: &str) -> Ino {
    let ino = holder.file(name, 0).await;
    let reply = holder.fs(FsRequest::Lock(LockRequest::for_delegation(ino, DELEGATION_HANDLE))).await;
    assert!(matches!(reply, Ok(FsReply::Locked { .. })), "{reply:?}");
    ino
}

/// Invariant 1 of `coherence::requests::lock_delegations`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_request_about_locks_recalls_their_delegation() {
    let cluster = Cluster::new(0, |_| {}).await;
    let [holder, other] = cluster.clients().await;
    let requests: [fn(Ino) -> FsRequest; 5] = [
        |ino| FsRequest::Lock(whole_file(ino)),
        |ino| FsRequest::TestLock(whole_file(ino)),
        |ino| FsRequest::AwaitLock { lock: whole_file(ino), wait_ms: 20_000 },
        |ino| FsRequest::ListLocks { ino },
        |ino| FsRequest::BreakLock { ino, generation: LockGeneration(u64::MAX) },
    ];
    for (number, request) in requests.into_iter().enumerate() {
        let ino = delegated_file(&holder, &number.to_string()).await;
        let handle = DELEGATION_HANDLE;
        let waiting = other.spawn(request(ino));
        until("the delegation is recalled", async || {
            holder.recalls(1000).await.locks.contains(&LockRecall { ino, handle }).then_some(())
        })
        .await;
        let returned = ReturnedLocks { ino, handle, locks: Vec::new() };
        assert_eq!(holder.fs(FsRequest::ReturnLocks(Added(returned))).await, Ok(FsReply::Done));
        match waiting.await.unwrap() {
            Ok(FsReply::Locked { .. } | FsReply::LockedBy(None)) => {}
            Ok(FsReply::Locks { locks, .. }) => assert_eq!(locks, []),
            // The leader waits only for a while, and the client then asks again.
            Ok(FsReply::LockedBy(Some(lock))) => assert!(lock.is_delegation()),
            reply => assert_eq!(reply, Err(FsError::NoAttribute.into()), "{:?}", request(ino)),
        }
    }
    cluster.assert_consistent().await;
}

/// Invariant 2 of `coherence::requests::lock_delegations`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unresponsive_holder_of_a_delegation_is_listed_and_evicted() {
    let cluster = Cluster::new(0, |config| config.session_ttl = Duration::from_secs(1)).await;
    let [holder, other] = cluster.clients().await;
    let ino = delegated_file(&holder, "f").await;
    let Ok(FsReply::Locks { locks, .. }) = other.retried(FsRequest::ListLocks { ino }).await else {
        panic!("no listing")
    };
    assert!(
        matches!(locks[..], [(LockKind::DELEGATION, lock)] if lock.session == holder.session),
        "{locks:?}"
    );
    assert!(!cluster.map().await.blocked.contains_key(&holder.session), "a listing has evicted the holder");
    assert!(matches!(other.fs(FsRequest::Lock(whole_file(ino))).await, Ok(FsReply::Locked { .. })));
    assert_eq!(holder.renew(None).await, Err(Status::SessionGone));
    cluster.assert_consistent().await;
}
