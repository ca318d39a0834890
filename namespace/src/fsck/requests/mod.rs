//! The administrator's requests to check and to repair.

mod check;
mod files;
pub mod long_checks;
pub mod readers;
mod repair;
