//! The directories that were moved or removed last, and the inodes that have lost their last link.
//!
//! 1. A reader gets all news after its position, or learns that some are missing (`reader_gets_all_news_or_none`).
//! 2. A position is an index of the log, so a new leader goes on where the old one has stopped (the same test).

use std::collections::VecDeque;

use wire::id::Ino;
use wire::meta::{Move, MovesPosition};

use crate::command::effects::Effects;

/// The most moves that are kept.
const MAX_MOVES: usize = 1 << 14;
/// The most removed inodes that are kept, or sent.
pub const MAX_REMOVED: usize = 1 << 16;
const NONCE: u64 = 0;

/// The last `MAX` items, each with the last index of its batch.
#[derive(Debug)]
struct Recent<T, const MAX: usize> {
    items: VecDeque<(u64, T)>,
    /// No item with a higher index is missing.
    complete_after: u64,
}

impl<T: Copy, const MAX: usize> Recent<T, MAX> {
    fn starting_at(complete_after: u64) -> Self {
        Self { items: VecDeque::new(), complete_after }
    }

    fn extend(&mut self, index: u64, items: &[T]) {
        self.items.extend(items.iter().map(|item| (index, *item)));
        if let Some((dropped, _)) = self.items.drain(..self.items.len().saturating_sub(MAX)).next_back() {
            self.complete_after = dropped;
        }
    }

    fn last_index(&self) -> u64 {
        self.items.back().map_or(self.complete_after, |(index, _)| *index)
    }

    fn after(&self, position: Option<u64>) -> Option<Vec<T>> {
        let position = position.filter(|position| *position >= self.complete_after)?;
        let first = self.items.partition_point(|(index, _)| *index <= position);
        Some(self.items.range(first..).map(|(_, item)| *item).collect())
    }
}

/// See the module's documentation.
#[derive(Debug)]
pub struct RecentMoves {
    moves: Recent<Move, MAX_MOVES>,
    removed: Recent<Ino, MAX_REMOVED>,
    applied: u64,
}

impl Default for RecentMoves {
    fn default() -> Self {
        Self::starting_at(0)
    }
}

impl RecentMoves {
    fn starting_at(applied: u64) -> Self {
        Self { moves: Recent::starting_at(applied), removed: Recent::starting_at(applied), applied }
    }

    /// Adds a batch, and returns whether it has any news.
    pub fn observe(&mut self, effects: &Effects) -> bool {
        let Some((before, after)) = effects.applied else { return false };
        if before.0 != self.applied {
            *self = Self::starting_at(before.0);
        }
        self.applied = after.0;
        self.moves.extend(after.0, &effects.moves);
        self.removed.extend(after.0, &effects.removed);
        !effects.moves.is_empty() || !effects.removed.is_empty()
    }

    /// The position after all news.
    pub fn end(&self) -> MovesPosition {
        MovesPosition { nonce: NONCE, count: self.applied }
    }

    fn index(&self, position: Option<MovesPosition>) -> Option<u64> {
        position
            .filter(|position| position.nonce == NONCE && position.count <= self.applied)
            .map(|known| known.count)
    }

    /// Whether a reader lacks any news.
    pub fn has_news(&self, position: Option<MovesPosition>) -> bool {
        self.index(position)
            .is_none_or(|index| index < self.moves.last_index().max(self.removed.last_index()))
    }

    /// The moves and the removed inodes after a position.
    pub fn after(&self, position: Option<MovesPosition>) -> (Option<Vec<Move>>, Option<Vec<Ino>>) {
        (self.moves.after(self.index(position)), self.removed.after(self.index(position)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::LogIndex;

    fn batch(before: u64, after: u64, removed: impl IntoIterator<Item = u64>) -> Effects {
        let removed = removed.into_iter().map(Ino).collect();
        Effects { applied: Some((LogIndex(before), LogIndex(after))), removed, ..Effects::default() }
    }

    #[test]
    fn reader_gets_all_news_or_none() {
        let mut leader = RecentMoves::default();
        let mut follower = RecentMoves::default();
        assert!(!leader.observe(&batch(4, 5, [])));
        let start = Some(leader.end());
        assert!(!leader.has_news(start) && leader.observe(&batch(5, 6, [60])) && leader.has_news(start));
        assert_eq!(leader.after(start), (Some(Vec::new()), Some(vec![Ino(60)])));

        let read = Some(leader.end());
        follower.observe(&batch(5, 7, [60, 70]));
        assert_eq!(follower.after(read).1, Some(vec![Ino(60), Ino(70)]));
        follower.observe(&batch(7, 8, 0..MAX_REMOVED as u64));
        assert_eq!(follower.after(read), (Some(Vec::new()), None));

        // The server has installed a snapshot.
        leader.observe(&batch(9, 10, []));
        let of_old_release = MovesPosition { nonce: 7, ..leader.end() };
        let in_the_future = MovesPosition { count: u64::MAX, ..leader.end() };
        for position in [None, read, Some(of_old_release), Some(in_the_future)] {
            assert!(leader.has_news(position));
            assert_eq!(leader.after(position), (None, None));
        }
    }
}
