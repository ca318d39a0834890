//! When garbage collection lists which brick.

use std::sync::atomic::Ordering::SeqCst;

use wire::chunk::ChunkKey;
use wire::meta::{ClusterRequest, Order};
use wire::rate_limit::BackgroundRate;
use wire::version::Added;

use crate::cluster::{Cluster, until};

/// How often the leader has begun to list each brick since the last call.
fn take_listings(cluster: &Cluster) -> Vec<u64> {
    cluster.bricks.iter().map(|brick| brick.listings.swap(0, SeqCst)).collect()
}

async fn until_listed(cluster: &Cluster) -> Vec<u64> {
    until("a brick is listed", async || {
        Some(take_listings(cluster)).filter(|counts| counts.iter().any(|count| *count > 0))
    })
    .await
}

/// Three bricks that report so many chunks that the weekly pass has minutes for a page. It has listed the first page.
async fn large_cluster() -> Cluster {
    let mut cluster = Cluster::new(3, |_| {}).await;
    cluster.stop().await;
    cluster.bricks.iter().for_each(|brick| brick.chunk_count.store(1_000_000, SeqCst));
    // A request of the stopped leader can still be on its way.
    tokio::time::sleep(2 * cluster.config.sweep).await;
    take_listings(&cluster);
    cluster.restart_stopped().await;
    assert_eq!(until_listed(&cluster).await, [1, 0, 0]);
    cluster
}

/// Invariant 2 of `reclaim::loops::garbage`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_of_a_brick_lists_no_other() {
    let cluster = large_cluster().await;
    let ino = cluster.client(1).await.file("f", 100).await;
    let restarted = &cluster.bricks[2];
    restarted.chunks.lock().unwrap().insert(ChunkKey { ino, index: 7 });
    cluster.reboot(2, 2).await.unwrap();
    until("the garbage is freed", async || restarted.chunks.lock().unwrap().is_empty().then_some(())).await;
    // The second listing confirms the garbage.
    assert_eq!(take_listings(&cluster), [0, 0, 2]);
}

/// Invariant 3 of `reclaim::loops::garbage`. A stop can come before the position is saved, and then costs one page.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn weekly_pass_continues_after_a_restart() {
    let mut cluster = large_cluster().await;
    let mut listed = vec![vec![1, 0, 0]];
    for _ in 0..20 {
        cluster.assert_consistent().await;
        cluster.restart().await;
        listed.push(until_listed(&cluster).await);
        listed.dedup();
        if listed.len() == 4 {
            break;
        }
    }
    assert_eq!(listed, [[1, 0, 0], [0, 1, 0], [0, 0, 1], [1, 0, 0]]);
}

/// Invariant 4 of `reclaim::loops::garbage`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn collection_waits_while_background_work_is_paused() {
    let mut cluster = Cluster::new(2, |_| {}).await;
    let ino = cluster.client(1).await.file("f", 100).await;
    let order = |rate| ClusterRequest::Order(Added(Order::Background(rate)));
    cluster.request(order(BackgroundRate::Paused)).await.unwrap();
    cluster.restart().await;
    tokio::time::sleep(2 * cluster.config.sweep).await;
    take_listings(&cluster);
    let brick = &cluster.bricks[0];
    brick.chunks.lock().unwrap().insert(ChunkKey { ino, index: 7 });
    tokio::time::sleep(20 * cluster.config.sweep).await;
    assert_eq!(take_listings(&cluster), [0, 0]);
    cluster.request(order(BackgroundRate::Normal)).await.unwrap();
    until("the garbage is freed", async || brick.chunks.lock().unwrap().is_empty().then_some(())).await;
}
