//! Bounds the memory of the cache.
//!
//! The leader is not informed of an eviction. It keeps the lease until it evicts that too, so its recalls still cover
//! what the kernel caches.

use tokio::time::Instant;
use wire::id::Ino;
use wire::meta::MAX_READ_LEASES;
use wire::timing::LEASE_RESUMABLE;

use super::{Leases, State};

/// So many entries of a listing count as one item.
pub(super) const LISTED_PER_ITEM: usize = 2;
/// The most inodes, names and extended attributes. A file counts with its inode, its name and its entry in a listing.
pub(super) const MAX_ITEMS: usize = 2 * MAX_READ_LEASES + MAX_READ_LEASES / LISTED_PER_ITEM;
/// About the memory of one item. A longer extended attribute counts as several.
pub(super) const ITEM_BYTES: usize = 256;

impl State {
    /// Evicts the oldest inodes if there are more than `max` items. It frees an eighth, because it has to sort them all.
    pub(super) fn evict_above(&mut self, max: usize) {
        if self.count <= max {
            return;
        }
        let of_names = |ino| self.names.get(ino).map_or(0, |names| names.kept);
        let inodes = self.inodes.iter().map(|(ino, known)| (known.kept.max(of_names(ino)), *ino));
        let only_names = self.names.iter().filter(|(ino, _)| !self.inodes.contains_key(ino));
        let mut by_age: Vec<(u64, Ino)> =
            inodes.chain(only_names.map(|(ino, names)| (names.kept, *ino))).collect();
        by_age.sort_unstable();
        for (_, ino) in by_age {
            if self.count <= max - max / 8 {
                return;
            }
            self.remove(ino);
        }
    }
}

impl Leases {
    /// Frees the cache if its leases can no longer be resumed.
    pub(super) fn free_expired(&self) {
        let mut state = self.write();
        if Instant::now() >= state.until + LEASE_RESUMABLE {
            state.forget_all();
        }
    }
}
