//! Tombstones: the recently removed chunks and their versions.
//!
//! A late write or patch for a new chunk would recreate a removed one. A replica therefore creates no chunk at or below
//! its tombstone's version. The head then names a higher version.
//!
//! 1. A tombstone lasts for [`STANDS_FOR`], unless [`MOST`] later ones evict it (`tombstones_stand_for_a_while`).
//! 2. A new chunk starts above every version that this incarnation has removed
//!    (`a_new_chunk_starts_above_removed_versions`).

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;
use wire::chunk::ChunkKey;
use wire::id::ChunkVersion;

/// This exceeds the lifetime of a request.
const STANDS_FOR: Duration = Duration::from_secs(120);
/// Some 25 MB.
const MOST: usize = 1 << 18;

/// The tombstones of one brick.
#[derive(Debug, Default)]
pub struct Tombstones {
    last: HashMap<ChunkKey, (ChunkVersion, Instant)>,
    in_order: VecDeque<(ChunkKey, Instant)>,
    /// The highest version of any removed chunk. It does not expire.
    highest: ChunkVersion,
}

impl Tombstones {
    /// All versions of a chunk up to this one are gone.
    pub fn set(&mut self, key: ChunkKey, version: ChunkVersion, now: Instant) {
        while let Some(&(oldest, since)) = self.in_order.front()
            && (self.in_order.len() >= MOST || since + STANDS_FOR <= now)
        {
            self.in_order.pop_front();
            if self.last.get(&oldest).is_some_and(|(_, last)| *last == since) {
                self.last.remove(&oldest);
            }
        }
        let version = self.over(key, version, now).unwrap_or(version);
        self.last.insert(key, (version, now));
        self.in_order.push_back((key, now));
        self.reserve(version);
    }

    /// Keeps new chunks above `version`, which a replica is about to remove.
    pub fn reserve(&mut self, version: ChunkVersion) {
        self.highest = self.highest.max(version);
    }

    /// The version that a write makes of `base`. A base of 0 is a new chunk.
    pub fn next_version(&self, base: ChunkVersion) -> ChunkVersion {
        ChunkVersion(1 + if base.0 == 0 { self.highest.0 } else { base.0 })
    }

    /// The version of the chunk's tombstone, if it covers `version`.
    pub fn over(&self, key: ChunkKey, version: ChunkVersion, now: Instant) -> Option<ChunkVersion> {
        let (buried, since) = *self.last.get(&key)?;
        (version <= buried && now < since + STANDS_FOR).then_some(buried)
    }
}

#[cfg(test)]
mod tests {
    use wire::id::Ino;

    use super::*;

    #[test]
    fn a_new_chunk_starts_above_removed_versions() {
        let (mut stones, at) = (Tombstones::default(), ChunkVersion);
        assert_eq!(stones.next_version(at(0)), at(1));
        stones.set(ChunkKey { ino: Ino(1), index: 0 }, at(5), Instant::now());
        stones.reserve(at(3));
        assert_eq!([0, 2].map(|base| stones.next_version(at(base))), [at(6), at(3)]);
        stones.reserve(at(1 << 61));
        assert_eq!(stones.next_version(at(0)), at((1 << 61) + 1));
    }

    #[test]
    fn tombstones_stand_for_a_while() {
        let (mut stones, start) = (Tombstones::default(), Instant::now());
        let (key, at) = (|index| ChunkKey { ino: Ino(1), index }, ChunkVersion);
        stones.set(key(0), at(5), start);
        stones.set(key(0), at(3), start + STANDS_FOR / 2);
        let later = start + STANDS_FOR;
        stones.set(key(1), at(1), later);
        assert_eq!(
            [4, 5, 6].map(|version| stones.over(key(0), at(version), later)),
            [Some(at(5)), Some(at(5)), None]
        );
        assert_eq!(stones.over(key(0), at(1), later + STANDS_FOR / 2), None);
        (2..MOST as u64 + 2).for_each(|index| stones.set(key(index), at(1), later));
        assert_eq!([1, 2].map(|index| stones.over(key(index), at(1), later)), [None, Some(at(1))]);
        assert_eq!(stones.last.len(), MOST);
    }
}
