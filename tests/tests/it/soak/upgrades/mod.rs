//! Upgrades, and what earlier releases have stored.

pub mod last_release;
