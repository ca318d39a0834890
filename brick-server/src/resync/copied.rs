//! The chunks that were recently copied between replicas.
//!
//! The namespace truncates each replica separately. A copy in between can restore a chunk on a replica that has already
//! removed it. A replica that removes a copied chunk therefore [announces](super::removal) it. The namespace's next
//! round or its garbage collector finds the rest.
//!
//! 1. Other removals are not announced, because each costs several requests (`only_recent_copies_are_known`).

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;
use wire::chunk::ChunkKey;

use crate::config::COPIED_CHUNKS;

/// This exceeds the time between the truncations of two replicas.
const KNOWN_FOR: Duration = Duration::from_secs(120);

/// The recently copied chunks, in two generations.
#[derive(Debug, Default)]
pub struct Copied {
    newer: HashMap<ChunkKey, Instant>,
    /// The previous generation.
    older: HashMap<ChunkKey, Instant>,
}

impl Copied {
    /// Records that a chunk is being copied.
    pub fn mark(&mut self, key: ChunkKey) {
        if self.newer.len() >= COPIED_CHUNKS {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(key, Instant::now());
    }

    /// Removes a chunk, and returns whether it was copied recently.
    pub fn take(&mut self, key: ChunkKey) -> bool {
        let last = self.newer.remove(&key).max(self.older.remove(&key));
        last.is_some_and(|then| then.elapsed() < KNOWN_FOR)
    }
}

#[cfg(test)]
mod tests {
    use wire::id::Ino;

    use super::*;

    /// Rule 1.
    #[tokio::test(start_paused = true)]
    async fn only_recent_copies_are_known() {
        let (mut copied, many) = (Copied::default(), COPIED_CHUNKS as u64);
        let key = |index| ChunkKey { ino: Ino(1), index };
        (0..=2 * many).for_each(|index| copied.mark(key(index)));
        let known = [0, many, many, 2 * many, 3 * many].map(|index| copied.take(key(index)));
        assert_eq!(known, [false, true, false, true, false]);
        tokio::time::advance(KNOWN_FOR).await;
        assert!(!copied.take(key(many + 1)));
    }
}
