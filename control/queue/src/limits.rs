//! The limits of the queue's files.

/// Largest submission file: script, arguments and exported environment together.
pub const SUBMISSION_MAX: u64 = 16 << 20;
/// Most commands in one file.
pub(crate) const COMMANDS_MAX: usize = 256;
/// How far beyond the used-up numbers a job number may be.
pub const ID_WINDOW: u64 = 1_000_000;
/// Largest journal part read.
pub(crate) const JOURNAL_PART_MAX: u64 = 4 << 30;
/// Largest snapshot read.
pub const STATE_MAX: u64 = 4 << 30;
