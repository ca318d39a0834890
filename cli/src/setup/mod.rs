//! `brickyard setup`, `join` and `leave`. Each makes a list of other commands, and runs those that are not done.

pub mod backups;
mod checks;
mod disk;
mod fstab;
pub(crate) mod host;
pub mod invitation;
pub(crate) mod leave;
mod plan;
mod present;
pub mod privileges;
mod roles;
mod step;
mod summary;
mod units;
