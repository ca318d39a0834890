//! Backups and mirrors.

pub mod carried_settings;
pub mod mirrors;
pub mod restores;
pub mod under_load;
