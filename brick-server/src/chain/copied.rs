//! Which chunks were copied between members a short time ago.
//!
//! The namespace trims every member by itself. A copy that was made in between may bring back
//! on one member what was trimmed there already; so a member that trims a chunk which was
//! copied tells the others. What slips through, the namespace finds when it asks again, or looks for chunks of no use.
//!
//! 1. Of other chunks nothing is told, however many were copied: that takes several calls for each (`only_recent_copies_are_known`).

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;
use wire::chunk::ChunkKey;

use crate::config::COPIED_CHUNKS;

/// Longer than one member's trim comes after another's.
const KNOWN_FOR: Duration = Duration::from_secs(120);

/// See the module's head.
#[derive(Debug, Default)]
pub struct Copied {
    newer: HashMap<ChunkKey, Instant>,
    /// What that was when it was full.
    older: HashMap<ChunkKey, Instant>,
}

impl Copied {
    /// A chunk was copied, or asked for in order to be.
    pub fn mark(&mut self, key: ChunkKey) {
        if self.newer.len() >= COPIED_CHUNKS {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(key, Instant::now());
    }

    /// Whether it was; forgotten with that.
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
