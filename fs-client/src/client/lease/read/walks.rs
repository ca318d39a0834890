//! Decides which directories the client lists ahead of a program that walks a tree.
//!
//! 1. The directories come in the order of a depth-first walk (`batches_grow_during_a_walk`).
//! 2. The client lists at most two directories ahead for each one that a program has entered
//!    (`pruned_walk_wastes_few_listings`).

use std::collections::HashSet;
use std::time::Duration;

use tokio::time::Instant;
use wire::id::Ino;

/// Listings that are further apart belong to different walks.
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// The most directories in one request. The program waits for all of them.
const MAX_BATCH: usize = 64;
/// The most directories that are remembered.
const MAX_FOUND: usize = 65_536;

/// The subdirectories that recent listings have shown.
#[derive(Debug, Default)]
pub(super) struct Walks {
    /// The time of the last listing.
    listed_at: Option<Instant>,
    /// The subdirectories that no program has entered yet.
    found: HashSet<Ino>,
    /// Those that are not listed yet, with the next one last. It also has some that were entered since.
    unlisted: Vec<Ino>,
    /// How many subdirectories programs have entered.
    entered: usize,
    /// How many were listed ahead.
    ahead: usize,
}

impl Walks {
    /// Records that a program begins to list a directory. Returns whether that continues a walk.
    pub(super) fn enter(&mut self, dir: Ino) -> bool {
        let now = Instant::now();
        if self.listed_at.is_some_and(|at| now >= at + MAX_PAUSE) {
            *self = Self::default();
        }
        self.listed_at = Some(now);
        let is_step = self.found.remove(&dir);
        self.entered += usize::from(is_step);
        is_step
    }

    /// Records the subdirectories in the pages of a reply, in their order.
    pub(super) fn add(&mut self, subdirs: impl DoubleEndedIterator<Item = Ino>) {
        for dir in subdirs.rev() {
            if self.found.len().max(self.unlisted.len()) < MAX_FOUND && self.found.insert(dir) {
                self.unlisted.push(dir);
            }
        }
    }

    /// Takes the next directories that `is_wanted` accepts.
    pub(super) fn next(&mut self, is_wanted: impl Fn(Ino) -> bool) -> Vec<Ino> {
        // One step is no walk yet.
        let count = (2 * self.entered.saturating_sub(1)).saturating_sub(self.ahead).min(MAX_BATCH - 1);
        let unlisted = std::iter::from_fn(|| self.unlisted.pop());
        let dirs: Vec<Ino> =
            unlisted.filter(|dir| self.found.contains(dir) && is_wanted(*dir)).take(count).collect();
        self.ahead += dirs.len();
        dirs
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Walks a tree in which directory `n` has the subdirectories `10 n + 1` to `10 n + 9`, for four levels. It enters
    /// the first `width` of each. Returns the counts of entered directories, listed directories and requests.
    fn walk(width: u64) -> (usize, usize, usize) {
        let subdirs =
            |dir: Ino, width| (1..=width).filter(move |_| dir.0 < 1000).map(move |n| Ino(10 * dir.0 + n));
        let (mut walks, mut listed, mut stack) = (Walks::default(), HashSet::new(), vec![Ino(1)]);
        let (mut entered, mut requests) = (0, 0);
        while let Some(dir) = stack.pop() {
            walks.enter(dir);
            entered += 1;
            if !listed.contains(&dir) {
                let batch = [vec![dir], walks.next(|dir| !listed.contains(&dir))].concat();
                walks.add(batch.iter().flat_map(|dir| subdirs(*dir, 9)));
                listed.extend(batch);
                requests += 1;
            }
            stack.extend(subdirs(dir, width).rev());
        }
        (entered, listed.len(), requests)
    }

    #[tokio::test(start_paused = true)]
    async fn batches_grow_during_a_walk() {
        let (entered, listed, requests) = walk(9);
        assert_eq!((entered, listed), (820, 820));
        assert!(requests < 30, "{requests} requests");
    }

    #[tokio::test(start_paused = true)]
    async fn pruned_walk_wastes_few_listings() {
        let (entered, listed, _) = walk(2);
        assert!(listed <= 3 * entered, "{listed} listings for {entered} directories");
    }
}
