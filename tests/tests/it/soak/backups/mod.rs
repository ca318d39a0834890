//! Backups and mirrors.

pub mod mirrors;
