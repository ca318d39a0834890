//! The simulated disks and index of one store.

use wire::fuzz::Random;

use crate::Medium;
use crate::disk::faulty::FaultyDisk;
use crate::index::memory::MemIndex;
use crate::state::path_hints::PathHints;

/// The disks and the index. Clones share the state.
#[derive(Debug, Clone)]
pub struct Machine {
    pub data: FaultyDisk,
    pub journal: [FaultyDisk; 2],
    pub spills: [FaultyDisk; 2],
    pub owners: FaultyDisk,
    pub index: MemIndex,
}

/// The number of every store in tests.
pub const STORE: u64 = 0x5707e;
/// The size of a spill file in tests.
const SPILL_BYTES: u64 = 16 << 10;

impl Machine {
    /// A formatted medium with `limit` bytes for data and journal segments of `segment` bytes.
    pub fn new(limit: u64, segment: u64) -> Machine {
        let journal = [FaultyDisk::new(segment), FaultyDisk::new(segment)];
        let formatted = crate::journal::log::format(&journal, STORE, segment);
        assert!(formatted.is_ok());
        Machine {
            data: FaultyDisk::new(limit),
            journal,
            // A spill file takes 1/32 of its disk.
            spills: [FaultyDisk::new(32 * SPILL_BYTES), FaultyDisk::new(32 * SPILL_BYTES)],
            owners: FaultyDisk::new(u64::MAX >> 8),
            index: MemIndex::default(),
        }
    }

    /// Simulates a power loss.
    pub fn crash(&self, random: &mut Random) -> Machine {
        Machine {
            data: self.data.crash(random),
            journal: self.journal.each_ref().map(|disk| disk.crash(random)),
            spills: self.spills.each_ref().map(|disk| disk.crash(random)),
            owners: self.owners.crash(random),
            index: self.index.crash(),
        }
    }

    pub fn medium(&self) -> Medium<FaultyDisk, MemIndex> {
        Medium {
            data: self.data.clone(),
            journal: self.journal.clone(),
            spills: self.spills.clone(),
            owners: self.owners.clone(),
            index: self.index.clone(),
            hints: PathHints::default(),
            free_list: Default::default(),
            store: STORE,
        }
    }
}
