//! Backups and restores between temporary directories, with a journal that the tests write.

mod attributes;
mod cases;
mod concurrency;
mod fixture;
mod interruption;
mod operations;
mod random;
mod refusals;
mod snapshot;
