//! A client loses its write lease, with its session or by a flush that gets no reply.
//!
//! The client resumes the lease and loses nothing if no other client has had it. Otherwise it overwrites nothing, and
//! each handle reports `EIO` once.

use std::sync::atomic::Ordering;
use std::time::Duration;

use brickyard_fs_client::{ClientConfig, Error, OpenOptions};
use rustix::io::Errno;
use wire::meta::MAX_INLINE_BYTES;
use wire::status::Status;

use crate::cluster::{Cluster, FIRST, pattern, read_write, until};
use crate::holds::{is_flush, is_truncation};
use crate::operations::{assert_overtaken_once, content, create, is_overtaken, resize, text, write_synced};

/// The client has a flushed write, a sent write and a buffered write. The bricks restart during the partition.
#[tokio::test(start_paused = true)]
async fn a_client_that_was_cut_off_for_a_minute_loses_nothing_or_reports_it() {
    for (is_evicted, other_reads, other_writes) in [
        (false, false, false),
        (true, false, false),
        (false, true, false),
        (true, true, false),
        (true, true, true),
    ] {
        let cluster = Cluster::start().await;
        let (client, other) = (cluster.patient_client(0).await, cluster.client().await);
        let (file, namespace) = (create(&client, "f").await, &cluster.namespace);
        let ino = file.ino();
        let direct = client.open(ino, OpenOptions { direct: true, ..read_write() }).await.unwrap();
        client.write_at(&file, 0, b"flushed ").await.unwrap();
        client.fsync(&file).await.unwrap();
        client.write_at(&direct, 8, b"sent ").await.unwrap();
        client.write_at(&file, 13, b"buffered").await.unwrap();
        namespace.partition(FIRST);
        tokio::time::sleep(Duration::from_secs(60)).await;
        if is_evicted {
            namespace.expire_session(FIRST);
        }
        if other_reads {
            assert_eq!(text(&other, ino).await, "flushed ");
        }
        if other_writes {
            write_synced(&other, ino, 0, b"THEIRS").await;
        }
        cluster.world.restart_all();
        namespace.reconnect();
        for handle in [&file, &direct] {
            let synced = client.fsync(handle).await;
            assert!(synced.as_ref().err().is_none_or(|error| error.errno() == Errno::IO));
            assert_eq!(is_overtaken(synced), other_writes);
            client.fsync(handle).await.unwrap();
        }
        let expected = if other_writes { "THEIRSd " } else { "flushed sent buffered" };
        assert_eq!(cluster.durable(ino), expected.as_bytes());
        assert_eq!([text(&client, ino).await, text(&other, ino).await], [expected; 2]);
        client.shutdown().await.unwrap();
        other.shutdown().await.unwrap();
    }
}

/// The namespace trims the file at its stored size when the session ends, even if the bricks have committed more.
#[tokio::test(start_paused = true)]
async fn committed_data_past_the_stored_size_outlives_the_session() {
    let cluster = Cluster::start().await;
    let commit_age = Duration::from_millis(100);
    let client = cluster.client_with(ClientConfig { commit_age, ..cluster.patient_config() }).await;
    let (file, data) = (create(&client, "f").await, pattern(1, 2 << 20));
    let (ino, layout) = (file.ino(), cluster.namespace.attr_of(file.ino()).layout);
    *cluster.namespace.refused.lock().unwrap() = Some((is_flush, Status::Busy));
    client.write_at(&file, 0, &data).await.unwrap();
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(cluster.world.durable_file(ino, &layout, 2 << 20) == data && cluster.namespace.size_of(ino) == 0);
    cluster.namespace.expire_sessions();
    *cluster.namespace.refused.lock().unwrap() = None;
    assert!(client.read_at(&file, 0, 16 << 20).await.unwrap() == data);
    client.fsync(&file).await.unwrap();
    assert!(cluster.durable(file.ino()) == data);
    client.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_evicted_client_without_cached_writes_gets_no_error() {
    let cluster = Cluster::start().await;
    let (client, other) = (cluster.patient_client(0).await, cluster.client().await);
    let file = create(&client, "f").await;
    client.write_at(&file, 0, b"first").await.unwrap();
    client.fsync(&file).await.unwrap();
    cluster.namespace.partition(FIRST);
    write_synced(&other, file.ino(), 0, b"theirs").await;
    cluster.namespace.reconnect();
    until("a new session", || client.metrics().sessions == 2).await;
    assert_eq!(client.read_at(&file, 0, 100).await.unwrap(), "theirs");
    client.write_at(&file, 6, b" and ours").await.unwrap();
    client.fsync(&file).await.unwrap();
    assert_eq!(cluster.durable(file.ino()), b"theirs and ours");
    client.shutdown().await.unwrap();
    other.shutdown().await.unwrap();
}

/// A client whose session may be over buffers no more writes, and reads nothing from its cache.
#[tokio::test(start_paused = true)]
async fn a_client_that_may_have_been_evicted_waits() {
    let cluster = Cluster::start().await;
    let (client, other) = (cluster.patient_client(0).await, cluster.client().await);
    let file = create(&client, "f").await;
    client.write_at(&file, 0, b"ours").await.unwrap();
    cluster.namespace.partition(FIRST);
    tokio::time::sleep(Duration::from_secs(1)).await;
    write_synced(&other, file.ino(), 0, b"theirs").await;
    assert!(client.try_write_at(&file, 0, b"late").is_none());
    assert!(matches!(client.write_at(&file, 0, b"late").await, Err(Error::Deadline { .. })));
    assert!(matches!(client.read_at(&file, 0, 100).await, Err(Error::Deadline { .. })));
    cluster.namespace.reconnect();
    assert_eq!(client.read_at(&file, 0, 100).await.unwrap(), "theirs");
    assert_overtaken_once(&client, &file).await;
    client.shutdown().await.unwrap();
    other.shutdown().await.unwrap();
}

/// The client repeats the request under its number, and the namespace applies it once.
#[tokio::test(flavor = "multi_thread")]
async fn a_flush_or_truncation_whose_reply_is_lost_is_applied_once() {
    let cluster = Cluster::start().await;
    let client = cluster.patient_client(0).await;
    let (file, data) = (create(&client, "f").await, pattern(1, 8192));
    client.write_at(&file, 0, &data).await.unwrap();
    cluster.namespace.lose_replies.store(1, Ordering::SeqCst);
    client.fsync(&file).await.unwrap();
    assert_eq!(cluster.namespace.attr_of(file.ino()).allocated_bytes, 8192);
    cluster.namespace.lose_replies.store(1, Ordering::SeqCst);
    assert_eq!(resize(&client, file.ino(), 100).await.unwrap().size, 100);
    assert_eq!(cluster.namespace.log.lock().unwrap().iter().filter(|request| is_flush(request)).count(), 2);
    assert!(cluster.namespace.count(is_flush) >= 4 && cluster.durable(file.ino()) == data[..100]);
    client.shutdown().await.unwrap();
}

/// The flush is executed or not, and no reply arrives before the deadline.
#[tokio::test(start_paused = true)]
async fn a_flush_that_times_out_loses_nothing() {
    for (kept_bytes, is_executed) in
        [(0, false), (0, true), (MAX_INLINE_BYTES, false), (MAX_INLINE_BYTES, true)]
    {
        let cluster = Cluster::start().await;
        let client = cluster.patient_client(kept_bytes).await;
        let (file, namespace) = (create(&client, "f").await, &cluster.namespace);
        client.write_at(&file, 0, b"first").await.unwrap();
        let held =
            if is_executed { namespace.hold_replies(is_flush) } else { namespace.hold_requests(is_flush) };
        assert!(matches!(client.fsync(&file).await, Err(Error::Deadline { .. })));
        client.write_at(&file, 3, b"ST and second").await.unwrap();
        held.finish().await;
        client.fsync(&file).await.unwrap();
        assert_eq!(cluster.durable(file.ino()), b"firST and second", "{kept_bytes}, {is_executed}");
        client.shutdown().await.unwrap();
    }
}

/// The truncation is executed, and no reply arrives before the deadline. No replay brings the removed bytes back.
#[tokio::test(start_paused = true)]
async fn a_truncation_that_times_out_is_not_undone() {
    for is_synced in [false, true] {
        let cluster = Cluster::start().await;
        let client = cluster.patient_client(0).await;
        let (file, mut model) = (create(&client, "f").await, pattern(1, 300_000));
        client.write_at(&file, 0, &model).await.unwrap();
        if is_synced {
            client.fsync(&file).await.unwrap();
        }
        let held = cluster.namespace.hold_replies(is_truncation);
        assert_eq!(resize(&client, file.ino(), 100).await.unwrap_err().errno(), Errno::IO);
        drop(held);
        cluster.world.restart_all();
        assert_eq!(client.getattr(file.ino()).await.unwrap().size, 100, "{is_synced}");
        client.write_at(&file, 200_000, b"new").await.unwrap();
        client.fsync(&file).await.unwrap();
        model.truncate(100);
        model.resize(200_000, 0);
        model.extend(b"new");
        assert!(
            cluster.durable(file.ino()) == model && content(&client, file.ino()).await == model,
            "{is_synced}"
        );
        client.shutdown().await.unwrap();
    }
}

/// The truncation fails at its deadline, and arrives after a later write was synced.
#[tokio::test(start_paused = true)]
async fn a_late_truncation_takes_nothing_that_is_durable() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    let (file, mut model) = (create(&client, "f").await, pattern(1, 300_000));
    client.write_at(&file, 0, &model).await.unwrap();
    client.fsync(&file).await.unwrap();
    let held = cluster.namespace.hold_requests(is_truncation);
    assert_eq!(resize(&client, file.ino(), 100).await.unwrap_err().errno(), Errno::IO);
    client.write_at(&file, 200_000, b"new").await.unwrap();
    client.fsync(&file).await.unwrap();
    held.finish().await;
    model[200_000..200_003].copy_from_slice(b"new");
    assert!(cluster.durable(file.ino()) == model && content(&client, file.ino()).await == model);
    client.shutdown().await.unwrap();
}

/// The bricks restart after the client has resumed its lease in a new session.
#[tokio::test(flavor = "multi_thread")]
async fn unstable_data_outlives_its_session() {
    let cluster = Cluster::start().await;
    let config = ClientConfig { flush_age: Duration::from_secs(3600), ..cluster.config() };
    let client = cluster.client_with(config).await;
    let file = client.create_path(b"f", 0o600, OpenOptions { direct: true, ..read_write() }).await.unwrap();
    let ino = file.ino();
    let model = pattern(1, 200_000);
    client.write_at(&file, 0, &model[..100_000]).await.unwrap();
    client.flush(&file).await.unwrap();
    client.write_at(&file, 100_000, &model[100_000..]).await.unwrap();
    cluster.namespace.expire_sessions();
    until("a new session", || client.metrics().sessions == 2).await;
    client.flush(&file).await.unwrap();
    cluster.world.restart_all();
    client.fsync(&file).await.unwrap();
    let layout = client.getattr(ino).await.unwrap().layout;
    assert!(cluster.world.durable_file(ino, &layout, 200_000) == model, "acknowledged by fsync, and gone");
    client.release(file).await.unwrap();
    client.shutdown().await.unwrap();
}
