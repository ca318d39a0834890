//! Bricks restart and lose unstable writes. The holder of the write lease replays them before anybody else writes.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use brickyard_fs_client::{Client, ClientConfig, FallocateMode, File};
use rustix::io::Errno;
use wire::brick::BrickRequest;
use wire::chunk::DEFAULT_CHUNK_BYTES;
use wire::id::{BrickId, Ino};
use wire::meta::AttrChanges;
use wire::status::Status;

use crate::bricks::{CHUNK_BYTES, FakeBrick, Fault};
use crate::cluster::{Cluster, FIRST, SECOND, pattern, read_write, until};
use crate::holds::{is_acquire, is_truncation};
use crate::operations::{assert_overtaken_once, create, name, resize};

/// The client replays what a restarted brick has lost before `fsync` returns.
#[tokio::test(flavor = "multi_thread")]
async fn data_lost_by_a_restarted_brick_is_sent_again() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let mut data = pattern(1, 3 << 20);
    client.write_at(&file, 0, &data).await.unwrap();
    client.flush(&file).await.unwrap();
    // Overwritten after the restart of one: the old bytes must not come back.
    cluster.world.restart(BrickId(0));
    client.write_at(&file, 500_000, &[9; 50_000]).await.unwrap();
    data[500_000..550_000].fill(9);
    cluster.world.restart_all();
    client.fsync(&file).await.unwrap();
    assert!(client.metrics().resends > 0);
    let attr = cluster.namespace.attr_of(file.ino());
    assert_eq!(attr.size, 3 << 20);
    assert!(cluster.world.durable_file(file.ino(), &attr.layout, attr.size) == data);
    assert!(client.read_at(&file, 0, 4 << 20).await.unwrap() == data);
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// The bricks restart while a truncation is in flight.
#[tokio::test(flavor = "multi_thread")]
async fn a_replay_does_not_undo_a_truncation() {
    let cluster = Cluster::start().await;
    let client = Arc::new(cluster.patient_client(0).await);
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let ino = file.ino();
    let sized = move |size| AttrChanges { size: Some(size), ..AttrChanges::default() };
    // A truncation commits the data that it keeps, so only the rest can be unstable.
    client.write_at(&file, 0, &pattern(1, 300_000)[..100]).await.unwrap();
    client.fsync(&file).await.unwrap();
    client.write_at(&file, 100, &pattern(1, 300_000)[100..]).await.unwrap();
    client.flush(&file).await.unwrap();
    let held = cluster.namespace.hold_requests(is_truncation);
    let cut = tokio::spawn({
        let client = client.clone();
        async move { client.setattr(ino, sized(100)).await }
    });
    held.until_caught().await;
    cluster.world.fault(|_, request| {
        matches!(request, BrickRequest::Write { .. }).then_some(Fault::Slow(Duration::from_millis(200)))
    });
    let commits = cluster.world.commits.load(Ordering::SeqCst);
    cluster.world.restart_all();
    until("the loss to be found", || cluster.world.commits.load(Ordering::SeqCst) > commits).await;
    drop(held);
    cut.await.unwrap().unwrap();
    client.setattr(ino, sized(300_000)).await.unwrap();
    client.fsync(&file).await.unwrap();
    cluster.world.heal();
    let read = client.read_at(&file, 0, 300_000).await.unwrap();
    assert!(read[..100] == pattern(1, 300_000)[..100], "what was not cut is gone");
    assert!(read[100..].iter().all(|byte| *byte == 0), "what was cut is back");
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// The writer reads its unstable data before the replay, and `SEEK_DATA` finds it.
#[tokio::test(flavor = "multi_thread")]
async fn what_restarted_bricks_have_lost_is_read() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let old = pattern(1, 300_000);
    client.write_at(&file, 0, &old).await.unwrap();
    client.fsync(&file).await.unwrap();
    let mut new = pattern(2, 300_000);
    client.write_at(&file, 0, &new).await.unwrap();
    client.write_at(&file, 170 * 4096, &new).await.unwrap();
    client.flush(&file).await.unwrap();
    // Commits tell nothing: what was lost is not found by them.
    cluster.world.refuse_commits();
    cluster.world.restart_all();
    let newest = cluster.world.map.borrow().epoch;
    until("the map to be known", || client.map().epoch >= newest).await;
    let read = client.read_at(&file, 0, 300_000).await.unwrap();
    assert!(read == new, "older bytes, or none");
    // Newer ones are not hidden by what is sent again.
    client.write_at(&file, 1000, b"newest").await.unwrap();
    new[1000..1006].copy_from_slice(b"newest");
    assert!(client.read_at(&file, 0, 300_000).await.unwrap() == new);
    cluster.world.heal();
    assert_eq!(client.seek_data(&file, 400_000).await.unwrap(), 170 * 4096);
    client.fsync(&file).await.unwrap();
    let layout = client.getattr(file.ino()).await.unwrap().layout;
    assert!(cluster.world.durable_file(file.ino(), &layout, 300_000) == new);
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// A second client overwrites a range while the first one replays it slowly.
#[tokio::test(flavor = "multi_thread")]
async fn another_writer_waits_for_a_replay() {
    let cluster = Cluster::start().await;
    let config = ClientConfig { attempt_timeout: Duration::from_secs(10), ..cluster.config() };
    let (client, other) = (cluster.client_with(config).await, cluster.client().await);
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let mut model = pattern(1, 100_000);
    client.write_at(&file, 0, &model).await.unwrap();
    client.flush(&file).await.unwrap();
    let is_replay = |request: &BrickRequest| matches!(request, BrickRequest::Write { writer, .. } if writer.session == FIRST);
    cluster.world.fault(move |_, r| is_replay(r).then_some(Fault::Slow(Duration::from_secs(1))));
    cluster.world.restart_all();
    until("it to be sent again", || client.metrics().resends > 0).await;
    let theirs = other.open(file.ino(), read_write()).await.unwrap();
    other.write_at(&theirs, 50, b"newer").await.unwrap();
    other.flush(&theirs).await.unwrap();
    model[50..55].copy_from_slice(b"newer");
    let read = client.read_at(&file, 0, 100_000).await.unwrap();
    assert!(read == model, "not what the bricks have");
    client.fsync(&file).await.unwrap();
    assert!(other.read_at(&theirs, 0, 100_000).await.unwrap() == model);
    other.release(theirs).await.unwrap();
    client.release(file).await.unwrap();
    other.shutdown().await.unwrap();
    client.shutdown().await.unwrap();
}

/// The writer punches a hole into data that the bricks have lost.
#[tokio::test(flavor = "multi_thread")]
async fn a_replay_does_not_fill_a_hole() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let data = pattern(1, 300_000);
    client.write_at(&file, 0, &data).await.unwrap();
    client.flush(&file).await.unwrap();
    cluster.world.refuse_commits();
    cluster.world.restart_all();
    client.fallocate(&file, FallocateMode::PunchHole, 100_000, 100_000).await.unwrap();
    cluster.world.heal();
    client.fsync(&file).await.unwrap();
    assert!(client.metrics().resends > 0, "nothing was to be sent again");
    let read = client.read_at(&file, 0, 300_000).await.unwrap();
    assert!(
        read[..100_000] == data[..100_000] && read[200_000..] == data[200_000..],
        "what is beside the hole is gone"
    );
    assert!(read[100_000..200_000].iter().all(|byte| *byte == 0), "the hole is filled");
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// A hole punch that fails leaves the unstable data for `fsync` to replay.
#[tokio::test(start_paused = true)]
async fn a_hole_that_fails_forgets_nothing() {
    let cluster = Cluster::start().await;
    let config = ClientConfig { deadline: Duration::from_secs(3), ..cluster.config() };
    let client = cluster.client_with(config).await;
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let data = pattern(1, 300_000);
    client.write_at(&file, 0, &data).await.unwrap();
    client.flush(&file).await.unwrap();
    // A short hole is made without asking which chunks there are.
    let long = 70 * u64::from(DEFAULT_CHUNK_BYTES);
    client.fallocate(&file, FallocateMode::Allocate { keep_size: false }, 0, long).await.unwrap();
    cluster.world.fault(|_, request| {
        let commits = matches!(request, BrickRequest::Commit);
        let lists = matches!(request, BrickRequest::ListFile { .. } | BrickRequest::Extents { .. });
        (commits || lists).then_some(Fault::Refuse(Status::Busy))
    });
    assert!(client.fallocate(&file, FallocateMode::PunchHole, 100_000, long).await.is_err());
    cluster.world.restart_all();
    cluster.world.heal();
    client.fsync(&file).await.unwrap();
    let layout = cluster.namespace.attr_of(file.ino()).layout;
    assert!(cluster.world.durable_file(file.ino(), &layout, 300_000) == data, "fsync said yes");
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}

/// The client replays a closed file when the map shows a restart. A deleted file leaves no chunks.
#[tokio::test(flavor = "multi_thread")]
async fn restarts_are_noticed_without_fsync() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    let data = pattern(1, 100_000);
    let kept = client.create_path(b"kept", 0o600, read_write()).await.unwrap();
    let gone = client.create_path(b"gone", 0o600, read_write()).await.unwrap();
    let (kept_ino, gone_ino) = (kept.ino(), gone.ino());
    client.unlink(Ino::ROOT, name("gone")).await.unwrap();
    cluster.world.refuse_commits();
    for file in [kept, gone] {
        client.write_at(&file, 0, &data).await.unwrap();
        client.release_unheard(file).await.unwrap();
    }
    cluster.world.restart_all();
    cluster.world.heal();
    let layout = cluster.namespace.attr_of(kept_ino).layout;
    // First: what is on its way again does not count as uncommitted.
    let is_durable = || cluster.world.durable_alike(kept_ino, &layout, 100_000).as_ref() == Ok(&data);
    until("all members to have committed it", is_durable).await;
    until("nothing unstable to be left", || client.metrics().uncommitted_bytes_now == 0).await;
    let revived = |brick: &FakeBrick| brick.memory.keys().any(|key| key.ino == gone_ino);
    until("the deleted file to be freed", || !cluster.namespace.is_leased(gone_ino)).await;
    assert!(!cluster.world.bricks.lock().unwrap().values().any(revived));
    client.shutdown().await.unwrap();
}

/// Several syncs and the background commit race to replay a write. No sync returns before the replay is durable.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn fsync_waits_for_what_another_round_sends_again() {
    let cluster = Cluster::start().await;
    let client = cluster.client_with(ClientConfig { kept_bytes: 0, ..cluster.config() }).await;
    let file = std::sync::Arc::new(client.create_path(b"file", 0o644, read_write()).await.unwrap());
    for round in 0..1500 {
        let data = pattern(round, 100);
        client.write_at(&file, 0, &data).await.unwrap();
        client.flush(&file).await.unwrap();
        cluster.world.restart(BrickId(round as u32 % 3));
        let layout = cluster.namespace.attr_of(file.ino()).layout;
        let mut syncs = tokio::task::JoinSet::new();
        for _ in 0..4 {
            let (client, file, world) = (client.clone(), file.clone(), cluster.world.clone());
            syncs.spawn(async move {
                client.fsync(&file).await.unwrap();
                world.durable_alike(file.ino(), &layout, 100)
            });
        }
        for durable in syncs.join_all().await {
            assert_eq!(durable, Ok(data.clone()), "round {round}");
        }
    }
}

/// The size of the file in a [`Scene`].
const LENGTH: u64 = 70 * CHUNK_BYTES as u64;
/// The start of its second chunk.
const AT: u64 = CHUNK_BYTES as u64;

/// Two clients that have a long sparse file open. One writes, and the other one truncates or punches.
struct Scene {
    cluster: Cluster,
    writer: Client,
    written: Arc<File>,
    other: Client,
    theirs: Arc<File>,
}

impl Scene {
    async fn new() -> Scene {
        let cluster = Cluster::start().await;
        let (writer, other) = (cluster.patient_client(0).await, cluster.patient_client(0).await);
        let written = create(&writer, "f").await;
        // A hole in a reservation would be durable at once.
        resize(&writer, written.ino(), LENGTH).await.unwrap();
        let theirs = other.open(written.ino(), read_write()).await.unwrap();
        Scene { cluster, writer, written, other, theirs }
    }

    /// The write is sent, and not durable.
    async fn write(&self, bytes: &[u8; 4]) {
        self.writer.write_at(&self.written, AT, bytes).await.unwrap();
        self.writer.flush(&self.written).await.unwrap();
    }

    async fn fsync(&self) -> Result<(), Errno> {
        self.writer.fsync(&self.written).await.map_err(|error| error.errno())
    }

    /// The hole begins at the third byte of the write.
    async fn punch(&self) {
        self.other.fallocate(&self.theirs, FallocateMode::PunchHole, AT + 2, LENGTH).await.unwrap();
    }

    async fn resize(&self, size: u64) {
        resize(&self.other, self.written.ino(), size).await.unwrap();
    }

    async fn lose_and_refuse_replays(&self) {
        self.cluster.world.refuse_changes_of(FIRST);
        self.cluster.world.restart_all();
        until("a replay", || self.writer.metrics().resends > 0).await;
    }

    /// Runs an operation of the other client. The bricks restart again and accept replays once it has recalled the lease.
    async fn heal_during(&self, operation: impl Future<Output = ()>) {
        let before = self.cluster.namespace.recalls();
        tokio::join!(operation, async {
            until("a recall", || self.cluster.namespace.recalls() > before).await;
            self.cluster.world.restart_all();
            self.cluster.world.heal();
        });
    }

    fn durable(&self) -> Vec<u8> {
        let ino = self.written.ino();
        let layout = self.cluster.namespace.attr_of(ino).layout;
        self.cluster.world.durable_file(ino, &layout, AT + 4).split_off(AT as usize)
    }
}

/// The client that punched the hole is cut off when the bricks lose it.
#[tokio::test(flavor = "multi_thread")]
async fn a_lost_hole_shows_nothing_older_and_is_replayed() {
    let scene = Scene::new().await;
    let Cluster { namespace, world, .. } = &scene.cluster;
    scene.write(b"old.").await;
    scene.fsync().await.unwrap();
    scene.write(b"new!").await;
    scene.punch().await;
    namespace.partition(SECOND);
    world.refuse_changes_of(SECOND);
    world.restart_all();
    scene.fsync().await.unwrap();
    assert_eq!(scene.durable(), b"new!");
    namespace.reconnect();
    world.heal();
    scene.fsync().await.unwrap();
    assert_eq!(scene.durable(), b"ne\0\0");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hole_takes_nothing_that_was_written_after_it() {
    let scene = Scene::new().await;
    scene.write(b"old.").await;
    scene.punch().await;
    scene.write(b"new!").await;
    scene.cluster.world.restart_all();
    scene.other.fsync(&scene.theirs).await.unwrap();
    scene.fsync().await.unwrap();
    assert_eq!(scene.durable(), b"new!");
}

/// The chunk does not exist on any brick when the other client begins to punch.
#[tokio::test(flavor = "multi_thread")]
async fn a_hole_of_another_client_comes_after_a_replay() {
    let scene = Scene::new().await;
    scene.write(b"new!").await;
    scene.lose_and_refuse_replays().await;
    scene.heal_during(scene.punch()).await;
    assert_eq!(scene.other.read_at(&scene.theirs, AT, 4).await.unwrap(), "ne\0\0");
    scene.fsync().await.unwrap();
    assert_eq!(scene.durable(), b"ne\0\0");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_truncation_by_another_client_comes_after_a_replay() {
    let scene = Scene::new().await;
    scene.write(b"new!").await;
    scene.lose_and_refuse_replays().await;
    scene.heal_during(scene.resize(AT + 2)).await;
    scene.resize(LENGTH).await;
    scene.cluster.world.restart_all();
    scene.fsync().await.unwrap();
    assert_eq!(scene.durable(), b"ne\0\0");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_after_a_truncation_is_replayed() {
    let scene = Scene::new().await;
    scene.resize(0).await;
    scene.write(b"new!").await;
    scene.lose_and_refuse_replays().await;
    scene.cluster.world.heal();
    scene.fsync().await.unwrap();
    assert_eq!(
        (scene.cluster.namespace.size_of(scene.written.ino()), scene.durable()),
        (AT + 4, b"new!".to_vec())
    );
}

/// The client keeps the data until it has resumed the lease.
#[tokio::test(start_paused = true)]
async fn nothing_is_replayed_without_the_lease() {
    let scene = Scene::new().await;
    let namespace = &scene.cluster.namespace;
    scene.write(b"new!").await;
    *namespace.refused.lock().unwrap() = Some((is_acquire, Status::Busy));
    namespace.expire_session(FIRST);
    until("a new session", || scene.writer.metrics().sessions == 2).await;
    scene.cluster.world.restart_all();
    assert_eq!(scene.fsync().await, Err(Errno::IO));
    let read = scene.writer.read_at(&scene.written, AT, 4).await;
    assert_eq!(read.map_err(|error| error.errno()), Err(Errno::IO));
    assert_eq!(scene.writer.metrics().resends, 0);
    *namespace.refused.lock().unwrap() = None;
    scene.fsync().await.unwrap();
    assert_eq!(scene.durable(), b"new!");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_evicted_client_does_not_replay_over_a_truncation() {
    let scene = Scene::new().await;
    scene.write(b"new!").await;
    scene.cluster.namespace.partition(FIRST);
    scene.resize(0).await;
    scene.resize(LENGTH).await;
    scene.cluster.world.restart_all();
    scene.cluster.namespace.reconnect();
    assert_overtaken_once(&scene.writer, &scene.written).await;
    assert_eq!((scene.durable(), scene.writer.metrics().lost_bytes), (vec![0; 4], 4));
    scene.write(b"next").await;
    scene.fsync().await.unwrap();
    assert_eq!(scene.durable(), b"next");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_survives_many_own_truncations() {
    let scene = Scene::new().await;
    scene.write(b"new!").await;
    for less in 0..100 {
        resize(&scene.writer, scene.written.ino(), LENGTH - less).await.unwrap();
    }
    scene.cluster.world.restart_all();
    scene.fsync().await.unwrap();
    assert_eq!(scene.durable(), b"new!");
}
