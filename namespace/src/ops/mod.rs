//! One group of verbs a file: check who asks, read or propose, wait for what must have
//! happened before the answer, answer.

mod access;
pub mod behind;
pub mod check;
pub mod cluster;
mod credentials;
mod errands;
mod estates;
mod file_leases;
pub mod fs;
mod glimpse;
pub mod join;
mod leases;
mod listing;
mod locks;
pub mod long_checks;
pub mod look_back;
pub mod members;
pub mod reads;
mod repair;
pub mod room;
pub mod session;
pub mod watch;
