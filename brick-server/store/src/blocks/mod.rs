//! The blocks of the disk: which are free, and which have more than one owner.
//!
//! 1. A block is free when its last owner let go of it, not before (`clones_share_and_part`).

pub mod allocator;
pub mod reservation;

use std::collections::BTreeMap;

use allocator::{Allocator, Run, Used};

/// How many owners each block has beyond the first.
///
/// An entry gives the count from its block up to the next entry. Neighbouring entries differ, so a clone of contiguous
/// data costs two entries whatever its size.
#[derive(Debug, Default)]
struct ExtraOwners(BTreeMap<u64, u32>);

impl ExtraOwners {
    fn of(&self, block: u64) -> u32 {
        self.0.range(..=block).next_back().map_or(0, |(_, count)| *count)
    }

    /// Replaces the count of each part of `run` that has one count.
    fn update(&mut self, run: Run, mut new_count: impl FnMut(Run, u32) -> u32) {
        let end = run.start + run.blocks;
        let mut previous = run.start.checked_sub(1).map_or(0, |before| self.of(before));
        let mut parts = vec![(run.start, self.of(run.start))];
        parts.extend(self.0.range(run.start + 1..end).map(|(start, count)| (*start, *count)));
        parts.push((end, self.of(end)));
        for (at, &(start, count)) in parts.iter().enumerate() {
            let count = match parts.get(at + 1) {
                Some((next, _)) => new_count(Run { start, blocks: next - start }, count),
                None => count,
            };
            if count == previous {
                self.0.remove(&start);
            } else {
                self.0.insert(start, count);
            }
            previous = count;
        }
    }

    fn add(&mut self, run: Run) {
        self.update(run, |_, count| count + 1);
    }
}

/// See the module's head. In memory only: rebuilt from the index at start.
#[derive(Debug, Default)]
pub struct Blocks {
    /// Which are free.
    pub free: Allocator,
    more: ExtraOwners,
}

impl Blocks {
    /// Adds one owner to each block of a run that is in use.
    pub fn share(&mut self, run: Run) {
        self.more.add(run);
    }

    /// Whether a block has several owners.
    pub fn is_shared(&self, block: u64) -> bool {
        self.more.of(block) > 0
    }

    /// One owner lets go of each block of a run. `freed` is told of those that are free now, before
    /// anyone can take them.
    pub fn release(&mut self, run: Run, freed: &mut dyn FnMut(u64)) {
        let mut give_back = |run: Run| {
            (run.start..run.start + run.blocks).for_each(&mut *freed);
            self.free.give_back(run);
        };
        if self.more.0.is_empty() {
            return give_back(run);
        }
        self.more.update(run, |part, count| {
            if count == 0 {
                give_back(part);
            }
            count.saturating_sub(1)
        });
    }
}

/// What the index says of blocks, collected.
#[derive(Debug)]
pub struct Census {
    used: Used,
    shared: Used,
    more: ExtraOwners,
    /// Further claims of neighbouring blocks, which are not in `more` yet.
    run: Option<Run>,
}

impl Census {
    /// Of a disk with blocks below `end`.
    pub fn new(end: u64) -> Census {
        Census { used: Used::new(end), shared: Used::new(end), more: ExtraOwners::default(), run: None }
    }

    /// A chunk has the block; `shared`: others may, too. `false`: it is beyond the end, or somebody
    /// else has it and neither says that it is shared.
    pub fn claim(&mut self, block: u64, shared: bool) -> bool {
        let first = self.used.claim(block);
        if first {
            if shared {
                self.shared.claim(block);
            }
            return true;
        }
        if !self.used.has(block) || !(shared || self.shared.has(block)) {
            return false;
        }
        self.shared.claim(block);
        match &mut self.run {
            Some(run) if run.start + run.blocks == block => run.blocks += 1,
            run => run.replace(Run::one(block)).into_iter().for_each(|run| self.more.add(run)),
        }
        true
    }

    /// Blocks in use.
    pub fn count(&self) -> u64 {
        self.used.count()
    }

    /// What is free is the rest.
    pub fn finish(mut self) -> Blocks {
        self.run.into_iter().for_each(|run| self.more.add(run));
        Blocks { free: Allocator::rebuild(&self.used), more: self.more }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// The counts match an array, and no entry repeats the count before it.
        #[test]
        fn counts_by_run_match_counts_by_block(
            steps in prop::collection::vec((0u64..40, 1u64..20, any::<bool>()), 0..60)
        ) {
            let (mut more, mut model) = (ExtraOwners::default(), [0u32; 60]);
            for (start, blocks, adds) in steps {
                let step = |count: u32| if adds { count + 1 } else { count.saturating_sub(1) };
                more.update(Run { start, blocks }, |_, count| step(count));
                model[start as usize..][..blocks as usize].iter_mut().for_each(|count| *count = step(*count));
                prop_assert_eq!((0..60).map(|block| more.of(block)).collect::<Vec<_>>(), model);
                let edges = usize::from(model[0] > 0) + model.windows(2).filter(|two| two[0] != two[1]).count();
                prop_assert_eq!(more.0.len(), edges);
            }
        }
    }

    /// Owners are counted, whether they were counted at start or came later.
    #[test]
    fn the_last_owner_frees() {
        let mut census = Census::new(10);
        assert!(census.claim(3, true) && census.claim(4, false) && census.claim(3, true));
        assert!(census.claim(3, false), "one that says so is enough");
        assert!(!census.claim(4, false) && !census.claim(10, true));
        assert_eq!(census.count(), 2);
        let mut blocks = census.finish();
        assert!(blocks.is_shared(3) && !blocks.is_shared(4));
        blocks.share(Run::one(4));
        let mut freed = Vec::new();
        for _ in 0..3 {
            blocks.release(Run { start: 3, blocks: 2 }, &mut |block| freed.push(block));
            if freed == [4] {
                break;
            }
        }
        assert_eq!(freed, [4]);
        blocks.release(Run::one(3), &mut |block| freed.push(block));
        assert_eq!(freed, [4, 3]);
        assert_eq!(blocks.free.free_blocks(), 10);
    }
}
