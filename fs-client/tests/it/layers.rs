//! Files in layers, against a model that copies the whole file at each snapshot.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use brickyard_fs_client::{Client, ClientConfig, Error, FallocateMode, File, OpenOptions};
use tokio::time::sleep;
use wire::brick::BrickRequest;
use wire::fuzz::{Campaign, Random};
use wire::id::Ino;
use wire::job::{JobOutcome, MergeTask, Task};
use wire::map::ROLLBACK_EPOCH_GAP;
use wire::status::{FsError, Status};
use wire::timing::RETIRED_LAYER_LIFETIME;

use crate::bricks::{CHUNK_BYTES, Fault};
use crate::cluster::{Cluster, FIRST, SECOND, pattern, read_write, until};
use crate::operations::{content, create, resize, write_synced};

const CHUNK: u64 = CHUNK_BYTES as u64;

/// Returns the inode that has the snapshot's content.
async fn snapshot(cluster: &Cluster, client: &Client, ino: Ino, name: &str) -> Ino {
    let file = create(client, name).await;
    let snapshot = file.ino();
    client.release(file).await.unwrap();
    cluster.namespace.take_snapshot(ino, snapshot).await;
    snapshot
}

/// Two clients with one file, and the copies of the file and of its snapshots.
pub struct Scene {
    pub cluster: Cluster,
    pub clients: Vec<(Client, Arc<File>)>,
    pub random: Random,
    pub ino: Ino,
    pub live: Vec<u8>,
    /// Oldest first.
    snapshots: Vec<(Ino, Vec<u8>)>,
}

impl Scene {
    pub async fn new(cluster: Cluster, seed: u64) -> Scene {
        let (first, second) = (cluster.patient_client(0).await, cluster.patient_client(0).await);
        let file = create(&first, "live").await;
        let (ino, other) = (file.ino(), second.open(file.ino(), read_write()).await.unwrap());
        let clients = vec![(first, file), (second, other)];
        Scene { cluster, clients, random: Random(seed), ino, live: Vec::new(), snapshots: Vec::new() }
    }

    /// An offset near the end of the first chunk. Some are at the start of a block.
    fn offset(&mut self) -> usize {
        let offset = (CHUNK - 20_000 + self.random.below(40_000)) as usize;
        if self.random.one_in(3) { offset / 4096 * 4096 } else { offset }
    }

    pub async fn step(&mut self, number: u32) {
        let (client, file) = self.clients[self.random.below(2) as usize].clone();
        let (offset, len) = (self.offset(), 1 + self.random.below(12_000) as usize);
        match self.random.below(16) {
            0..=4 => {
                let data = if self.random.one_in(4) { vec![0; len] } else { self.random.bytes(len) };
                client.write_at(&file, offset as u64, &data).await.unwrap();
                self.live.resize(self.live.len().max(offset + len), 0);
                self.live[offset..offset + len].copy_from_slice(&data);
            }
            5 | 6 => {
                client.fallocate(&file, FallocateMode::PunchHole, offset as u64, len as u64).await.unwrap();
                let size = self.live.len();
                self.live[offset.min(size)..size.min(offset + len)].fill(0);
            }
            7 => {
                resize(&client, self.ino, offset as u64).await.unwrap();
                self.live.resize(offset, 0);
            }
            8..=10 if self.snapshots.len() < 4 => {
                let ino = snapshot(&self.cluster, &client, self.ino, &number.to_string()).await;
                self.snapshots.push((ino, self.live.clone()));
            }
            11 if !self.snapshots.is_empty() => {
                let at = self.random.below(self.snapshots.len() as u64) as usize;
                self.delete_snapshot(at).await;
            }
            12 => self.cluster.world.restart_all(),
            _ => self.check(&client).await,
        }
    }

    /// Deletes a snapshot, and has one of the clients run the merges that follow.
    async fn delete_snapshot(&mut self, at: usize) {
        let (ino, _) = self.snapshots.remove(at);
        let worker = [FIRST, SECOND][self.random.below(2) as usize];
        self.cluster.namespace.forget(ino);
        self.cluster.namespace.compact(worker).await;
    }

    pub async fn check(&self, client: &Client) {
        let mut older: Option<(Arc<File>, &Vec<u8>)> = None;
        for (ino, expected) in
            self.snapshots.iter().map(|(ino, copy)| (*ino, copy)).chain([(self.ino, &self.live)])
        {
            assert!(content(client, ino).await == *expected, "{:?}", self.cluster.namespace.layers_of(ino));
            let file = client.open(ino, OpenOptions::read_only()).await.unwrap();
            check_holes(client, &file, expected).await;
            if let Some((old, copy)) = older.replace((file.clone(), expected)) {
                let mut patched = copy.clone();
                patched.resize(expected.len(), 0);
                for range in client.changed_ranges(&old, &file, 0..u64::MAX).await.unwrap() {
                    let range = range.start as usize..range.end as usize;
                    patched[range.clone()].copy_from_slice(&expected[range]);
                }
                assert!(patched == *expected, "the changed ranges miss a change");
                client.release(old).await.unwrap();
            }
        }
        client.release(older.unwrap().0).await.unwrap();
    }
}

/// Checks that `SEEK_DATA` skips only zeros.
async fn check_holes(client: &Client, file: &Arc<File>, expected: &[u8]) {
    let (mut at, size) = (0, expected.len() as u64);
    while at < size {
        let data = match client.seek_data(file, at).await {
            Err(Error::NoData) => size,
            found => found.unwrap(),
        };
        assert!(expected[at as usize..data as usize] == vec![0; (data - at) as usize], "data in a hole");
        at = if data < size { client.seek_hole(file, data).await.unwrap() } else { size };
    }
}

#[tokio::test(start_paused = true)]
async fn layered_files_match_their_copies() {
    let mut campaign = Campaign::new(3);
    while campaign.next_round() {
        let mut scene = Scene::new(Cluster::start().await, campaign.below(u64::MAX)).await;
        for number in 0..60 {
            scene.step(number).await;
        }
        while !scene.snapshots.is_empty() {
            scene.delete_snapshot(0).await;
            scene.check(&scene.clients[0].0).await;
        }
        assert_eq!(scene.cluster.namespace.layers_of(scene.ino).len(), 1);
        for (client, _) in scene.clients {
            client.shutdown().await.unwrap();
        }
    }
}

/// The second request extends the clone, and skips a hole.
#[tokio::test(start_paused = true)]
async fn large_copy_shares_layers_and_differs_only_where_it_is_written() {
    let cluster = Cluster::start().await;
    let client = cluster.patient_client(0).await;
    let (from, to, data) = (create(&client, "from").await, create(&client, "to").await, pattern(1, 10_000));
    for offset in [0, 100 * CHUNK] {
        client.write_at(&from, offset, &data).await.unwrap();
    }
    assert_eq!(client.copy_range(&from, 0, &to, 0, 64 * CHUNK).await.unwrap(), 64 * CHUNK);
    assert!(
        matches!(client.seek_data(&to, CHUNK).await, Err(Error::NoData)),
        "the layer is longer than the file"
    );
    assert_eq!(client.copy_range(&from, 100 * CHUNK, &to, 100 * CHUNK, CHUNK).await.unwrap(), 10_000);
    assert_eq!(
        [&cluster.world.changes, &cluster.world.clones].map(|count| count.load(Ordering::SeqCst)),
        [2, 0]
    );
    client.write_at(&to, 5000, b"own").await.unwrap();
    let changed = client.changed_ranges(&from, &to, 0..u64::MAX).await.unwrap();
    assert_eq!(changed.iter().map(|range| (range.start, range.end)).collect::<Vec<_>>(), [(4096, 8192)]);
    assert_eq!(client.read_at(&to, 100 * CHUNK, 20_000).await.unwrap(), data);
    assert_eq!(
        client.read_at(&to, 0, 10_000).await.unwrap(),
        [&data[..5000], b"own", &data[5003..]].concat()
    );
    assert_eq!(client.read_at(&from, 0, 10_000).await.unwrap(), data);
}

/// The holder of the write lease gets no recall when two lower layers are merged.
#[tokio::test(start_paused = true)]
async fn reads_outlive_merges() {
    let cluster = Cluster::start().await;
    let client = cluster.patient_client(0).await;
    let file = create(&client, "live").await;
    client.write_at(&file, 0, b"old old").await.unwrap();
    let first = snapshot(&cluster, &client, file.ino(), "first").await;
    client.write_at(&file, 0, b"new new").await.unwrap();
    snapshot(&cluster, &client, file.ino(), "second").await;
    client.write_at(&file, 2 * CHUNK, b"top").await.unwrap();
    assert_eq!(&client.read_at(&file, 0, 7).await.unwrap()[..], b"new new");
    let retired = cluster.namespace.layers_of(file.ino())[1].data;
    cluster.namespace.forget(first);
    cluster.namespace.compact(FIRST).await;
    assert!(cluster.namespace.layers_of(file.ino()).iter().all(|layer| layer.data != retired));
    sleep(RETIRED_LAYER_LIFETIME).await;
    cluster.world.trim(retired, 0);
    client.write_at(&file, 0, b"the").await.unwrap();
    client.fsync(&file).await.unwrap();
    assert_eq!(&client.read_at(&file, 0, 7).await.unwrap()[..], b"the new");
}

#[tokio::test(start_paused = true)]
async fn truncation_uncovers_no_lower_layer() {
    let cluster = Cluster::start().await;
    let (reader, writer) = (cluster.patient_client(0).await, cluster.patient_client(0).await);
    let ino = create(&writer, "live").await.ino();
    write_synced(&writer, ino, 0, b"old").await;
    snapshot(&cluster, &writer, ino, "snapshot").await;
    write_synced(&writer, ino, 0, b"new").await;
    let slow = Fault::Slow(Duration::from_millis(400));
    cluster.world.fault(move |_, request| matches!(request, BrickRequest::ReadLayers(_)).then_some(slow));
    let truncate = async {
        sleep(Duration::from_millis(200)).await;
        resize(&writer, ino, 0).await.unwrap();
    };
    let (read, ()) = tokio::join!(content(&reader, ino), truncate);
    assert!(read.is_empty() || read == b"new", "{read:?}");
}

/// The first attempt of a write meets `fault`, and a full brick ends the write. No cancellation is accepted.
fn fail_write_after(cluster: &Cluster, fault: Fault) {
    let attempts = AtomicU64::new(0);
    cluster.world.fault(move |_, request| match request {
        BrickRequest::Write { .. } if attempts.fetch_add(1, Ordering::SeqCst) == 0 => Some(fault),
        BrickRequest::Write { .. } => Some(Fault::Refuse(Status::Fs(FsError::NoSpace))),
        BrickRequest::Cancel(_) => Some(Fault::Refuse(Status::Busy)),
        _ => None,
    });
}

#[tokio::test(start_paused = true)]
async fn lease_is_kept_until_a_failed_write_is_cancelled() {
    let cluster = Cluster::start().await;
    let client =
        cluster.client_with(ClientConfig { deadline: Duration::from_secs(1), ..cluster.config() }).await;
    let (file, delay) = (create(&client, "live").await, Duration::from_secs(30));
    let ino = file.ino();
    fail_write_after(&cluster, Fault::Slow(delay));
    client.write_at(&file, 0, b"late").await.unwrap();
    client.fsync(&file).await.unwrap_err();
    // The close may report the error again.
    let _ = client.release(file).await;
    sleep(delay / 2).await;
    assert!(cluster.namespace.is_leased(ino));
    cluster.world.heal();
    until("the release", || !cluster.namespace.is_leased(ino)).await;
    assert_eq!(cluster.world.cancelled.lock().unwrap().len(), 1);
    sleep(delay).await;
    assert_eq!(cluster.world.changes.load(Ordering::SeqCst), 0);
}

#[tokio::test(start_paused = true)]
async fn lease_is_released_at_last_if_the_head_stays_unreachable() {
    let cluster = Cluster::start().await;
    let client =
        cluster.client_with(ClientConfig { deadline: Duration::from_secs(1), ..cluster.config() }).await;
    let file = create(&client, "live").await;
    let ino = file.ino();
    fail_write_after(&cluster, Fault::Refuse(Status::Busy));
    client.write_at(&file, 0, b"lost").await.unwrap();
    client.fsync(&file).await.unwrap_err();
    // The close may report the error again.
    let _ = client.release(file).await;
    sleep(Duration::from_secs(290)).await;
    assert!(cluster.namespace.is_leased(ino));
    until("the release", || !cluster.namespace.is_leased(ino)).await;
}

/// The merge of a file's two layers, as a leader of version 5 orders it.
pub fn merge_of(cluster: &Cluster, ino: Ino) -> Task {
    let layers = cluster.namespace.layers_of(ino);
    let layout = cluster.namespace.attr_of(ino).layout;
    Task::Merge(MergeTask { layout, upper: layers[0], lower: layers[1], end: None.into() })
}

/// A file with a block in each of two layers.
pub async fn with_two_layers(cluster: &Cluster, client: &Client, name: &str) -> Ino {
    let ino = create(client, name).await.ino();
    write_synced(client, ino, 0, b"old").await;
    snapshot(cluster, client, ino, &format!("snapshot of {name}")).await;
    write_synced(client, ino, 0, b"new").await;
    ino
}

/// More merges fail than the worker has slots.
#[tokio::test(start_paused = true)]
async fn failing_merge_steps_aside() {
    let cluster = Cluster::start().await;
    let client = cluster.patient_client(0).await;
    let bad = with_two_layers(&cluster, &client, "bad").await;
    let good = with_two_layers(&cluster, &client, "good").await;
    cluster.world.fault(move |_, request| {
        matches!(request, BrickRequest::Write { key, .. } if key.ino == bad)
            .then_some(Fault::Refuse(Status::Denied))
    });
    let failing =
        Vec::from_iter((0..12).map(|_| cluster.namespace.start_job(FIRST, merge_of(&cluster, bad))));
    let all_are = |holds: fn(&JobOutcome) -> bool| {
        failing.iter().all(|id| cluster.namespace.report_of(*id).as_ref().is_some_and(holds))
    };
    until("the reports of the cause", || all_are(|outcome| matches!(outcome, JobOutcome::Stalled(_)))).await;
    assert_eq!(
        cluster.namespace.run_job(FIRST, merge_of(&cluster, good)).await,
        JobOutcome::Done { allocated_bytes: 0 }
    );
    cluster.world.heal();
    until("the end of the merges", || all_are(JobOutcome::is_final)).await;
}

/// The restored namespace may let clients write the job's destination.
#[tokio::test(start_paused = true)]
async fn rollback_ends_a_merge() {
    let cluster = Cluster::start().await;
    let client = cluster.patient_client(0).await;
    let ino = with_two_layers(&cluster, &client, "live").await;
    let (changes, attempts) = (cluster.world.changes.load(Ordering::SeqCst), Arc::new(AtomicU64::new(0)));
    let counted = attempts.clone();
    cluster.world.fault(move |_, request| {
        let is_write = matches!(request, BrickRequest::Write { .. });
        counted.fetch_add(is_write.into(), Ordering::SeqCst);
        is_write.then_some(Fault::Refuse(Status::Busy))
    });
    cluster.namespace.start_job(FIRST, merge_of(&cluster, ino));
    until("the first attempt", || attempts.load(Ordering::SeqCst) > 0).await;
    cluster.world.map.send_modify(|map| map.epoch.0 += ROLLBACK_EPOCH_GAP);
    sleep(Duration::from_secs(10)).await;
    cluster.world.heal();
    sleep(Duration::from_secs(10)).await;
    assert_eq!(cluster.world.changes.load(Ordering::SeqCst), changes);
}

#[tokio::test(start_paused = true)]
async fn truncation_uncounts_the_inherited_data_of_a_sparse_file() {
    let cluster = Cluster::start().await;
    let client = cluster.patient_client(0).await;
    let ino = create(&client, "live").await.ino();
    for offset in [0, CHUNK, 3 * CHUNK] {
        write_synced(&client, ino, offset, &pattern(1, 3 * 4096)).await;
    }
    snapshot(&cluster, &client, ino, "snapshot").await;
    resize(&client, ino, CHUNK + 5000).await.unwrap();
    assert_eq!(cluster.namespace.attr_of(ino).allocated_bytes, 5 * 4096);
}
