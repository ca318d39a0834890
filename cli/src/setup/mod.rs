//! `brickyard setup`, `join` and `leave`. Each makes a list of other commands, and runs those that are not done.

pub mod backups;
mod bricks;
mod checks;
mod disk;
mod firewall;
mod fstab;
pub(crate) mod host;
pub mod identity;
pub mod invitation;
pub(crate) mod leave;
mod namespace_disk;
mod node;
mod plan;
mod present;
pub mod privileges;
mod roles;
mod standing;
pub(crate) mod step;
pub(crate) mod summary;
mod units;

pub(crate) use bricks::address_of;
pub use fstab::ensure_mounted;
