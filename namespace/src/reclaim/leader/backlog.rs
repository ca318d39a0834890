//! The files whose truncations only rejoining bricks have missed, and for which no request waits.
//! [`crate::reclaim::loops::truncations`] works through them in batches.
//!
//! 1. All files of a batch are pending on the same bricks, and a batch fits in one request. The sets of bricks take
//!    turns, so that none waits for the whole backlog of another (`bricks_take_turns`).
//! 2. The backlog holds at most [`TRUNCATION_QUEUE`] files. The replicated state has all of them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

use wire::brick::MAX_TRUNCATIONS;
use wire::id::{BrickId, Ino};

use crate::config::TRUNCATION_QUEUE;

/// The files that wait for a batch.
#[derive(Debug, Default)]
pub struct Backlog {
    /// The files, grouped by the bricks that have missed their truncation. No set is empty.
    files: BTreeMap<Vec<BrickId>, BTreeSet<Ino>>,
    len: usize,
    last_turn: Vec<BrickId>,
}

impl Backlog {
    /// Whether the backlog accepts no more files.
    pub fn is_full(&self) -> bool {
        self.len >= TRUNCATION_QUEUE
    }

    /// Adds a file, unless the backlog is full.
    pub fn add(&mut self, ino: Ino, missed_by: Vec<BrickId>) {
        if !self.is_full() {
            self.len += usize::from(self.files.entry(missed_by).or_default().insert(ino));
        }
    }

    /// Takes the next batch: the bricks that have missed it, and its files.
    pub fn take(&mut self) -> Option<(Vec<BrickId>, Vec<Ino>)> {
        let later = self.files.range::<Vec<_>, _>((Excluded(&self.last_turn), Unbounded));
        self.last_turn = later.chain(&self.files).next()?.0.clone();
        let all = self.files.get_mut(&self.last_turn)?;
        let batch: Vec<Ino> = std::iter::from_fn(|| all.pop_first()).take(MAX_TRUNCATIONS).collect();
        if all.is_empty() {
            self.files.remove(&self.last_turn);
        }
        self.len -= batch.len();
        Some((self.last_turn.clone(), batch))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bricks_take_turns() {
        let (mut backlog, one, both) = (Backlog::default(), vec![BrickId(1)], vec![BrickId(1), BrickId(2)]);
        backlog.add(Ino(0), both.clone());
        backlog.add(Ino(0), both.clone());
        for number in 1..=2 * TRUNCATION_QUEUE as u64 {
            backlog.add(Ino(number), one.clone());
        }
        let turns: Vec<_> =
            std::iter::from_fn(|| backlog.take()).map(|(by, files)| (by, files.len())).collect();
        assert_eq!(turns[..3], [(one.clone(), MAX_TRUNCATIONS), (both, 1), (one, MAX_TRUNCATIONS)]);
        assert_eq!(turns.iter().map(|(_, files)| files).sum::<usize>(), TRUNCATION_QUEUE);
        assert!(!backlog.is_full());
    }
}
