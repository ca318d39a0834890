//! Layers on real stores: their accounting, their resync, and the cancellation of a write before one is sealed.

use bytes::Bytes;
use wire::brick::{
    AbandonedWrite, Below, BrickReply, BrickRequest, Extent, LayerQuery, LayerRead, Merge, Overlay, WriteOp,
};
use wire::chunk::ChunkKey;
use wire::id::{CallSeq, ChunkVersion, Ino};
use wire::layer::{ChunkLayer, MAX_LAYERS};
use wire::map::ReplicaState::{Offline, Serving, Syncing};
use wire::status::Status;
use wire::version::Added;

use crate::support::{CHAIN, Cluster, flip, key, status, until};

const BLOCK: usize = 4096;
const LOWER: ChunkKey = ChunkKey { ino: Ino(1), index: 0 };
const UPPER: ChunkKey = ChunkKey { ino: Ino(2), index: 0 };

fn layers() -> Vec<ChunkLayer> {
    [UPPER, LOWER].map(|key| ChunkLayer { data: key.ino, visible_bytes: 1 << 20 }).to_vec()
}

fn overlay(offset: usize, len: usize, is_hole: bool) -> WriteOp {
    WriteOp::Overlay(Added(Overlay { offset: offset as u32, len: len as u32, is_hole }))
}

/// Sends an overlay, and returns by how many blocks the file's data has grown.
async fn growth(cluster: &Cluster, change: WriteOp, payload: &[u8]) -> i64 {
    // Other bricks have a layer with data in blocks 2 and 6, and in the start of block 7.
    let elsewhere = vec![Extent { offset: 2 * 4096, len: 4096 }, Extent { offset: 6 * 4096, len: 4097 }];
    let below = Below { layers: layers().split_off(1), elsewhere, ..Below::default() }.into();
    let (chain, writer) = (cluster.chain(CHAIN), cluster.writer());
    let write = BrickRequest::Write {
        chain,
        key: UPPER,
        writer,
        answered_below: CallSeq(0),
        change,
        below,
        follows: Default::default(),
    };
    match cluster.call(0, write, Bytes::copy_from_slice(payload)).await.unwrap().0 {
        BrickReply::Written { allocated_delta_bytes, .. } => allocated_delta_bytes / BLOCK as i64,
        other => panic!("{other:?}"),
    }
}

fn read_of(cluster: &Cluster, layers: Vec<ChunkLayer>, offset: u32, len: u32) -> BrickRequest {
    let query = LayerQuery::Bytes(Extent { offset, len });
    BrickRequest::ReadLayers(Added((
        cluster.chain(CHAIN),
        LayerRead { index: 0, layers, remote: Default::default(), query },
    )))
}

/// Checks the first four blocks, each of which has one value.
async fn expect(cluster: &Cluster, brick: u32, blocks: [u8; 4]) {
    cluster.until_readable(&[brick]).await;
    let read = read_of(cluster, layers(), 0, 4 * BLOCK as u32);
    let mut found = cluster.call(brick, read, Bytes::new()).await.unwrap().1.to_vec();
    found.resize(4 * BLOCK, 0);
    assert!(found == blocks.map(|value| [value; BLOCK]).concat(), "at brick {brick}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inherited_blocks_count_once() {
    let cluster = Cluster::pair().await;
    cluster.write(LOWER, 0, &[1; 3 * BLOCK]).await;
    assert_eq!(growth(&cluster, overlay(2 * BLOCK, 2 * BLOCK, false), &[2; 2 * BLOCK]).await, 1);
    assert_eq!(growth(&cluster, overlay(BLOCK, 2 * BLOCK, true), &[]).await, -2);
    assert_eq!(growth(&cluster, overlay(BLOCK, BLOCK, false), &[3; BLOCK]).await, 1);
    assert_eq!(growth(&cluster, overlay(5, 1, false), &[1; BLOCK]).await, 0);
    for new in [2, 0] {
        assert_eq!(growth(&cluster, overlay(5 * BLOCK, 4 * BLOCK, false), &[4; 4 * BLOCK]).await, new);
    }
    for brick in [0, 1] {
        expect(&cluster, brick, [1, 3, 0, 2]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_above_other_bricks_names_the_covered_blocks() {
    let cluster = Cluster::pair().await;
    cluster.change(UPPER, overlay(0, BLOCK, true), &[]).await;
    cluster.change(UPPER, overlay(2 * BLOCK, BLOCK, false), &[2; BLOCK]).await;
    let query = LayerQuery::CoveredBytes(Extent { offset: 96, len: 20_000 });
    let read = BrickRequest::ReadLayers(Added((
        cluster.chain(CHAIN),
        LayerRead { index: 0, layers: layers(), remote: Default::default(), query },
    )));
    let (reply, bytes) = cluster.call(0, read, Bytes::new()).await.unwrap();
    let extents = [0, 8192].map(|offset| Extent { offset, len: 4096 }).to_vec();
    assert_eq!(reply, BrickReply::Extents { len: 3 * 4096, extents });
    assert!(bytes == [vec![0; 2 * BLOCK - 96], vec![2; BLOCK]].concat());
}

/// One replica misses a hole and a block of zeros, and then a merge.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resync_keeps_holes_that_hide_data() {
    let cluster = Cluster::pair().await;
    cluster.write(LOWER, 0, &[1; 4 * BLOCK]).await;
    cluster.change(UPPER, overlay(3 * BLOCK, BLOCK, false), &[2; BLOCK]).await;
    let merge = WriteOp::Merge(Added(Merge { from: UPPER, takes_mask: false }));
    for missed in [
        vec![
            (UPPER, overlay(0, BLOCK, true), &[][..]),
            (UPPER, overlay(BLOCK, BLOCK, false), &[0; BLOCK][..]),
        ],
        vec![(LOWER, merge, &[][..])],
    ] {
        cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Offline)]);
        for (key, change, payload) in missed {
            cluster.change(key, change, payload).await;
        }
        cluster.namespace.set_chain(CHAIN, &[(0, Serving), (1, Syncing)]);
        expect(&cluster, 1, [0, 0, 1, 2]).await;
        cluster.until_equal(0, 1).await;
    }
    cluster.trim(1, UPPER.ino.0, 0).await;
    expect(&cluster, 1, [0, 0, 1, 2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hidden_corruption_fails_no_read() {
    let cluster = Cluster::pair().await;
    cluster.write(LOWER, 0, &[[1; BLOCK], [9; BLOCK], [1; BLOCK], [1; BLOCK]].concat()).await;
    cluster.change(UPPER, overlay(BLOCK, BLOCK, false), &[2; BLOCK]).await;
    cluster.commit_all().await;
    for brick in [0, 1] {
        assert_eq!(flip(&cluster.dir_of(brick), &[9; 8]), 1);
    }
    expect(&cluster, 0, [1, 2, 1, 1]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_requests_about_layers_are_rejected() {
    let cluster = Cluster::pair().await;
    let onto_itself = WriteOp::Merge(Added(Merge { from: UPPER, takes_mask: true }));
    for change in [onto_itself, overlay(5, 10, false), overlay(0, 0, true), overlay(64 << 20, 1, true)] {
        assert_eq!(status(cluster.try_change(UPPER, cluster.writer(), change, &[]).await), Status::Malformed);
    }
    let too_many = vec![layers()[0]; MAX_LAYERS + 1];
    for (layers, offset, len) in [(too_many, 0, 1), (layers(), 0, 2 << 20), (layers(), u32::MAX, 9)] {
        let read = read_of(&cluster, layers, offset, len);
        assert_eq!(status(cluster.call(0, read, Bytes::new()).await), Status::Malformed);
    }
}

/// An attempt has reached only the replica, and another one is still in transit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_write_never_applies() {
    let (mut cluster, chunk) = (Cluster::pair().await, key(1, 0));
    let version = cluster.write(chunk, 0, b"sealed").await;
    cluster.forward(1, chunk, version, ChunkVersion(version.0 + 1), b"failed").await;
    let write = AbandonedWrite { chain: cluster.chain(CHAIN), key: chunk, writer: cluster.writer() };
    cluster.call(0, BrickRequest::Cancel(Added(write)), Bytes::new()).await.unwrap();
    cluster.try_change(chunk, write.writer, WriteOp::Write { offset: 0 }, b"failed").await.unwrap();
    cluster.restart(&[0, 1]).await;
    for brick in [0, 1] {
        assert_eq!(&cluster.read(brick, chunk, 0, 6).await[..], b"sealed");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn head_completes_the_blocks_of_a_client_that_cannot_read() {
    let cluster = Cluster::pair().await;
    cluster.write(LOWER, 0, &[1; 4 * BLOCK]).await;
    growth(&cluster, overlay(BLOCK + 5, 10, false), &[&[0; 5][..], &[2; 10]].concat()).await;
    growth(&cluster, overlay(2 * BLOCK + 5, BLOCK, true), &[0; 5]).await;
    let mut expected = vec![1; 4 * BLOCK];
    expected[BLOCK + 5..BLOCK + 15].fill(2);
    expected[2 * BLOCK + 5..3 * BLOCK + 5].fill(0);
    for brick in [0, 1] {
        cluster.until_readable(&[brick]).await;
        let read = read_of(&cluster, layers(), 0, 4 * BLOCK as u32);
        assert!(cluster.call(brick, read, Bytes::new()).await.unwrap().1 == expected, "at brick {brick}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_read_goes_through_the_layers() {
    let cluster = Cluster::pair().await;
    cluster.write(LOWER, 0, &[1; 3 * BLOCK]).await;
    cluster.change(UPPER, overlay(0, BLOCK, true), &[]).await;
    cluster.change(UPPER, overlay(BLOCK, BLOCK, false), &[2; BLOCK]).await;
    expect(&cluster, 0, [0, 2, 1, 0]).await;
    cluster.namespace.be_silent(true);
    let request = read_of(&cluster, layers(), 0, 4 * BLOCK as u32).to_stale_read().unwrap();
    until("the brick serves stale reads", || async {
        let Ok((_, found)) = cluster.call(0, request.clone(), Bytes::new()).await else { return false };
        assert!(found == [[0; BLOCK], [2; BLOCK], [1; BLOCK]].concat());
        true
    })
    .await;
}
