//! Backups and restores between temporary directories, with a journal that the tests write.

mod cases;
mod fixture;
mod interruption;
mod operations;
mod random;
mod refusals;
mod snapshot;
