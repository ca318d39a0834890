//! Reads and writes of erasure-coded files.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use brickyard_fs_client::{ClientConfig, Error, OpenOptions};
use bytes::Bytes;
use rustix::io::Errno;
use tokio::time::Instant;
use wire::brick::{BrickRequest, Extent};
use wire::id::BrickId;
use wire::map::ReplicaState;
use wire::status::Status;

use crate::bricks::{Fault, OVERLOADED};
use crate::cluster::{read_write, until};
use crate::coded_pool::{Bed, CODED_BRICKS, Damage, PIECE, take_down};
use crate::operations::{content, create, write_synced};

/// Two stripes and a part of a third.
const SIZE: usize = 9 * PIECE + 1234;

impl Bed {
    /// Reads through a new handle, without read-ahead.
    async fn read(&self, offset: usize, len: usize) -> Result<Bytes, Error> {
        let file =
            self.client.open(self.ino, OpenOptions { direct: true, ..OpenOptions::read_only() }).await?;
        let read = self.client.read_at(&file, offset as u64, len).await;
        self.client.release(file).await?;
        read
    }

    async fn expect(&self, offset: usize, len: usize) {
        assert!(
            self.read(offset, len).await.unwrap() == self.content[offset..offset + len],
            "{len} bytes at {offset}"
        );
    }

    fn brick_reads(&self) -> u64 {
        self.cluster.world.reads.swap(0, Ordering::SeqCst)
    }

    async fn take_down(&self, down: &[u32]) {
        take_down(&self.cluster, down);
        until("the client has the map", || self.client.map().epoch == self.cluster.world.map.borrow().epoch)
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn healthy_read_asks_one_brick() {
    let bed = Bed::coded(SIZE, PIECE).await;
    bed.brick_reads();
    bed.expect(5 * PIECE + 77, 1000).await;
    assert_eq!(bed.brick_reads(), 1);
    bed.expect(0, SIZE).await;
    assert_eq!((bed.brick_reads(), bed.client.metrics().degraded_reads), (10, 0));
}

#[tokio::test(start_paused = true)]
async fn any_two_bricks_may_be_down() {
    let bed = Bed::coded(SIZE, PIECE).await;
    for (a, b) in CODED_BRICKS.flat_map(|a| (a + 1..CODED_BRICKS.end).map(move |b| (a, b))) {
        bed.take_down(&[a, b]).await;
        let begun = Instant::now();
        for (offset, len) in [(0, SIZE), (PIECE - 3, 2 * PIECE + 7), (SIZE - 1, 1)] {
            bed.expect(offset, len).await;
        }
        assert!(begun.elapsed() < Duration::from_millis(500), "it has waited for {a} or {b}");
    }
}

#[tokio::test(start_paused = true)]
async fn read_waits_for_a_third_brick_and_then_fails() {
    let bed = Bed::coded(SIZE, PIECE).await;
    bed.take_down(&[3, 4, 5]).await;
    bed.expect(3 * PIECE, PIECE).await;
    let error = bed.read(0, 10).await.unwrap_err();
    assert!(matches!(error, Error::Deadline { .. }) && error.errno() == Errno::IO, "{error}");
    // A read that follows at once would share that timeout.
    tokio::time::sleep(Duration::from_secs(10)).await;
    let returns = async {
        tokio::time::sleep(Duration::from_secs(5)).await;
        bed.take_down(&[3, 4]).await;
    };
    tokio::join!(bed.expect(0, 10), returns);
}

#[tokio::test(start_paused = true)]
async fn reads_of_a_stripe_share_one_timeout() {
    let bed = Bed::coded(SIZE, PIECE).await;
    bed.take_down(&[3, 4, 5]).await;
    let begun = Instant::now();
    for piece in 0..3 {
        assert_eq!(bed.read(piece * PIECE, 10).await.unwrap_err().errno(), Errno::IO);
    }
    assert_eq!(begun.elapsed().as_secs(), bed.cluster.config().deadline.as_secs());
    bed.expect(3 * PIECE, PIECE).await;
    // Two bricks stay down, but this outage of the stripe is a new one.
    let set_state = |state| bed.cluster.world.set_state(BrickId(5), state);
    set_state(ReplicaState::Serving);
    bed.expect(0, 10).await;
    set_state(ReplicaState::LastServing);
    until("the client has the map", || bed.client.map().epoch == bed.cluster.world.map.borrow().epoch).await;
    let returns = async {
        tokio::time::sleep(Duration::from_secs(15)).await;
        set_state(ReplicaState::Serving);
    };
    tokio::join!(bed.expect(0, 10), returns);
}

/// The write reads the rest of its block. Its data would be lost if that failed together with the reads.
#[tokio::test(start_paused = true)]
async fn write_keeps_its_timeout_after_reads_have_failed() {
    let bed = Bed::coded(SIZE, PIECE).await;
    bed.take_down(&[3, 4, 5]).await;
    bed.read(0, 10).await.unwrap_err();
    let returns = async {
        tokio::time::sleep(Duration::from_secs(15)).await;
        bed.take_down(&[]).await;
    };
    tokio::join!(write_synced(&bed.client, bed.ino, 1, b"new"), returns);
    assert_eq!(bed.read(1, 3).await.unwrap(), "new");
}

/// The first fragment is absent, the second is short, and then the third is corrupt.
#[tokio::test(start_paused = true)]
async fn missing_fragment_is_never_a_hole() {
    let bed = Bed::coded(SIZE, PIECE).await;
    let [absent, short, corrupt] = [0, 1, 2].map(|index| bed.key(index));
    bed.on_brick(3, |chunks| chunks.remove(&absent)).unwrap();
    bed.on_brick(4, |chunks| chunks.get_mut(&short).unwrap().cut(PIECE));
    bed.expect(0, SIZE).await;
    bed.cluster.world.fault(move |_, request| {
        matches!(request, BrickRequest::Read { key, .. } if *key == corrupt)
            .then_some(Fault::Refuse(Status::Corrupt))
    });
    bed.expect(0, 100).await;
    for offset in [1, 2, 3].map(|pieces| pieces * PIECE - 100) {
        assert!(matches!(bed.read(offset, 100).await, Err(Error::Lost { .. })), "{offset}");
    }
}

/// No fragment of the first stripe is whole.
#[tokio::test(start_paused = true)]
async fn each_block_is_read_from_any_k_fragments() {
    let bed = Bed::coded(SIZE, PIECE).await;
    take_down(&bed.cluster, &[3]);
    bed.damage(1, 2, Damage::Corrupt);
    bed.damage(2, 3, Damage::Hole);
    bed.damage(3, 16, Damage::End);
    bed.damage(4, 7, Damage::Hole);
    bed.damage(5, 8, Damage::Corrupt);
    bed.expect(0, SIZE).await;
    bed.expect(4000, 5000).await;

    take_down(&bed.cluster, &[]);
    bed.damage(0, 2, Damage::Hole);
    bed.damage(5, 2, Damage::Hole);
    for piece in [0, PIECE] {
        assert!(matches!(bed.read(piece + 4096, 4096).await, Err(Error::Lost { .. })));
        bed.expect(piece, 4096).await;
        bed.expect(piece + 8192, PIECE - 8192).await;
    }
}

#[tokio::test(start_paused = true)]
async fn silent_brick_is_bypassed_after_a_second() {
    let mut bed = Bed::coded(SIZE, PIECE).await;
    let config = ClientConfig { attempt_timeout: Duration::from_secs(10), ..bed.cluster.config() };
    bed.client = bed.cluster.client_with(config).await;
    // The second silent brick is among the first k that the decode asks.
    for (last_silent, seconds) in [(3, 1), (4, 2)] {
        bed.cluster.world.fault(move |brick, _| (3..=last_silent).contains(&brick.0).then_some(Fault::Mute));
        let begun = Instant::now();
        bed.expect(5, 100).await;
        assert_eq!(begun.elapsed().as_secs(), seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn overloaded_group_gets_no_decodes() {
    let bed = Bed::coded(SIZE, PIECE).await;
    bed.cluster.world.fault(|brick, _| (brick.0 == 3).then_some(Fault::Refuse(OVERLOADED)));
    bed.expect(5, 100).await;
    assert_eq!(bed.client.metrics().degraded_reads, 1, "one overloaded brick is bypassed");

    let decodes = Arc::new(AtomicU64::new(0));
    let counted = decodes.clone();
    bed.cluster.world.fault(move |brick, _| {
        counted.fetch_add((brick.0 != 3).into(), Ordering::SeqCst);
        Some(Fault::Refuse(OVERLOADED))
    });
    let overload = async {
        tokio::time::sleep(Duration::from_secs(28)).await;
        bed.cluster.world.heal();
    };
    tokio::join!(bed.expect(5, 100), overload);
    assert!(decodes.load(Ordering::SeqCst) <= 3 * 5, "the other five bricks are asked once in 10 s");
}

#[tokio::test(start_paused = true)]
async fn degraded_stream_reads_each_range_once() {
    let piece = 5 << 18;
    let bed = Bed::coded(4 * piece, piece).await;
    bed.take_down(&[3, 5]).await;
    bed.brick_reads();
    assert!(content(&bed.client, bed.ino).await == bed.content);
    assert_eq!(bed.brick_reads(), 4 * 2, "four fragments have two cells each");
}

#[tokio::test(start_paused = true)]
async fn write_adds_a_replicated_layer_and_changes_no_fragment() {
    let mut bed = Bed::coded(SIZE, PIECE).await;
    bed.take_down(&[3]).await;
    let writes = Arc::new(Mutex::new(Vec::new()));
    let seen = writes.clone();
    bed.cluster.world.fault(move |brick, request| {
        if let BrickRequest::Write { below, .. } = request {
            seen.lock().unwrap().push((CODED_BRICKS.contains(&brick.0), below.elsewhere.clone()));
        }
        None
    });
    let file = bed.client.open(bed.ino, read_write()).await.unwrap();
    bed.client.write_at(&file, 5000, b"new").await.unwrap();
    bed.client.fsync(&file).await.unwrap();
    assert_eq!(*writes.lock().unwrap(), [(false, vec![Extent { offset: 4096, len: 4096 }])]);
    bed.content[5000..5003].copy_from_slice(b"new");
    assert!(content(&bed.cluster.client().await, bed.ino).await == bed.content);
}

/// The chains of the file's layout no longer have its blocks.
#[tokio::test(start_paused = true)]
async fn copy_of_a_coded_file_shares_no_blocks() {
    let bed = Bed::coded(SIZE, PIECE).await;
    let (from, to) = (
        bed.client.open(bed.ino, OpenOptions::read_only()).await.unwrap(),
        create(&bed.client, "copy").await,
    );
    assert_eq!(bed.client.copy_range(&from, 0, &to, 0, SIZE as u64).await.unwrap(), SIZE as u64);
    assert!(content(&bed.client, to.ino()).await == bed.content);
    assert_eq!(bed.cluster.world.clones.load(Ordering::SeqCst), 0);
}
