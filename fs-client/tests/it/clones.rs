//! `copy_range` clones whole blocks inside the bricks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use brickyard_fs_client::{Client, ClientConfig, File};
use rustix::io::Errno;
use wire::brick::{BrickRequest, WriteOp};
use wire::id::Ino;
use wire::meta::FsRequest;
use wire::status::{FsError, Status};

use crate::bricks::Fault;
use crate::cluster::{Cluster, pattern, read_write};
use crate::holds::as_flush;
use crate::namespace::Fate;
use crate::operations::{content, create, name, resize, write_synced};

/// Four chunks, of which the last one ends within a block.
const LEN: usize = (3 << 20) + 500_000;

/// A source with buffered writes, and an empty destination.
struct Pair {
    cluster: Cluster,
    client: Client,
    from: Arc<File>,
    to: Arc<File>,
    data: Vec<u8>,
}

impl Pair {
    async fn new() -> Pair {
        let cluster = Cluster::start().await;
        let client = cluster.patient_client(0).await;
        let (from, to, data) = (create(&client, "from").await, create(&client, "to").await, pattern(1, LEN));
        client.write_at(&from, 0, &data).await.unwrap();
        Pair { cluster, client, from, to, data }
    }

    async fn copy(&self) {
        assert_eq!(self.client.copy_range(&self.from, 0, &self.to, 0, 1 << 30).await.unwrap(), LEN as u64);
    }

    fn clones(&self) -> u64 {
        self.cluster.world.clones.load(Ordering::SeqCst)
    }

    async fn assert_copied(&self) {
        assert!(content(&self.client, self.to.ino()).await == self.data);
        self.client.fsync(&self.to).await.unwrap();
        assert!(self.cluster.durable(self.to.ino()) == self.data);
    }
}

/// The flush that stores the size of a clone in a [`Pair`].
fn is_flush_of_clone(request: &FsRequest) -> bool {
    as_flush(request)
        .and_then(|flush| flush.written)
        .is_some_and(|written| written.end == LEN as u64 / 4096 * 4096)
}

/// The request for the quota opens the destination at the namespace, before the client has reported its own open.
#[tokio::test(flavor = "multi_thread")]
async fn a_quick_clone_does_not_stay_open() {
    let cluster = Cluster::start().await;
    let closes_every = Duration::from_secs(3600);
    let client = cluster.client_with(ClientConfig { closes_every, ..cluster.patient_config() }).await;
    let from = create(&client, "from").await;
    client.write_at(&from, 0, &pattern(1, LEN)).await.unwrap();
    let to = create(&client, "to").await;
    let ino = to.ino();
    assert_eq!(client.copy_range(&from, 0, &to, 0, 1 << 30).await.unwrap(), LEN as u64);
    assert!(cluster.namespace.is_open(ino));
    client.release(to).await.unwrap();
    client.unlink(Ino::ROOT, name("to")).await.unwrap();
    assert!(!cluster.namespace.is_open(ino), "the namespace could never free the file");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clone_and_its_source_keep_their_own_bytes() {
    let pair = Pair::new().await;
    let Pair { client, from, to, data, .. } = &pair;
    pair.copy().await;
    assert_eq!(pair.clones(), 4);
    assert!(client.metrics().write_bytes < LEN as u64 + 4096, "more than the last block was copied");
    pair.assert_copied().await;
    assert_eq!(client.getattr(to.ino()).await.unwrap().allocated_bytes, (LEN as u64).next_multiple_of(4096));
    client.write_at(to, 0, b"clone").await.unwrap();
    assert!(content(client, from.ino()).await == *data);
    client.write_at(from, 5, b"source").await.unwrap();
    resize(client, from.ino(), 100).await.unwrap();
    client.unlink(Ino::ROOT, name("from")).await.unwrap();
    assert!(content(client, to.ino()).await == [b"clone", &data[5..]].concat());
    client.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clone_includes_the_buffered_writes_of_another_client() {
    let pair = Pair::new().await;
    let other = pair.cluster.client().await;
    let from = other.open(pair.from.ino(), read_write()).await.unwrap();
    let to = other.open(pair.to.ino(), read_write()).await.unwrap();
    assert_eq!(other.copy_range(&from, 0, &to, 0, 1 << 30).await.unwrap(), LEN as u64);
    assert!(pair.clones() >= 4);
    pair.assert_copied().await;
}

/// The second copy overwrites the first one. The source has a missing chunk by then.
#[tokio::test(flavor = "multi_thread")]
async fn a_clone_replaces_earlier_writes_and_copies_holes() {
    let mut pair = Pair::new().await;
    pair.copy().await;
    pair.client.write_at(&pair.to, 5000, b"buffered").await.unwrap();
    resize(&pair.client, pair.from.ino(), 10_000).await.unwrap();
    write_synced(&pair.client, pair.from.ino(), 2 << 20, &pair.data[2 << 20..]).await;
    pair.data[10_000..2 << 20].fill(0);
    pair.copy().await;
    assert_eq!(pair.clones(), 8);
    pair.cluster.world.restart_all();
    pair.assert_copied().await;
    assert_eq!(pair.client.seek_data(&pair.to, 20_000).await.unwrap(), 2 << 20);
}

/// Each step of a clone ends with a flush, so the requests to the namespace count the steps.
#[tokio::test(flavor = "multi_thread")]
async fn a_long_hole_takes_no_steps() {
    const TAIL: u64 = 1 << 36;
    let Pair { cluster: _cluster, client, from, to, data } = &Pair::new().await;
    client.write_at(from, TAIL, &data[..1 << 20]).await.unwrap();
    resize(client, from.ino(), 2 * TAIL).await.unwrap();
    let before = client.metrics().meta_calls;
    assert_eq!(client.copy_range(from, 0, to, 0, 2 * TAIL).await.unwrap(), 2 * TAIL);
    let calls = client.metrics().meta_calls - before;
    assert!(calls < 64, "{calls} requests to the namespace for 512 steps of holes");
    assert_eq!(client.getattr(to.ino()).await.unwrap().size, 2 * TAIL);
    assert_eq!(client.seek_data(to, 4 << 20).await.unwrap(), TAIL);
    assert!(client.read_at(to, TAIL, 1 << 20).await.unwrap() == data[..1 << 20]);
    assert!(client.read_at(to, 0, LEN).await.unwrap() == *data);
}

/// `qemu-img` sets the size of a new image and writes a block of zeros before it copies.
#[tokio::test(flavor = "multi_thread")]
async fn a_destination_of_zeros_takes_the_layout_of_the_source() {
    let pair = Pair::new().await;
    resize(&pair.client, pair.to.ino(), LEN as u64).await.unwrap();
    pair.client.write_at(&pair.to, 0, &[0; 4096]).await.unwrap();
    pair.copy().await;
    assert_eq!(pair.clones(), 4);
    pair.assert_copied().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clone_is_repeated_if_the_bricks_restart_before_its_commit() {
    let pair = Pair::new().await;
    let (world, has_restarted) = (Arc::downgrade(&pair.cluster.world), AtomicBool::new(false));
    pair.cluster.world.fault(move |_, request| {
        let world = world.upgrade()?;
        if !matches!(request, BrickRequest::Commit) || world.clones.load(Ordering::SeqCst) == 0 {
            return None;
        }
        if !has_restarted.swap(true, Ordering::SeqCst) {
            world.restart_all();
        }
        None
    });
    pair.copy().await;
    assert!(pair.clones() > 4, "no clone was lost");
    // The client cannot replay a clone, so the clone is durable when it returns.
    pair.cluster.world.restart_all();
    pair.assert_copied().await;
    assert_eq!(
        pair.cluster.namespace.attr_of(pair.to.ino()).allocated_bytes,
        (LEN as u64).next_multiple_of(4096)
    );
}

/// The namespace trims the cloned chunks when the session ends before it has stored the size.
#[tokio::test(flavor = "multi_thread")]
async fn a_clone_is_repeated_if_the_session_ends_at_its_flush() {
    for fate in [Fate::Refused, Fate::Lost, Fate::Done] {
        let pair = Pair::new().await;
        let namespace = &pair.cluster.namespace;
        namespace.end_session_at(is_flush_of_clone, fate);
        tokio::join!(pair.copy(), namespace.between_sessions(async {}));
        pair.assert_copied().await;
        let allocated_bytes = namespace.attr_of(pair.to.ino()).allocated_bytes;
        assert!(allocated_bytes >= LEN as u64, "{fate:?}: {allocated_bytes} bytes");
    }
}

/// One chunk finds no space. The others leave nothing past the destination's size.
#[tokio::test(flavor = "multi_thread")]
async fn a_failed_clone_leaves_the_destination_empty() {
    let pair = Pair::new().await;
    let Pair { cluster, client, from, to, .. } = &pair;
    cluster.world.fault(|_, request| {
        matches!(request, BrickRequest::Write { key, change: WriteOp::Clone { .. }, .. } if key.index == 1)
            .then_some(Fault::Refuse(Status::Fs(FsError::NoSpace)))
    });
    assert_eq!(client.copy_range(from, 0, to, 0, 1 << 30).await.unwrap_err().errno(), Errno::NOSPC);
    assert_eq!(client.getattr(to.ino()).await.unwrap().size, 0);
    resize(client, to.ino(), LEN as u64).await.unwrap();
    assert!(content(client, to.ino()).await == vec![0; LEN]);
}
