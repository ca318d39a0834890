//! Starts mounts with FUSE over io_uring.
//!
//! The module parameter holds for the whole machine, so a test that uses this runs alone (`.config/nextest.toml`).

use std::fs;

use anyhow::{Context, Result, ensure};

const PARAMETER: &str = "/sys/module/fuse/parameters/enable_uring";

/// Lets the kernel offer io_uring to the mounts that `start` makes. They keep it afterwards.
pub fn offered<T>(start: impl FnOnce() -> Result<T>) -> Result<T> {
    let before = fs::read(PARAMETER).context("this kernel has no FUSE over io_uring")?;
    fs::write(PARAMETER, "Y")?;
    let started = start();
    fs::write(PARAMETER, before)?;
    started
}

/// Fails unless the mount with this process ID has the threads of io_uring's queues.
pub fn ensure_used(pid: u64) -> Result<()> {
    let name = |thread: fs::DirEntry| fs::read_to_string(thread.path().join("comm")).ok();
    let mut names = fs::read_dir(format!("/proc/{pid}/task"))?.flatten().filter_map(name);
    ensure!(names.any(|name| name == "mount-queue\n"), "the mount does not use io_uring");
    Ok(())
}
