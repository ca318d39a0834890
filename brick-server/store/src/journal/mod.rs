//! The journal, and the state that it holds until the index has it.
//!
//! A commit appends one [`record`] to the [`log`]. Its index changes wait in the [`write_buffer`] for a checkpoint. While
//! the index has no free space, a [`spill`] file holds them, so that the log can be reused.

pub mod log;
pub mod record;
pub mod spill;
pub mod write_buffer;
