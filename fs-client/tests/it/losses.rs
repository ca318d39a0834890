//! Lost data gives an error, and a hole never does.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use brickyard_fs_client::{Client, Error, FallocateMode, File, OpenOptions};
use wire::brick::{BrickRequest, WriteOp};
use wire::id::{ChainId, Ino, MapEpoch};
use wire::job::JobOutcome;
use wire::map::Epochs;
use wire::ranges::Ranges;
use wire::status::{FsError, Status};

use crate::cluster::{Cluster, FIRST, pattern, until};
use crate::holds::is_flush;
use crate::layers::{merge_of, with_two_layers};
use crate::operations::{content, create, resize};

const MIB: u64 = 1 << 20;

/// A file with a MiB of data at each of these offsets.
async fn written(client: &Client, name: &str, offsets: &[u64]) -> Arc<File> {
    let file = create(client, name).await;
    for offset in offsets {
        client.write_at(&file, *offset, &pattern(*offset, MIB as usize)).await.unwrap();
    }
    client.fsync(&file).await.unwrap();
    file
}

async fn is_lost(client: &Client, ino: Ino, offset: u64) -> bool {
    let file = client.open(ino, OpenOptions::read_only()).await.unwrap();
    let read = client.read_at(&file, offset, 4096).await;
    assert!(matches!(read, Ok(_) | Err(Error::Lost { .. })), "{read:?}");
    read.is_err()
}

#[tokio::test(start_paused = true)]
async fn absent_data_fails_and_holes_do_not() {
    let cluster = Cluster::start().await;
    let writer = cluster.client().await;
    let file = written(&writer, "sparse", &[0, MIB, 9 * MIB]).await;
    cluster.world.trim(file.ino(), MIB + 100);
    let reader = cluster.client().await;
    for (offset, expected) in [(0, false), (MIB, true), (2 * MIB, false), (8 * MIB, false), (9 * MIB, true)] {
        assert_eq!(is_lost(&reader, file.ino(), offset).await, expected, "at {offset}");
    }
    // A copy must neither skip the lost data nor turn it into holes.
    let source = reader.open(file.ino(), OpenOptions::read_only()).await.unwrap();
    assert_eq!(reader.seek_hole(&source, 0).await.unwrap(), 2 * MIB);
    assert_eq!(reader.seek_data(&source, 2 * MIB).await.unwrap(), 9 * MIB);
    let copy = create(&reader, "copy").await;
    let copied = reader.copy_range(&source, 8 * MIB, &copy, 0, 2 * MIB).await;
    assert!(!matches!(copied, Ok(bytes) if bytes == 2 * MIB), "{copied:?}");
}

#[tokio::test(start_paused = true)]
async fn loss_below_a_higher_layer_fails() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    let file = written(&client, "file", &[0]).await;
    let snapshot = create(&client, "snapshot").await;
    cluster.namespace.take_snapshot(file.ino(), snapshot.ino()).await;
    client.write_at(&file, 8192, &pattern(7, 4096)).await.unwrap();
    client.fsync(&file).await.unwrap();
    cluster.world.trim(file.ino(), 0);
    let reader = cluster.client().await;
    let opened =
        reader.open(file.ino(), OpenOptions { direct: true, ..OpenOptions::read_only() }).await.unwrap();
    assert_eq!(reader.read_at(&opened, 8192, 4096).await.unwrap(), pattern(7, 4096));
    assert!(matches!(reader.read_at(&opened, 4096, 8192).await, Err(Error::Lost { .. })));
}

#[tokio::test(start_paused = true)]
async fn hole_is_never_taken_for_lost_data() {
    let cluster = Cluster::start().await;
    let writer = cluster.client().await;
    let file = written(&writer, "file", &[0, MIB]).await;
    // A client can crash at any time after its request for a hole, so the namespace must have forgotten the range by then.
    let namespace = cluster.namespace.clone();
    let ino = file.ino();
    let known_at_punch = Arc::new(std::sync::Mutex::new(Vec::new()));
    let seen = known_at_punch.clone();
    cluster.world.fault(move |_, request| {
        if matches!(request, BrickRequest::Write { change: WriteOp::Punch { .. }, .. }) {
            seen.lock().unwrap().push(namespace.attr_of(ino).data.0);
        }
        None
    });
    writer.fallocate(&file, FallocateMode::PunchHole, MIB + 10, MIB).await.unwrap();
    assert_eq!(*known_at_punch.lock().unwrap(), [(0..MIB).into()]);

    // Data that is punched before its commit is never reported.
    writer.write_at(&file, 3 * MIB, &pattern(3, MIB as usize)).await.unwrap();
    writer.fallocate(&file, FallocateMode::PunchHole, 3 * MIB, MIB).await.unwrap();
    writer.fsync(&file).await.unwrap();
    assert_eq!(cluster.namespace.attr_of(ino).data.0, (0..MIB).into());
}

#[tokio::test(start_paused = true)]
async fn outdated_chain_serves_only_unchanged_files() {
    let cluster = Cluster::start().await;
    let writer = cluster.client().await;
    let unchanged = written(&writer, "unchanged", &[0]).await;
    let changed = written(&writer, "changed", &[0]).await;
    cluster.world.map.send_modify(|map| map.epoch.0 += 1);
    writer.write_at(&changed, 0, b"newer").await.unwrap();
    writer.fsync(&changed).await.unwrap();
    cluster.world.map.send_modify(|map| {
        let gap = Epochs { first: map.epoch, last: MapEpoch(map.epoch.0 + 1) };
        map.missed.gaps = map.chains.keys().map(|chain| (*chain, vec![gap])).collect();
        map.epoch = gap.last;
    });
    let reader = cluster.client().await;
    assert!(!is_lost(&reader, unchanged.ino(), 0).await);
    assert!(is_lost(&reader, changed.ino(), 0).await);
    until("the writer has the map", || !writer.map().missed.gaps.is_empty()).await;
    assert!(matches!(writer.write_at(&changed, 0, b"more").await, Err(Error::Lost { .. })));
}

/// Loses the chain of one chunk of a file. A file's next two chunks are on other chains.
async fn lose_chain_of(cluster: &Cluster, ino: Ino, index: u64, clients: [&Client; 2]) {
    let layout = cluster.namespace.attr_of(ino).layout;
    let id: ChainId = layout.chain(&cluster.world.map.borrow(), index).unwrap();
    cluster.world.map.send_modify(|map| {
        map.epoch.0 += 1;
        map.chains.get_mut(&id).unwrap().members.clear();
        map.chains.get_mut(&id).unwrap().epoch.0 += 1;
        map.verify().unwrap();
    });
    until("the clients have the map", || clients.iter().all(|client| client.map().is_lost(id))).await;
}

#[tokio::test(start_paused = true)]
async fn hole_on_a_lost_chain_reads_as_zeros() {
    let cluster = Cluster::start().await;
    let writer = cluster.client().await;
    let reader = cluster.client().await;
    // The chunks 1, 4 and 7 share a chain. They are skipped, punched, and added by a truncation.
    let file = written(&writer, "sparse", &[0, 2 * MIB, 4 * MIB, 5 * MIB]).await;
    writer.fallocate(&file, FallocateMode::PunchHole, 4 * MIB, MIB).await.unwrap();
    writer.fsync(&file).await.unwrap();
    resize(&writer, file.ino(), 8 * MIB).await.unwrap();
    let expected = content(&writer, file.ino()).await;
    lose_chain_of(&cluster, file.ino(), 1, [&writer, &reader]).await;

    assert!(content(&reader, file.ino()).await == expected);
    let opened = reader.open(file.ino(), OpenOptions::read_only()).await.unwrap();
    assert_eq!(reader.seek_hole(&opened, 0).await.unwrap(), MIB);
    assert_eq!(reader.seek_data(&opened, MIB).await.unwrap(), 2 * MIB);
    assert!(matches!(reader.seek_data(&opened, 6 * MIB).await, Err(Error::NoData)));
}

/// The file has more holes than it knows, and every third chunk is lost.
#[tokio::test(start_paused = true)]
async fn a_damaged_file_has_one_map() {
    const STEP: u64 = 64 << 10;
    let cluster = Cluster::start().await;
    let writer = cluster.client().await;
    let reader = cluster.client().await;
    let file = create(&writer, "sparse").await;
    let written = Vec::from_iter((0..40).map(|number| number * 3 * STEP));
    for offset in &written {
        writer.write_at(&file, *offset, &pattern(*offset, 4096)).await.unwrap();
    }
    writer.fsync(&file).await.unwrap();
    lose_chain_of(&cluster, file.ino(), 1, [&writer, &reader]).await;
    let opened = reader.open(file.ino(), OpenOptions::read_only()).await.unwrap();
    for offset in (0..=39 * 3).map(|number| number * STEP) {
        let is_data = reader.seek_data(&opened, offset).await.unwrap() == offset;
        assert_ne!(is_data, reader.seek_hole(&opened, offset).await.unwrap() == offset, "at {offset}");
        assert!(is_data || !written.contains(&offset), "the data at {offset} counts as a hole");
        assert!(
            is_data || !is_lost(&reader, file.ino(), offset).await,
            "the hole at {offset} cannot be read"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn merge_passes_a_lost_chain() {
    let cluster = Cluster::start().await;
    let client = cluster.patient_client(0).await;
    let ino = with_two_layers(&cluster, &client, "live").await;
    lose_chain_of(&cluster, ino, 1, [&client, &client]).await;
    assert_eq!(
        cluster.namespace.run_job(FIRST, merge_of(&cluster, ino)).await,
        JobOutcome::Done { allocated_bytes: 0 }
    );
}

#[tokio::test(start_paused = true)]
async fn hole_on_an_outdated_chain_reads_as_zeros() {
    let cluster = Cluster::start().await;
    let writer = cluster.client().await;
    let file = written(&writer, "sparse", &[0, 2 * MIB]).await;
    cluster.world.map.send_modify(|map| {
        let gap = Epochs { first: map.epoch, last: MapEpoch(map.epoch.0 + 1) };
        map.missed.gaps = map.chains.keys().map(|chain| (*chain, vec![gap])).collect();
        map.epoch = gap.last;
    });
    let reader = cluster.client().await;
    for (offset, expected) in [(MIB - 1, true), (MIB, false), (2 * MIB - 1, true)] {
        assert_eq!(is_lost(&reader, file.ino(), offset).await, expected, "at {offset}");
    }
}

/// How the range of a committed write fails to reach the inode, or reaches it.
#[derive(Debug, Clone, Copy)]
enum Afterwards {
    Flush,
    RejectedFlush,
    Partition,
    Eviction,
}

#[tokio::test(start_paused = true)]
async fn written_hole_on_a_lost_chain_fails() {
    use Afterwards::{Eviction, Flush, Partition, RejectedFlush};
    for afterwards in [Flush, RejectedFlush, Partition, Eviction] {
        let cluster = Cluster::start().await;
        let writer = cluster.patient_client(0).await;
        let other = cluster.client().await;
        let file = written(&writer, "sparse", &[0, 2 * MIB]).await;
        writer.write_at(&file, MIB + 8192, b"data").await.unwrap();
        if matches!(afterwards, Flush) {
            writer.fsync(&file).await.unwrap();
        } else {
            *cluster.namespace.refused.lock().unwrap() = Some((is_flush, Status::Fs(FsError::NoSpace)));
            writer.fsync(&file).await.unwrap_err();
        }
        lose_chain_of(&cluster, file.ino(), 1, [&writer, &other]).await;
        if matches!(afterwards, Partition | Eviction) {
            cluster.namespace.partition(FIRST);
        }
        if matches!(afterwards, Eviction) {
            cluster.namespace.expire_session(FIRST);
        }
        let reader = if matches!(afterwards, RejectedFlush) { &writer } else { &other };
        assert!(is_lost(reader, file.ino(), MIB + 8192).await, "{afterwards:?}");
        let knows_the_rest = matches!(afterwards, Flush | RejectedFlush);
        assert_eq!(is_lost(reader, file.ino(), MIB).await, !knows_the_rest, "{afterwards:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn scattered_writes_and_clones_leave_no_data_in_a_known_hole() {
    let cluster = Cluster::start().await;
    let client = cluster.client().await;
    let source = written(&client, "source", &[0]).await;
    let file = create(&client, "file").await;
    resize(&client, file.ino(), 8 * MIB).await.unwrap();
    assert_eq!(client.copy_range(&source, 0, &file, 0, MIB).await.unwrap(), MIB);
    assert!(cluster.world.clones.load(Ordering::SeqCst) > 0);
    let mut data = Ranges::from(0..MIB);
    // They are more ranges than a flush has.
    for offset in (0..200).map(|nth| 2 * MIB + nth * 10_000) {
        client.write_at(&file, offset, b"data").await.unwrap();
        data.insert(offset..offset + 4);
    }
    client.fsync(&file).await.unwrap();
    let holes = cluster.namespace.attr_of(file.ino()).known_holes;
    assert!(data.iter().all(|range| !holes.overlaps(range)), "{holes:?}");
    assert!(
        holes.gaps_in(MIB..2 * MIB).is_empty() && holes.gaps_in(4 * MIB..8 * MIB).is_empty(),
        "{holes:?}"
    );
}
