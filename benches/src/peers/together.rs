//! The group `together`: four clients create small files in one tree, as the tasks of a job do.

use std::fs::{self, File};
use std::path::Path;

use anyhow::{Result, ensure};
use brickyard_tests::wait;

use super::bench::{Bench, check_entry_count, sync_dir};
use super::content;
use super::system::CLIENTS;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Layout {
    /// Each client has a directory of its own, which the first client has just made.
    Tree,
    OneDirectory,
}

#[derive(Debug, Clone, Copy)]
enum Content {
    Empty,
    Small,
}

/// Measures the rows of the group.
pub fn run(bench: &mut Bench) -> Result<()> {
    measure(bench, "together-tree", Layout::Tree, Content::Small)?;
    measure(bench, "together-empty", Layout::Tree, Content::Empty)?;
    measure(bench, "together-one", Layout::OneDirectory, Content::Small)
}

fn measure(bench: &mut Bench, id: &str, layout: Layout, content: Content) -> Result<()> {
    let count = bench.scale.names;
    let dir_of = |client: usize| match layout {
        Layout::Tree => format!("{id}/p{client}/d"),
        Layout::OneDirectory => id.to_owned(),
    };
    let numbers_of = |client: usize| client as u64 * count..(client as u64 + 1) * count;
    let work = Vec::from_iter((0..CLIENTS).map(|client| {
        let dir = bench.path(client, &dir_of(client));
        move || {
            // SeaweedFS shows another client's directory only after a moment.
            wait::until_true("the directory appears", super::peer_cluster::READY_LIMIT, || Ok(dir.exists()))?;
            numbers_of(client).try_for_each(|number| content.write(&dir.join(number.to_string()), number))?;
            sync_dir(&dir)
        }
    }));
    let dirs = Vec::from_iter((0..CLIENTS).map(|client| bench.path(0, &dir_of(client))));
    let (_, step) = bench.time(|| {
        dirs.iter().try_for_each(fs::create_dir_all)?;
        wait::together(work)
    })?;

    bench.drop_caches()?;
    for client in 0..CLIENTS {
        let dir = bench.path(client + 1, &dir_of(client));
        check_entry_count(&dir, if layout == Layout::Tree { count } else { count * CLIENTS as u64 })?;
        numbers_of(client).try_for_each(|number| content.verify(&dir.join(number.to_string()), number))?;
    }
    let files = (count * CLIENTS as u64) as f64;
    bench.record(id, files / step.elapsed.as_secs_f64(), Some(step.cost.per(files)))
}

impl Content {
    fn write(self, path: &Path, number: u64) -> Result<()> {
        match self {
            Content::Empty => Ok(File::create(path).map(drop)?),
            Content::Small => content::write_small(path, number),
        }
    }

    fn verify(self, path: &Path, number: u64) -> Result<()> {
        match self {
            Content::Empty => ensure!(fs::metadata(path)?.len() == 0, "{} is not empty", path.display()),
            Content::Small => content::read_small(path, number)?,
        }
        Ok(())
    }
}
