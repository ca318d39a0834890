//! Lets concurrent reads of the same bytes share one disk read. A read waits for the earlier reads that it overlaps, and
//! then finds their blocks in the store's cache. No disk thread waits.
//!
//! 1. A read waits only for earlier ones, so there is no deadlock (`concurrent_reads_share_one_disk_read`).
//! 2. Reads within the range of one earlier read do not wait for each other (`only_overlapping_reads_wait`).

use std::ops::Range;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{OwnedRwLockWriteGuard, RwLock};
use tokio::task::coop::unconstrained;
use wire::chunk::ChunkKey;

/// A read that may go to the disk.
struct Running {
    key: ChunkKey,
    bytes: Range<u32>,
    /// Locked for writing until the read ends.
    ended: Weak<RwLock<()>>,
}

/// The running reads of one brick.
#[derive(Default)]
pub struct RunningReads(Mutex<Vec<Running>>);

impl RunningReads {
    /// Waits for the earlier reads of these bytes. Later reads wait until the result is dropped.
    pub async fn enter(&self, key: ChunkKey, bytes: Range<u32>) -> OwnedRwLockWriteGuard<()> {
        let ended = Arc::new(RwLock::new(()));
        // The new lock is free. Taking it must not use up the budget of a task that starts many reads.
        let guard = unconstrained(ended.clone().write_owned()).await;
        let mut earlier = Vec::new();
        {
            let mut all = self.0.lock();
            all.retain(|other| other.ended.strong_count() > 0);
            let mut is_covered = false;
            for other in all.iter().filter(|other| other.key == key) {
                if other.bytes.start < bytes.end && bytes.start < other.bytes.end {
                    is_covered |= other.bytes.start <= bytes.start && bytes.end <= other.bytes.end;
                    earlier.extend(other.ended.upgrade());
                }
            }
            if !is_covered {
                all.push(Running { key, bytes, ended: Arc::downgrade(&ended) });
            }
        }
        for other in earlier {
            drop(other.read().await);
        }
        guard
    }
}

#[cfg(test)]
mod tests {
    use wire::id::Ino;

    use super::*;
    use crate::disk::reads::tests::is_pending;

    #[tokio::test]
    async fn only_overlapping_reads_wait() {
        let reads = RunningReads::default();
        let key = ChunkKey { ino: Ino(1), index: 0 };
        let first = reads.enter(key, 10..20).await;
        drop(reads.enter(key, 20..30).await);
        drop(reads.enter(ChunkKey { index: 1, ..key }, 10..20).await);
        let mut inside = Box::pin(reads.enter(key, 12..20));
        let mut equal = Box::pin(reads.enter(key, 10..20));
        let mut longer = Box::pin(reads.enter(key, 15..30));
        let mut after_longer = Box::pin(reads.enter(key, 25..26));
        assert!([&mut inside, &mut equal, &mut longer, &mut after_longer].into_iter().all(is_pending));
        drop(first);
        let together = [inside.await, equal.await];
        assert!(is_pending(&mut after_longer));
        // A cancelled read holds up no other.
        drop(longer);
        drop(after_longer.await);
        drop(together);
        drop(reads.enter(key, 0..1).await);
        assert_eq!(reads.0.lock().len(), 1);
    }
}
