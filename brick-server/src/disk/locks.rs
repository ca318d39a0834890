//! Chunk locks. They order the writes of one chunk. A read at the head waits for the in-flight write, so that no reader
//! sees a write here and then misses it on another replica.
//!
//! A lock exists only while it is held or awaited. Its holder may send requests to other bricks. A replica that holds
//! one sends its head no request that needs a lock there, so there is no deadlock across bricks. The one exception has
//! a short deadline (rule 2 of [`crate::resync::removal`]).

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};
use wire::chunk::ChunkKey;

const SHARDS: usize = 64;

type Shard = Mutex<HashMap<ChunkKey, Arc<RwLock<()>>>>;

/// The chunk locks of one brick.
#[derive(Debug, Clone)]
pub struct ChunkLocks {
    shards: Arc<Vec<Shard>>,
}

/// A chunk lock that is held until this is dropped.
#[derive(Debug)]
pub struct ChunkGuard {
    hold: Option<Hold>,
    locks: ChunkLocks,
    key: ChunkKey,
}

#[derive(Debug)]
enum Hold {
    Shared(#[allow(dead_code)] OwnedRwLockReadGuard<()>),
    Exclusive(#[allow(dead_code)] OwnedRwLockWriteGuard<()>),
}

impl Default for ChunkLocks {
    fn default() -> Self {
        ChunkLocks { shards: Arc::new((0..SHARDS).map(|_| Shard::default()).collect()) }
    }
}

impl ChunkLocks {
    fn shard(&self, key: ChunkKey) -> MutexGuard<'_, HashMap<ChunkKey, Arc<RwLock<()>>>> {
        let hash = key.ino.0.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(key.index);
        self.shards[(hash >> 7) as usize % SHARDS].lock()
    }

    /// Locks a chunk to modify it.
    pub async fn exclusive(&self, key: ChunkKey) -> ChunkGuard {
        // The guard exists first, so that a cancelled wait removes the lock from the table.
        let mut guard = ChunkGuard { hold: None, locks: self.clone(), key };
        let chunk_lock = self.shard(key).entry(key).or_default().clone();
        guard.hold = Some(Hold::Exclusive(chunk_lock.write_owned().await));
        guard
    }

    /// Locks a chunk to read it.
    pub async fn shared(&self, key: ChunkKey) -> ChunkGuard {
        let mut guard = ChunkGuard { hold: None, locks: self.clone(), key };
        let chunk_lock = self.shard(key).entry(key).or_default().clone();
        guard.hold = Some(Hold::Shared(chunk_lock.read_owned().await));
        guard
    }

    /// Locks a chunk to read it, unless a writer holds or awaits the lock.
    pub fn try_shared(&self, key: ChunkKey) -> Option<ChunkGuard> {
        let mut guard = ChunkGuard { hold: None, locks: self.clone(), key };
        let chunk_lock = self.shard(key).entry(key).or_default().clone();
        guard.hold = Some(Hold::Shared(chunk_lock.try_read_owned().ok()?));
        Some(guard)
    }

    #[cfg(test)]
    fn len(&self) -> usize {
        self.shards.iter().map(|s| s.lock().len()).sum()
    }
}

impl Drop for ChunkGuard {
    fn drop(&mut self) {
        self.hold = None;
        let mut shard = self.locks.shard(self.key);
        // No task can get a new reference while the shard is locked.
        if shard.get(&self.key).is_some_and(|chunk_lock| Arc::strong_count(chunk_lock) == 1) {
            shard.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;
    use wire::id::Ino;

    use super::*;

    /// Writers exclude others, and a cancelled wait leaves no entry.
    #[tokio::test(start_paused = true)]
    async fn a_lock_exists_only_while_it_is_used() {
        let locks = ChunkLocks::default();
        let key = ChunkKey { ino: Ino(1), index: 0 };
        let wait = Duration::from_secs(1);
        let first = locks.shared(key).await;
        let second = locks.shared(key).await;
        assert!(timeout(wait, locks.exclusive(key)).await.is_err());
        drop(first);
        assert!(timeout(wait, locks.exclusive(key)).await.is_err());
        drop(second);
        let exclusive = locks.exclusive(key).await;
        assert!(timeout(wait, locks.shared(key)).await.is_err());
        assert_eq!(locks.len(), 1);
        drop(exclusive);
        assert_eq!(locks.len(), 0);
    }
}
