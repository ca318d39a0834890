//! The chunk store: versioned, checksummed chunks on one disk.
//!
//! ```text
//! DIR/brick.json    the cluster, the brick and the format (see `dir`)
//! DIR/lock          locked by the serving process; holds its process id
//! DIR/data.N        4 KiB blocks, in no order (see `disk`, `blocks`)
//! DIR/journal.0/.1  the commits since the last checkpoint (see `journal`)
//! DIR/summary.0/.1  earlier index changes, while the index has no free space (see `journal::spill`)
//! DIR/index/        RocksDB: chunk -> version, length, blocks, checksums (see `index`); or a link to it
//! DIR/owners.N      block -> the chunk that it was written for (see `owners`)
//! DIR/free          the free blocks, between a clean stop and the next start (see `blocks::free_list`)
//! DIR/hints         inode -> path (see `state::path_hints`)
//! DIR/conversions/  segments of the namespace's conversion log (see `state::conversion_log`)
//! DIR/lives         the brick's incarnations (see `state::incarnations`)
//! DIR/map           the newest cluster map (see `state::saved_map`)
//! DIR/hints.at      the position of the round that rewrites the hints (see `state::positions`)
//! DIR/scrub         the scrubber's position (see `state::positions`)
//! DIR/trails        the bytes written while a replica is down (see `state::dirty_ranges`)
//! ```
//!
//! The store never writes in place. A write goes to fresh blocks, and an index entry in memory points to them. The next
//! commit makes it durable: first the data, then one journal record. The index is a cache of the journal.
//! docs/internals/chunk-store.md gives the reasons and the costs.
//!
//! Each module imports only modules below it in this table.
//!
//! | Module | Concept |
//! |---|---|
//! | [`salvage`] | extracts files from a brick directory without a cluster |
//! | [`dir`] | formats, identifies, locks and opens a brick directory |
//! | `engine` | the implementation of [`ChunkStore`]: writes, commits, checkpoints and recovery |
//! | `chunk_store`, `error`, `counters` | the interface |
//! | `journal`, `cache` | the log, the index's write buffer and its spill files; the read cache |
//! | [`index`], `owners`, `blocks`, [`state`] | chunk metadata, block owners, free space, and small state files |
//! | [`checksum`], [`disk`] | block checksums and block I/O |
//!
//! 1. After a crash, each chunk is at a version between the last committed and the last acknowledged one, with exactly
//!    that version's bytes (`crashes_keep_what_was_committed`).
//! 2. A read never returns bytes that fail their checksum (`flipped_bits_are_found`,
//!    `corrupt_and_misdirected_blocks_are_detected`).
//! 3. The store reuses a block only when no durable index and no reader refers to it, and leaks no block
//!    (`crashes_keep_what_was_committed`).
//! 4. Bytes of a block beyond the chunk's length are zeros (`random_changes_match_the_model`).
//! 5. A full disk rejects only new data (`full_disk_rejects_only_new_data`).
//! 6. The store rejects a journal with a gap, and never reads it as a shorter one (`journal_with_gap_is_rejected`,
//!    `damaged_journals_are_detected`).
//! 7. A chunk's mask changes atomically with its bytes, and is part of its digest (`layers_match_the_model`).
//!
//! The store knows nothing of files, replication or the network.

mod blocks;
mod cache;
pub mod checksum;
mod chunk_store;
mod counters;
pub mod dir;
pub mod disk;
mod engine;
mod error;
pub mod index;
mod journal;
mod owners;
pub mod salvage;
pub mod state;

pub use blocks::free_list::FreeListFile;
pub use chunk_store::{
    ChunkStore, Cover, Lookup, PlannedRead, Prepared, Pressure, ReadBytes, Staged, TRUNCATION_STEP,
    Truncated, Usage, is_clone_range,
};
pub use counters::StoreCounters;
pub use disk::Io;
pub use disk::read_ring::ReadRing;
pub use engine::open::Medium;
pub use engine::{Engine, Limits};
pub use error::StoreError;
pub use index::pieces::{PIECE_BYTES, PieceDigest};
pub use index::record::Header;
pub use state::path_hints::{PathRewrite, hint_with_layers};
