//! The chunk store: chunks of bytes with versions and checksums on one disk.
//!
//! ```text
//! DIR/brick.json    whose directory this is, and in which format (see `dir`)
//! DIR/lock          locked by the process that serves it; holds its number
//! DIR/data.N        4 KiB blocks, in no order (see `disk`, `alloc`)
//! DIR/journal.0/.1  what was committed since the last checkpoint (see `journal`, `log`)
//! DIR/summary.0/.1  what was committed before that, while the index has no room for it (see `summary`)
//! DIR/index/        RocksDB: chunk -> version, length, blocks, checksums (see `record`)
//! DIR/owners.N      block -> whose it was when it was written (see `owners`)
//! DIR/hints         inode -> path (see `hints`)
//! DIR/scrub         how far the scrubber is (see `bookmark`)
//! DIR/trails        which bytes were written while a member is away (see `trail_files`)
//! ```
//!
//! Nothing is ever written in place: a change goes to fresh blocks, is then pointed to by an
//! index entry in memory (*unstable*), and becomes durable with the next commit: data, then one
//! record in the journal. The index is a cache of the journal. Why it is built so, and what it
//! costs: docs/internals/chunk-store.md.
//!
//! | to understand | read |
//! |---|---|
//! | a change's way | `edit` (prepare), `change` (publish), `overlay`, `held`, `commit`, `backlog`, `checkpoint` |
//! | a copy from another member | `staging` |
//! | what is on disk | `record`, `checksum`, `journal`, `owners`, `hints`, `dir` |
//! | after a crash | `open`, `log`; without a cluster, `salvage` |
//! | space | `alloc`, `blocks` (owners counted), `lease`, `space`, `clones`; on a full disk `backlog`, `summary` |
//! | the disk | `disk` (the trait), `file_disk`, `uring`; `faulty`, its twin for tests |
//!
//! 1. After a crash each chunk is at a version between the last committed and the last
//!    acknowledged one, with exactly that version's bytes (`crashes_keep_what_was_committed`).
//! 2. No bytes are returned that fail their checksum (`flipped_bits_are_found`,
//!    `rotten_and_stray_blocks_are_detected`).
//! 3. A block is reused only when neither a durable index nor a reader can look at it, and no
//!    block is lost for good (`crashes_keep_what_was_committed`).
//! 4. Bytes of a block beyond the chunk's length are zeros (`random_changes_match_the_model`).
//! 5. A full disk refuses new data and nothing else (`a_full_disk_refuses_new_data_only`).
//! 6. A journal with a part missing is refused, never read as a shorter one (`a_hole_is_refused`,
//!    `damaged_journals_are_detected`).
//!
//! The store knows nothing of files, chains, members or the network.

mod blocks;
pub mod checksum;
mod chunk_store;
mod counters;
pub mod dir;
pub mod disk;
mod engine;
mod error;
pub mod index;
mod journal;
mod mutex;
mod owners;
pub mod salvage;
pub mod state;

pub use chunk_store::{
    ChunkStore, Prepared, Pressure, ReadBytes, Shrunk, Staged, TRUNCATION_STEP, Usage, is_clone_range,
};
pub use counters::StoreCounters;
pub use disk::Io;
pub use engine::open::Medium;
pub use engine::{Engine, Limits};
pub use error::StoreError;
pub use index::pieces::{PIECE_BYTES, PieceDigest};
pub use index::record::Header;
pub use state::path_hints::Renewal;
