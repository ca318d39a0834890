//! Members tell each other that a chunk is gone: at the same time, and late.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};
use wire::brick::BrickRequest;
use wire::id::ChunkVersion;
use wire::map::ReplicaState::{Offline, Serving};
use wire::net::{Fate, FaultSchedule, Identity, MemoryHub, Role};
use wire::status::Status;

use crate::support::{CHAIN, Cluster, key, status, until};

/// What bricks ask is on its way for so long that their calls to each other cross.
struct Far;

impl FaultSchedule for Far {
    fn fate(&self, from: &Identity, _: u64) -> Fate {
        let way = Duration::from_millis(if from.role == Role::Brick { 300 } else { 0 });
        Fate { arrives_after: Some(way), ..Fate::default() }
    }
}

/// Version of a write that has failed halfway: the member has it, and the head has not.
const HALFWAY: ChunkVersion = ChunkVersion(100_000);

async fn with_a_write_that_failed_halfway() -> Cluster {
    let cluster = Cluster::pair().await;
    cluster.forward(1, key(1, 0), ChunkVersion(0), HALFWAY, &[1; 300]).await;
    cluster
}

/// The chunk is recreated, and then word of the old one comes to both members.
async fn late_word_takes_nothing(cluster: &Cluster) {
    cluster.write(key(1, 0), 0, b"new").await;
    let (net, map) = (cluster.net(Role::Brick), cluster.namespace.map().epoch);
    for brick in [0, 1] {
        let late = BrickRequest::Drop { chain: cluster.chain(CHAIN), key: key(1, 0), version: HALFWAY };
        cluster.raw(&net, brick, map, late, Bytes::new()).await.unwrap();
        assert_eq!(cluster.read(brick, key(1, 0), 0, 9).await, "new", "brick {brick}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_word_of_a_failed_write_takes_nothing_new() {
    let cluster = with_a_write_that_failed_halfway().await;
    until("the head has taken it back", || async { cluster.metrics(1).dropped_chunks == 1 }).await;
    late_word_takes_nothing(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_word_of_a_trim_takes_nothing_new() {
    let cluster = with_a_write_that_failed_halfway().await;
    for size in [100, 0] {
        cluster.trim(1, 1, size).await;
    }
    // It shows in any chunk that the head makes.
    let (cluster, mut others) = (&cluster, 2..);
    until("the member has told the head", || {
        let other = key(others.next().unwrap(), 0);
        async move { cluster.write(other, 0, b"other").await > HALFWAY }
    })
    .await;
    late_word_takes_nothing(cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nobody_can_spend_all_versions() {
    let cluster = Cluster::pair().await;
    let (chain, chunk, version) = (cluster.chain(CHAIN), key(1, 0), ChunkVersion(u64::MAX));
    let (net, map) = (cluster.net(Role::Brick), cluster.namespace.map().epoch);
    for all in [
        BrickRequest::ReserveVersion { chain, key: chunk, version },
        BrickRequest::Drop { chain, key: chunk, version },
    ] {
        assert_eq!(status(cluster.raw(&net, 0, map, all, Bytes::new()).await), Status::Malformed);
    }
    assert_eq!(cluster.write(key(1, 0), 0, b"first").await, ChunkVersion(1));
}

/// Each has freed a file that the other has not yet. A third was freed by both, and recreated on one alone: that is above the tombstone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_head_copies_nothing_back_that_was_freed() {
    for ahead in [0, 1] {
        let cluster = Cluster::pair().await;
        for ino in 1..=3 {
            cluster.write(key(ino, 0), 0, &[1; 100_000]).await;
        }
        // A member that still doubts a chunk would have it levelled by the old head.
        for ino in 1..=3 {
            cluster.read(1, key(ino, 0), 0, 1).await;
        }
        for (brick, ino) in [(0, 1), (1, 2), (0, 3), (1, 3)] {
            cluster.trim(brick, ino, 0).await;
        }
        cluster.namespace.set_chain(CHAIN, &[(ahead, Serving), (1 - ahead, Offline)]);
        cluster.write(key(3, 0), 0, &[2; 50]).await;
        cluster.namespace.change(|map| {
            let chain = map.chains.get_mut(&CHAIN).unwrap();
            chain.members.sort_by_key(|member| member.brick);
            chain.members.iter_mut().for_each(|member| member.state = Serving);
            chain.epoch.0 += 2;
        });
        cluster.until_readable(&[0, 1]).await;
        for brick in [0, 1] {
            assert_eq!(cluster.holds(brick).await.len(), 1);
            assert_eq!(cluster.read(brick, key(3, 0), 0, 100).await[..], [2; 50]);
        }
    }
}

mod slow {
    use super::*;

    /// A second after a chunk was cut, and then removed, each member tells the other one that it is gone. They waited for each other's gate, and so did
    /// everybody else, for 15 s.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn members_that_tell_each_other_of_a_trim_hold_up_nobody() {
        let cluster = Cluster::pair_at(MemoryHub::with_weather(Arc::new(Far))).await;
        for ino in 1..4 {
            cluster.write(key(ino, 0), 0, &[1; 300]).await;
            for size in [100, 0] {
                tokio::join!(cluster.trim(0, ino, size), cluster.trim(1, ino, size));
            }
            let begun = Instant::now();
            while begun.elapsed() < Duration::from_secs(2) {
                let read = timeout(Duration::from_secs(8), cluster.read(0, key(ino, 0), 0, 300)).await;
                assert!(read.expect("a reader is held up").is_empty());
                sleep(Duration::from_millis(20)).await;
            }
            cluster.write(key(ino, 0), 0, &[2; 50]).await;
        }
        cluster.until_equal(0, 1).await;
        assert_eq!(cluster.holds(1).await.len(), 3);
    }
}
