//! The worker's conversions, and the clients that use a file meanwhile.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use brickyard_fs_client::{ClientConfig, OpenOptions, Sharing};
use tokio::time::{Instant, sleep};
use wire::brick::BrickRequest;
use wire::fuzz::Campaign;
use wire::id::{BrickId, SessionId};
use wire::job::{JobOutcome, PruneTask, Task};
use wire::layer::Placement;
use wire::ranges::Ranges;
use wire::rate_limit::BackgroundRate;
use wire::timing::RETIRED_LAYER_LIFETIME;
use wire::version::Added;

use crate::cluster::{pattern, until};
use crate::coded_pool::{
    Bed, CODED_BRICKS, PIECE, SPARE, WORKER, cluster_with_pools, coded, elsewhere, take_down,
};
use crate::layers::Scene;
use crate::operations::{content, create, write_synced};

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
            // An empty file has no layer to convert.
            if number % 5 == 4 && !scene.live.is_empty() {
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
async fn jobs_follow_the_background_limit() {
    let bed = Bed::new(16 * PIECE, u64::MAX).await;
    let namespace = &bed.cluster.namespace;
    let world = &bed.cluster.world;
    let set_rate = |rate| {
        world.map.send_modify(|map| {
            map.epoch.0 += 1;
            *map.background = rate;
        });
    };
    let pruned = create(&bed.client, "pruned").await.ino();
    write_synced(&bed.client, pruned, 0, &pattern(2, PIECE)).await;
    let prune =
        PruneTask { data: pruned, layout: namespace.attr_of(pruned).layout, hidden: (0..BLOCK).into() };
    let tasks = [Task::Convert(bed.to_coded(PIECE).await), Task::Prune(Added(prune))];
    set_rate(BackgroundRate::Paused);
    sleep(Duration::from_secs(1)).await;
    let changes = world.changes.load(Ordering::SeqCst);
    let jobs = tasks.map(|task| namespace.start_job(WORKER, task));
    sleep(Duration::from_secs(100)).await;
    assert_eq!(world.changes.load(Ordering::SeqCst), changes);
    let reports = || jobs.map(|id| namespace.report_of(id));
    assert_eq!(reports(), [Some(JobOutcome::Running { copied_bytes: 0 }), None]);

    set_rate(BackgroundRate::Limited { bytes_per_second: PIECE as u64 });
    let begun = Instant::now();
    until("both jobs", || reports().iter().all(|report| matches!(report, Some(JobOutcome::Done { .. }))))
        .await;
    assert_eq!(begun.elapsed().as_secs_f64().round(), 17.0, "the pruned chunk counts as one piece");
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
    namespace.cancel_job(id);
    bed.worker.until_idle(Duration::from_secs(1)).await;
    assert!(begun.elapsed() < Duration::from_secs(10), "the whole job takes 20 s");
    let sessions = namespace.sessions();
    bed.worker.stop().await.unwrap();
    assert_eq!(namespace.sessions(), sessions - 1);
}

const BLOCK: u64 = 4096;

/// A cluster whose files know their data. The file has two blocks of data at the start of every four.
async fn sparse_bed(extents: u64) -> Bed {
    let mut bed = Bed::new(2 * BLOCK as usize, u64::MAX).await;
    let file = bed.client.open(bed.ino, OpenOptions::read_write()).await.unwrap();
    for offset in (0..extents).map(|nth| nth * 4 * BLOCK) {
        bed.client.write_at(&file, offset, &pattern(offset + 1, 2 * BLOCK as usize)).await.unwrap();
    }
    bed.client.fsync(&file).await.unwrap();
    bed.client.release(file).await.unwrap();
    bed.content = content(&bed.client, bed.ino).await;
    bed
}

async fn forget_known_data(bed: &Bed) {
    let namespace = &bed.cluster.namespace;
    namespace.recall_for_reader(None, bed.ino).await.unwrap();
    namespace.edit(|txn| {
        let mut inode = txn.inode(bed.ino)?;
        inode.data = Default::default();
        txn.put_inode(bed.ino, &inode)
    });
}

/// The namespace knows all data of the first file, and none of the second, as if an older release had written it.
#[tokio::test(start_paused = true)]
async fn coded_file_keeps_its_holes() {
    for is_known in [true, false] {
        let bed = sparse_bed(10).await;
        let namespace = &bed.cluster.namespace;
        if !is_known {
            forget_known_data(&bed).await;
        }
        let outcome = namespace.convert(WORKER, &bed.to_coded(PIECE).await).await;
        assert_eq!(outcome, JobOutcome::Done { allocated_bytes: 20 * BLOCK });

        let replaced = Arc::new(AtomicU32::new(0));
        let seen = replaced.clone();
        bed.cluster.world.fault(move |_, request| {
            if let BrickRequest::Write { below, .. } = request {
                seen.store(below.elsewhere.iter().map(|extent| extent.len).sum(), Ordering::SeqCst);
            }
            None
        });
        let client = bed.cluster.client().await;
        let file = client.open(bed.ino, OpenOptions::read_write()).await.unwrap();
        let hole = client.seek_hole(&file, 0).await.unwrap();
        assert_eq!(hole, if is_known { 2 * BLOCK } else { 38 * BLOCK });
        client.write_at(&file, BLOCK, &pattern(7, 4 * BLOCK as usize)).await.unwrap();
        client.fsync(&file).await.unwrap();
        client.release(file).await.unwrap();
        assert_eq!(u64::from(replaced.load(Ordering::SeqCst)), 2 * BLOCK, "two of the blocks were holes");

        let expected = content(&client, bed.ino).await;
        let back = namespace.conversion(bed.ino, 0..2, |_| elsewhere(&bed.cluster)).await;
        assert_eq!(namespace.convert(WORKER, &back).await, JobOutcome::Done { allocated_bytes: 22 * BLOCK });
        assert!(content(&bed.cluster.client().await, bed.ino).await == expected);
    }
}

/// The bricks lack the whole chunk, or its end.
#[tokio::test(start_paused = true)]
async fn lost_data_fails_a_conversion() {
    for (left_bytes, is_coded) in [(0, true), (0, false), (5 * BLOCK, true), (5 * BLOCK, false)] {
        let bed = sparse_bed(3).await;
        bed.cluster.world.trim(bed.ino, left_bytes);
        let place = |size| if is_coded { coded(size, PIECE) } else { elsewhere(&bed.cluster) };
        let task = bed.cluster.namespace.conversion(bed.ino, 0..1, place).await;
        let changes = bed.cluster.world.changes.load(Ordering::SeqCst);
        let outcome = bed.cluster.namespace.convert(WORKER, &task).await;
        assert!(matches!(&outcome, JobOutcome::Failed(reason) if reason.contains("is lost")), "{outcome:?}");
        assert_eq!(bed.cluster.world.changes.load(Ordering::SeqCst), changes, "nothing is copied");
    }
}

#[tokio::test(start_paused = true)]
async fn pruning_frees_only_the_hidden_blocks() {
    let chunk = u64::from(crate::bricks::CHUNK_BYTES);
    let mut bed = Bed::new(3 * chunk as usize, u64::MAX).await;
    let hidden = Ranges::from_iter([BLOCK..2 * BLOCK, chunk - BLOCK..2 * chunk + BLOCK]);
    hidden.iter().for_each(|range| bed.content[range.start as usize..range.end as usize].fill(0));
    // No upper layer hides the blocks here, so reads and seeks show what the bricks have.
    forget_known_data(&bed).await;
    let task = PruneTask { data: bed.ino, layout: bed.cluster.namespace.attr_of(bed.ino).layout, hidden };
    bed.cluster.namespace.run_job(WORKER, Task::Prune(Added(task))).await;
    let client = bed.cluster.client().await;
    assert!(content(&client, bed.ino).await == bed.content);
    let file = client.open(bed.ino, OpenOptions::read_only()).await.unwrap();
    assert_eq!(client.seek_data(&file, chunk - BLOCK).await.unwrap(), 2 * chunk + BLOCK);
}
