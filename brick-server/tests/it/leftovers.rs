//! A brick that has left a chain keeps nothing of it.

use bytes::Bytes;
use wire::brick::{BrickReply, BrickRequest, WriteOp};
use wire::map::ReplicaState::{LastServing, Offline, Serving, Syncing};
use wire::map::{ClusterMap, Replica};
use wire::net::Role;
use wire::status::Status;

use crate::support::*;

/// What a chain left behind is freed, what other chains hold stays; when the brick is a member
/// again it is given everything, however quickly the maps follow each other.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_chain_that_left_is_freed() {
    let mut cluster = Cluster::pair().await;
    for n in 0..300 {
        cluster.write(key(n, 0), 0, &[n as u8; 5000]).await;
    }
    cluster.commit(1).await;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving)]);
    cluster.change(key(1, 0), WriteOp::Write { offset: 0 }, b"without it").await;
    until("brick 1 holds nothing", async || cluster.holds(1).await.is_empty()).await;
    assert_eq!(cluster.holds(0).await.len(), 300);
    // Back and away and back, faster than anything is freed.
    for _ in 0..5 {
        cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Syncing)]);
        cluster.write(key(2, 0), 0, b"changed").await;
        cluster.namespace.set_chain(CHAIN, &[(0, Serving)]);
        cluster.write(key(3, 0), 0, b"changed").await;
    }
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Syncing)]);
    cluster.write(key(4, 0), 0, b"changed").await;
    cluster.until_readable(&[1]).await;
    cluster.until_equal(0, 1).await;
    assert_eq!(cluster.holds(1).await.len(), 300);
    // A brick that was down while its chain left it frees it when it comes up.
    cluster.down(1).await;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving)]);
    cluster.up(1).await;
    until("brick 1 holds nothing again", async || cluster.holds(1).await.is_empty()).await;
    assert_eq!(cluster.holds(0).await.len(), 300);
}

/// A namespace that was set back gives a map by which the brick has left its chain: it takes none that is older than what it had in the
/// life before, frees nothing by it and serves nothing by it. By a newer one it goes on.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_map_is_not_taken_after_a_restart() {
    let mut cluster = Cluster::pair().await;
    for n in 0..20 {
        cluster.write(key(n, 0), 0, &[n as u8; 5000]).await;
    }
    cluster.commit(1).await;
    let mut old = cluster.namespace.map();
    let chain = old.chains.get_mut(&CHAIN).unwrap();
    chain.epoch.0 += 1;
    chain.members = vec![Replica { brick: wire::id::BrickId(0), state: Serving }];
    for _ in 0..1000 {
        cluster.namespace.change(|_| {});
    }
    let newest = cluster.namespace.map();
    until("both have the newest map", async || {
        [0, 1].iter().all(|brick| cluster.epoch_of(*brick) == newest.epoch)
    })
    .await;
    cluster.down(1).await;
    cluster.namespace.set_back(old);
    cluster.up(1).await;
    until("it says why it is not let in", async || cluster.refusal(1) == Some(Status::NamespaceBehind)).await;
    assert!(cluster.namespace.map().epoch < newest.epoch, "the old map is still the old one");
    assert_eq!(cluster.epoch_of(1).0, 0, "it has no map to serve by");
    assert_eq!(cluster.holds(1).await.len(), 20);
    until("a brick that runs on hears of it", async || cluster.refusal(0) == Some(Status::NamespaceBehind))
        .await;
    assert_eq!(cluster.epoch_of(0), newest.epoch);
    let next = ClusterMap { epoch: wire::id::MapEpoch(newest.epoch.0 + 1000), ..newest };
    cluster.namespace.set_back(next);
    cluster.until_readable(&[0, 1]).await;
    assert_eq!(cluster.holds(1).await.len(), 20);
}

/// Two and a half MiB, with a block that begins with `forgotte` in the first one and in the last part.
fn marked() -> Vec<u8> {
    let mut data: Vec<u8> = (0..5u32 << 19).map(|at| (at % 251) as u8).collect();
    for at in [8192, 2 << 20] {
        data[at..at + 8].copy_from_slice(b"forgotte");
    }
    data
}

async fn write_all(cluster: &Cluster, data: &[u8]) {
    for (offset, part) in (0..).step_by(1 << 20).zip(data.chunks(1 << 20)) {
        cluster.write(key(1, 0), offset, part).await;
    }
}

async fn bad_blocks(cluster: &Cluster, brick: u32) -> u32 {
    cluster.holds(brick).await.iter().map(|(_, _, bad)| bad).sum()
}

/// While the brick with the good copy is away its substitute gets one with rotten blocks, and the chunk is changed elsewhere.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_has_left_frees_no_block_that_nobody_else_can_read() {
    let mut cluster = Cluster::start(3).await;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Serving)]);
    let mut data = marked();
    write_all(&cluster, &data).await;
    for brick in [0, 1] {
        cluster.commit(brick).await;
    }
    cluster.down(1).await;
    assert_eq!(flip(&cluster.dir_of(0), b"forgotte"), 2);
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (2, Syncing), (1, Offline)]);
    cluster.until_readable(&[0, 2]).await;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (2, Serving)]);
    cluster.write(key(1, 0), 100_000, b"changed").await;
    data[100_000..100_007].copy_from_slice(b"changed");
    assert_eq!((bad_blocks(&cluster, 0).await, bad_blocks(&cluster, 2).await), (2, 2));

    cluster.up(1).await;
    until("brick 1 holds nothing", async || cluster.holds(1).await.is_empty()).await;
    for brick in [0, 2] {
        assert_eq!(bad_blocks(&cluster, brick).await, 0, "brick {brick}");
        for (offset, part) in (0..).step_by(1 << 20).zip(data.chunks(1 << 20)) {
            assert!(cluster.read(brick, key(1, 0), offset, 1 << 20).await == part, "brick {brick}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_nobody_can_be_asked_about_is_kept() {
    let mut cluster = Cluster::start(3).await;
    let other = wire::id::ChainId(2);
    cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Serving)]);
    cluster.namespace.set_chain(other, &[(2, Serving), (1, Serving)]);
    cluster.write(key(1, 0), 0, b"of the first").await;
    until("it is written to the other chain", async || {
        let (chain, writer, change) = (cluster.chain(other), cluster.writer(), WriteOp::Write { offset: 0 });
        let request = BrickRequest::Write {
            chain,
            key: key(2, 0),
            writer,
            answered_below: writer.seq,
            change,
            below: Default::default(),
            follows: Default::default(),
        };
        cluster.call(2, request, Bytes::from_static(b"of the other")).await.is_ok()
    })
    .await;
    assert_eq!(cluster.holds(1).await.len(), 2);
    cluster.down(0).await;
    cluster.namespace.set_chain(CHAIN, &[(0, LastServing)]);
    cluster.namespace.set_chain(other, &[(2, Serving)]);
    until("one is freed", async || cluster.holds(1).await.len() < 2).await;
    assert_eq!(cluster.holds(1).await.iter().map(|(chunk, ..)| chunk.key).collect::<Vec<_>>(), [key(1, 0)]);
    cluster.up(0).await;
    cluster.namespace.set_chain(CHAIN, &[(0, Serving)]);
    until("both are", async || cluster.holds(1).await.is_empty()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_offer_changes_nothing_that_can_be_read() {
    let mut cluster = Cluster::pair().await;
    write_all(&cluster, &marked()).await;
    cluster.commit(1).await;
    assert_eq!(flip(&cluster.dir_of(1), b"forgotte"), 2);
    let (net, epoch) = (cluster.net(Role::Brick), cluster.namespace.map().epoch);
    let mend = |offset| BrickRequest::Handoff { chain: cluster.chain(CHAIN), key: key(1, 0), offset };
    let offer =
        async |offset, bytes: Vec<u8>| match cluster.raw(&net, 1, epoch, mend(offset), bytes.into()).await {
            Ok((BrickReply::Verified { corrupt_blocks, .. }, _)) => Ok(corrupt_blocks),
            other => Err(status(other)),
        };
    assert_eq!(offer(0, vec![7; 1 << 20]).await, Ok(2));
    assert_eq!(offer(100, vec![7; 4096]).await, Err(Status::Malformed));
    assert_eq!(offer(u32::MAX - 4095, vec![7; 8192]).await, Err(Status::Malformed));
    assert_eq!(status(cluster.call(1, mend(0), Bytes::new()).await), Status::Forbidden);
    assert_eq!(offer(8192, marked()[8192..16_384].to_vec()).await, Ok(1));
    // What it has taken is durable, with nobody to have it from again.
    for brick in [1, 0] {
        cluster.crash(brick).await;
    }
    cluster.namespace.set_chain(CHAIN, &[(1, Serving), (0, Offline)]);
    cluster.up(1).await;
    assert_eq!(bad_blocks(&cluster, 1).await, 1);
    assert!(cluster.read(1, key(1, 0), 0, 1 << 20).await == marked()[..1 << 20]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chunks_of_lost_and_removed_chains_are_freed() {
    use wire::id::{ChainId, PoolId};
    let cluster = Cluster::start(1).await;
    let (pool, chains) = (PoolId(1), [1_000_001, 1_000_002, 1_000_003].map(ChainId));
    cluster.namespace.change(|map| {
        let record = wire::map::PoolRecord::new(pool, "p".into(), None, wire::map::Redundancy::Copies(1));
        map.pools.last = pool;
        map.pools.records.insert(pool, wire::map::PoolRecord { next_chain: ChainId(1_000_004), ..record });
    });
    for (ino, id) in (1..).zip(chains) {
        cluster.namespace.set_chain(id, &[(0, Serving)]);
        until("the chunk is written", async || {
            let (chain, writer, change) = (cluster.chain(id), cluster.writer(), WriteOp::Write { offset: 0 });
            let (key, answered_below, below) = (key(ino, 0), writer.seq, Default::default());
            let request = BrickRequest::Write {
                chain,
                key,
                writer,
                answered_below,
                change,
                below,
                follows: Default::default(),
            };
            cluster.call(0, request, Bytes::from_static(b"data")).await.is_ok()
        })
        .await;
    }
    cluster.namespace.set_chain(chains[0], &[]);
    cluster.namespace.change(|map| drop(map.chains.remove(&chains[1])));
    until("two chunks are freed", async || cluster.holds(0).await.len() < 2).await;
    assert_eq!(cluster.holds(0).await.iter().map(|(chunk, ..)| chunk.key).collect::<Vec<_>>(), [key(3, 0)]);
}
