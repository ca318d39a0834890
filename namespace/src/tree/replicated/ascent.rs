//! Walks towards the root. In a damaged tree, the parents of a directory can form a cycle.
//!
//! 1. A walk in a cycle fails, and a walk of any depth without one does not (`only_a_cycle_ends_a_walk`).

use wire::id::Ino;
use wire::status::FsError;

/// Detects a cycle among the directories of one walk, in constant space (Brent's algorithm).
#[derive(Debug, Default)]
pub struct Ascent {
    mark: Option<Ino>,
    steps: u64,
}

impl Ascent {
    /// Counts the next directory of the walk.
    ///
    /// # Errors
    /// [`FsError::Stale`] in a cycle, because the root does not reach such a directory.
    pub fn visit(&mut self, dir: Ino) -> Result<(), FsError> {
        if self.mark == Some(dir) {
            return Err(FsError::Stale);
        }
        self.steps += 1;
        if self.steps.is_power_of_two() {
            self.mark = Some(dir);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cycle_ends_a_walk() {
        for (tail, cycle) in [(0, 1), (0, 2), (5, 1), (3, 7), (100, 33)] {
            let mut ascent = Ascent::default();
            let mut walk = (0..tail).chain((tail..tail + cycle).cycle()).take(1000);
            let end = walk.position(|dir| ascent.visit(Ino(dir)).is_err());
            assert!(end.is_some_and(|end| end as u64 >= tail + cycle), "{tail}, {cycle}: {end:?}");
        }
    }
}
