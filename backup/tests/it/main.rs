//! Backups and restores between temporary directories, with a journal that the tests write. Mirrors between such
//! directories, with snapshots that are copies.

mod attributes;
mod cases;
mod concurrency;
mod damage;
mod disks;
mod fixture;
mod interruption;
mod mirror;
mod mounts;
mod operations;
mod random;
mod refusals;
mod snapshot;
mod volume;
