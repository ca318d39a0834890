//! The small state files of a brick directory. None of them holds chunk data or is covered by the journal.

pub mod conversion_log;
pub mod dirty_ranges;
pub mod incarnations;
pub(crate) mod path_hints;
pub mod positions;
pub(crate) mod saved_map;
