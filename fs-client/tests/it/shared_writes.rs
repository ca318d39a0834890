//! Two clients write large blocks of one file under the shared write lease.

use std::sync::Arc;

use brickyard_fs_client::{Client, File};
use wire::meta::WriteMode;

use crate::cluster::{Cluster, FIRST, SECOND, pattern, read_write};
use crate::holds::is_acquire;
use crate::operations::{assert_overtaken_once, content, create, resize, to_append};

const BLOCK: usize = 128 << 10;

struct Writers {
    cluster: Cluster,
    both: [(Client, Arc<File>); 2],
    model: Vec<u8>,
}

impl Writers {
    /// The clients extend the file in turns until both hold the shared lease.
    async fn new() -> Writers {
        let cluster = Cluster::start().await;
        let (one, other) = (cluster.patient_client(0).await, cluster.patient_client(0).await);
        let file = create(&one, "f").await;
        let theirs = other.open(file.ino(), read_write()).await.unwrap();
        let mut writers = Writers { cluster, both: [(one, file), (other, theirs)], model: Vec::new() };
        for turn in 0..40 {
            writers.extend(turn % 2).await;
            if writers.is_shared() {
                return writers;
            }
        }
        panic!("the clients do not share the lease");
    }

    fn is_shared(&self) -> bool {
        self.cluster.namespace.holders(self.both[0].1.ino()) == (vec![FIRST, SECOND], WriteMode::Shared)
    }

    async fn write(&mut self, who: usize, offset: usize, data: &[u8]) {
        let (client, file) = &self.both[who];
        client.write_at(file, offset as u64, data).await.unwrap();
        self.model.resize(self.model.len().max(offset + data.len()), 0);
        self.model[offset..][..data.len()].copy_from_slice(data);
    }

    async fn extend(&mut self, who: usize) {
        self.write(who, self.model.len(), &pattern(self.model.len() as u64, BLOCK)).await;
    }

    /// Checks what both clients read, and what is durable after their shutdown.
    async fn finish(self) {
        for (client, file) in &self.both {
            assert!(content(client, file.ino()).await == self.model);
        }
        for (client, file) in &self.both {
            client.release(file.clone()).await.unwrap();
            client.shutdown().await.unwrap();
        }
        assert!(self.cluster.durable(self.both[0].1.ino()) == self.model);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shared_write_is_committed_before_it_returns() {
    let mut writers = Writers::new().await;
    let ino = writers.both[0].1.ino();
    let layout = writers.cluster.namespace.attr_of(ino).layout;
    let (recalls, grants) =
        (writers.cluster.namespace.recalls(), writers.cluster.namespace.count(is_acquire));
    for turn in 0..8 {
        writers.extend(turn % 2).await;
        // Each client also overwrites the other one's last write.
        writers.write(turn % 2, 1000, &pattern(turn as u64, BLOCK)).await;
        let Writers { cluster, both, model } = &writers;
        assert!(cluster.world.durable_file(ino, &layout, model.len() as u64) == *model, "turn {turn}");
        assert_eq!(both[1 - turn % 2].0.getattr(ino).await.unwrap().size, model.len() as u64);
        cluster.world.restart_all();
    }
    let namespace = &writers.cluster.namespace;
    assert_eq!((namespace.recalls(), namespace.count(is_acquire)), (recalls, grants));
    writers.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_append_makes_the_lease_exclusive() {
    let mut writers = Writers::new().await;
    writers.extend(1).await;
    let (client, file) = &writers.both[0];
    let appending = client.open(file.ino(), to_append()).await.unwrap();
    client.write_at(&appending, 0, b"line").await.unwrap();
    assert_eq!(writers.cluster.namespace.holders(file.ino()), (vec![FIRST], WriteMode::Exclusive));
    writers.model.extend(b"line");
    writers.finish().await;
}

/// Neither client waits for the other one to release the shared lease first.
#[tokio::test(flavor = "multi_thread")]
async fn two_shared_holders_append_at_once() {
    let mut writers = Writers::new().await;
    let append = async |(client, file): &(Client, Arc<File>)| {
        let appending = client.open(file.ino(), to_append()).await.unwrap();
        client.write_at(&appending, 0, b"line").await.unwrap();
    };
    tokio::join!(append(&writers.both[0]), append(&writers.both[1]));
    writers.model.extend(b"lineline");
    writers.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_truncation_removes_the_unflushed_writes_of_another_holder() {
    let mut writers = Writers::new().await;
    writers.extend(1).await;
    let (client, file) = &writers.both[0];
    for size in [100, writers.model.len()] {
        resize(client, file.ino(), size as u64).await.unwrap();
    }
    writers.model[100..].fill(0);
    writers.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fsync_by_a_shared_holder_stores_the_size_of_the_other_one() {
    let mut writers = Writers::new().await;
    writers.extend(1).await;
    let (client, file) = &writers.both[0];
    client.fsync(file).await.unwrap();
    assert!(writers.cluster.durable(file.ino()) == writers.model);
    writers.finish().await;
}

/// A shared grant cannot be resumed. The size of the last write was not flushed, so the namespace trims that write.
#[tokio::test(flavor = "multi_thread")]
async fn a_shared_holder_that_loses_its_session_reports_an_unflushed_write() {
    let mut writers = Writers::new().await;
    for (client, file) in &writers.both {
        client.flush(file).await.unwrap();
    }
    let size = writers.model.len();
    writers.extend(0).await;
    writers.cluster.namespace.expire_session(FIRST);
    let (client, file) = &writers.both[0];
    assert_overtaken_once(client, file).await;
    writers.model.truncate(size);
    writers.finish().await;
}
