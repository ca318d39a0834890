//! The directories that were moved or removed last.
//!
//! 1. A reader gets every move after its position, or learns that some are missing (`reader_gets_all_moves_or_none`).

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};

use wire::meta::{Move, Moves, MovesPosition};

/// The most moves that are kept.
const MAX_MOVES: usize = 1 << 14;

/// See the module's documentation.
#[derive(Debug)]
pub struct RecentMoves {
    moves: VecDeque<Move>,
    end: MovesPosition,
}

impl Default for RecentMoves {
    fn default() -> Self {
        let nonce = RandomState::new().hash_one(());
        Self { moves: VecDeque::new(), end: MovesPosition { nonce, count: 0 } }
    }
}

impl RecentMoves {
    /// Adds moves, and drops the oldest beyond the limit.
    pub fn extend(&mut self, moves: &[Move]) {
        self.moves.extend(moves);
        self.moves.drain(..self.moves.len().saturating_sub(MAX_MOVES));
        self.end.count += moves.len() as u64;
    }

    /// The position after the last move.
    pub fn end(&self) -> MovesPosition {
        self.end
    }

    /// The moves after a position.
    pub fn after(&self, position: Option<MovesPosition>) -> Moves {
        let first_index = |position: MovesPosition| {
            let later = self.end.count.checked_sub(position.count)?;
            self.moves.len().checked_sub(usize::try_from(later).ok()?)
        };
        let first = position.filter(|position| position.nonce == self.end.nonce).and_then(first_index);
        Moves { moves: first.map(|first| self.moves.range(first..).copied().collect()), until: self.end }
    }
}

#[cfg(test)]
mod tests {
    use wire::id::Ino;

    use super::*;

    #[test]
    fn reader_gets_all_moves_or_none() {
        let moves: Vec<Move> =
            (0..MAX_MOVES as u64).map(|n| Move { dir: Ino(n), is_removed: false }).collect();
        let mut recent = RecentMoves::default();
        let start = recent.end();
        recent.extend(&moves[..1]);
        let second = recent.end();
        assert_eq!(recent.after(Some(start)).moves.as_deref(), Some(&moves[..1]));
        assert_eq!(recent.after(Some(second)).moves, Some(Vec::new()));

        recent.extend(&moves);
        assert_eq!(recent.after(Some(second)).moves, Some(moves));
        let of_other_server = MovesPosition { nonce: !start.nonce, ..recent.end() };
        let in_the_future = MovesPosition { count: u64::MAX, ..start };
        for position in [None, Some(start), Some(of_other_server), Some(in_the_future)] {
            assert_eq!(recent.after(position), Moves { moves: None, until: recent.end() });
        }
    }
}
