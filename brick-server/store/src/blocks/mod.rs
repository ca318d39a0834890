//! Free space and reference counts of the disk's blocks.
//!
//! 1. A block becomes free only when its last owner has released it (`clones_share_blocks_until_written`).

pub mod allocator;
pub mod free_list;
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

/// The allocator and the reference counts. A start takes them from the [`free_list`], or rebuilds them from the index.
#[derive(Debug, Default)]
pub struct Blocks {
    /// The free blocks.
    pub free: Allocator,
    more: ExtraOwners,
    /// The blocks that reservations hold.
    reserved: u64,
}

impl Blocks {
    /// Whether every block that is not free belongs to a chunk, or did before the last commit.
    pub fn has_no_reservations(&self) -> bool {
        self.reserved == 0
    }

    /// The free runs and the reference counts.
    #[cfg(test)]
    pub fn contents(&self) -> (Vec<Run>, BTreeMap<u64, u32>) {
        (self.free.runs().collect(), self.more.0.clone())
    }

    /// Adds one owner to each block of a run that is in use.
    pub fn share(&mut self, run: Run) {
        self.more.add(run);
    }

    /// Whether a block has several owners.
    pub fn is_shared(&self, block: u64) -> bool {
        self.more.of(block) > 0
    }

    /// Removes one owner from each block of a run. Calls `freed` for each block that becomes free, before it can be
    /// allocated again.
    pub fn release(&mut self, run: Run, freed: &mut dyn FnMut(u64)) {
        let mut release = |run: Run| {
            (run.start..run.start + run.blocks).for_each(&mut *freed);
            self.free.release(run);
        };
        if self.more.0.is_empty() {
            return release(run);
        }
        self.more.update(run, |part, count| {
            if count == 0 {
                release(part);
            }
            count.saturating_sub(1)
        });
    }
}

/// Rebuilds [`Blocks`] from a scan of the index.
#[derive(Debug)]
pub struct BlockScan {
    used: Used,
    shared: Used,
    more: ExtraOwners,
    /// Further claims of neighbouring blocks, which are not in `more` yet.
    run: Option<Run>,
}

impl BlockScan {
    /// An empty scan of a disk with `end` blocks.
    pub fn new(end: u64) -> BlockScan {
        BlockScan { used: Used::new(end), shared: Used::new(end), more: ExtraOwners::default(), run: None }
    }

    /// Counts one owner of a block. Returns `false` if the block is beyond the end, or if it has another owner and no
    /// owner marks it as shared.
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
    #[cfg(test)]
    pub fn count(&self) -> u64 {
        self.used.count()
    }

    /// Ends the scan. All unclaimed blocks are free.
    pub fn finish(mut self) -> Blocks {
        self.run.into_iter().for_each(|run| self.more.add(run));
        Blocks { free: Allocator::rebuild(&self.used), more: self.more, reserved: 0 }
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

    /// Owners from the scan and owners added later count alike.
    #[test]
    fn the_last_owner_frees() {
        let mut scan = BlockScan::new(10);
        assert!(scan.claim(3, true) && scan.claim(4, false) && scan.claim(3, true));
        assert!(scan.claim(3, false), "one that says so is enough");
        assert!(!scan.claim(4, false) && !scan.claim(10, true));
        assert_eq!(scan.count(), 2);
        let mut blocks = scan.finish();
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
