//! Clones share blocks on the bricks, and each file still keeps its own bytes.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::expected::OUTAGE;
use brickyard_tests::seed::{self, Rng};
use brickyard_tests::space::Space;
use brickyard_tests::test_dir::setting;
use brickyard_tests::{HostCluster, Run, Shape, run, uncached, wait};

use crate::slow::coherence::reads::{ensure_bytes, open, punch, write_model};

const LIMIT: Duration = Duration::from_secs(120);
const MIB: usize = 1 << 20;
const SHAPE: Shape = Shape { bricks: 3, replicas: 2 };
/// A source spans three chunks and ends within a block.
const SOURCE_BYTES: usize = 9 * MIB + 1234;
const NAMES: u64 = 5;

/// Copies a range to the same offset in another file.
fn copy_range(from: &File, to: &File, at: usize, length: usize) -> Result<()> {
    let (mut source, mut target, end) = (at as u64, at as u64, (at + length) as u64);
    while source < end {
        let left = (end - source) as usize;
        let copied = rustix::fs::copy_file_range(from, Some(&mut source), to, Some(&mut target), left)?;
        ensure!(copied > 0, "copy_file_range stopped at {source} of {end}");
    }
    Ok(())
}

/// Files that descend from one source, and the bytes that each must have.
struct Clones {
    mounts: [PathBuf; 2],
    models: BTreeMap<u64, Vec<u8>>,
    rng: Rng,
}

impl Clones {
    /// Changes random files on random mounts, without `fsync`. At least one file remains.
    fn change(&mut self, steps: u64) -> Result<()> {
        for _ in 0..steps {
            let names: Vec<u64> = self.models.keys().copied().collect();
            let name = *self.rng.pick(&names).context("no file is left")?;
            let other = (name + self.rng.between(1, NAMES)) % NAMES;
            let mount = self.rng.below(2) as usize;
            let [path, other_path] = [name, other].map(|name| self.mounts[mount].join(name.to_string()));
            let (file, mut model) = (open(&path)?, self.models.remove(&name).context("no model")?);
            let at = self.rng.below(model.len() as u64) as usize;
            let most = if self.rng.chance(50) { 10_000 } else { 5 * MIB };
            let length = self.rng.between(1, most as u64) as usize;
            let log = |what: &str| eprintln!("mount {mount}, file {name}: {what} ({length} bytes at {at})");
            match self.rng.below(12) {
                0..3 => {
                    log(&format!("clone all to {other}"));
                    copy_range(&file, &File::create(&other_path)?, 0, model.len())?;
                    self.models.insert(other, model.clone());
                }
                3..5 if at < model.len() => {
                    log(&format!("clone a range to {other}"));
                    let range = &model[at..model.len().min(at + length)];
                    copy_range(&file, &open(&other_path)?, at, range.len())?;
                    write_model(self.models.entry(other).or_default(), at, range);
                }
                5 => {
                    let size = self.rng.between(at as u64 / 2, SOURCE_BYTES as u64);
                    log(&format!("truncate to {size}"));
                    file.set_len(size)?;
                    model.resize(size as usize, 0);
                }
                6 => {
                    log("punch");
                    punch(&file, &mut model, at, length)?;
                }
                7 if !self.models.is_empty() => {
                    log("delete");
                    fs::remove_file(&path)?;
                    continue;
                }
                8 => {
                    log("read");
                    ensure_bytes(&uncached::read(&path)?, &model)?;
                }
                _ => {
                    log("write");
                    let bytes = seed::bytes(self.rng.bits(), 0, length.min(MIB));
                    file.write_all_at(&bytes, at as u64)?;
                    write_model(&mut model, at, &bytes);
                }
            }
            self.models.insert(name, model);
        }
        Ok(())
    }

    /// Reads every file on both mounts, and on a new mount, which has nothing cached.
    fn verify(&self, cluster: &mut HostCluster) -> Result<()> {
        for mount in [&cluster.add_mount()?, &self.mounts[0], &self.mounts[1]] {
            for (name, model) in &self.models {
                let path = mount.join(name.to_string());
                ensure_bytes(&uncached::read(&path)?, model).with_context(|| path.display().to_string())?;
            }
        }
        Ok(())
    }
}

fn write_source(path: &Path) -> Result<Vec<u8>> {
    let (file, bytes) = (File::create(path)?, seed::bytes(1, 0, SOURCE_BYTES));
    file.write_all_at(&bytes, 0)?;
    file.sync_all()?;
    Ok(bytes)
}

fn wait_until_empty(cluster: &HostCluster, empty: Space) -> Result<()> {
    wait::until_true("all space is free again", LIMIT, || Ok(Space::of(cluster)? == empty))
        .with_context(|| format!("{:?} instead of {empty:?}", Space::of(cluster)))
}

#[test]
fn clones_and_sources_keep_their_own_bytes() -> Result<()> {
    let (rng, steps) = (Rng::new(seed::of_this_run()?), setting("BRICKYARD_CLONE_OPS", 40)?);
    let mut cluster = HostCluster::start(SHAPE)?;
    cluster.allow_logs(&[OUTAGE]);
    let mounts = [cluster.mountpoint().to_owned(), cluster.add_mount()?];
    let empty = Space::of(&cluster)?;
    let models = BTreeMap::from([(0, write_source(&mounts[0].join("0"))?)]);
    let mut clones = Clones { mounts, models, rng };
    clones.change(steps)?;

    eprintln!("all servers crash");
    cluster.bricks.iter_mut().chain([&mut cluster.namespace]).try_for_each(|server| server.kill9())?;
    cluster.namespace.start()?;
    cluster.bricks.iter_mut().try_for_each(|brick| brick.start().map(drop))?;
    cluster.wait_whole(LIMIT)?;
    clones.verify(&mut cluster).context("after the crash")?;

    eprintln!("one brick is down");
    cluster.bricks[0].kill9()?;
    clones.change(steps)?;
    eprintln!("the brick resyncs");
    cluster.bricks[0].start()?;
    clones.change(steps)?;
    cluster.wait_whole(LIMIT)?;
    clones.verify(&mut cluster).context("after the resync")?;
    cluster.check(true)?;

    for name in clones.models.keys() {
        fs::remove_file(clones.mounts[0].join(name.to_string()))?;
    }
    wait_until_empty(&cluster, empty)?;
    cluster.finish()
}

#[test]
fn copies_take_no_space_and_the_last_one_frees_it() -> Result<()> {
    run::need(&[("qemu-img", "qemu-utils")])?;
    let mut cluster = HostCluster::start(SHAPE)?;
    let (here, there) = (cluster.mountpoint().to_owned(), cluster.add_mount()?);
    let empty = Space::of(&cluster)?;
    // `qemu-img` rounds the size of an image up to whole sectors.
    let mut bytes = write_source(&here.join("source"))?;
    bytes.resize(SOURCE_BYTES.next_multiple_of(512), 0);
    let source = open(&here.join("source"))?;
    source.set_len(bytes.len() as u64).and_then(|()| source.sync_all())?;
    drop(source);
    let one = Space::settled(&cluster, 1)?;
    ensure!(one.bytes - empty.bytes >= 2 * SOURCE_BYTES as u64, "the source takes {one:?}");

    let copiers = [
        ("cp", Run::new("cp")),
        ("clone", Run::new(binary()?).arg("clone")),
        ("qemu", Run::new("qemu-img").args(["convert", "-C", "-f", "raw", "-O", "raw"])),
    ];
    let mut before = one;
    for (name, copier) in copiers {
        copier.args(["source", name]).cwd(&here).ok()?;
        File::open(here.join(name))?.sync_all()?;
        let after = Space::settled(&cluster, before.chunks + one.chunks)?;
        ensure!(after.bytes < before.bytes + MIB as u64, "{name} took space: {before:?}, then {after:?}");
        before = after;
    }
    for name in ["source", "cp", "qemu"] {
        ensure_bytes(&uncached::read(there.join(name))?, &bytes).context(name)?;
        fs::remove_file(here.join(name))?;
    }
    wait::until_true("three files are purged", LIMIT, || Ok(Space::of(&cluster)?.chunks == one.chunks))?;
    ensure!(Space::of(&cluster)?.bytes >= one.bytes, "the last clone has lost blocks");
    ensure_bytes(&uncached::read(there.join("clone"))?, &bytes).context("the last clone")?;
    cluster.check(true)?;
    fs::remove_file(here.join("clone"))?;
    wait_until_empty(&cluster, empty)?;
    cluster.finish()
}

#[test]
fn a_quota_counts_a_clone_in_full() -> Result<()> {
    let cluster = HostCluster::start(SHAPE)?;
    let (source, home) = (cluster.mountpoint().join("source"), cluster.mountpoint().join("home"));
    write_source(&source)?;
    fs::create_dir(&home)?;
    let quota = |args: &[&str]| Run::new(binary()?).arg("quota").args(args).arg(&home).ok();
    let cp = |name: &str| Run::new("cp").arg(&source).arg(home.join(name)).env("LC_ALL", "C").run();
    let allocated = source.metadata()?.blocks() * 512;
    ensure!(allocated >= SOURCE_BYTES as u64, "the source has {allocated} bytes of blocks");
    for (count, name) in [(1, "first"), (2, "second")] {
        cp(name)?.success()?;
        File::open(home.join(name))?.sync_all()?;
        let shown: serde_json::Value = serde_json::from_slice(&quota(&["show", "--json"])?.stdout)?;
        ensure!(shown["directory"]["bytes"] == count * allocated, "{count} clones of {allocated}: {shown}");
    }
    quota(&["set", "--size", "16M"])?;
    let refused = cp("third")?;
    ensure!(refused.error_text().contains("quota exceeded"), "{refused:?}");
    cluster.check(true)?;
    cluster.finish()
}
