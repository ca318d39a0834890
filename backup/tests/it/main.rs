//! Backups and restores between temporary directories, with a journal that the tests write.

mod attributes;
mod cases;
mod concurrency;
mod disks;
mod fixture;
mod interruption;
mod operations;
mod random;
mod refusals;
mod snapshot;
