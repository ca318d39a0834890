//! Overload makes programs wait, and fails no call. An operation of these clients times out after 20 s.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use brickyard_fs_client::{Client, ClientConfig, Error, File, OpenOptions};
use tokio::time::{Instant, sleep, timeout};
use wire::brick::BrickRequest;
use wire::id::BrickId;
use wire::meta::FsRequest;
use wire::status::Status;

use crate::bricks::{Fault, OVERLOADED};
use crate::cluster::{Cluster, pattern};
use crate::holds::{IsCall, is_flush};
use crate::operations::{content, create, text, write_synced};

/// It is longer than the timeout of any wait.
const OVERLOAD_LASTS: Duration = Duration::from_secs(60);

/// A client whose attempts outlast the namespace's waits, and the slow reads of these tests.
async fn client_with_long_attempts(cluster: &Cluster) -> Client {
    cluster.client_with(ClientConfig { attempt_timeout: Duration::from_secs(10), ..cluster.config() }).await
}

fn is_write(request: &BrickRequest) -> bool {
    matches!(request, BrickRequest::Write { .. })
}

fn is_read(request: &BrickRequest) -> bool {
    matches!(request, BrickRequest::Read { .. })
}

/// Overloads all bricks. The future ends that.
fn overload_bricks(cluster: &Cluster) -> impl Future<Output = ()> {
    cluster
        .world
        .fault(|_, request| (is_write(request) || is_read(request)).then_some(Fault::Refuse(OVERLOADED)));
    async move {
        sleep(OVERLOAD_LASTS).await;
        cluster.world.heal();
    }
}

/// Makes writes to the first chunk that the client cannot merge.
async fn scatter(client: &Client, file: &File, count: u64) {
    for nth in 0..count {
        client.write_at(file, nth * 8192, &[7; 100]).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn overloaded_bricks_fail_no_call() {
    let cluster = Cluster::start().await;
    let config = ClientConfig { window_bytes: 2 << 20, flights: 2, ..cluster.config() };
    let client = cluster.client_with(config).await;
    let old = create(&client, "old").await.ino();
    write_synced(&client, old, 0, b"old").await;
    let large = create(&client, "large").await;
    let small = create(&client, "small").await;
    let data = pattern(1, 6 << 20);
    let overload = overload_bricks(&cluster);
    let stream = async {
        client.write_at(&large, 0, &data).await.unwrap();
        client.fsync(&large).await.unwrap();
    };
    let scattered = async {
        scatter(&client, &small, 10).await;
        client.fsync(&small).await.unwrap();
    };
    let ((), (), (), read) = tokio::join!(overload, stream, scattered, text(&client, old));
    assert!(read == "old" && cluster.durable(large.ino()) == data);
    assert_eq!((client.metrics().deadlines, cluster.namespace.suspicions.load(Ordering::SeqCst)), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn overloaded_leader_fails_no_call() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    let is_create: IsCall = |request| matches!(request, FsRequest::Create { .. });
    for (name, is_call) in [("first", is_create), ("second", is_flush as IsCall)] {
        *cluster.namespace.refused.lock().unwrap() = Some((is_call, OVERLOADED));
        let overload = async {
            sleep(OVERLOAD_LASTS).await;
            *cluster.namespace.refused.lock().unwrap() = None;
        };
        let work = async {
            let ino = create(&client, name).await.ino();
            write_synced(&client, ino, 0, b"data").await;
        };
        tokio::join!(overload, work);
        assert!(cluster.namespace.count(is_call) < 150, "the pauses have not grown");
    }
    assert_eq!((client.metrics().deadlines, client.metrics().sessions), (0, 1));
}

#[tokio::test(start_paused = true)]
async fn overload_of_one_brick_hides_no_failure_of_another() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    // The two files begin on different heads.
    let failing = create(&client, "failing").await;
    let waiting = create(&client, "waiting").await;
    let ino = failing.ino();
    cluster.world.fault(move |_, request| match request {
        BrickRequest::Write { key, .. } if key.ino == ino => Some(Fault::Refuse(Status::Busy)),
        BrickRequest::Write { .. } => Some(Fault::Refuse(OVERLOADED)),
        _ => None,
    });
    for file in [&failing, &waiting] {
        client.write_at(file, 0, b"data").await.unwrap();
    }
    let synced = timeout(OVERLOAD_LASTS, client.fsync(&failing)).await.unwrap();
    assert!(matches!(synced, Err(Error::Deadline { .. })), "{synced:?}");
    cluster.world.heal();
    client.fsync(&waiting).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn recall_outlasts_overloaded_bricks() {
    let cluster = Cluster::start().await;
    let writer = cluster.client().await;
    let reader = client_with_long_attempts(&cluster).await;
    let file = create(&writer, "file").await;
    let overload = overload_bricks(&cluster);
    writer.write_at(&file, 0, b"data").await.unwrap();
    let ((), read) = tokio::join!(overload, text(&reader, file.ino()));
    assert_eq!(read, "data");
    assert_eq!(writer.metrics().sessions, 1);
}

#[tokio::test(start_paused = true)]
async fn slow_writes_and_commits_are_sent_once() {
    let cluster = Cluster::start().await;
    let client = cluster.patient_client(0).await;
    let file = create(&client, "file").await;
    let slow = cluster.config().attempt_timeout.mul_f64(2.5);
    cluster.world.fault(move |_, _| Some(Fault::Slow(slow)));
    client.write_at(&file, 0, b"data").await.unwrap();
    client.fsync(&file).await.unwrap();
    sleep(slow).await;
    assert_eq!(cluster.world.changes.load(Ordering::SeqCst), 1);
    assert_eq!(cluster.world.commits.load(Ordering::SeqCst), 2, "one for each replica");
}

#[tokio::test(start_paused = true)]
async fn commit_outlasts_the_timeout_of_an_operation() {
    let cluster = Cluster::start().await;
    let client =
        cluster.client_with(ClientConfig { deadline: Duration::from_secs(2), ..cluster.config() }).await;
    let file = create(&client, "file").await;
    let slow = Fault::Slow(Duration::from_secs(10));
    cluster.world.fault(move |_, request| matches!(request, BrickRequest::Commit).then_some(slow));
    client.write_at(&file, 0, b"data").await.unwrap();
    client.fsync(&file).await.unwrap();
    assert_eq!(cluster.durable(file.ino()), b"data");
}

#[tokio::test(start_paused = true)]
async fn small_writes_follow_the_pace_of_the_disk() {
    let cluster = Cluster::start().await;
    let client = cluster.patient_client(0).await;
    let file = create(&client, "file").await;
    let slow = Duration::from_millis(400);
    cluster.world.fault(move |_, request| is_write(request).then_some(Fault::Slow(slow)));
    scatter(&client, &file, 60).await;
    let in_flight = async {
        sleep(slow / 2).await;
        cluster.world.changing.lock().unwrap().len()
    };
    let (synced, in_flight) = tokio::join!(client.fsync(&file), in_flight);
    synced.unwrap();
    assert_eq!((in_flight, cluster.world.changes.load(Ordering::SeqCst)), (9, 60));
}

/// No brick answers that it is overloaded, and no single write is late.
#[tokio::test(start_paused = true)]
async fn long_queue_of_small_writes_fails_none() {
    let cluster = Cluster::start().await;
    let client = cluster.client_with(ClientConfig { flights: 1, ..cluster.config() }).await;
    let file = create(&client, "file").await;
    cluster.world.fault(|_, request| is_write(request).then_some(Fault::Slow(Duration::from_millis(400))));
    scatter(&client, &file, 100).await;
    client.fsync(&file).await.unwrap();
    assert_eq!(cluster.world.changes.load(Ordering::SeqCst), 100);
}

/// The result of some reads of one chunk.
#[derive(Debug, PartialEq, Eq)]
struct Reads {
    /// The requests that have met the fault.
    faulty: u64,
    seconds: u64,
}

/// Reads a file six times, while so many of its two replicas have a fault.
async fn read_with(fault: Fault, replicas: usize) -> Reads {
    let cluster = Cluster::start().await;
    let client = client_with_long_attempts(&cluster).await;
    let ino = create(&client, "file").await.ino();
    write_synced(&client, ino, 0, b"data").await;
    let map = client.map();
    let chain = cluster.namespace.attr_of(ino).layout.chain(&map, 0).unwrap();
    let bricks: Vec<BrickId> = map.chains[&chain].serving().take(replicas).collect();
    let faulty = Arc::new(AtomicU64::new(0));
    let counted = faulty.clone();
    cluster.world.fault(move |brick, request| {
        let is_faulty = is_read(request) && bricks.contains(&brick);
        counted.fetch_add(is_faulty.into(), Ordering::SeqCst);
        is_faulty.then_some(fault)
    });
    let file = client.open(ino, OpenOptions { direct: true, ..OpenOptions::read_only() }).await.unwrap();
    let begun = Instant::now();
    for _ in 0..6 {
        assert_eq!(client.read_at(&file, 0, 4).await.unwrap(), "data");
    }
    Reads { faulty: faulty.load(Ordering::SeqCst), seconds: begun.elapsed().as_secs() }
}

#[tokio::test(start_paused = true)]
async fn late_read_is_repeated_at_another_replica() {
    assert_eq!(read_with(Fault::Slow(Duration::from_secs(8)), 1).await, Reads { faulty: 1, seconds: 1 });
    assert_eq!(read_with(Fault::Refuse(OVERLOADED), 1).await, Reads { faulty: 1, seconds: 0 });
}

#[tokio::test(start_paused = true)]
async fn reads_of_equally_slow_replicas_are_not_repeated() {
    // Only the first read finds a replica that is not known to be slow.
    assert_eq!(read_with(Fault::Slow(Duration::from_secs(2)), 2).await, Reads { faulty: 7, seconds: 12 });
}

#[tokio::test(start_paused = true)]
async fn small_files_go_to_bricks_while_the_namespace_is_short_of_space() {
    let cluster = Cluster::start().await;
    let client = cluster.patient_client(4096).await;
    for (free_percent, is_inline) in [(50, true), (9, false), (11, true)] {
        cluster.namespace.report_free_percent(free_percent).await;
        let ino = create(&client, &format!("file{free_percent}")).await.ino();
        write_synced(&client, ino, 0, b"small").await;
        assert_eq!(cluster.namespace.content_of(ino).is_some(), is_inline, "at {free_percent} %");
        assert_eq!(content(&client, ino).await, b"small");
    }
}
