//! A volume that is changed one step at a time, on random mounts, and compared with its model.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::seed::Rng;
use brickyard_tests::{Run, snapshots};

use super::changes::Change;
use super::tree::{Entry, Tree, join};

/// Random snapshots are deleted when a round ends with more.
const MOST_SNAPSHOTS: usize = 3;
const CHANGES_IN_A_ROW: usize = 12;
/// These fill a new volume.
const FIRST_CHANGES: usize = 30;

#[derive(Clone)]
pub struct Snapshot {
    pub name: String,
    pub tree: Tree,
}

pub struct ModeledVolume {
    name: &'static str,
    mounts: Vec<PathBuf>,
    /// Offsets and lengths are multiples of this.
    unit: usize,
    rng: Rng,
    /// The number of the present step.
    step: u64,
    pub live: Tree,
    /// The oldest comes first.
    pub snapshots: Vec<Snapshot>,
}

/// The names in a directory's `.snapshots`.
fn snapshot_names(dir: &Path) -> Result<BTreeSet<String>> {
    let names = fs::read_dir(dir.join(".snapshots")).context("cannot list .snapshots")?;
    names.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

impl ModeledVolume {
    /// Creates the volume, fills it, and takes a snapshot.
    pub fn create(mounts: &[PathBuf], name: &'static str, unit: usize, rng: Rng) -> Result<ModeledVolume> {
        let mut live = Tree::read(&snapshots::new_volume(&mounts[0], name)?)?;
        live.forget_times();
        let mut volume =
            ModeledVolume { name, mounts: mounts.to_vec(), unit, rng, step: 0, live, snapshots: Vec::new() };
        volume.change(FIRST_CHANGES)?;
        volume.take_snapshot()?;
        Ok(volume)
    }

    /// Prints a step, and gives it the volume's root on a random mount. An error names the step.
    pub fn step<T>(&mut self, what: &str, work: impl FnOnce(&mut Self, &Path) -> Result<T>) -> Result<T> {
        self.step += 1;
        let host = self.any_index(self.mounts.len());
        let title = format!("volume {}, step {} on host {host}: {what}", self.name, self.step);
        eprintln!("{title}");
        let root = self.mounts[host].join(self.name);
        work(self, &root).context(title)
    }

    fn any_index(&mut self, count: usize) -> usize {
        self.rng.below(count as u64) as usize
    }

    fn any_snapshot(&mut self) -> Result<Snapshot> {
        self.rng.pick(&self.snapshots).cloned().context("the volume has no snapshot")
    }

    pub fn change(&mut self, count: usize) -> Result<()> {
        for _ in 0..count {
            let change = Change::any(&self.live, &mut self.rng, self.unit);
            self.step(&format!("{change:?}"), |volume, root| change.apply(root, &mut volume.live))?;
        }
        Ok(())
    }

    /// Adds a new snapshot to the model. It must equal the model's live tree.
    fn add_snapshot(&mut self, name: &str) -> Result<Snapshot> {
        self.step(&format!("read the new snapshot {name}"), |volume, root| {
            let tree = Tree::read(&snapshots::raw_path(root, name))?;
            volume.live.verify_with_inodes(&tree)?;
            let snapshot = Snapshot { name: name.to_owned(), tree };
            volume.snapshots.push(snapshot.clone());
            Ok(snapshot)
        })
    }

    pub fn take_snapshot(&mut self) -> Result<()> {
        let name = format!("step-{}", self.step + 1);
        self.step(&format!("take {name}"), |_, root| snapshots::take(root, &name))?;
        self.add_snapshot(&name).map(drop)
    }

    pub fn delete_snapshot(&mut self, name: &str) -> Result<()> {
        self.snapshots.retain(|snapshot| snapshot.name != name);
        self.step(&format!("delete {name}"), |_, root| snapshots::delete(root, name))
    }

    /// Reads a random snapshot through the `.snapshots` of a live directory.
    fn read_through(&mut self, dir: &Path) -> Result<()> {
        let Snapshot { name, tree } = self.any_snapshot()?;
        let former = tree.former_path(&self.live, dir);
        let is_raw = self.rng.chance(30);
        let path = if is_raw { snapshots::raw_path(dir, &name) } else { snapshots::path(dir, &name) };
        self.step(&format!("read {path:?}, which was {former:?}"), |volume, root| {
            let expected: BTreeSet<String> = volume
                .snapshots
                .iter()
                .filter(|snapshot| snapshot.tree.former_path(&volume.live, dir).is_some())
                .map(|snapshot| snapshot.name.clone())
                .collect();
            let listed = snapshot_names(&join(root, dir))?;
            ensure!(listed == expected, ".snapshots lists {listed:?} instead of {expected:?}");
            let path = root.join(&path);
            match &former {
                Some(former) if is_raw => tree.below(former).verify_with_inodes(&Tree::read(&path)?),
                Some(former) => tree.below(former).verify(&Tree::read(&path)?),
                None => match path.symlink_metadata() {
                    Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
                    found => bail!("{found:?} for a directory that the snapshot lacks"),
                },
            }
        })
    }

    fn read_through_directories(&mut self) -> Result<()> {
        for dir in self.live.paths(Entry::is_dir) {
            if self.rng.chance(50) {
                self.read_through(&dir)?;
            }
        }
        Ok(())
    }

    /// Rolls a directory back, and returns the snapshot that the command took first.
    fn roll_back(&mut self, dir: &Path, to: &Snapshot) -> Result<Snapshot> {
        let former = to.tree.former_path(&self.live, dir).context("the snapshot lacks the directory")?;
        let what = format!("{dir:?} to {former:?} in {}", to.name);
        let name = self.step(&format!("roll back {what}"), |volume, root| {
            let command = Run::new(binary()?).args(["snapshot", "rollback"]);
            let printed = command.arg(join(root, dir)).arg(&to.name).ok()?.text();
            let mut names = snapshot_names(root)?;
            names.retain(|name| volume.snapshots.iter().all(|snapshot| snapshot.name != *name));
            ensure!(names.len() == 1, "the new snapshots are {names:?}");
            let name = names.pop_first().context("no snapshot is new")?;
            ensure!(name.starts_with("before-rollback-"), "the new snapshot is {name}");
            ensure!(printed.contains(&name), "the output lacks {name}: {printed}");
            Ok(name)
        })?;
        let before = self.add_snapshot(&name)?;
        self.step(&format!("read the volume after the rollback of {what}"), |volume, root| {
            let found = Tree::read(root)?;
            to.tree.below(&former).verify(&found.below(dir)).context("inside the directory")?;
            let outside = before.tree.without(dir);
            outside.verify_with_inodes(&found.without(dir)).context("outside the directory")?;
            // The command chooses which inodes it keeps, so the model takes their numbers from the mount.
            volume.live = found;
            volume.live.forget_times();
            Ok(())
        })?;
        Ok(before)
    }

    /// Rolls the root or a directory below it back to a random snapshot, and sometimes undoes that.
    fn roll_back_any(&mut self, is_root: bool) -> Result<()> {
        let to = self.any_snapshot()?;
        let mut dirs = self.live.paths(Entry::is_dir);
        dirs.retain(|dir| {
            !is_root && dir.parent().is_some() && to.tree.former_path(&self.live, dir).is_some()
        });
        let dir = self.rng.pick(&dirs).cloned().unwrap_or_default();
        let before = self.roll_back(&dir, &to)?;
        if self.rng.chance(40) {
            self.roll_back(&dir, &before)?;
        }
        Ok(())
    }

    /// A round ends with a snapshot. No mount has unsynced changes then, which a kill could lose.
    fn end_round(&mut self) -> Result<()> {
        while self.snapshots.len() >= MOST_SNAPSHOTS {
            let name = self.any_snapshot()?.name;
            self.delete_snapshot(&name)?;
        }
        self.take_snapshot()
    }

    pub fn round_without_rollbacks(&mut self) -> Result<()> {
        self.change(CHANGES_IN_A_ROW)?;
        self.read_through_directories()?;
        self.end_round()
    }

    pub fn round_with_rollbacks(&mut self) -> Result<()> {
        for is_root in [false, true] {
            self.change(CHANGES_IN_A_ROW)?;
            self.roll_back_any(is_root)?;
        }
        self.round_without_rollbacks()
    }

    /// Compares the live tree and all snapshots with the model.
    pub fn verify(&mut self) -> Result<()> {
        self.step("read the volume and its snapshots", |volume, root| {
            for Snapshot { name, tree } in &volume.snapshots {
                tree.verify(&Tree::read(&snapshots::path(root, name))?)
                    .with_context(|| format!("in {name}"))?;
            }
            volume.live.verify_with_inodes(&Tree::read(root)?)
        })
    }
}
