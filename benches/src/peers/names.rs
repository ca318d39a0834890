//! The group `names`: metadata operations on small files and on directories, by one client and by four.
//!
//! Each client works on its own mount, with one directory for files and one for subdirectories.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use brickyard_tests::wait;

use super::bench::{Bench, check_entry_count, sync_dir};
use super::content::{self, PAGE_BYTES};
use super::system::CLIENTS;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operation {
    Create,
    Mkdir,
    Stat,
    Read,
    Rename,
    Unlink,
    Rmdir,
}

use Operation::{Create, Mkdir, Read, Rename, Rmdir, Stat, Unlink};

/// The directories that each client lists. One would take only a few milliseconds.
const LISTED_DIRS: u64 = 50;

/// Measures the rows of the group.
pub fn run(bench: &mut Bench) -> Result<()> {
    for clients in [1, CLIENTS] {
        for operation in [Create, Mkdir, Stat, Read, Rename, Unlink, Rmdir] {
            measure(bench, operation, clients)?;
        }
    }
    measure_listings(bench)
}

/// All clients list the same directories.
fn measure_listings(bench: &mut Bench) -> Result<()> {
    let entries = bench.scale.names.div_ceil(10);
    let dir_name = |dir: u64| format!("names-listed-{dir}");
    for dir in 0..LISTED_DIRS {
        let dir = bench.create_dir(0, &dir_name(dir))?;
        (0..entries).try_for_each(|number| fs::write(dir.join(format!("entry{number}")), ""))?;
        sync_dir(&dir)?;
    }
    for clients in [1, CLIENTS] {
        bench.drop_caches()?;
        let work = Vec::from_iter((0..clients).map(|client| {
            let dirs = Vec::from_iter((0..LISTED_DIRS).map(|dir| bench.path(client, &dir_name(dir))));
            move || dirs.iter().try_for_each(|dir| check_entry_count(dir, entries))
        }));
        let (_, step) = bench.time(|| wait::together(work))?;
        let names = (LISTED_DIRS * entries * clients as u64) as f64;
        bench.record(
            &format!("list-{clients}"),
            names / step.elapsed.as_secs_f64(),
            Some(step.cost.per(names)),
        )?;
    }
    Ok(())
}

fn measure(bench: &mut Bench, operation: Operation, clients: usize) -> Result<()> {
    let count = bench.scale.names;
    let kind = if matches!(operation, Mkdir | Rmdir) { "dirs" } else { "files" };
    let dir_name = |client: usize| format!("names-{kind}-{client}-of-{clients}");
    if matches!(operation, Create | Mkdir) {
        (0..clients).try_for_each(|client| bench.create_dir(client, &dir_name(client)).map(drop))?;
    } else {
        bench.drop_caches()?;
    }

    let work = (0..clients).map(|client| {
        let dir = bench.path(client, &dir_name(client));
        let first = client as u64 * count;
        move || operation.repeat(&dir, first..first + count)
    });
    let work = work.collect();
    let (_, step) = bench.time(|| wait::together(work))?;

    let remaining = if matches!(operation, Unlink | Rmdir) { 0 } else { count };
    for client in 0..clients {
        check_entry_count(&bench.path(client + 1, &dir_name(client)), remaining)?;
    }
    let operations = (count * clients as u64) as f64;
    let id = format!("{operation:?}-{clients}").to_lowercase();
    bench.record(&id, operations / step.elapsed.as_secs_f64(), Some(step.cost.per(operations)))
}

impl Operation {
    /// Applies the operation to each numbered entry. An operation that changes the directory ends with a sync.
    fn repeat(self, dir: &Path, numbers: std::ops::Range<u64>) -> Result<()> {
        for number in numbers {
            self.apply(dir, number)
                .with_context(|| format!("{self:?} of entry {number} in {}", dir.display()))?;
        }
        if matches!(self, Stat | Read) { Ok(()) } else { sync_dir(dir) }
    }

    fn apply(self, dir: &Path, number: u64) -> Result<()> {
        let path = dir.join(format!("entry{number}"));
        let renamed = || path.with_extension("renamed");
        match self {
            Create => content::write_small(&path, number)?,
            Mkdir => fs::create_dir(&path)?,
            Stat => ensure!(fs::metadata(&path)?.len() == PAGE_BYTES as u64, "the size is wrong"),
            Read => content::read_small(&path, number)?,
            Rename => fs::rename(&path, renamed())?,
            Unlink => fs::remove_file(renamed())?,
            Rmdir => fs::remove_dir(&path)?,
        }
        Ok(())
    }
}
