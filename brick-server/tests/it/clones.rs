//! Clones: they share blocks on every replica, and each chunk keeps its own bytes.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use store::dir::LockedDir;
use store::salvage::salvage;
use store::{ChunkStore, Limits};
use wire::brick::{BrickReply, BrickRequest, WriteOp, WriterId};
use wire::chunk::ChunkKey;
use wire::id::{BrickId, CallSeq, ChainId, ChunkVersion, SessionId};
use wire::map::ReplicaState::{Offline, Serving, Syncing};
use wire::net::Role;
use wire::status::Status;

use crate::support::{CHAIN, CLUSTER, Cluster, flip, key, status, until};

const MIB: u32 = 1 << 20;
/// The size of [`content`], in whole blocks.
const BYTES: u32 = 25 * 4096;

/// Bytes whose third block begins with `unlucky!`.
fn content() -> Vec<u8> {
    let mut data: Vec<u8> = (0..BYTES).map(|at| (at % 251) as u8).collect();
    data[8192..8200].copy_from_slice(b"unlucky!");
    data
}

fn whole(from: ChunkKey) -> WriteOp {
    WriteOp::Clone { from, offset: 0, len: 4 * MIB }
}

/// Clones a whole chunk, and returns the change of the allocated bytes.
async fn clone(cluster: &Cluster, from: ChunkKey, to: ChunkKey) -> i64 {
    cluster.change(to, whole(from), &[]).await.1
}

/// A pair in which file 2 is a durable clone of file 1.
async fn with_a_clone() -> Cluster {
    let cluster = Cluster::pair().await;
    cluster.write(key(1, 0), 0, &content()).await;
    assert_eq!(clone(&cluster, key(1, 0), key(2, 0)).await, i64::from(BYTES));
    cluster.commit_all().await;
    cluster
}

async fn expect(cluster: &Cluster, bricks: &[u32], chunk: ChunkKey, wanted: &[u8]) {
    for brick in bricks {
        assert!(cluster.read(*brick, chunk, 0, MIB).await == wanted, "{chunk} at brick {brick}");
    }
}

/// Stops a brick and returns the bytes that its blocks take.
async fn stop_and_measure(cluster: &mut Cluster, brick: u32) -> u64 {
    cluster.down(brick).await;
    let held = LockedDir::acquire(&cluster.dir_of(brick), CLUSTER, None).unwrap();
    held.open(Limits::default()).unwrap().usage().used_bytes
}

/// 10 GiB in 64 parallel requests take no space, and no data travels.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clones_share_blocks_on_every_replica() {
    let mut cluster = Cluster::pair().await;
    for offset in (0..4).map(|mib| mib * MIB) {
        cluster.write(key(1, 0), offset, &vec![7; MIB as usize]).await;
    }
    let clones = stream::iter(0..2560).map(|index| clone(&cluster, key(1, 0), key(2, index)));
    let deltas: Vec<i64> = clones.buffer_unordered(64).collect().await;
    assert_eq!(deltas, vec![4 << 20; 2560]);
    cluster.commit_all().await;
    assert_eq!((cluster.metrics(0).resync_bytes, cluster.metrics(0).change_bytes), (0, 4 << 20));
    expect(&cluster, &[0, 1], key(2, 2559), &vec![7; MIB as usize]).await;
    for brick in [0, 1] {
        assert_eq!(stop_and_measure(&mut cluster, brick).await, 4 << 20);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clone_replaces_its_range_with_data_and_holes() {
    let cluster = with_a_clone().await;
    cluster.write(key(3, 0), 4096, b"short").await;
    let range = WriteOp::Clone { from: key(3, 0), offset: 4096, len: 3 * 4096 };
    assert_eq!(cluster.change(key(2, 0), range, &[]).await.1, -2 * 4096);
    let mut wanted = content();
    wanted[4096..4 * 4096].fill(0);
    wanted[4096..4101].copy_from_slice(b"short");
    expect(&cluster, &[0, 1], key(2, 0), &wanted).await;
    for (to, delta, len) in [(key(2, 0), -23 * 4096, BYTES), (key(4, 0), 0, 0)] {
        assert_eq!(clone(&cluster, key(9, 0), to).await, delta);
        expect(&cluster, &[0, 1], to, &vec![0; len as usize]).await;
    }
    expect(&cluster, &[0, 1], key(1, 0), &content()).await;
    assert_eq!(cluster.metrics(0).resync_bytes, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_duplicate_does_not_clone_a_newer_source() {
    let cluster = with_a_clone().await;
    let writer = cluster.writer();
    let send = || cluster.try_change(key(3, 0), writer, whole(key(1, 0)), &[]);
    let first = send().await.unwrap();
    cluster.write(key(1, 0), 0, b"newer").await;
    assert_eq!(send().await.unwrap(), first);
    expect(&cluster, &[0, 1], key(3, 0), &content()).await;
}

/// Only the replica has applied the first attempt, and the source is written before the retry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_with_a_newer_source_leaves_equal_replicas() {
    let cluster = with_a_clone().await;
    let source = cluster.holds(0).await[0].0;
    let stamp =
        [&source.version.0.to_le_bytes()[..], &source.len.to_le_bytes(), &source.digest.to_le_bytes()];
    let (writer, change) = (cluster.writer(), whole(key(1, 0)));
    let (chain, base, to) = (cluster.chain(CHAIN), ChunkVersion(0), ChunkVersion(1));
    let first = BrickRequest::Forward { chain, key: key(3, 0), writer, base, to, change, pipelined: None };
    let (net, epoch) = (cluster.net(Role::Brick), cluster.namespace.map().epoch);
    cluster.raw(&net, 1, epoch, first, stamp.concat().into()).await.unwrap();
    cluster.write(key(1, 0), 0, b"newer").await;
    cluster.try_change(key(3, 0), writer, change, &[]).await.unwrap();
    expect(&cluster, &[0, 1], key(3, 0), &[b"newer", &content()[5..]].concat()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_clones_are_rejected() {
    let cluster = with_a_clone().await;
    cluster.namespace.set_chain(ChainId(2), &[(0, Serving)]);
    let foreign = BrickRequest::Write {
        chain: cluster.chain(ChainId(2)),
        key: key(5, 0),
        writer: cluster.writer(),
        answered_below: CallSeq(0),
        change: WriteOp::Write { offset: 0 },
        below: Default::default(),
        follows: Default::default(),
    };
    cluster.call(0, foreign, Bytes::from_static(b"on another chain")).await.unwrap();
    for (from, payload) in [(key(3, 0), &b""[..]), (key(5, 0), b""), (key(1, 0), b"payload")] {
        let sent = cluster.try_change(key(3, 0), cluster.writer(), whole(from), payload).await;
        assert_eq!(status(sent), Status::Malformed, "from {from}");
    }
    for (offset, len) in [(1, 4096), (0, 100), (0, 0), (64 * MIB, 4096), (4096, u32::MAX - 4095)] {
        let change = WriteOp::Clone { from: key(1, 0), offset, len };
        let sent = cluster.try_change(key(3, 0), cluster.writer(), change, &[]).await;
        assert_eq!(status(sent), Status::Malformed, "{change:?}");
    }
    let ended = WriterId { session: SessionId(2), seq: CallSeq(1) };
    cluster.namespace.change(|map| {
        map.blocked.insert(ended.session, map.epoch);
    });
    let sent = cluster.try_change(key(3, 0), ended, whole(key(1, 0)), &[]).await;
    assert_eq!(status(sent), Status::SessionGone);
    assert_eq!(cluster.holds(1).await.len(), 2);
}

/// A truncation has reached only one replica, or only one has applied a write.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_with_another_source_gets_the_copy_of_the_head() {
    for truncated in [None, Some((0, 0)), Some((0, 5000)), Some((1, 0)), Some((1, 5000))] {
        let cluster = with_a_clone().await;
        // A pending version would make the replica reconcile its source first.
        expect(&cluster, &[1], key(1, 0), &content()).await;
        let mut wanted = content();
        match truncated {
            Some((brick, size)) => {
                cluster.trim(brick, 1, size).await;
                wanted.truncate(if brick == 0 { size as usize } else { wanted.len() });
            }
            None => cluster.forward(1, key(1, 0), ChunkVersion(1), ChunkVersion(2), b"unacknowledged").await,
        }
        clone(&cluster, key(1, 0), key(3, 0)).await;
        expect(&cluster, &[0, 1], key(3, 0), &wanted).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn opposite_clones_and_writes_leave_equal_replicas() {
    let cluster = with_a_clone().await;
    let clones = async |from, to| {
        for _ in 0..200 {
            let sent = cluster.try_change(key(to, 0), cluster.writer(), whole(key(from, 0)), &[]);
            sent.await.unwrap();
        }
    };
    let writes = async {
        for byte in 0..200 {
            cluster.write(key(1, 0), 100 * byte, &[byte as u8; 100]).await;
        }
    };
    tokio::join!(clones(1, 2), clones(2, 1), writes);
    assert_eq!(cluster.holds(0).await, cluster.holds(1).await);
    assert_eq!(cluster.metrics(0).resync_bytes, 0);
}

/// A read repairs the block for one chunk, and the scrubber repairs it for the other.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_shared_block_is_repaired_for_each_chunk() {
    let cluster = with_a_clone().await;
    assert_eq!(flip(&cluster.dir_of(1), b"unlucky!"), 1);
    expect(&cluster, &[1], key(1, 0), &content()).await;
    assert_eq!(cluster.metrics(1).repaired_blocks, 1);
    let (net, epoch) = (cluster.net(Role::Admin), cluster.namespace.map().epoch);
    let scrub =
        async |begin| match cluster.raw(&net, 1, epoch, BrickRequest::Scrub { begin }, Bytes::new()).await {
            Ok((BrickReply::Scrub(report), _)) => report,
            other => panic!("{other:?}"),
        };
    scrub(true).await;
    until("the round has ended", || async { !scrub(false).await.running }).await;
    let report = scrub(false).await;
    assert_eq!((report.bad_chunks, report.lost_blocks), (1, 0));
    assert_eq!([report.done_bytes, report.total_bytes], [2 * u64::from(BYTES); 2]);
    expect(&cluster, &[1], key(2, 0), &content()).await;
    assert_eq!(cluster.metrics(1).repaired_blocks, 2);
}

/// The new replica stores each chunk separately. The drained brick frees the shared blocks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_moves_clones_as_copies() {
    let mut cluster = Cluster::start(2).await;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving)]);
    cluster.write(key(1, 0), 0, &content()).await;
    clone(&cluster, key(1, 0), key(2, 0)).await;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Syncing)]);
    cluster.until_readable(&[1]).await;
    cluster.namespace.set_chain(CHAIN, &[(1, Serving)]);
    until("the drained brick is empty", async || cluster.holds(0).await.is_empty()).await;
    for ino in [1, 2] {
        expect(&cluster, &[1], key(ino, 0), &content()).await;
    }
    assert_eq!(stop_and_measure(&mut cluster, 0).await, 0);
    assert_eq!(stop_and_measure(&mut cluster, 1).await, 2 * u64::from(BYTES));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn salvage_extracts_clones_whose_source_is_deleted() {
    let mut cluster = with_a_clone().await;
    clone(&cluster, key(2, 0), key(3, 0)).await;
    cluster.write(key(3, 0), 5000, b"its own").await;
    cluster.trim(1, 1, 0).await;
    cluster.down(1).await;
    let out = tempfile::tempdir().unwrap();
    let report = salvage(&cluster.dir_of(1), out.path(), 4 * MIB, &mut |_| {}).unwrap();
    assert_eq!((report.files, report.whole), (2, 2), "{report:?}");
    let mut modified = content();
    modified[5000..5007].copy_from_slice(b"its own");
    assert!(std::fs::read(out.path().join("ino-2")).unwrap() == content());
    assert!(std::fs::read(out.path().join("ino-3")).unwrap() == modified);
}

/// An operation on a file of one chunk.
#[derive(Debug, Clone)]
enum Op {
    Write { offset: usize, len: usize },
    Punch { offset: usize, len: usize },
    Clone { from: u64, offset: usize, len: usize },
    Truncate { size: usize },
}

/// Applies operations to the serving `bricks` and to the model, and compares all files after each.
async fn run(cluster: &Cluster, bricks: &[u32], model: &mut BTreeMap<u64, Vec<u8>>, ops: &[(u64, Op, u8)]) {
    for (ino, op, byte) in ops.iter().cloned() {
        let (chunk, mut data) = (key(ino, 0), model[&ino].clone());
        match op {
            Op::Write { offset, len } => {
                data.resize(data.len().max(offset + len), 0);
                data[offset..][..len].fill(byte);
                cluster.write(chunk, offset as u32, &data[offset..][..len]).await;
            }
            Op::Punch { offset, len } => {
                data.iter_mut().skip(offset).take(len).for_each(|byte| *byte = 0);
                cluster.change(chunk, WriteOp::Punch { offset: offset as u32, len: len as u32 }, &[]).await;
            }
            Op::Clone { from, .. } if from == ino => continue,
            Op::Clone { from, offset, len } => {
                let source = &model[&from];
                if source.len() > offset {
                    data.resize(data.len().max(source.len().min(offset + len)), 0);
                }
                for (at, byte) in data.iter_mut().enumerate().skip(offset).take(len) {
                    *byte = source.get(at).copied().unwrap_or(0);
                }
                let change = WriteOp::Clone { from: key(from, 0), offset: offset as u32, len: len as u32 };
                cluster.change(chunk, change, &[]).await;
            }
            Op::Truncate { size } => {
                data.truncate(size);
                for brick in bricks {
                    cluster.trim(*brick, ino, size as u64).await;
                }
            }
        }
        model.insert(ino, data);
        for (ino, data) in &*model {
            expect(cluster, bricks, key(*ino, 0), data).await;
        }
    }
}

/// A file was truncated, took the layout of a clone's source, and has the chunk again on another chain. The first chain
/// still has a removal to announce and a copy to reconcile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_chain_leaves_the_chunks_of_another_alone() {
    let cluster = Cluster::pair().await;
    let (brick, admin) = (cluster.net(Role::Brick), cluster.net(Role::Admin));
    for (holder, other_chain) in [(0, ChainId(2)), (1, ChainId(3))] {
        cluster.namespace.set_chain(other_chain, &[(holder, Serving)]);
        let moved = key(10 + u64::from(holder), 0);
        let write = BrickRequest::Write {
            chain: cluster.chain(other_chain),
            key: moved,
            writer: cluster.writer(),
            answered_below: CallSeq(0),
            change: WriteOp::Write { offset: 0 },
            below: Default::default(),
            follows: Default::default(),
        };
        cluster.call(holder, write, Bytes::from_static(b"moved")).await.unwrap();
        let before = (cluster.holds(0).await, cluster.holds(1).await);
        let (chain, map) = (cluster.chain(CHAIN), cluster.namespace.map().epoch);
        let level = BrickRequest::Reconcile { chain, key: moved, replica: BrickId(1) };
        cluster.raw(&admin, 0, map, level, Bytes::new()).await.unwrap();
        let late = BrickRequest::Drop { chain, key: moved, version: ChunkVersion(1000) };
        cluster.raw(&brick, holder, map, late, Bytes::new()).await.unwrap();
        assert_eq!((cluster.holds(0).await, cluster.holds(1).await), before, "on brick {holder}");
    }
}

mod slow {
    use super::*;

    /// Random operations before a crash of both bricks, while one is down, and after its resync. Deleting the last file frees
    /// the last block.
    #[test]
    fn clones_and_sources_keep_their_own_bytes() {
        let op = prop_oneof![
            3 => (0usize..100_000, 1usize..80_000).prop_map(|(offset, len)| Op::Write { offset, len }),
            2 => (0usize..100_000, 1usize..80_000).prop_map(|(offset, len)| Op::Punch { offset, len }),
            2 => (1u64..=4).prop_map(|from| Op::Clone { from, offset: 0, len: 4 << 20 }),
            3 => (1u64..=4, 0usize..30, 1usize..30)
                .prop_map(|(from, first, blocks)| Op::Clone { from, offset: first * 4096, len: blocks * 4096 }),
            1 => (1usize..100_000).prop_map(|size| Op::Truncate { size }),
            1 => Just(Op::Truncate { size: 0 }),
        ];
        let case = prop::collection::vec((1u64..=4, op, 1u8..), 60);
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let mut runner = TestRunner::new_with_rng(
            Config { cases: 6, max_shrink_iters: 0, failure_persistence: None, ..Config::default() },
            TestRng::deterministic_rng(RngAlgorithm::ChaCha),
        );
        let done = runner.run(&case, |ops| {
            runtime.block_on(async {
                let mut cluster = with_a_clone().await;
                let mut model =
                    BTreeMap::from([(1, content()), (2, content()), (3, Vec::new()), (4, Vec::new())]);
                run(&cluster, &[0, 1], &mut model, &ops[..15]).await;
                cluster.commit_all().await;
                cluster.restart(&[0, 1]).await;
                run(&cluster, &[0, 1], &mut model, &ops[15..30]).await;
                cluster.crash(1).await;
                cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Offline)]);
                run(&cluster, &[0], &mut model, &ops[30..45]).await;
                cluster.up(1).await;
                cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Syncing)]);
                cluster.until_readable(&[0, 1]).await;
                run(&cluster, &[0, 1], &mut model, &ops[45..]).await;
                run(
                    &cluster,
                    &[0, 1],
                    &mut model,
                    &[1, 2, 3, 4].map(|ino| (ino, Op::Truncate { size: 0 }, 0)),
                )
                .await;
                for brick in [0, 1] {
                    assert_eq!(stop_and_measure(&mut cluster, brick).await, 0);
                }
            });
            Ok(())
        });
        done.unwrap();
    }
}
