//! Reads a chunk's bytes for a client: small reads through the disk's ring, and all others on a disk thread.
//!
//! 1. A small read needs no disk thread if its index records are in memory, and otherwise only for the lookup
//!    (`hundreds_of_reads_are_in_flight_without_a_thread`).
//! 2. Whatever the ring cannot deliver is read again on a disk thread, which alone reports errors
//!    (`corrupt_block_is_reported`).

use std::ops::Range;

use store::{Cover, Lookup, ReadBytes, StoreError};
use wire::chunk::{BLOCK_BYTES, ChunkKey, MAX_IO_BYTES};
use wire::net::BULK_BYTES;
use wire::status::Status;

use super::{Cost, Disk};
use crate::error::status_of;

impl Disk {
    /// Up to `len` verified bytes from `offset`, through the read cache. The errors are those of [`Disk::try_run_as`].
    pub async fn read(
        &self,
        key: ChunkKey,
        offset: u32,
        len: u32,
    ) -> Result<Result<ReadBytes, StoreError>, Status> {
        let _running = match &self.running_reads {
            Some(reads) => Some(reads.enter(key, offset..offset.saturating_add(len)).await),
            None => None,
        };
        let cost = if (len as usize) < BULK_BYTES { Cost::Small } else { Cost::Bulk };
        if cost == Cost::Small
            && let Some(found) = self.read_through_ring(key, (offset, len)).await
        {
            return Ok(Ok(found));
        }
        self.try_run_as(cost, move |store| store.read_cached(key, offset, len)).await
    }

    /// What a chunk has in each of these blocks, up to its end. The blocks of one read need no disk thread if their
    /// index records are in memory.
    pub async fn cover(&self, key: ChunkKey, blocks: Range<u32>) -> Result<Vec<Cover>, Status> {
        let look_up = |cost, how| {
            let blocks = blocks.clone();
            self.try_run_as(cost, move |store| store.cover(key, blocks, how))
        };
        if blocks.len() as u32 <= MAX_IO_BYTES / BLOCK_BYTES
            && let Ok(Some(covers)) = look_up(Cost::Memory, Lookup::InMemory).await?
        {
            return Ok(covers);
        }
        look_up(Cost::Small, Lookup::Blocking).await?.map_err(|e| status_of(&e))?.ok_or(Status::Busy)
    }

    async fn read_through_ring(&self, key: ChunkKey, range: (u32, u32)) -> Option<ReadBytes> {
        let ring = self.ring.as_ref()?;
        let plan = |cost, how| self.try_run_as(cost, move |store| Ok(store.plan_read(key, range, how)));
        let planned = match plan(Cost::Memory, Lookup::InMemory).await.ok()?.ok()? {
            Some(planned) => planned,
            None => plan(Cost::Small, Lookup::Blocking).await.ok()?.ok()??,
        };
        let _wait = wire::trace::wait("disk");
        self.store.finish_read(planned.transfer(ring).await?)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(super) mod tests {
    use std::sync::Arc;
    use std::task::{Context, Waker};
    use std::time::Duration;

    use bytes::Bytes;
    use futures_util::future::join_all;
    use store::dir::{LockedDir, format};
    use store::{ChunkStore, Io, Limits};
    use tempfile::TempDir;
    use wire::brick::WriteOp;
    use wire::id::{BrickId, ChainId, ChunkVersion, ClusterId, Ino};

    use super::*;
    use crate::disk::commit::Committer;
    use crate::disk::pool::Pool;

    const KEY: ChunkKey = ChunkKey { ino: Ino(7), index: 0 };
    const BLOCKS: u32 = 512;
    const CLUSTER: ClusterId = ClusterId([1; 16]);

    fn content() -> Vec<u8> {
        (0..BLOCKS * 1024).flat_map(u32::to_le_bytes).collect()
    }

    fn write(store: &dyn ChunkStore, offset: u32, data: &[u8]) {
        let base = crate::disk::version_of(store.chunk(KEY).unwrap().as_ref());
        let prepared = store.prepare(KEY, base, WriteOp::Write { offset }, &Bytes::copy_from_slice(data));
        store.publish(prepared.unwrap(), ChainId(1), None, ChunkVersion(base.0 + 1)).unwrap();
    }

    fn open(dir: &TempDir, io: Io) -> Disk {
        let held = LockedDir::acquire(dir.path(), CLUSTER, None).unwrap();
        let store: Arc<dyn ChunkStore> = Arc::new(held.open(Limits { io, ..Limits::default() }).unwrap());
        Disk {
            committer: Committer::simulated(store.clone(), Arc::default(), Duration::MAX, || {
                Duration::from_secs(3600)
            }),
            pool: Pool::start("test", 1, 1024).unwrap(),
            ring: store.start_ring(),
            store,
            locks: Default::default(),
            running_reads: Some(Default::default()),
            directory: None,
        }
    }

    /// A real store with one chunk.
    pub(crate) fn filled(io: Io) -> (TempDir, Disk) {
        let dir = tempfile::tempdir().unwrap();
        format(dir.path(), CLUSTER, BrickId(0)).unwrap();
        let disk = open(&dir, io);
        for (offset, part) in (0..).step_by(1 << 20).zip(content().chunks(1 << 20)) {
            write(&*disk.store, offset, part);
        }
        (dir, disk)
    }

    pub(crate) fn is_pending(future: &mut (impl Future + Unpin)) -> bool {
        std::pin::Pin::new(future).poll(&mut Context::from_waker(Waker::noop())).is_pending()
    }

    /// The runtime has one thread, so no completion is collected before the count.
    #[tokio::test]
    async fn hundreds_of_reads_are_in_flight_without_a_thread() {
        let ((_dir, disk), threads) = (filled(Io::Auto), Arc::new(tokio::sync::RwLock::new(())));
        let Some(ring) = &disk.ring else { return eprintln!("not tried without io_uring") };
        let busy = threads.write().await;
        for threads in [threads.clone(), threads.clone()] {
            assert!(is_pending(&mut Box::pin(disk.pool.run(move || drop(threads.blocking_read())))));
        }
        let mut reads: Vec<_> =
            (0..BLOCKS).map(|block| Box::pin(disk.read(KEY, block * 4096, 4096))).collect();
        assert!(reads.iter_mut().all(is_pending));
        assert_eq!(ring.in_flight(), BLOCKS as usize);
        let blocks = join_all(reads).await.into_iter().map(|read| read.unwrap().unwrap().data);
        assert!(blocks.flatten().eq(content()));
        drop(busy);
    }

    /// The ranges cover blocks on the disk, deferred blocks, a hole and the end. The second round has a cold index.
    #[tokio::test]
    async fn every_mode_reads_the_same_bytes() {
        for io in [Io::Auto, Io::Threads, Io::Buffered] {
            let ((dir, mut disk), mut expected) = (filled(io), content());
            assert!(io == Io::Auto || disk.ring.is_none());
            let end = expected.len() + 10_000;
            expected.resize(end, 0);
            for offset in [5000, 70_000, end - 100] {
                write(&*disk.store, offset as u32, &[9; 100]);
                expected[offset..offset + 100].fill(9);
            }
            for _round in 0..2 {
                for (offset, len) in
                    [(0, 1), (4000, 9000), (60_000, 60_000), (end - 15_000, 20_000), (end, 9)]
                {
                    let found = disk.read(KEY, offset as u32, len as u32).await.unwrap().unwrap();
                    assert_eq!(found.version, ChunkVersion(5));
                    assert!(found.data == expected[offset..end.min(offset + len)], "{io:?}: {offset}");
                }
                let absent = disk.read(ChunkKey { index: 1, ..KEY }, 0, 9).await.unwrap().unwrap();
                assert_eq!((absent.version, absent.data.len()), (ChunkVersion(0), 0));
                disk.pool.close();
                disk.store.close().unwrap();
                drop(disk);
                disk = open(&dir, io);
            }
        }
    }

    #[tokio::test]
    async fn chunk_that_changes_during_a_read_is_read_again() {
        let (_dir, disk) = filled(Io::Auto);
        if disk.ring.is_none() {
            return eprintln!("not tried without io_uring");
        }
        let mut read = Box::pin(disk.read(KEY, 0, 4096));
        assert!(is_pending(&mut read));
        write(&*disk.store, 0, &[9; 4096]);
        assert_eq!(read.await.unwrap().unwrap().data, vec![9; 4096]);
        assert_eq!(disk.store.counters().cache_bytes, 0, "the freed block is not cached");
    }

    /// Small reads use the ring if there is one. The ranges of one size overlap by half.
    #[tokio::test]
    async fn concurrent_reads_share_one_disk_read() {
        let expected = content();
        for (io, len) in [(Io::Auto, 16 << 10), (Io::Auto, 512 << 10), (Io::Threads, 16 << 10)] {
            let (_dir, disk) = filled(io);
            let offsets: Vec<u32> = (0..24).map(|nth| nth % 3 * len / 2).collect();
            let reads = join_all(offsets.iter().map(|offset| disk.read(KEY, *offset, len))).await;
            for (offset, read) in offsets.iter().zip(reads) {
                assert!(read.unwrap().unwrap().data == expected[*offset as usize..][..len as usize]);
            }
            assert_eq!(disk.store.counters().read_bytes, 2 * u64::from(len), "{io:?}");
        }
    }

    #[tokio::test]
    async fn corrupt_block_is_reported() {
        let (dir, disk) = filled(Io::Auto);
        let data = std::fs::File::options().write(true).open(dir.path().join("data.0")).unwrap();
        let len = data.metadata().unwrap().len();
        for len in [0, len] {
            data.set_len(len).unwrap();
        }
        let read = disk.read(KEY, 8192, 4096).await.unwrap();
        assert!(matches!(read, Err(StoreError::Corrupt { ref blocks, .. }) if blocks == &[2]), "{read:?}");
    }
}
