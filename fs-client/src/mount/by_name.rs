//! The inode that each thread looked up last. Unless the name is lent, a removal or a rename has just looked up the inode
//! that loses a link.

use std::sync::atomic::{AtomicU64, Ordering};

use wire::id::Ino;

/// The number of slots. If two threads share a slot, one loses its record.
const PLACES: usize = 1024;

/// The last lookup of each thread.
#[derive(Debug)]
pub(super) struct ByName([AtomicU64; PLACES]);

impl Default for ByName {
    fn default() -> Self {
        Self(std::array::from_fn(|_| AtomicU64::new(0)))
    }
}

impl ByName {
    fn place(&self, thread: u32) -> &AtomicU64 {
        &self.0[thread as usize % PLACES]
    }

    /// Records the result of a lookup, before the reply.
    pub(super) fn found(&self, thread: u32, ino: Ino) {
        self.place(thread).store(ino.0, Ordering::Relaxed);
    }

    /// Clears the record of a thread that removes an entry, and returns it.
    pub(super) fn forget(&self, thread: u32) -> Ino {
        Ino(self.place(thread).swap(0, Ordering::Relaxed))
    }

    /// The arguments of [`ByName::found`] that rebuild the table in a successor process.
    pub(super) fn save(&self) -> Vec<(u32, Ino)> {
        let inodes = self.0.iter().map(|place| Ino(place.load(Ordering::Relaxed)));
        (0..).zip(inodes).filter(|(_, ino)| ino.0 != 0).collect()
    }
}
