//! Upgrades, and what earlier releases have stored.

pub mod released;
pub mod run;
