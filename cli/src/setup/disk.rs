//! What each `--disk` is, and where its brick lies. A brick's unit serves `/srv/brickyard/NAME`.
//!
//! | `--disk` | Its line in `/etc/fstab` |
//! |---|---|
//! | `/srv/brickyard/NAME` | none |
//! | another directory | binds it on `/srv/brickyard/diskN` |
//! | a block device | mounts it there by its UUID |
//!
//! The line also gives a disk the same name in the next run.

pub mod content;
mod device;
mod luks;
#[cfg(test)]
mod tests;

use std::fs::Metadata;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use store::dir::Identity;
use wire::id::ClusterId;

use super::checks::{Problems, are_nested, real_path};
use super::fstab::{self, Line};
use super::present::NAMESPACE_DIR;
use super::step::{self, Step, shell_line};
use crate::dirs::{self, brick_dir::BrickDir};
use device::Device;

pub const ROOT: &str = "/srv/brickyard";

/// How empty devices are formatted.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct Formatting {
    /// Create a filesystem on each given device that is empty
    #[arg(long, requires = "devices")]
    pub format: bool,
    /// Encrypt those devices with LUKS; their keys are in /etc/brickyard/keys
    #[arg(long, requires = "format")]
    pub encrypt: bool,
    /// Also format a device that has data but no signature, such as a new cloud volume that reads as random bytes
    #[arg(long, requires = "format")]
    pub overwrite: bool,
}

/// The options that concern disks.
pub struct Wanted<'a> {
    pub paths: &'a [PathBuf],
    pub formatting: Formatting,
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
    device: Option<Device>,
    line: Option<Line>,
    /// Whether it needs a line that `/etc/fstab` does not have yet.
    pub is_unlisted: bool,
    /// The device or directory that was given, without links.
    pub source: PathBuf,
    /// The brick on it.
    pub brick: Option<Identity>,
    /// The cluster of the namespace server on it.
    pub server: Option<ClusterId>,
    /// Whether a dead disk may still be mounted in its place.
    takes_over: bool,
}

impl Disk {
    fn new(source: &Path, device: Option<Device>, line: Option<Line>, table: &[Line]) -> Disk {
        let dir = line.as_ref().map_or(source, |line| &line.target).to_owned();
        let content = device.as_ref().map(|device| device.content).unwrap_or_default();
        Disk {
            name: dir.file_name().unwrap_or_default().display().to_string(),
            is_unlisted: line.as_ref().is_some_and(|line| !table.contains(line)),
            source: source.to_owned(),
            brick: content.brick,
            server: content.server,
            takes_over: false,
            dir,
            device,
            line,
        }
    }

    /// Checks the device of `--namespace-disk` without changing it.
    pub fn for_namespace(path: &Path, formatting: Formatting) -> Result<Disk> {
        let inspect = || {
            let source = real_path(path)?;
            let table = fstab::all()?;
            ensure!(is_device(&source), "it is not a block device");
            let device = Device::inspect(&source, &table, formatting)?;
            let line =
                Line::new(device.fstab_source(), &real_path(Path::new(NAMESPACE_DIR))?, "ext4", "noatime");
            let is_used = |other: &Line| other.source == line.source && other.target != line.target;
            ensure!(
                device.content.brick.is_none() && !table.iter().any(is_used),
                "it is a data disk: give another device"
            );
            let is_occupied = files::mounts::read()?.iter().any(|mount| mount.path == line.target);
            let disk = Disk::new(&source, Some(device), Some(line), &table);
            ensure!(!is_occupied || disk.is_mounted(), "another disk is mounted on {NAMESPACE_DIR}");
            Ok(disk)
        };
        inspect().with_context(|| format!("--namespace-disk {}", path.display()))
    }

    /// The device or directory that is mounted.
    pub fn filesystem(&self) -> PathBuf {
        self.device.as_ref().map_or_else(|| self.source.clone(), Device::filesystem)
    }

    pub fn is_mounted(&self) -> bool {
        let Ok(source) = self.filesystem().metadata() else { return false };
        self.dir.metadata().is_ok_and(|dir| match self.device {
            Some(_) => dir.dev() == source.rdev(),
            None => is_same(&dir, &source),
        })
    }

    /// Takes the mount point of a dead disk.
    pub fn take_over(&mut self, dir: &Path) {
        self.name = dir.file_name().unwrap_or_default().display().to_string();
        dir.clone_into(&mut self.dir);
        self.line.iter_mut().for_each(|line| dir.clone_into(&mut line.target));
        self.takes_over = true;
    }

    pub fn format(&self) -> Option<Step> {
        let device = self.device.clone()?;
        let tested = device.clone();
        Some(Step::call(device.format_line(), move || device.format()).unless(move || tested.is_formatted()))
    }

    /// The steps that make each boot mount it.
    pub fn list(&self) -> Vec<Step> {
        let opening = self.device.as_ref().and_then(Device::luks).map(|luks| luks.list());
        opening.into_iter().chain(self.line.as_ref().map(fstab::addition)).collect()
    }

    /// The steps that format and mount it.
    pub fn steps(&self) -> Vec<Step> {
        let mut steps = Vec::from_iter(self.format());
        let dir = self.dir.clone();
        if self.takes_over {
            let unmount = Step::command([Path::new("umount"), "--lazy".as_ref(), &self.dir]);
            steps.push(
                unmount.unless(move || Ok(files::mounts::read()?.iter().all(|mount| mount.path != dir))),
            );
        }
        steps.push(step::make_dir(&self.dir));
        if self.line.is_some() {
            let mounted = self.clone();
            let tested = self.clone();
            let mount = Step::call(shell_line([Path::new("mount"), &self.dir]), move || mounted.mount());
            steps.extend(self.list());
            steps.push(Step::command(["systemctl", "daemon-reload"]));
            steps.push(mount.unless(move || Ok(tested.is_mounted())));
        }
        steps
    }

    /// Mounts it by its line, which must be in `/etc/fstab`.
    fn mount(&self) -> Result<()> {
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

fn is_device(path: &Path) -> bool {
    path.metadata().is_ok_and(|meta| meta.file_type().is_block_device())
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
        let brick;
        if is_device(source) {
            let found = Device::inspect(source, &self.table, wanted.formatting)?;
            let is_in_use = self
                .table
                .iter()
                .any(|line| line.source == found.fstab_source() && line.target.ends_with("namespace"));
            ensure!(
                found.content.server.is_none() && !is_in_use,
                "it holds a namespace server: give it with --namespace-disk"
            );
            brick = found.content.brick;
            line = Some(self.line(found.fstab_source(), "ext4", "noatime", taken)?);
            device = Some(found);
        } else {
            let is_apart =
                !are_nested(source, wanted.mount) && !are_nested(source, &self.root.join("namespace"));
            ensure!(
                is_apart,
                "it overlaps the mount point or the namespace's directory: give another directory"
            );
            ensure!(!wanted.formatting.encrypt, "only a block device can be encrypted");
            brick = brick_in(source)?;
            if !self.is_served_in_place(source) {
                ensure!(source.exists(), "it does not exist: give a block device, or create the directory");
                line = Some(self.line(source.display().to_string(), "none", "bind", taken)?);
            }
        }
        let mut disk = Disk { brick, ..Disk::new(source, device, line, &self.table) };
        // The listing comes first: a boot can mount the disk at any moment.
        let hidden = dirs::foreign_entry(&disk.dir, &[]);
        if disk.is_mounted() {
            disk.brick = brick_in(&disk.dir)?;
        } else if let Some(entry) = hidden? {
            bail!("it belongs on {}, where it would hide {entry:?}: move that away", disk.dir.display());
        }
        if let Some(brick) = disk.brick.filter(|brick| Some(brick.cluster) != wanted.cluster) {
            let remedy = if wanted.cluster.is_none() {
                "`brickyard join` with a token of that cluster takes it back; or "
            } else {
                ""
            };
            bail!(
                "it holds a brick of another cluster, {}: {remedy}give an empty directory or device",
                brick.cluster
            );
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

fn brick_in(dir: &Path) -> Result<Option<Identity>> {
    dirs::ensure_usable(dir)?;
    Ok(BrickDir::inspect(dir)?.brick)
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
