//! What is remembered in memory only, and told again after a restart: who was heard when, what
//! sessions have open for reading. Pure: the present is an argument.

pub mod apart;
pub mod behind;
pub mod bells;
pub mod bricks;
pub mod clock;
pub mod closings;
pub mod doubts;
pub mod errands;
pub mod estates;
pub mod file_leases;
pub mod leases;
pub mod lock_waits;
pub mod map_changes;
pub mod opens;
pub mod reached;
pub mod refusals;
pub mod sessions;
pub mod watches;
