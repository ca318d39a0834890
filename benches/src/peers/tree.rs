//! The group `tree`: one client unpacks, scans, reads and removes a source tree with the ordinary programs.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::Workshop;

use super::bench::{Bench, Step, check_entry_count, sync_dir};
use super::source_tree::SourceTree;
use crate::measure::output_of;

/// The top directory in the archive.
const ROOT: &str = "source";

/// Measures the rows of the group. Their costs are per file.
pub fn run(bench: &mut Bench) -> Result<()> {
    let tree = SourceTree::new(bench.scale.tree_files);
    let workshop = Workshop::new()?;
    let archive = pack(&tree, workshop.path())?;
    let dir = bench.create_dir(0, "tree")?;
    let tar = |verb: &str| output_of(Command::new("tar").arg(verb).arg(&archive).arg("-C").arg(&dir));

    let ((), unpack) = bench.time(|| tar("xf").and_then(|_| sync_dir(&dir)))?;
    record(bench, "tree-unpack", unpack)?;

    bench.drop_caches()?;
    let (listing, stat) =
        bench.time(|| output_of(Command::new("find").arg(dir.join(ROOT)).args(["-printf", "%y %s\n"])))?;
    check_listing(&listing, &tree)?;
    record(bench, "tree-stat", stat)?;

    bench.drop_caches()?;
    // The archive returns to the page cache first, so that the step reads only from the mount.
    std::io::copy(&mut File::open(&archive)?, &mut std::io::sink())?;
    // `tar d` fails if the content, size, mode, owner or time of a file differs.
    let (_, read) = bench.time(|| tar("df"))?;
    record(bench, "tree-read", read)?;

    bench.drop_caches()?;
    let ((), remove) = bench.time(|| {
        output_of(Command::new("rm").arg("-rf").arg(dir.join(ROOT)))?;
        sync_dir(&dir)
    })?;
    check_entry_count(&bench.path(1, "tree"), 0)?;
    record(bench, "tree-remove", remove)
}

fn record(bench: &mut Bench, id: &str, step: Step) -> Result<()> {
    bench.record(id, step.elapsed.as_secs_f64(), Some(step.cost.per(bench.scale.tree_files as f64)))
}

/// Creates the tree in a local directory, and returns the path of its archive.
fn pack(tree: &SourceTree, dir: &Path) -> Result<PathBuf> {
    let archive = dir.join("source.tar");
    tree.create(&dir.join(ROOT))?;
    output_of(Command::new("tar").arg("cf").arg(&archive).args(["--sort=name", "-C"]).arg(dir).arg(ROOT))?;
    Ok(archive)
}

/// Compares lines of type and size with the tree.
fn check_listing(listing: &str, tree: &SourceTree) -> Result<()> {
    let dirs = listing.lines().filter(|line| line.starts_with("d ")).count();
    let sizes = listing.lines().filter_map(|line| line.strip_prefix("f ")).map(str::parse);
    let sizes: Vec<u64> = sizes.collect::<Result<_, _>>().context("find printed an invalid size")?;
    let found = (dirs, sizes.len(), sizes.iter().sum::<u64>());
    let expected = (tree.dirs.len(), tree.files.len(), tree.bytes());
    ensure!(found == expected, "directories, files and bytes are {found:?} instead of {expected:?}");
    Ok(())
}
