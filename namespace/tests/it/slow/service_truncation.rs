//! Truncation and garbage collection: what the service has the bricks free, and when it replies.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use namespace::start;
use tokio::time::timeout;
use wire::chunk::ChunkKey;
use wire::id::{BrickId, Ino};
use wire::map::ReplicaState;
use wire::meta::*;
use wire::net::Role;

use crate::cluster::{Client, Cluster, FakeBrick, LONG, until};
use crate::harness::file_state;
use crate::service_helpers::{open, until_freed};

/// A truncation and the next grant are answered when the live bricks have truncated their chunks. `stat` does not wait.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn truncation_is_answered_after_the_bricks_finish() {
    let cluster = Cluster::new(2, |_| {}).await;
    let (client, next) = (Arc::new(cluster.client(1).await), Arc::new(cluster.client(2).await));
    let file = client.file("f", 10_000).await;
    cluster.bricks[1].may_truncate.send_replace(false);
    let shrink = tokio::spawn({
        let client = client.clone();
        async move { client.set_size(file, 10).await }
    });
    until("one brick has truncated the file", async || {
        (!cluster.truncated_by(file, 10).is_empty()).then_some(())
    })
    .await;
    assert_eq!(next.attr(FsRequest::GetAttr { ino: file }).await.unwrap().size, 10);
    let grow = tokio::spawn({
        let next = next.clone();
        async move { next.set_size(file, 500).await }
    });
    until("the next writer holds the lease", async || {
        let state = file_state(client.fs(open(file, Access::Read)).await);
        state.others_write.then_some(())
    })
    .await;
    assert!(!shrink.is_finished() && !grow.is_finished());
    cluster.bricks[1].may_truncate.send_replace(true);
    assert_eq!(shrink.await.unwrap().unwrap().size, 10);
    assert_eq!(grow.await.unwrap().unwrap().size, 500);
    assert_eq!(cluster.truncated_by(file, 10).len(), 2);
    // The leader waits for an unresponsive brick until it is marked dead.
    cluster.bricks[1].may_truncate.send_replace(false);
    cluster.bricks[1].sends_heartbeats.store(false, Ordering::SeqCst);
    let truncated = timeout(LONG, client.set_size(file, 5)).await.unwrap();
    assert_eq!(truncated.unwrap().size, 5);
    assert!(!cluster.map().await.bricks[&BrickId(1)].alive);
    assert_eq!(cluster.status().await.pending_truncations, 1);
    cluster.assert_consistent().await;
}

/// A request that waits for a truncation fails at once when the service stops, and does not delay the stop.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_truncation_does_not_delay_a_stop() {
    let mut cluster = Cluster::new(2, |_| {}).await;
    let client = Arc::new(cluster.client(1).await);
    let file = client.file("f", 10_000).await;
    cluster.bricks[1].may_truncate.send_replace(false);
    let shrink = tokio::spawn({
        let client = client.clone();
        async move { client.set_size(file, 10).await }
    });
    until("one brick has truncated the file", async || {
        (!cluster.truncated_by(file, 10).is_empty()).then_some(())
    })
    .await;
    let stopped = timeout(Duration::from_secs(3), cluster.stop()).await;
    assert!(stopped.is_ok(), "the stop waits for the brick");
    assert!(shrink.await.unwrap().is_err());
}

/// A brick that has not truncated yet copies a chunk back to one that has, as a head does when it reconciles
/// replicas. The leader truncates there again before it replies, whether the first brick finishes or is marked dead.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chunk_that_was_copied_back_is_truncated_again() {
    for marked_dead in [false, true] {
        let cluster = Cluster::new(2, |_| {}).await;
        let client = Arc::new(cluster.client(1).await);
        let file = client.file("f", 10 << 20).await;
        let chunk = ChunkKey { ino: file, index: 1 };
        let add_chunk = |brick: usize| cluster.bricks[brick].chunks.lock().unwrap().insert(chunk);
        assert!(add_chunk(0) && add_chunk(1));
        cluster.bricks[0].may_truncate.send_replace(false);
        let shrink = tokio::spawn({
            let client = client.clone();
            async move { client.set_size(file, 10).await }
        });
        until("one brick has truncated the file", async || {
            cluster.truncated_by(file, 10).contains(&1).then_some(())
        })
        .await;
        assert!(add_chunk(1), "the brick had deleted the chunk");
        if marked_dead {
            cluster.bricks[0].sends_heartbeats.store(false, Ordering::SeqCst);
        } else {
            cluster.bricks[0].may_truncate.send_replace(true);
        }
        assert_eq!(timeout(LONG, shrink).await.unwrap().unwrap().unwrap().size, 10);
        assert!(cluster.bricks[1].chunks.lock().unwrap().is_empty(), "marked dead: {marked_dead}");
        assert_eq!(cluster.bricks[0].chunks.lock().unwrap().is_empty(), !marked_dead);
        cluster.assert_consistent().await;
    }
}

/// The reply to the truncation of a sparse file has the new allocated size, which depends on what the bricks freed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn truncation_returns_the_new_allocated_size() {
    let cluster = Cluster::new(2, |_| {}).await;
    let client = cluster.client(1).await;
    let file = client.file("f", 10 << 20).await;
    assert_eq!(client.set_size(file, 1 << 30).await.unwrap().allocated_bytes, 10 << 20);
    for (size, left) in [(500 << 20, 6 << 20), (100 << 20, 2 << 20)] {
        cluster.bricks[0].next_freed_bytes.store(4 << 20, Ordering::SeqCst);
        let truncated = timeout(LONG, client.set_size(file, size)).await.unwrap().unwrap();
        assert_eq!((truncated.size, truncated.allocated_bytes), (size, left));
    }
    cluster.assert_consistent().await;
}

/// The truncation recalls the other writer's lease first, so all freed bytes have been counted before.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn truncation_subtracts_the_bytes_of_another_writer() {
    let cluster = Cluster::new(2, |_| {}).await;
    let [truncator, writer] = cluster.clients().await;
    let file = truncator.file("f", 10 << 20).await;
    truncator.set_size(file, 1 << 30).await.unwrap();
    writer.fs(open(file, Access::Write)).await.unwrap();
    let grant = writer.acquire(file).await.versions.data;
    cluster.bricks[0].next_freed_bytes.store(4 << 20, Ordering::SeqCst);
    let flushing = async {
        writer.until_recalled(file, grant).await;
        writer.write_and_release(file, grant, 4 << 20).await.attr
    };
    let (truncated, flushed) = tokio::join!(truncator.set_size(file, 500 << 20), flushing);
    assert_eq!(flushed.allocated_bytes, 14 << 20);
    assert_eq!(truncated.unwrap().allocated_bytes, 10 << 20);
    cluster.assert_consistent().await;
}

/// A client keeps writing past the new size. The leader replies after a few rounds, and later writes stay.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writer_past_the_new_size_does_not_block_truncation() {
    let cluster = Cluster::new(2, |_| {}).await;
    let client = cluster.client(1).await;
    let file = client.file("f", 10 << 20).await;
    let chunk = ChunkKey { ino: file, index: 1 };
    cluster.bricks[0].chunks.lock().unwrap().insert(chunk);
    cluster.bricks[0].rewrites_chunks.store(true, Ordering::SeqCst);
    assert_eq!(timeout(LONG, client.set_size(file, 10)).await.unwrap().unwrap().size, 10);
    let rounds = cluster.bricks[0].truncations.lock().unwrap().len();
    assert!((2..=4).contains(&rounds), "{rounds} rounds");
    assert!(cluster.bricks[0].chunks.lock().unwrap().contains(&chunk));
    cluster.assert_consistent().await;
}

/// The leader receives heartbeats but cannot connect to any brick, as behind a firewall that blocks outgoing
/// connections. It piggybacks truncations and deletions on its heartbeat replies. Truncation also works once the
/// bricks are reachable again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn truncation_works_without_outgoing_connections() {
    let cluster = Cluster::new(3, |_| {}).await;
    let client = cluster.client(1).await;
    let (file, deleted) = (client.file("f", 10 << 20).await, client.file("gone", 10 << 20).await);
    let chunk = ChunkKey { ino: file, index: 2 };
    for brick in &cluster.bricks {
        brick.chunks.lock().unwrap().insert(chunk);
        brick.reachable.send_replace(false);
    }
    assert_eq!(timeout(LONG, client.set_size(file, 10)).await.unwrap().unwrap().size, 10);
    assert!(cluster.bricks.iter().any(|brick| brick.truncations.lock().unwrap().contains(&(file, 10))));
    // By now the leader piggybacks without trying to connect first. The fastest of several truncations shows that
    // even on a busy machine.
    let mut fastest = LONG;
    for size in [8, 7, 6, 5] {
        let started = Instant::now();
        assert_eq!(timeout(LONG, client.set_size(file, size)).await.unwrap().unwrap().size, size);
        fastest = fastest.min(started.elapsed());
    }
    assert!(fastest < Duration::from_secs(1), "the fastest truncation took {fastest:?}");
    client.unlink("gone").await;
    until("the deleted file is freed", async || (!cluster.truncated_by(deleted, 0).is_empty()).then_some(()))
        .await;
    for brick in &cluster.bricks {
        brick.reachable.send_replace(true);
    }
    assert_eq!(timeout(LONG, client.set_size(file, 1)).await.unwrap().unwrap().size, 1);
    cluster.assert_consistent().await;
}

/// After a start, the leader finds garbage chunks on some bricks and truncates them on all. Chunks in use stay.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn garbage_chunks_are_truncated_on_all_bricks() {
    let mut cluster = Cluster::new(3, |_| {}).await;
    let client = cluster.client(1).await;
    let (deleted, kept) = (client.file("gone", 100).await, client.file("kept", 100).await);
    let written = client.create("written", Access::Write).await;
    client.unlink("gone").await;
    until_purged(&client, &cluster, deleted).await;
    cluster.stop().await;
    for brick in &cluster.bricks {
        brick.truncations.lock().unwrap().clear();
    }
    let chunk = |ino, index| ChunkKey { ino, index };
    let in_use = [chunk(kept, 0), chunk(written, 0), chunk(written, 9)];
    let garbage = [chunk(deleted, 0), chunk(deleted, 1), chunk(kept, 7)];
    for brick in &cluster.bricks[1..] {
        brick.chunks.lock().unwrap().extend(in_use.iter().chain(&garbage));
    }
    let net = cluster.net(Role::Namespace, 251);
    cluster.running = Some(start(cluster.config.clone(), net).await.unwrap());
    until("only the chunks in use are left", async || {
        let left = |b: &Arc<FakeBrick>| b.chunks.lock().unwrap().iter().copied().eq(in_use);
        cluster.bricks[1..].iter().all(left).then_some(())
    })
    .await;
    until("all bricks have finished", async || {
        (cluster.status().await.pending_truncations == 0).then_some(())
    })
    .await;
    assert_eq!((cluster.truncated_by(deleted, 0).len(), cluster.truncated_by(kept, 100).len()), (3, 3));
    // The metric is updated after the command.
    until("the collected files are counted", async || {
        (cluster.running.as_ref().unwrap().metrics().collected >= 2).then_some(())
    })
    .await;
    // Further scans find nothing.
    let scans = |brick: &FakeBrick| brick.listings.load(Ordering::SeqCst);
    let before = scans(&cluster.bricks[2]);
    until("the leader has scanned again", async || (scans(&cluster.bricks[2]) > before + 1).then_some(()))
        .await;
    let truncations: usize = cluster.bricks.iter().map(|b| b.truncations.lock().unwrap().len()).sum();
    // Each brick truncates both files, and the existing file once more in a round that finds nothing.
    assert_eq!(truncations, 9);
    cluster.assert_consistent().await;
}

/// One request frees several deleted files.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn file_that_cannot_be_freed_blocks_no_other() {
    let mut cluster = Cluster::new(2, |_| {}).await;
    let client = cluster.client(1).await;
    cluster.bricks[1].may_truncate.send_replace(false);
    for number in 0..5 {
        let ino = client.file("file", 100).await;
        if number == 0 {
            cluster.bricks[1].failing_ino.store(ino.0, Ordering::SeqCst);
        }
        client.unlink("file").await;
        until_freed(&client, ino).await;
    }
    // After a restart, the leader sends all of them in one request.
    cluster.stop().await;
    cluster.bricks[1].may_truncate.send_replace(true);
    cluster.restart_stopped().await;
    until_pending(&cluster, 1).await;
}

/// Marks brick 1 dead, and truncates `count` files to 10 bytes while it holds their second chunks.
async fn missed_truncations(count: usize) -> (Cluster, Client, Vec<Ino>) {
    let cluster = Cluster::new(2, |config| config.throttle_timeout = Duration::from_secs(1)).await;
    let client = cluster.client(1).await;
    let mut files = Vec::new();
    for number in 0..count {
        files.push(client.file(&number.to_string(), 10 << 20).await);
    }
    cluster.bricks[1].sends_heartbeats.store(false, Ordering::SeqCst);
    until("the brick is dead", async || (!cluster.map().await.bricks[&BrickId(1)].alive).then_some(())).await;
    for &ino in &files {
        cluster.bricks[1].chunks.lock().unwrap().insert(ChunkKey { ino, index: 1 });
        client.set_size(ino, 10).await.unwrap();
    }
    (cluster, client, files)
}

async fn restart_brick(cluster: &Cluster) {
    cluster.bricks[1].sends_heartbeats.store(true, Ordering::SeqCst);
    cluster.reboot(1, 2).await.unwrap();
}

async fn until_pending(cluster: &Cluster, files: u64) {
    until("all other truncations have finished", async || {
        (cluster.status().await.pending_truncations == files).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missed_truncations_are_batched() {
    let (cluster, _client, _) = missed_truncations(100).await;
    restart_brick(&cluster).await;
    until_pending(&cluster, 0).await;
    assert!(cluster.bricks[1].chunks.lock().unwrap().is_empty());
    let calls = cluster.bricks[1].truncate_requests.load(Ordering::SeqCst);
    assert!(calls <= 25, "{calls} requests");
    cluster.assert_consistent().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failing_missed_truncation_blocks_no_other() {
    let (cluster, client, files) = missed_truncations(5).await;
    cluster.bricks[1].busy_ino.store(files[2].0, Ordering::SeqCst);
    restart_brick(&cluster).await;
    until_pending(&cluster, 1).await;
    assert!(cluster.bricks[1].chunks.lock().unwrap().iter().map(|key| key.ino).eq([files[2]]));
    // Truncate for long enough to run into the quiesce for the returning brick, which cannot succeed.
    cluster.bricks[1].slow.store(true, Ordering::SeqCst);
    let file = client.file("other", 100).await;
    for size in (80..100).rev() {
        assert_eq!(client.set_size(file, size).await.unwrap().size, size);
    }
}

/// While the backlog is stalled, a client can still truncate the last file in it, and a new file.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn truncation_does_not_wait_behind_the_backlog() {
    let (cluster, client, files) = missed_truncations(200).await;
    cluster.bricks[1].request_limit.send_replace(0);
    restart_brick(&cluster).await;
    for file in [files[199], client.file("new", 10 << 20).await] {
        assert_eq!(client.set_size(file, 5).await.unwrap().size, 5);
        assert_eq!(cluster.truncated_by(file, 5).len(), 2);
    }
    assert!(cluster.status().await.pending_truncations > 100);
    cluster.bricks[1].request_limit.send_replace(u64::MAX);
    until_pending(&cluster, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn freeing_waits_briefly_for_a_returning_brick() {
    // The leader keeps a smaller file for a second anyway.
    const LARGE: u64 = 1 << 20;
    let (cluster, client, files) = missed_truncations(1).await;
    let removed = client.file("removed", LARGE).await;
    cluster.bricks[1].failing_ino.store(files[0].0, Ordering::SeqCst);
    restart_brick(&cluster).await;
    let started = Instant::now();
    client.unlink("removed").await;
    until_freed(&client, removed).await;
    assert!(started.elapsed() >= Duration::from_secs(1));
    let mut fastest = LONG;
    for _ in 0..3 {
        let (next, started) = (client.file("next", LARGE).await, Instant::now());
        client.unlink("next").await;
        until_freed(&client, next).await;
        fastest = fastest.min(started.elapsed());
    }
    assert!(fastest < Duration::from_secs(1), "the leader waited for the brick again");
}

/// Every round finds chunks, and one of the files is deleted during the third of four rounds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rounds_restart_when_their_truncations_change() {
    let (cluster, client, files) = missed_truncations(2).await;
    let returning = &cluster.bricks[1];
    returning.rewrites_chunks.store(true, Ordering::SeqCst);
    returning.request_limit.send_replace(2);
    restart_brick(&cluster).await;
    until("the third round has begun", async || {
        (returning.truncate_requests.load(Ordering::SeqCst) >= 3).then_some(())
    })
    .await;
    client.unlink("0").await;
    until_freed(&client, files[0]).await;
    returning.request_limit.send_replace(u64::MAX);
    until_pending(&cluster, 0).await;
    let truncations = returning.truncations.lock().unwrap().clone();
    assert!(
        truncations.iter().filter(|truncated| **truncated == (files[1], 10)).count() >= 3 + 4,
        "{truncations:?}"
    );
}

async fn until_one_is_syncing(cluster: &Cluster) {
    until("a replica is syncing", async || {
        let mut replicas = cluster.map().await.chains.into_values().flat_map(|chain| chain.members);
        replicas.find(|replica| replica.state == ReplicaState::Syncing)
    })
    .await;
}

/// Checks that `event` starts a resync while every brick always has a pending truncation.
async fn assert_resync_during_truncations(cluster: &Cluster, event: impl Future<Output = ()>) {
    cluster.bricks.iter().for_each(|brick| brick.slow.store(true, Ordering::SeqCst));
    let mut truncators = tokio::task::JoinSet::new();
    for node in 10..26 {
        let client = cluster.client(node).await;
        let ino = client.file(&node.to_string(), 1 << 20).await;
        truncators.spawn(async move {
            for size in (0..1 << 20).rev() {
                client.set_size(ino, size).await.unwrap();
            }
        });
    }
    event.await;
    until_one_is_syncing(cluster).await;
    assert!(truncators.try_join_next().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn steady_truncations_do_not_block_a_rejoin() {
    let (cluster, ..) = missed_truncations(0).await;
    assert_resync_during_truncations(&cluster, restart_brick(&cluster)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn steady_truncations_do_not_block_a_drain() {
    let cluster = Cluster::new(3, |_| {}).await;
    let drain = ClusterRequest::DrainBrick { brick: BrickId(0), drain: true, force: false.into() };
    assert_resync_during_truncations(&cluster, async { drop(cluster.request(drain).await.unwrap()) }).await;
}

/// Creates and removes 500 files a second, until the future is dropped.
async fn steady_removals(cluster: &Cluster) {
    let remover = async |node| {
        let (client, name) = (cluster.client(node).await, format!("{node}"));
        let mut interval = tokio::time::interval(Duration::from_millis(32));
        loop {
            interval.tick().await;
            client.file(&name, 100 << 20).await;
            client.unlink(&name).await;
        }
    };
    futures_util::future::join_all((10..26).map(remover)).await;
}

/// Runs `test` while files are removed twice as fast as the bricks free them. It starts once the backlog is too long
/// to clear in one quiesce.
async fn during_steady_removals(cluster: &Cluster, test: impl Future<Output = ()>) {
    for brick in &cluster.bricks {
        *brick.disk.lock().await = Some(Duration::from_millis(3));
        brick.may_truncate.send_replace(false);
    }
    let with_backlog = async {
        until("the backlog is long", async || (cluster.status().await.orphans > 512).then_some(())).await;
        for brick in &cluster.bricks {
            brick.may_truncate.send_replace(true);
        }
        test.await;
    };
    tokio::select! {
        () = steady_removals(cluster) => unreachable!("the removals never end"),
        () = with_backlog => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn steady_removals_do_not_block_a_drain() {
    let cluster = Cluster::new(3, |config| config.brick_grace = Duration::from_secs(1)).await;
    let drain = async {
        cluster
            .request(ClusterRequest::DrainBrick { brick: BrickId(0), drain: true, force: false.into() })
            .await
            .unwrap();
        until_one_is_syncing(&cluster).await;
    };
    during_steady_removals(&cluster, drain).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_file_is_freed_during_steady_removals() {
    let cluster = Cluster::new(2, |_| {}).await;
    let client = cluster.client(1).await;
    let old = client.file("old", 100).await;
    let remove = async {
        let freed = || cluster.bricks[0].truncations.lock().unwrap().len();
        until("a long pass has begun", async || (freed() > 300).then_some(())).await;
        client.unlink("old").await;
        until_freed(&client, old).await;
    };
    during_steady_removals(&cluster, remove).await;
}

/// The limit is lifted once the slow peer is marked dead.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_brick_frees_far_ahead_of_its_peer() {
    let cluster = Cluster::new(2, |config| config.throttle_timeout = 10 * LONG).await;
    cluster.bricks[1].may_truncate.send_replace(false);
    let freed = || cluster.bricks[0].truncations.lock().unwrap().len();
    let many_wait = async || {
        assert!(freed() <= 512, "{} files were freed", freed());
        (cluster.status().await.orphans > 600).then_some(())
    };
    tokio::select! {
        () = steady_removals(&cluster) => unreachable!("the removals never end"),
        () = until("many files await freeing", many_wait) => {}
    }
    cluster.bricks[1].sends_heartbeats.store(false, Ordering::SeqCst);
    until("the files are freed", async || (freed() > 256 + 600).then_some(())).await;
}

/// The pauses make the leader free the files in many small commands.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn purges_fill_their_requests() {
    const FILES: u64 = 40;
    let cluster = Cluster::new(2, |_| {}).await;
    let client = cluster.client(1).await;
    for number in 0..FILES {
        client.file(&number.to_string(), 10).await;
    }
    let begun = tokio::time::Instant::now();
    for number in 0..FILES {
        client.unlink(&number.to_string()).await;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let brick = &cluster.bricks[0];
    until("all are purged", async || (brick.truncations.lock().unwrap().len() as u64 >= FILES).then_some(()))
        .await;
    // A request is full, or its first purge has waited a quarter of a second.
    let most = FILES / 32 + begun.elapsed().as_millis() as u64 / 250 + 1;
    let requests = brick.truncate_requests.load(Ordering::SeqCst);
    assert!(requests <= most, "{requests} requests");
}

async fn until_purged(client: &Client, cluster: &Cluster, ino: Ino) {
    until_freed(client, ino).await;
    until_pending(cluster, 0).await;
}
