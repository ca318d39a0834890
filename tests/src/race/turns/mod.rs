//! Processes that take turns under locks. Each must see exactly what the earlier holders wrote.
//!
//! | module | job |
//! |---|---|
//! | [`worker`] | one process: it locks, reads and writes files that it keeps open and mapped |
//! | [`judge`] | decides whether the locks of a history have excluded each other, and whether every read was right |

pub mod judge;
pub mod worker;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::history::History;
use super::{Plan, Race};
use worker::Worker;

/// Runs one race and judges it.
///
/// The first arguments are those of [`Race::start`]. `disturb` is called again and again meanwhile.
pub fn run(
    program: &str,
    dirs: &[PathBuf],
    logs: &Path,
    plan: Plan,
    mut disturb: impl FnMut() -> Result<()>,
) -> Result<()> {
    worker::create_files(dirs.first().context("a race needs a mount")?)?;
    let mut race = Race::spawn(program, "turns", dirs, logs, plan)?;
    while !race.is_over()? {
        disturb()?;
    }
    race.wait()?;
    for (number, dir) in (race.workers.len() as u64 + 1..).zip(dirs) {
        Worker::new(number, dir, logs, 0)?.read_files()?;
    }
    judge::check_turns(&History::load(logs)?)
}
