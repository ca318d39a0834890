//! The free space of bricks: what the service reports about space and files, and where it places new files.

use std::sync::atomic::Ordering;
use std::time::Duration;

use wire::id::{BootId, BrickId, Ino, MapEpoch};
use wire::map::ClusterMap;
use wire::meta::*;

use crate::cluster::{Cluster, call, until};
use crate::service_helpers::mkdir;

/// `statfs` reports the bricks' space divided by the number of replicas. The paged list of files has what a check
/// needs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn statfs_and_file_pages_are_reported() {
    let cluster = Cluster::new(4, |_| {}).await;
    let client = cluster.client(1).await;
    let stats = async || match client.fs(FsRequest::StatFs).await {
        Ok(FsReply::StatFs(stats)) if stats.total_bytes == 2000 << 30 => Some(stats),
        _ => None,
    };
    let stats = until("four bricks have reported", stats).await;
    assert_eq!((stats.free_bytes, stats.inodes), (1000 << 30, 1));
    let open = client.create("open", Access::Write).await;
    let closed = client.file("closed", 5).await;
    client.fs(mkdir("d")).await.unwrap();
    let page = async |after, max| {
        let request = MetaRequest::Check(CheckRequest::Files { after, max });
        match call(&cluster.admin, cluster.endpoint(), None, 0, request).await {
            Ok(MetaReply::Check(CheckReply::Inodes { inodes, end })) => (inodes, end),
            other => panic!("{other:?}"),
        }
    };
    let (all, end) = page(Ino(0), 10).await;
    assert!(end);
    let brief: Vec<_> = all.iter().map(|i| (i.ino, i.size, i.open_for_write)).collect();
    assert_eq!(brief, [(open, 0, true), (closed, 5, false)]);
    let (first, end) = page(Ino(0), 1).await;
    assert_eq!((first.len(), end), (1, false));
    assert_eq!(page(first[0].ino, 1).await.0[0].ino, closed);
    assert_eq!(page(closed, 1).await, (Vec::new(), true));
}

/// A new leader must not report zero free space because the bricks have not sent it a heartbeat yet.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_leader_reports_the_real_free_space() {
    let mut cluster = Cluster::new(4, |_| {}).await;
    let client = cluster.client(1).await;
    for _ in 0..3 {
        cluster.restart().await;
        let answered = async || match client.fs(FsRequest::StatFsAt { ino: Ino::ROOT }).await {
            Ok(FsReply::StatFs(stats)) => Some(stats),
            _ => None,
        };
        let stats = until("a server leads", answered).await;
        assert_eq!((stats.total_bytes, stats.free_bytes), (2000 << 30, 1000 << 30));
    }
}

/// Waits for a full pass of the planner. Each pass starts by dropping the reports of bricks that are not in the map.
async fn await_planner_pass(cluster: &Cluster) {
    let (brick, boot, map) = (BrickId(99), BootId(1), MapEpoch(0));
    // The first pass is over when the second one begins.
    for _ in 0..2 {
        // The leader records the report of an unknown brick only if it has a failure.
        let report =
            BrickReport { failed: Some("reading: bad checksum".to_owned()), ..BrickReport::default() };
        cluster
            .request(ClusterRequest::Heartbeat { brick, boot, map, fingerprint: None, report })
            .await
            .unwrap();
        until("a pass begins", async || {
            cluster.status().await.bricks.iter().all(|(of, _)| *of != brick).then_some(())
        })
        .await;
    }
}

/// A brick that the map lists as dead may be about to register. After a start, the table for new files stays until
/// that brick has reported its free space or the grace period has ended.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn table_for_new_files_awaits_dead_bricks_at_start() {
    let mut cluster = Cluster::new(4, |config| {
        config.plan_every = Duration::from_millis(20);
        config.brick_grace = Duration::from_secs(600);
        config.brick_dead_after = Duration::from_secs(600);
    })
    .await;
    let (full, down) = (BrickId(0), BrickId(3));
    let takes_new_files = |map: &ClusterMap| {
        map.current_table().unwrap().iter().any(|chain| map.chains[chain].state_of(full).is_some())
    };
    cluster.bricks[3].sends_heartbeats.store(false, Ordering::SeqCst);
    cluster.request(ClusterRequest::BrickStopping { brick: down, boot: BootId(1) }).await.unwrap();
    let before = cluster.map().await;
    assert!(!before.bricks[&down].alive && takes_new_files(&before));
    cluster.stop().await;
    cluster.bricks[0].free_bytes.store(1 << 30, Ordering::SeqCst);
    cluster.restart_stopped().await;
    until("the live bricks have reported their free space", async || {
        let reports = cluster.status().await.bricks;
        let free = reports.iter().map(|(brick, report)| (brick.0, report.free_bytes >> 30));
        free.eq([(0, 1), (1, 500), (2, 500)]).then_some(())
    })
    .await;
    await_planner_pass(&cluster).await;
    assert_eq!(cluster.map().await.current, before.current, "one brick has not reported yet");
    cluster.reboot(3, 2).await.unwrap();
    cluster.bricks[3].sends_heartbeats.store(true, Ordering::SeqCst);
    until("the full brick gets no new files", async || {
        (!takes_new_files(&cluster.map().await)).then_some(())
    })
    .await;
    // After the grace period, only live bricks count.
    cluster.bricks[3].sends_heartbeats.store(false, Ordering::SeqCst);
    cluster.request(ClusterRequest::BrickStopping { brick: down, boot: BootId(2) }).await.unwrap();
    cluster.stop().await;
    cluster.bricks[0].free_bytes.store(500 << 30, Ordering::SeqCst);
    cluster.config.brick_grace = Duration::from_secs(1);
    cluster.restart_stopped().await;
    until("the brick gets new files again", async || takes_new_files(&cluster.map().await).then_some(()))
        .await;
    assert!(!cluster.map().await.bricks[&down].alive);
    cluster.stop().await;
}
