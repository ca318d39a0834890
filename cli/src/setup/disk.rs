//! What each `--disk` is, and where its brick lies. A brick's unit serves `/srv/brickyard/NAME`.
//!
//! | `--disk` | Its line in `/etc/fstab` |
//! |---|---|
//! | `/srv/brickyard/NAME` | none |
//! | another directory | binds it on `/srv/brickyard/diskN` |
//! | a block device | mounts it there by its UUID |
//!
//! The line also gives a disk the same name in the next run.

mod device;
#[cfg(test)]
mod tests;

use std::fs::Metadata;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use wire::id::ClusterId;

use super::checks::{Problems, are_nested, real_path};
use super::fstab::{self, Line};
use super::step;
use crate::dirs::{self, brick_dir::BrickDir};
pub use device::Device;

pub const ROOT: &str = "/srv/brickyard";

/// The options that concern disks.
pub struct Wanted<'a> {
    pub paths: &'a [PathBuf],
    pub may_format: bool,
    /// `None` before the cluster exists.
    pub cluster: Option<ClusterId>,
    pub mount: &'a Path,
}

/// A disk that has passed the checks.
#[derive(Debug, Clone)]
pub struct Disk {
    /// The instance of `brickyard-brick@`.
    pub name: String,
    pub dir: PathBuf,
    pub device: Option<Device>,
    pub line: Option<Line>,
    /// The device or directory that was given, without links.
    source: PathBuf,
}

impl Disk {
    pub fn is_mounted(&self) -> bool {
        let Ok(source) = self.source.metadata() else { return false };
        self.dir.metadata().is_ok_and(|dir| match self.device {
            Some(_) => dir.dev() == source.rdev(),
            None => is_same(&dir, &source),
        })
    }

    /// Mounts it by its line, which must be in `/etc/fstab`.
    pub fn mount(&self) -> Result<()> {
        self.device.as_ref().map_or(Ok(()), Device::remove_claim)?;
        step::output([Path::new("mount"), &self.dir])?;
        // With `nofail`, `mount` also succeeds if it finds no device.
        ensure!(
            self.is_mounted(),
            "{} is not mounted there: look at its line in /etc/fstab",
            self.source.display()
        );
        Ok(())
    }
}

fn is_same(one: &Metadata, other: &Metadata) -> bool {
    match one.file_type().is_block_device() {
        true => other.file_type().is_block_device() && one.rdev() == other.rdev(),
        false => one.dev() == other.dev() && one.ino() == other.ino(),
    }
}

/// Checks all disks without changing them, and returns the usable ones.
pub fn inspect(wanted: &Wanted<'_>, problems: &mut Problems) -> Vec<Disk> {
    let host = fstab::all().and_then(|table| Ok(Host { root: real_path(Path::new(ROOT))?, table }));
    problems.note(host).map(|host| host.inspect(wanted, problems)).unwrap_or_default()
}

/// What decides the names of disks.
struct Host {
    root: PathBuf,
    table: Vec<Line>,
}

impl Host {
    fn inspect(&self, wanted: &Wanted<'_>, problems: &mut Problems) -> Vec<Disk> {
        let mut disks: Vec<Disk> = Vec::new();
        let sources: Vec<PathBuf> =
            wanted.paths.iter().filter_map(|path| problems.note(real_path(path))).collect();
        for source in &sources {
            let taken: Vec<&Path> =
                sources.iter().chain(disks.iter().map(|disk| &disk.dir)).map(|dir| &**dir).collect();
            let disk = self.disk(source, wanted, &taken).and_then(|disk| distinct(disk, &disks));
            disks.extend(problems.note(disk.with_context(|| format!("--disk {}", source.display()))));
        }
        disks
    }

    fn disk(&self, source: &Path, wanted: &Wanted<'_>, taken: &[&Path]) -> Result<Disk> {
        let mut device = None;
        let mut line = None;
        if source.metadata().is_ok_and(|meta| meta.file_type().is_block_device()) {
            let found = Device::inspect(source, &self.table, wanted.may_format)?;
            line = Some(self.line(found.fstab_source(), "ext4", "noatime", taken)?);
            device = Some(found);
        } else {
            let is_apart = !are_nested(source, &real_path(wanted.mount)?)
                && !are_nested(source, &self.root.join("namespace"));
            ensure!(
                is_apart,
                "it overlaps the mount point or the namespace's directory: give another directory"
            );
            check_content(source, wanted.cluster)?;
            if !self.is_served_in_place(source) {
                ensure!(source.exists(), "it does not exist: give a block device, or create the directory");
                line = Some(self.line(source.display().to_string(), "none", "bind", taken)?);
            }
        }
        let dir = line.as_ref().map_or(source, |line| &line.target).to_owned();
        let name = dir.file_name().unwrap_or_default().display().to_string();
        let disk = Disk { name, dir, device, line, source: source.to_owned() };
        if disk.is_mounted() {
            check_content(&disk.dir, wanted.cluster)?;
        } else if let Some(entry) = dirs::foreign_entry(&disk.dir, &[])? {
            bail!("it belongs on {}, where it would hide {entry:?}: move that away", disk.dir.display());
        }
        Ok(disk)
    }

    /// Whether a unit can have the directory's name as it is.
    fn is_served_in_place(&self, dir: &Path) -> bool {
        let is_plain = |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        dir.strip_prefix(&self.root).ok().and_then(Path::to_str).is_some_and(is_plain)
    }

    /// The line of an earlier run, or one for the first `diskN` that nothing uses.
    fn line(&self, source: String, kind: &str, options: &str, taken: &[&Path]) -> Result<Line> {
        if let Some(line) = self.table.iter().find(|line| line.is_ours() && line.source == source) {
            return Ok(line.clone());
        }
        let mounts = files::mounts::read()?;
        let is_free = |dir: &PathBuf| {
            !taken.iter().any(|other| other.starts_with(dir))
                && !self.table.iter().any(|line| line.target == *dir)
                && !mounts.iter().any(|mount| mount.path == *dir)
                && (!dir.exists() || dir.read_dir().is_ok_and(|mut entries| entries.next().is_none()))
        };
        let dir = (1..=u16::MAX).map(|number| self.root.join(format!("disk{number}"))).find(is_free);
        Ok(Line::new(source, &dir.context("no name is left for it")?, kind, options))
    }
}

fn check_content(dir: &Path, cluster: Option<ClusterId>) -> Result<()> {
    dirs::ensure_usable(dir)?;
    if let Some(brick) = BrickDir::inspect(dir)?.brick.filter(|brick| Some(brick.cluster) != cluster) {
        bail!("it holds a brick of another cluster, {}: give an empty directory or device", brick.cluster);
    }
    Ok(())
}

fn distinct(disk: Disk, earlier: &[Disk]) -> Result<Disk> {
    let overlaps = |other: &&Disk| {
        let both = disk.source.metadata().ok().zip(other.source.metadata().ok());
        both.is_some_and(|(one, other)| is_same(&one, &other))
            || are_nested(&disk.source, &other.source)
            || disk.dir == other.dir
    };
    if let Some(other) = earlier.iter().find(overlaps) {
        bail!("it is the same as {}, or overlaps it: give each disk once", other.source.display());
    }
    Ok(disk)
}
