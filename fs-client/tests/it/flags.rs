//! The immutable and append-only flags apply on all clients, also to files that are open.

use std::fmt::Debug;

use brickyard_fs_client::{Error, FallocateMode, OpenOptions};
use wire::meta::{FileFlags, MAX_INLINE_BYTES};
use wire::status::FsError;

use crate::cluster::{Cluster, FIRST, read_write};
use crate::operations::{create, resize, text, to_append};

const IMMUTABLE: FileFlags = FileFlags { immutable: true, append_only: false };
const APPEND_ONLY: FileFlags = FileFlags { immutable: false, append_only: true };

#[track_caller]
fn assert_refused<T: Debug>(result: Result<T, Error>) {
    assert!(matches!(result, Err(Error::Fs(FsError::NotPermitted))), "{result:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_immutable_file_keeps_earlier_writes_and_refuses_later_ones() {
    for is_set_by_writer in [false, true] {
        let cluster = Cluster::start().await;
        let (writer, other) = (cluster.patient_client(0).await, cluster.client().await);
        let setter = if is_set_by_writer { &writer } else { &other };
        let file = create(&writer, "f").await;
        let ino = file.ino();
        writer.write_at(&file, 0, b"before").await.unwrap();
        setter.set_flags(ino, IMMUTABLE).await.unwrap();
        assert_eq!(cluster.durable(ino), b"before");
        for client in [&writer, &other] {
            assert_eq!(client.flags(ino).await.unwrap(), IMMUTABLE);
            assert_refused(client.open(ino, read_write()).await);
            assert_refused(resize(client, ino, 0).await);
            assert_eq!(text(client, ino).await, "before");
        }
        assert_refused(writer.write_at(&file, 0, b"after").await);
        assert_refused(writer.fallocate(&file, FallocateMode::PunchHole, 0, 3).await);
        writer.fsync(&file).await.unwrap();
        // The second call finds no flags to clear.
        for _ in 0..2 {
            setter.set_flags(ino, FileFlags::default()).await.unwrap();
        }
        assert_eq!(writer.flags(ino).await.unwrap(), FileFlags::default());
        writer.write_at(&file, 6, b" after").await.unwrap();
        assert_eq!(text(&other, ino).await, "before after");
        writer.shutdown().await.unwrap();
        other.shutdown().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_append_only_file_takes_only_appends() {
    for kept_bytes in [0, MAX_INLINE_BYTES] {
        let cluster = Cluster::start().await;
        let (writer, other) = (cluster.patient_client(kept_bytes).await, cluster.client().await);
        let file = create(&writer, "f").await;
        let ino = file.ino();
        writer.write_at(&file, 0, b"one\n").await.unwrap();
        other.set_flags(ino, APPEND_ONLY).await.unwrap();
        let appending = writer.open(ino, to_append()).await.unwrap();
        writer.write_at(&appending, 0, b"two\n").await.unwrap();
        assert_refused(writer.write_at(&file, 0, b"ONE").await);
        assert_refused(writer.fallocate(&file, FallocateMode::PunchHole, 0, 3).await);
        assert_refused(resize(&writer, ino, 0).await);
        assert_refused(writer.open(ino, read_write()).await);
        assert_refused(writer.open(ino, OpenOptions { truncate: true, ..to_append() }).await);
        writer.write_at(&appending, 0, b"three\n").await.unwrap();
        other.set_flags(ino, FileFlags::default()).await.unwrap();
        writer.write_at(&file, 0, b"ONE").await.unwrap();
        assert_eq!(text(&other, ino).await, "ONE\ntwo\nthree\n");
        writer.shutdown().await.unwrap();
        other.shutdown().await.unwrap();
    }
}

/// The flags are set while the writer is cut off. Its buffered overwrite must not change the file afterwards.
#[tokio::test(flavor = "multi_thread")]
async fn an_evicted_writer_does_not_overwrite_a_flagged_file() {
    for flags in [IMMUTABLE, APPEND_ONLY] {
        let cluster = Cluster::start().await;
        let (writer, other) = (cluster.patient_client(0).await, cluster.client().await);
        let file = create(&writer, "f").await;
        writer.write_at(&file, 0, b"synced").await.unwrap();
        writer.fsync(&file).await.unwrap();
        writer.write_at(&file, 0, b"LATE").await.unwrap();
        cluster.namespace.partition(FIRST);
        other.set_flags(file.ino(), flags).await.unwrap();
        cluster.namespace.reconnect();
        let synced = writer.fsync(&file).await;
        assert_eq!(text(&other, file.ino()).await, "synced", "{flags:?}");
        assert_refused(synced);
        writer.fsync(&file).await.unwrap();
        writer.shutdown().await.unwrap();
        other.shutdown().await.unwrap();
    }
}
