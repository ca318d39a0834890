//! Replaces the process of a mount, while programs keep using it (`docs/internals/handover.md`).
//!
//! | side | calls |
//! |---|---|
//! | the command | [`request`], [`inspect`] |
//! | the old process | [`Mount::until_handover_requested`](crate::Mount::until_handover_requested), and then [`Mount::hand_over`](crate::Mount::hand_over) |
//! | the successor | [`Predecessor::new`], [`Predecessor::prepare`], [`Successor::take_over`] |
//!
//! 1. Exactly one process answers the kernel's requests and changes anything in the session (`tests`:
//!    `programs_notice_no_handover`).
//! 2. Until the old process has sent its last message, it can go on whatever the successor does (`tests`:
//!    `a_failed_successor_leaves_the_old_process_serving`).
//! 3. Only root and the mount's owner can ask for a handover (`tests`: `root_runs_only_a_program_of_its_own`).

mod channel;
mod messages;
mod predecessor;
mod successor;

pub use messages::Origin;
pub use successor::{Predecessor, Successor};

pub use crate::mount::attributes::handover::{Report, inspect, request};
pub use crate::saved::HandoverError;
