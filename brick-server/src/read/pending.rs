//! Pending versions: a replica holds them, or knows that it lacks them, but does not know that all replicas have them.
//!
//! CRAQ asks the tail which version is committed. Here a replica [asks the head](super::version_query), which publishes
//! last.

use std::collections::BTreeMap;

use wire::chunk::ChunkKey;
use wire::id::{ChainId, ChunkVersion, Ino};

use crate::config::PENDING_CHUNKS;

/// The pending version of one chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PendingVersion {
    /// The chain it came through.
    pub chain: ChainId,
    /// The version in question.
    pub version: ChunkVersion,
}

/// The pending versions of one brick.
#[derive(Debug, Default)]
pub struct PendingVersions {
    chunks: BTreeMap<ChunkKey, PendingVersion>,
}

impl PendingVersions {
    /// Records a pending version. Returns `false` and records nothing if the table is full.
    #[must_use]
    pub fn set(&mut self, key: ChunkKey, chain: ChainId, version: ChunkVersion) -> bool {
        if self.chunks.len() >= PENDING_CHUNKS && !self.chunks.contains_key(&key) {
            return false;
        }
        self.chunks.insert(key, PendingVersion { chain, version });
        true
    }

    /// The pending version of a chunk.
    pub fn find(&self, key: ChunkKey) -> Option<PendingVersion> {
        self.chunks.get(&key).copied()
    }

    /// Confirms `pending`. A different version that was recorded meanwhile stays.
    pub fn clear(&mut self, key: ChunkKey, pending: PendingVersion) {
        if self.chunks.get(&key) == Some(&pending) {
            self.chunks.remove(&key);
        }
    }

    /// Confirms all versions of a chain.
    pub fn clear_chain(&mut self, chain: ChainId) {
        self.chunks.retain(|_, pending| pending.chain != chain);
    }

    /// All pending versions of a chain.
    pub fn of_chain(&self, chain: ChainId) -> Vec<(ChunkKey, PendingVersion)> {
        self.chunks.iter().filter(|(_, m)| m.chain == chain).map(|(k, m)| (*k, *m)).collect()
    }

    /// Those of one file in a chain, up to `max`.
    pub fn of_file(&self, chain: ChainId, ino: Ino, max: usize) -> Vec<(ChunkKey, PendingVersion)> {
        let keys = ChunkKey { ino, index: 0 }..=ChunkKey { ino, index: u64::MAX };
        let versions = self.chunks.range(keys).filter(|(_, m)| m.chain == chain);
        versions.take(max).map(|(k, m)| (*k, *m)).collect()
    }

    /// The chains that have pending versions.
    pub fn chains(&self) -> Vec<ChainId> {
        let mut chains: Vec<ChainId> = self.chunks.values().map(|pending| pending.chain).collect();
        chains.sort_unstable();
        chains.dedup();
        chains
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Confirming an old version keeps a newer one, and the table is bounded.
    #[test]
    fn a_newer_pending_version_stays() {
        let mut versions = PendingVersions::default();
        let key = |ino| ChunkKey { ino: Ino(ino), index: 0 };
        let chain = ChainId(1);
        assert!(versions.set(key(1), chain, ChunkVersion(3)));
        let old = PendingVersion { chain, version: ChunkVersion(3) };
        assert!(versions.set(key(1), chain, ChunkVersion(4)));
        versions.clear(key(1), old);
        assert_eq!(versions.find(key(1)), Some(PendingVersion { chain, version: ChunkVersion(4) }));
        versions.clear(key(1), PendingVersion { chain, version: ChunkVersion(4) });
        assert_eq!(versions.find(key(1)), None);
        for ino in 0..PENDING_CHUNKS as u64 {
            assert!(versions.set(key(ino), ChainId(2), ChunkVersion(1)));
        }
        assert!(!versions.set(key(u64::MAX), chain, ChunkVersion(1)));
        assert!(versions.set(key(0), ChainId(2), ChunkVersion(2)));
        assert_eq!(versions.chains(), [ChainId(2)]);
        assert_eq!(versions.of_chain(ChainId(2)).len(), PENDING_CHUNKS);
        assert_eq!(versions.of_file(ChainId(2), Ino(7), 5).len(), 1);
        assert!(versions.of_file(chain, Ino(7), 5).is_empty());
        versions.clear_chain(ChainId(2));
        assert!(versions.chains().is_empty());
    }
}
