//! The scrubber of brick 1.

use std::time::Duration;

use bytes::Bytes;
use wire::brick::{BrickReply, BrickRequest, ScrubReport};
use wire::fuzz::Random;
use wire::map::ReplicaState::{Offline, Serving, Syncing};
use wire::net::Role;
use wire::rate_limit::BackgroundRate;

use crate::support::{CHAIN, Cluster, flip, key, until};

async fn scrubber(cluster: &Cluster, begin: bool) -> ScrubReport {
    let (net, epoch) = (cluster.net(Role::Admin), cluster.namespace.map().epoch);
    match cluster.raw(&net, 1, epoch, BrickRequest::Scrub { begin }, Bytes::new()).await.unwrap().0 {
        BrickReply::Scrub(report) => report,
        other => panic!("{other:?}"),
    }
}

async fn restart_with(cluster: &mut Cluster, scrub_period: Duration) {
    cluster.down(1).await;
    let mut config = cluster.config(1);
    config.scrub_period = scrub_period;
    cluster.up_with(1, config).await;
}

/// Asked to, the scrubber finds a flipped byte nobody has read, has it put right, and says so.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_scrubber_finds_what_nobody_reads() {
    let cluster = Cluster::pair().await;
    let mut data = vec![0xa5; 300_000];
    data[..8].copy_from_slice(b"forgotte");
    cluster.write(key(1, 0), 0, &data).await;
    cluster.write(key(2, 0), 0, &[1; 100_000]).await;
    for brick in [0, 1] {
        cluster.commit(brick).await;
    }
    assert_eq!(flip(&cluster.dir_of(1), b"forgotte"), 1);
    let ask = async |begin| scrubber(&cluster, begin).await;
    assert!(ask(true).await.running);
    until("the round is through", || async { !ask(false).await.running }).await;
    let report = ask(false).await;
    assert_eq!((report.rounds, report.bad_chunks, report.lost_blocks), (1, 1, 0), "{report:?}");
    assert_eq!(report.done_bytes, 400_000);
    assert_eq!(cluster.metrics(1).repaired_blocks, 1);
    assert!(cluster.holds(1).await.iter().all(|(_, _, corrupt)| *corrupt == 0));
}

/// A round that is asked for while one by the clock is under way reads everything now: it takes the place of that one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scrub_that_is_asked_for_waits_for_no_slow_one() {
    let mut cluster = Cluster::pair().await;
    for ino in 1..=8 {
        cluster.write(key(ino, 0), 0, &vec![0xa5; 1 << 20]).await;
    }
    restart_with(&mut cluster, Duration::from_secs(2)).await;
    let ask = async |begin| scrubber(&cluster, begin).await;
    until("a round by the clock is under way", || async {
        let report = ask(false).await;
        report.running && report.done_bytes > 0
    })
    .await;
    let begun = ask(true).await;
    assert!(begun.running && begun.done_bytes == 0, "{begun:?}");
    until("the round is through", || async { !ask(false).await.running }).await;
    let report = ask(false).await;
    assert_eq!((report.rounds, report.done_bytes), (begun.rounds + 1, 8 << 20), "{report:?}");
}

/// At once, though rounds are a week apart, and not from the beginning.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scrub_goes_on_after_a_restart() {
    let mut cluster = Cluster::pair().await;
    for ino in 1..=16 {
        cluster.write(key(ino, 0), 0, &vec![0xa5; 256 << 10]).await;
    }
    restart_with(&mut cluster, Duration::from_secs(4)).await;
    until("some of it is read", || async { scrubber(&cluster, false).await.done_bytes >= 1 << 20 }).await;
    restart_with(&mut cluster, Duration::from_secs(7 * 24 * 3600)).await;
    until("the round is through", || async { scrubber(&cluster, false).await.rounds == 1 }).await;
    assert_eq!(scrubber(&cluster, false).await.done_bytes, 4 << 20);
    assert!(cluster.metrics(1).scrubbed_bytes < 4 << 20);
}

/// Blocks 1, 2 and 3 are corrupt on brick 0. Only block 3 is intact on brick 1.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_block_is_listed_until_it_is_gone() {
    let cluster = Cluster::start(3).await;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Serving)]);
    cluster.until_readable(&[0, 1]).await;
    let chunk = key(1, 0);
    let data = Random(1).bytes(300_000);
    cluster.write(chunk, 0, &data).await;
    for (brick, blocks) in [(0, 1..4), (1, 1..3)] {
        cluster.commit(brick).await;
        blocks.for_each(|block| assert_eq!(flip(&cluster.dir_of(brick), &data[block * 4096..][..16]), 1));
    }
    let until_reported = async |brick, count| {
        let reported = || cluster.namespace.report(brick).map(|report| report.lost_blocks);
        until("the brick reports its lost blocks", || async { reported() == Some(count) }).await;
    };
    let set_chain = async |members: &[_]| {
        cluster.namespace.set_chain(CHAIN, members);
        until("the head has the map", || async { cluster.epoch_of(0) == cluster.namespace.map().epoch })
            .await;
    };
    set_chain(&[(0, Serving), (1, Offline)]).await;
    cluster.holds(0).await;
    assert_eq!(cluster.bad_blocks(0).await, [(chunk, vec![1, 2, 3])]);
    set_chain(&[(0, Serving), (1, Serving)]).await;
    until_reported(0, 2).await;

    cluster.write(chunk, 9 * 4096, &[1; 4096]).await;
    assert_eq!(cluster.bad_blocks(0).await, [(chunk, vec![1, 2])]);
    cluster.write(chunk, 4096, &[1; 4096]).await;
    assert_eq!(cluster.bad_blocks(0).await, [(chunk, vec![2])]);

    set_chain(&[(0, Serving), (2, Syncing)]).await;
    until_reported(2, 1).await;
    cluster.trim(0, 1, 0).await;
    until_reported(0, 0).await;
}

/// Two chunks are fragmented, and one of them changes after the scrub.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scrub_defragments_chunks_at_rest() {
    let mut cluster = Cluster::pair().await;
    let mut data = Random(1).bytes(1 << 20);
    for ino in [1, 2] {
        cluster.write(key(ino, 0), 0, &data).await;
        for offset in (0..1 << 20).step_by(40_960) {
            data[offset..offset + 4096].fill(7);
            cluster.write(key(ino, 0), offset as u32, &[7; 4096]).await;
        }
    }
    cluster.commit_all().await;
    cluster.down(1).await;
    let config = brick_server::Config { defragment_after: Duration::from_secs(2), ..cluster.config(1) };
    cluster.up_with(1, config).await;
    cluster.until_readable(&[0, 1]).await;
    scrubber(&cluster, true).await;
    until("the round is through", || async { !scrubber(&cluster, false).await.running }).await;
    cluster.write(key(1, 0), 0, &[7; 4096]).await;
    until("a chunk is rewritten", || async { cluster.metrics(1).defragmented_bytes > 0 }).await;
    assert_eq!(cluster.metrics(1).defragmented_bytes, 1 << 20);
    assert!(cluster.read(1, key(2, 0), 0, 1 << 20).await == data);
    assert_eq!(cluster.holds(0).await, cluster.holds(1).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scrub_waits_while_background_work_is_paused() {
    let cluster = Cluster::pair().await;
    let set_rate = |rate| {
        cluster.namespace.change(|map| {
            *map.background = rate;
        });
    };
    set_rate(BackgroundRate::Paused);
    for ino in 1..=3 {
        cluster.write(key(ino, 0), 0, &[1; 10_000]).await;
    }
    scrubber(&cluster, true).await;
    until("a chunk is read", || async { scrubber(&cluster, false).await.done_bytes > 0 }).await;
    // Users' work continues.
    for round in 0..20 {
        cluster.write(key(1, 0), 0, &[round; 10_000]).await;
        cluster.commit(1).await;
    }
    assert_eq!(scrubber(&cluster, false).await.done_bytes, 10_000);
    set_rate(BackgroundRate::Normal);
    until("the round is through", || async { scrubber(&cluster, false).await.rounds == 1 }).await;
}
