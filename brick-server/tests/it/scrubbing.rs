//! The scrubber of brick 1.

use std::time::Duration;

use bytes::Bytes;
use wire::brick::{BrickReply, BrickRequest, ScrubReport};
use wire::net::Role;

use crate::support::{Cluster, flip, key, until};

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
