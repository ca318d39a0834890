//! The simulated disks and index of one store.

use crate::Medium;
use crate::disk::faulty::{FaultyDisk, Random};
use crate::index::memory::MemIndex;
use crate::state::path_hints::Hints;

/// Everything a store lies on. Clones are the same one.
#[derive(Debug, Clone)]
pub struct Machine {
    pub data: FaultyDisk,
    pub journal: [FaultyDisk; 2],
    pub summaries: [FaultyDisk; 2],
    pub owners: FaultyDisk,
    pub index: MemIndex,
}

/// The number of every store in tests.
pub const STORE: u64 = 0x5707e;
/// Room for a summary in tests.
const SUMMARY_BYTES: u64 = 16 << 10;

impl Machine {
    /// A new one with this much room for data, and segments of the journal of this size.
    pub fn new(limit: u64, segment: u64) -> Machine {
        let journal = [FaultyDisk::new(segment), FaultyDisk::new(segment)];
        let formatted = crate::journal::log::format(&journal, STORE, segment);
        assert!(formatted.is_ok());
        Machine {
            data: FaultyDisk::new(limit),
            journal,
            // A thirty-second of its disk is set aside for each.
            summaries: [FaultyDisk::new(32 * SUMMARY_BYTES), FaultyDisk::new(32 * SUMMARY_BYTES)],
            owners: FaultyDisk::new(u64::MAX >> 8),
            index: MemIndex::default(),
        }
    }

    /// Power is lost.
    pub fn crash(&self, random: &mut Random) -> Machine {
        Machine {
            data: self.data.crash(random),
            journal: self.journal.each_ref().map(|disk| disk.crash(random)),
            summaries: self.summaries.each_ref().map(|disk| disk.crash(random)),
            owners: self.owners.crash(random),
            index: self.index.crash(),
        }
    }

    /// For the engine.
    pub fn medium(&self) -> Medium<FaultyDisk, MemIndex> {
        Medium {
            data: self.data.clone(),
            journal: self.journal.clone(),
            summaries: self.summaries.clone(),
            owners: self.owners.clone(),
            index: self.index.clone(),
            hints: Hints::default(),
            store: STORE,
        }
    }
}
