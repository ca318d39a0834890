//! The worker's conversions, and the clients that use a file meanwhile.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use brickyard_fs_client::{ClientConfig, OpenOptions, Sharing};
use tokio::time::{Instant, sleep};
use wire::brick::BrickRequest;
use wire::fuzz::Campaign;
use wire::id::{BrickId, SessionId};
use wire::job::{JobOutcome, Task};
use wire::layer::{Placement, RETIRED_LAYER_LIFETIME};

use crate::cluster::until;
use crate::coded_pool::{
    Bed, CODED_BRICKS, PIECE, SPARE, WORKER, cluster_with_pools, coded, elsewhere, take_down,
};
use crate::layers::Scene;
use crate::operations::{content, create};

/// Converts one layer of the live file or all of them, and takes up to two bricks down.
async fn convert_at_random(scene: &mut Scene) {
    let Scene { cluster, random, ino, .. } = scene;
    let count = cluster.namespace.layers_of(*ino).len();
    let depth = random.index(count);
    let depths = if random.one_in(6) { 0..count } else { depth..depth + 1 };
    let is_coded = depths.end == count && !random.one_in(4);
    let own = Placement::Replicated(cluster.namespace.attr_of(*ino).layout);
    let replicated = if random.one_in(4) { own } else { elsewhere(cluster) };
    take_down(cluster, &[]);
    let task = cluster
        .namespace
        .conversion(*ino, depths, |size| if is_coded { coded(size, 2 * PIECE) } else { replicated })
        .await;
    let outcome = cluster.namespace.convert(SessionId(3), &task).await;
    assert!(matches!(outcome, JobOutcome::Done { .. }), "{outcome:?} for {task:?}");
    take_down(cluster, &[(); 2].map(|()| CODED_BRICKS.start + random.below(6) as u32));
}

#[tokio::test(start_paused = true)]
async fn converted_files_match_their_copies() {
    let mut campaign = Campaign::new(2);
    while campaign.next_round() {
        let mut scene = Scene::new(cluster_with_pools().await, campaign.below(u64::MAX)).await;
        let worker = scene.cluster.worker(u64::MAX).await;
        for number in 0..50 {
            scene.step(number).await;
            if number % 5 == 4 {
                convert_at_random(&mut scene).await;
            }
        }
        // A new client has no list of layers from before the conversions.
        let last = scene.cluster.client().await;
        scene.check(&last).await;
        for client in scene.clients.into_iter().map(|(client, _)| client).chain([last]) {
            client.shutdown().await.unwrap();
        }
        worker.stop().await.unwrap();
    }
}

/// An exclusive mount never asks the namespace whether its open file has changed.
#[tokio::test(start_paused = true)]
async fn idle_reader_follows_a_conversion() {
    let bed = Bed::new(3 * PIECE, u64::MAX).await;
    let reader =
        bed.cluster.client_with(ClientConfig { sharing: Sharing::Sole, ..bed.cluster.config() }).await;
    let (reading, seeking) = (bed.ino, create(&bed.client, "other").await);
    bed.client.write_at(&seeking, 8192, b"data").await.unwrap();
    bed.client.fsync(&seeking).await.unwrap();
    let mut files = Vec::new();
    for ino in [reading, seeking.ino()] {
        let file = reader.open(ino, OpenOptions { direct: true, ..OpenOptions::read_only() }).await.unwrap();
        reader.read_at(&file, 0, 1).await.unwrap();
        let task = bed.cluster.namespace.conversion(ino, 0..1, |_| elsewhere(&bed.cluster)).await;
        bed.cluster.namespace.convert(WORKER, &task).await;
        files.push(file);
    }
    sleep(RETIRED_LAYER_LIFETIME).await;
    files.iter().for_each(|file| bed.cluster.world.trim(file.ino(), 0));
    assert!(reader.read_at(&files[0], 0, 1 << 20).await.unwrap() == bed.content);
    assert_eq!(reader.seek_data(&files[1], 0).await.unwrap(), 8192);
}

/// A brick changes a byte of the new layer before it commits.
#[tokio::test(start_paused = true)]
async fn wrong_copy_is_never_committed() {
    let bed = Bed::new(3 * PIECE, u64::MAX).await;
    for wrong in [3, 8, SPARE] {
        let place = |size| if wrong == SPARE { elsewhere(&bed.cluster) } else { coded(size, PIECE) };
        let task = bed.cluster.namespace.conversion(bed.ino, 0..1, place).await;
        let (world, data) = (bed.cluster.world.clone(), task.to.data);
        bed.cluster.world.fault(move |brick, request| {
            if brick.0 == wrong && matches!(request, BrickRequest::Commit) {
                let mut bricks = world.bricks.lock().unwrap();
                let mut chunks = bricks.get_mut(&brick).unwrap().memory.iter_mut();
                chunks.find(|(key, _)| key.ino == data).unwrap().1.data[9000] ^= 1;
            }
            None
        });
        let outcome = bed.cluster.namespace.convert(WORKER, &task).await;
        assert!(matches!(outcome, JobOutcome::Failed(_)), "{outcome:?} with brick {wrong}");
    }
    bed.cluster.world.heal();
    assert!(content(&bed.client, bed.ino).await == bed.content);
}

#[tokio::test(start_paused = true)]
async fn conversion_replays_what_a_brick_has_lost() {
    let bed = Bed::new(6 * PIECE, u64::MAX).await;
    let (world, has_restarted) = (bed.cluster.world.clone(), Arc::new(AtomicBool::new(false)));
    let once = has_restarted.clone();
    bed.cluster.world.fault(move |brick, request| {
        if brick.0 == 4 && matches!(request, BrickRequest::Commit) && !once.swap(true, Ordering::SeqCst) {
            world.restart(brick);
        }
        None
    });
    let outcome = bed.cluster.namespace.convert(WORKER, &bed.to_coded(PIECE).await).await;
    assert!(
        matches!(outcome, JobOutcome::Done { .. }) && has_restarted.load(Ordering::SeqCst),
        "{outcome:?}"
    );
    bed.cluster.world.heal();
    bed.cluster.world.trim(bed.ino, 0);
    CODED_BRICKS.for_each(|brick| bed.cluster.world.restart(BrickId(brick)));
    assert!(content(&bed.client, bed.ino).await == bed.content);
    assert_eq!(bed.client.metrics().degraded_reads, 0);
}

#[tokio::test(start_paused = true)]
async fn conversion_keeps_to_the_copy_rate() {
    let bed = Bed::new(16 * PIECE, 2 * PIECE as u64).await;
    let (task, begun) = (bed.to_coded(PIECE).await, Instant::now());
    bed.cluster.namespace.convert(WORKER, &task).await;
    assert_eq!(begun.elapsed().as_secs_f64().round(), 8.0);
}

#[tokio::test(start_paused = true)]
async fn cancelled_job_stops() {
    let bed = Bed::new(40 * PIECE, 2 * PIECE as u64).await;
    let namespace = &bed.cluster.namespace;
    let (task, begun) = (bed.to_coded(PIECE).await, Instant::now());
    let id = namespace.start_job(WORKER, Task::Convert(task));
    until("some progress", || {
        matches!(namespace.report_of(id), Some(JobOutcome::Running { copied_bytes: 1.. }))
    })
    .await;
    namespace.inner.lock().unwrap().jobs.remove(&id);
    bed.worker.until_idle(Duration::from_secs(1)).await;
    assert!(begun.elapsed() < Duration::from_secs(10), "the whole job takes 20 s");
    let sessions = namespace.sessions();
    bed.worker.stop().await.unwrap();
    assert_eq!(namespace.sessions(), sessions - 1);
}
