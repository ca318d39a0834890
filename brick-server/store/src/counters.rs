//! The store's I/O counters, which show its write amplification.

use std::sync::atomic::{AtomicU64, Ordering};

/// Counters of one store since it was opened, in bytes unless said otherwise.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StoreCounters {
    /// Data that callers wrote or staged.
    pub payload_bytes: u64,
    /// Written to the journal, padding included.
    pub journal_bytes: u64,
    /// Written to the data files.
    pub data_bytes: u64,
    /// Written to the owner table.
    pub owner_bytes: u64,
    /// Written by the index: flushes and compactions.
    pub index_bytes: u64,
    /// Read from the data files.
    pub read_bytes: u64,
    /// The number of blocks that clients got from the read cache.
    pub cache_hits: u64,
    /// The number of blocks that clients got from the data files.
    pub cache_misses: u64,
    /// What the read cache holds now.
    pub cache_bytes: u64,
    /// The number of commits that made something durable.
    pub commits: u64,
    /// The number of disk flushes.
    pub flushes: u64,
    /// The number of checkpoints.
    pub checkpoints: u64,
}

impl StoreCounters {
    /// Everything written to the disk.
    pub fn written_bytes(&self) -> u64 {
        self.journal_bytes + self.data_bytes + self.owner_bytes + self.index_bytes
    }
}

/// The live counters of a store. The index keeps its own.
#[derive(Debug, Default)]
pub struct Counters {
    /// See [`StoreCounters::payload_bytes`].
    pub payload_bytes: AtomicU64,
    /// See [`StoreCounters::journal_bytes`].
    pub journal_bytes: AtomicU64,
    /// See [`StoreCounters::data_bytes`].
    pub data_bytes: AtomicU64,
    /// See [`StoreCounters::owner_bytes`].
    pub owner_bytes: AtomicU64,
    /// See [`StoreCounters::read_bytes`].
    pub read_bytes: AtomicU64,
    /// See [`StoreCounters::cache_hits`].
    pub cache_hits: AtomicU64,
    /// See [`StoreCounters::cache_misses`].
    pub cache_misses: AtomicU64,
    /// See [`StoreCounters::commits`].
    pub commits: AtomicU64,
    /// See [`StoreCounters::flushes`].
    pub flushes: AtomicU64,
    /// See [`StoreCounters::checkpoints`].
    pub checkpoints: AtomicU64,
}

/// Adds to a counter.
pub fn add(counter: &AtomicU64, n: u64) {
    counter.fetch_add(n, Ordering::Relaxed);
}

impl Counters {
    /// A snapshot, with the numbers of the index and of the read cache.
    pub fn read(&self, index_bytes: u64, cache_bytes: u64) -> StoreCounters {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        StoreCounters {
            payload_bytes: get(&self.payload_bytes),
            journal_bytes: get(&self.journal_bytes),
            data_bytes: get(&self.data_bytes),
            owner_bytes: get(&self.owner_bytes),
            index_bytes,
            read_bytes: get(&self.read_bytes),
            cache_hits: get(&self.cache_hits),
            cache_misses: get(&self.cache_misses),
            cache_bytes,
            commits: get(&self.commits),
            flushes: get(&self.flushes),
            checkpoints: get(&self.checkpoints),
        }
    }
}
