//! Two clients use one file: recalls and glimpses.

use std::sync::atomic::Ordering;
use std::time::Duration;

use brickyard_fs_client::{ClientConfig, FallocateMode, OpenOptions};
use tokio::time::timeout;
use wire::id::{DirCookie, Ino};
use wire::meta::{AttrChanges, FsRequest, LeaseRequest, MAX_INLINE_BYTES, SetTime, Timestamp};

use crate::cluster::{Cluster, FIRST, pattern, read_write, until};
use crate::holds::{is_acquire, is_flush};
use crate::operations::{content, create, name, resize, write_synced};

#[tokio::test(flavor = "multi_thread")]
async fn a_read_recalls_the_writer_and_sees_its_buffered_writes() {
    for (kept_bytes, len) in [(0, 100), (0, 700_000), (MAX_INLINE_BYTES, 100), (MAX_INLINE_BYTES, 1500)] {
        let cluster = Cluster::start().await;
        let (writer, reader) = (cluster.patient_client(kept_bytes).await, cluster.client().await);
        let file = create(&writer, "f").await;
        let theirs = reader.open(file.ino(), OpenOptions::read_only()).await.unwrap();
        let mut model = Vec::new();
        for round in 0..5 {
            // Each round overwrites the start and extends the file.
            let data = pattern(round, len);
            writer.write_at(&file, model.len() as u64, &data).await.unwrap();
            writer.write_at(&file, 0, &[round as u8; 10]).await.unwrap();
            model.extend(data);
            model[..10].fill(round as u8);
            assert_eq!(cluster.namespace.holders(file.ino()).0, [FIRST]);
            assert!(reader.read_at(&theirs, 0, 16 << 20).await.unwrap() == model, "{len}, round {round}");
            assert!(!cluster.namespace.is_leased(file.ino()));
            assert!(cluster.durable(file.ino()) == model, "the lease was released before the commit");
        }
        writer.shutdown().await.unwrap();
        reader.shutdown().await.unwrap();
    }
}

/// The reader has read ahead when the other client overwrites the data.
#[tokio::test(flavor = "multi_thread")]
async fn readahead_does_not_hide_a_write_of_another_client() {
    const STEP: usize = 128 << 10;
    let cluster = Cluster::start().await;
    let (writer, reader) = (cluster.patient_client(0).await, cluster.client().await);
    let file = create(&writer, "f").await;
    let mut model = pattern(1, 6 << 20);
    writer.write_at(&file, 0, &model).await.unwrap();
    let theirs = reader.open(file.ino(), OpenOptions::read_only()).await.unwrap();
    for at in (0..model.len()).step_by(STEP) {
        if at % (8 * STEP) == 7 * STEP {
            writer.write_at(&file, at as u64, b"overwritten").await.unwrap();
            model[at..][..11].copy_from_slice(b"overwritten");
        }
        assert!(reader.read_at(&theirs, at as u64, STEP).await.unwrap() == model[at..][..STEP], "at {at}");
    }
    assert!(reader.metrics().readahead_pieces > 0);
    writer.shutdown().await.unwrap();
    reader.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn stat_sees_buffered_writes_without_a_recall_or_a_flush() {
    let cluster = Cluster::start().await;
    let (writer, other) = (cluster.patient_client(0).await, cluster.client().await);
    let (file, namespace) = (create(&writer, "f").await, &cluster.namespace);
    let mut before = other.getattr(file.ino()).await.unwrap().mtime;
    let mut theirs = None;
    // The other client has the file open from the second round on.
    for (offset, size) in [(0, 5), (1000, 1005), (0, 1005)] {
        writer.write_at(&file, offset, b"hello").await.unwrap();
        let mtime = writer.getattr(file.ino()).await.unwrap().mtime;
        assert!(mtime > std::mem::replace(&mut before, mtime));
        let listed = other.readdir(Ino::ROOT, DirCookie(0), 10, true).await.unwrap().entries.remove(0).attr;
        let (found, by_name) = (other.getattr(file.ino()).await, other.lookup(Ino::ROOT, name("f")).await);
        for attr in [found.unwrap(), by_name.unwrap(), listed.unwrap()] {
            assert_eq!((attr.size, attr.mtime), (size, mtime));
            assert!(attr.allocated_bytes > 0);
        }
        theirs = Some(other.open(file.ino(), OpenOptions::read_only()).await.unwrap());
    }
    assert_eq!((namespace.recalls(), namespace.count(is_flush), writer.metrics().brick_calls), (0, 0, 0));
    assert_eq!(namespace.holders(file.ino()).0, [FIRST]);
    other.release(theirs.unwrap()).await.unwrap();
    writer.shutdown().await.unwrap();
    other.shutdown().await.unwrap();
}

/// The leader recalls a grant whose reply has not arrived. The client must not release a grant that it is about to use.
#[tokio::test(flavor = "multi_thread")]
async fn a_recall_that_overtakes_the_grant_waits_for_it() {
    for is_create in [false, true] {
        let cluster = Cluster::start().await;
        let config = ClientConfig { attempt_timeout: Duration::from_secs(20), ..cluster.patient_config() };
        let (writer, reader) = (cluster.client_with(config.clone()).await, cluster.client_with(config).await);
        let namespace = &cluster.namespace;
        if !is_create {
            reader.release(create(&reader, "f").await).await.unwrap();
        }
        let held = match is_create {
            true => namespace.hold_replies(|request| matches!(request, FsRequest::Create { .. })),
            false => namespace.hold_replies(is_acquire),
        };
        let write = async {
            let file = create(&writer, "f").await;
            writer.write_at(&file, 0, b"hello").await.unwrap();
            file
        };
        let read = async {
            held.until_caught().await;
            let ino = reader.lookup(Ino::ROOT, name("f")).await.unwrap().ino;
            let mut read = std::pin::pin!(content(&reader, ino));
            let recalled = async {
                until("the recall", || namespace.recalls() > 0 && namespace.has_delivered_all()).await;
                tokio::time::sleep(Duration::from_millis(100)).await;
            };
            tokio::select! {
                _ = &mut read => panic!("the writer has released a grant that it is about to use"),
                () = recalled => drop(held),
            }
            read.await
        };
        let (file, read) = tokio::join!(write, read);
        // A create does not keep the lease for the first write.
        assert!(read == b"hello" || (is_create && read.is_empty()), "{read:?}");
        assert_eq!(content(&reader, file.ino()).await, b"hello");
        writer.release(file).await.unwrap();
        writer.shutdown().await.unwrap();
        reader.shutdown().await.unwrap();
    }
}

/// The leader holds a creation back, as in the pause for a snapshot. Its recall overtakes the reply to an earlier one.
#[tokio::test(flavor = "multi_thread")]
async fn recall_waits_for_no_other_lease() {
    fn creates(request: &FsRequest, file: &str) -> bool {
        matches!(request, FsRequest::Create { name, .. } if name.as_bytes() == file.as_bytes())
    }
    let cluster = Cluster::start().await;
    let (writer, reader) = (cluster.patient_client(0).await, cluster.client().await);
    let namespace = &cluster.namespace;
    let late_reply = namespace.hold_replies(|request| creates(request, "granted"));
    let pause = namespace.hold_requests(|request| creates(request, "paused"));
    let recall = async {
        late_reply.until_caught().await;
        pause.until_caught().await;
        let ino = reader.lookup(Ino::ROOT, name("granted")).await.unwrap().ino;
        let overtake = async {
            until("the recall", || namespace.recalls() > 0 && namespace.has_delivered_all()).await;
            create(&writer, "elsewhere").await;
            drop(late_reply);
        };
        let released = async { tokio::join!(content(&reader, ino), overtake) };
        timeout(Duration::from_secs(30), released).await.expect("the recall waits for the end of the pause");
        assert!(!namespace.is_leased(ino));
        drop(pause);
    };
    tokio::join!(create(&writer, "granted"), create(&writer, "paused"), recall);
    writer.shutdown().await.unwrap();
    reader.shutdown().await.unwrap();
}

/// The program is killed while its write waits for the reply to the grant.
#[tokio::test(flavor = "multi_thread")]
async fn a_grant_that_never_arrived_is_released_on_recall() {
    let cluster = Cluster::start().await;
    let (one, other) = (cluster.patient_client(0).await, cluster.patient_client(0).await);
    let ino = create(&other, "f").await.ino();
    let file = one.open(ino, read_write()).await.unwrap();
    let held = cluster.namespace.hold_replies(is_acquire);
    tokio::select! {
        written = one.write_at(&file, 0, b"cancelled") => panic!("{written:?}"),
        () = held.until_caught() => {}
    }
    drop(held);
    assert_eq!(cluster.namespace.holders(ino).0, [FIRST]);
    write_synced(&other, ino, 0, b"theirs").await;
    assert_eq!(one.read_at(&file, 0, 100).await.unwrap(), "theirs");
    one.shutdown().await.unwrap();
    other.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_is_not_released_before_the_commit() {
    let cluster = Cluster::start().await;
    let (writer, reader) = (cluster.patient_client(0).await, cluster.client().await);
    let file = create(&writer, "f").await;
    writer.write_at(&file, 0, b"hello").await.unwrap();
    cluster.world.refuse_commits();
    let mut read = std::pin::pin!(content(&reader, file.ino()));
    assert!(timeout(Duration::from_millis(700), &mut read).await.is_err());
    assert_eq!(cluster.namespace.holders(file.ino()).0, [FIRST]);
    cluster.world.restart_all();
    cluster.world.heal();
    assert_eq!(read.await, b"hello");
    writer.shutdown().await.unwrap();
    reader.shutdown().await.unwrap();
}

/// A lease that ends with its session changes the ctime, and a backup would then take the file for changed.
#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_waits_for_a_release_in_flight() {
    let cluster = Cluster::start().await;
    let closes_every = Duration::from_millis(1);
    let attempt_timeout = Duration::from_secs(20);
    let config = ClientConfig { closes_every, attempt_timeout, ..cluster.patient_config() };
    let writer = cluster.client_with(config).await;
    let file = create(&writer, "f").await;
    let ino = file.ino();
    writer.write_at(&file, 0, b"hello").await.unwrap();
    writer.sync_all().await.unwrap();
    let ctime = writer.getattr(ino).await.unwrap().ctime;
    let is_release = |request: &FsRequest| matches!(request, FsRequest::Lease(LeaseRequest::Release(_)));
    let held = cluster.namespace.hold_requests(is_release);
    writer.release(file).await.unwrap();
    held.until_caught().await;
    let mut shutdown = std::pin::pin!(writer.shutdown());
    assert!(timeout(Duration::from_millis(300), &mut shutdown).await.is_err());
    drop(held);
    shutdown.await.unwrap();
    let reader = cluster.client().await;
    assert_eq!(reader.getattr(ino).await.unwrap().ctime, ctime);
    reader.shutdown().await.unwrap();
}

/// A close waits for no commit. The client commits and releases the lease a moment later.
#[tokio::test(flavor = "multi_thread")]
async fn a_lease_outlives_the_close_until_the_commit() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    let file = create(&client, "f").await;
    let ino = file.ino();
    cluster.world.refuse_commits();
    client.write_at(&file, 0, b"hello").await.unwrap();
    client.flush(&file).await.unwrap();
    client.release_unheard(file).await.unwrap();
    assert!(cluster.namespace.is_leased(ino) && cluster.namespace.size_of(ino) == 0);
    cluster.world.heal();
    until("the release", || !cluster.namespace.is_leased(ino)).await;
    assert_eq!(cluster.durable(ino), b"hello");
    client.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn fsync_makes_the_writes_of_another_client_durable() {
    for (is_sent, bricks_restart) in [(false, false), (true, false), (true, true)] {
        let cluster = Cluster::start().await;
        let (writer, other) = (cluster.patient_client(0).await, cluster.client().await);
        let file = create(&writer, "f").await;
        let (ino, data) = (file.ino(), pattern(1, 2_500_000));
        let theirs = other.open(ino, OpenOptions::read_only()).await.unwrap();
        writer.write_at(&file, 0, &data).await.unwrap();
        if is_sent {
            writer.flush(&file).await.unwrap();
        }
        assert_eq!(cluster.world.commits.load(Ordering::SeqCst), 0);
        if bricks_restart {
            cluster.world.restart_all();
        }
        other.fsync(&theirs).await.unwrap();
        assert!(cluster.durable(ino) == data, "{is_sent}, {bricks_restart}");
        writer.shutdown().await.unwrap();
        other.shutdown().await.unwrap();
    }
}

/// The writer has overwritten the file and lost its session. Only the memory of the bricks has the data.
#[tokio::test(flavor = "multi_thread")]
async fn fsync_commits_the_writes_of_a_dead_client() {
    let cluster = Cluster::start().await;
    let (writer, other) = (cluster.patient_client(0).await, cluster.patient_client(0).await);
    let file = create(&writer, "f").await;
    let (ino, data) = (file.ino(), pattern(1, 2_500_000));
    resize(&writer, ino, data.len() as u64).await.unwrap();
    writer.write_at(&file, 0, &data).await.unwrap();
    writer.flush(&file).await.unwrap();
    cluster.namespace.partition(FIRST);
    cluster.namespace.expire_session(FIRST);
    let theirs = other.open(ino, read_write()).await.unwrap();
    other.fsync(&theirs).await.unwrap();
    assert!(cluster.durable(ino) == data);
    other.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_mtime_from_another_client_comes_after_buffered_writes() {
    let cluster = Cluster::start().await;
    let (writer, other) = (cluster.patient_client(0).await, cluster.client().await);
    let file = create(&writer, "f").await;
    writer.write_at(&file, 0, b"hello").await.unwrap();
    let past = Timestamp { secs: 1000, nanos: 5 };
    other
        .setattr(file.ino(), AttrChanges { mtime: Some(SetTime::To(past)), ..AttrChanges::default() })
        .await
        .unwrap();
    writer.fsync(&file).await.unwrap();
    for client in [writer, other] {
        let attr = client.getattr(file.ino()).await.unwrap();
        assert_eq!((attr.size, attr.mtime), (5, past));
        client.shutdown().await.unwrap();
    }
}

/// The truncation removes synced, flushed and unflushed writes. A later write stays.
#[tokio::test(flavor = "multi_thread")]
async fn a_truncation_by_another_client_comes_after_all_earlier_writes() {
    let cluster = Cluster::start().await;
    let (client, other) = (cluster.patient_client(0).await, cluster.client().await);
    let file = create(&client, "f").await;
    let mut model = pattern(1, 300_000);
    client.write_at(&file, 0, &model).await.unwrap();
    client.fsync(&file).await.unwrap();
    client.write_at(&file, 400_000, &pattern(2, 1000)).await.unwrap();
    client.flush(&file).await.unwrap();
    for at in [50, 250_000, 500_000] {
        client.write_at(&file, at, &[3; 1000]).await.unwrap();
    }
    resize(&other, file.ino(), 100).await.unwrap();
    client.write_at(&file, 600_000, &[4; 1000]).await.unwrap();
    client.fsync(&file).await.unwrap();
    model.truncate(50);
    model.extend([vec![3; 50], vec![0; 599_900], vec![4; 1000]].concat());
    assert!(cluster.durable(file.ino()) == model);
    assert!(client.read_at(&file, 0, 700_000).await.unwrap() == model);
    client.shutdown().await.unwrap();
    other.shutdown().await.unwrap();
}

/// The first client has unflushed writes when the second one truncates.
#[tokio::test(flavor = "multi_thread")]
async fn a_hole_does_not_extend_a_file_that_another_client_has_truncated() {
    let cluster = Cluster::start().await;
    let config = ClientConfig { flush_age: Duration::from_secs(3600), ..cluster.config() };
    let (client, other) = (cluster.client_with(config).await, cluster.client().await);
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    client.write_at(&file, 0, &pattern(1, 300_000)).await.unwrap();
    // Another write comes while that is being told: the end of the first stays noted.
    let held = cluster.namespace.hold_requests(is_flush);
    let syncing = tokio::spawn({
        let (client, file) = (client.clone(), file.clone());
        async move { client.fsync(&file).await }
    });
    held.until_caught().await;
    client.write_at(&file, 0, b"more").await.unwrap();
    drop(held);
    syncing.await.unwrap().unwrap();
    let cut = AttrChanges { size: Some(100), ..AttrChanges::default() };
    other.setattr(file.ino(), cut).await.unwrap();
    client.fallocate(&file, FallocateMode::PunchHole, 200_000, 50_000).await.unwrap();
    client.fsync(&file).await.unwrap();
    assert_eq!(cluster.namespace.size_of(file.ino()), 100);
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
    other.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn fallocate_extends_a_file_that_another_client_has_truncated() {
    let cluster = Cluster::start().await;
    let (client, other) = (cluster.client().await, cluster.client().await);
    let file = client.create_path(b"f", 0o600, read_write()).await.unwrap();
    let ino = file.ino();
    client.write_at(&file, 0, &pattern(1, 300_000)).await.unwrap();
    client.fsync(&file).await.unwrap();
    for mode in [FallocateMode::Allocate { keep_size: false }, FallocateMode::ZeroRange { keep_size: false }]
    {
        other.setattr(ino, AttrChanges { size: Some(100), ..AttrChanges::default() }).await.unwrap();
        client.fallocate(&file, mode, 50, 5000).await.unwrap();
        assert_eq!(cluster.namespace.size_of(ino), 5050, "{mode:?}");
    }
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
    other.shutdown().await.unwrap();
}
