//! The holder of a write lease replays its unstable writes blindly and in order. All replicas end with its bytes.

use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use proptest::{prelude::*, sample::subsequence};
use wire::brick::WriteOp;
use wire::id::ChunkVersion;
use wire::map::ReplicaState::{Offline, Serving, Syncing};

use crate::support::{CHAIN, Cluster, flip, key};

/// Unstable writes of one chunk, in the order of their acknowledgement.
type Unstable<'a> = [(WriteOp, &'a [u8])];

const WRITES: &Unstable = &[
    (WriteOp::Write { offset: 0 }, b"aaaaaa"),
    (WriteOp::Write { offset: 4 }, b"bbbb"),
    (WriteOp::Punch { offset: 5, len: 2 }, b""),
];

async fn send(cluster: &Cluster, writes: &Unstable<'_>) {
    for (change, data) in writes {
        cluster.change(key(1, 0), *change, data).await;
    }
}

async fn expect(cluster: &Cluster, wanted: &[u8]) {
    for brick in [0, 1] {
        assert_eq!(cluster.read(brick, key(1, 0), 0, wanted.len() as u32).await, wanted, "at brick {brick}");
    }
    cluster.until_equal(0, 1).await;
}

/// A pair with ten durable bytes in the chunk.
async fn with_durable_bytes() -> Cluster {
    let cluster = Cluster::pair().await;
    cluster.write(key(1, 0), 0, b"----------").await;
    cluster.commit_all().await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_restores_a_chunk_that_was_lost_whole() {
    let mut cluster = Cluster::pair().await;
    send(&cluster, WRITES).await;
    cluster.restart(&[0, 1]).await;
    send(&cluster, WRITES).await;
    expect(&cluster, b"aaaab\0\0b").await;
}

/// The second crash interrupts the replay, of which a part is durable by then.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_survives_a_second_crash() {
    let mut cluster = with_durable_bytes().await;
    send(&cluster, WRITES).await;
    cluster.restart(&[0, 1]).await;
    send(&cluster, &WRITES[..1]).await;
    cluster.commit_all().await;
    send(&cluster, &WRITES[1..2]).await;
    cluster.restart(&[0, 1]).await;
    send(&cluster, WRITES).await;
    expect(&cluster, b"aaaab\0\0b--").await;
}

/// The head loses a write that the other replica has committed, and gives its version to other bytes. That replica is
/// resynced and becomes the head.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_version_that_was_used_twice_does_not_hide_a_difference() {
    let mut cluster = with_durable_bytes().await;
    cluster.forward(1, key(1, 0), ChunkVersion(1), ChunkVersion(2), b"lost").await;
    cluster.down(1).await;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Offline)]);
    assert_eq!(cluster.write(key(1, 0), 6, b"N").await, ChunkVersion(2));
    cluster.up(1).await;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Syncing)]);
    cluster.until_readable(&[0, 1]).await;
    cluster.namespace.set_chain(CHAIN, &[(1, Serving), (0, Serving)]);
    expect(&cluster, b"------N---").await;
    send(&cluster, &[(WriteOp::Write { offset: 0 }, b"lost"), (WriteOp::Write { offset: 6 }, b"N")]).await;
    expect(&cluster, b"lost--N---").await;
}

/// The restarted head takes the other replica's newer copy, which has a corrupt block elsewhere.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replay_applies_to_a_copy_with_a_corrupt_block() {
    let mut cluster = with_durable_bytes().await;
    cluster.crash(0).await;
    cluster.namespace.set_chain(CHAIN, &[(1, Serving), (0, Offline)]);
    let mut newer = vec![b'9'; 150_000];
    newer[17 * 4096..][..8].copy_from_slice(b"unlucky!");
    cluster.write(key(1, 0), 0, &newer).await;
    cluster.commit(1).await;
    assert_eq!(flip(&cluster.dir_of(1), b"unlucky!"), 1);
    cluster.up(0).await;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Serving)]);
    send(&cluster, WRITES).await;
    for brick in [0, 1] {
        assert_eq!(cluster.read(brick, key(1, 0), 0, 10).await, b"aaaab\0\0b99"[..], "at brick {brick}");
    }
}

/// Release 0.1.0 stores versions that have a time in milliseconds above their low 20 bits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn versions_with_high_bits_stay_valid() {
    let high = ChunkVersion(1_798_000_000_000 << 20);
    let mut cluster = Cluster::pair().await;
    cluster.crash(0).await;
    cluster.forward(1, key(1, 0), ChunkVersion(0), high, b"----------").await;
    cluster.commit(1).await;
    cluster.up(0).await;
    assert_eq!(cluster.write(key(1, 0), 0, b"new").await.0, high.0 + 1);
    expect(&cluster, b"new-------").await;
    for brick in [0, 1] {
        cluster.trim(brick, 1, 0).await;
    }
    assert!(cluster.write(key(1, 0), 0, b"recreated").await.0 > high.0 + 1);
    expect(&cluster, b"recreated").await;
}

/// The result does not depend on which bricks crash, on what they had committed, or on a change of head.
#[test]
fn a_replay_ends_as_if_no_brick_had_crashed() {
    let writes = proptest::collection::vec((0u32..24, 1usize..12, prop::bool::weighted(0.2)), 1..6);
    let case = (writes, 0usize..8, subsequence(vec![0u32, 1], 1..=2), 0usize..8);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let mut runner = TestRunner::new_with_rng(
        Config { cases: 16, failure_persistence: None, ..Config::default() },
        TestRng::deterministic_rng(RngAlgorithm::ChaCha),
    );
    let done = runner.run(&case, |(writes, commit_at, restarted, new_head_at)| {
        runtime.block_on(async {
            let mut cluster = Cluster::pair().await;
            let mut model = vec![b'-'; 40];
            cluster.write(key(1, 0), 0, &model).await;
            cluster.commit_all().await;
            let mut unstable = Vec::new();
            for (number, (offset, len, is_punch)) in writes.into_iter().enumerate() {
                let data = vec![if is_punch { 0 } else { b'a' + number as u8 }; len];
                model[offset as usize..][..len].copy_from_slice(&data);
                let (change, data) = match is_punch {
                    true => (WriteOp::Punch { offset, len: len as u32 }, Vec::new()),
                    false => (WriteOp::Write { offset }, data),
                };
                cluster.change(key(1, 0), change, &data).await;
                unstable.push((change, data));
                if number == commit_at {
                    cluster.commit_all().await;
                }
            }
            cluster.restart(&restarted).await;
            for (number, (change, data)) in unstable.iter().enumerate() {
                if number == new_head_at {
                    cluster.namespace.set_chain(CHAIN, &[(1, Serving), (0, Serving)]);
                }
                cluster.change(key(1, 0), *change, data).await;
            }
            expect(&cluster, &model).await;
        });
        Ok(())
    });
    done.unwrap();
}
