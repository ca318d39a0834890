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

/// Runs a test with the stack that the program's main thread gets for a deep tree.
fn with_stack_for_walks(test: fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let thread = std::thread::Builder::new().stack_size(trees::STACK_BYTES).spawn(test)?;
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
