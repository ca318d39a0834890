//! The administrator's requests to check and to repair.

mod check;
pub mod long_checks;
pub mod readers;
mod repair;
