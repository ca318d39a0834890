//! Lists the versions of a backup, and restores one.

mod view;
mod writer;

use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use trees::{Node, split};

use crate::Monitor;
use crate::repository::{Repository, State, Version, list_versions, restorable};
use crate::settings::{NOT_RECORDED, Settings};
use view::View;
use writer::Counts;

/// What to restore, and where.
#[derive(Debug, Clone)]
pub struct RestoreOptions {
    /// The backup directory.
    pub backup: PathBuf,
    /// The path that the restored entry gets. It must be free, or an empty directory if the entry is a directory.
    pub target: PathBuf,
    /// Restore the last version at or before this time, instead of the newest.
    pub at: Option<jiff::Timestamp>,
    /// The entry to restore, relative to the top of the tree. The empty path is the whole tree.
    pub path: PathBuf,
    /// Give the directories their quotas, trash rules and classes.
    pub settings: bool,
}

/// What [`restore_into`] does with an entry of the backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Treatment {
    /// It takes the place of a file of its name, or gives its entries and attributes to a directory.
    Restore,
    /// It is a directory that the target has. That gets its entries, and keeps its own attributes.
    Enter,
    /// It is left out.
    Skip,
}

/// The rules of a restore into a directory that has entries.
#[derive(Clone, Copy)]
struct Merge<'a> {
    begin: &'a dyn Fn() -> Result<()>,
    choose: &'a dyn Fn(&Path, &Node) -> Treatment,
}

/// What a restore did.
#[derive(Debug, Clone)]
pub struct RestoreReport {
    /// The version that was restored.
    pub version: Version,
    /// Entries restored.
    pub restored: u64,
    /// Entries that could not be restored, and settings that could not be applied.
    pub failed: u64,
    /// Restored files that had no checksum in the backup.
    pub unchecked: u64,
    /// The paths in the backup of the first few files without a checksum.
    pub first_unchecked: Vec<PathBuf>,
}

/// The versions of a backup, oldest first. It takes no lock.
///
/// # Errors
/// The directory is not a backup, or cannot be read.
pub fn versions(backup: &Path) -> Result<Vec<Version>> {
    let root = Node::open_directory(backup)?;
    let state = State::load(&root)?.with_context(|| format!("{} is not a backup", backup.display()))?;
    restorable(&root, &list_versions(&root, &state)?)
}

/// Restores a version, and returns when it is durable. It first finishes a backup that was interrupted after its commit.
///
/// # Errors
/// The backup has no such version or path, or the target is in use.
pub fn restore(options: &RestoreOptions, monitor: &mut dyn Monitor) -> Result<RestoreReport> {
    run(options, monitor, None)
}

/// Restores a version into a directory that has entries. It calls `begin` before its first change, and `choose` with the path
/// and the stored copy of each entry. No other user may be able to write to the directory.
///
/// # Errors
/// The backup has no such version, or `begin` fails.
pub fn restore_into(
    options: &RestoreOptions,
    monitor: &mut dyn Monitor,
    begin: &dyn Fn() -> Result<()>,
    choose: &dyn Fn(&Path, &Node) -> Treatment,
) -> Result<RestoreReport> {
    run(options, monitor, Some(Merge { begin, choose }))
}

fn run(
    options: &RestoreOptions,
    monitor: &mut dyn Monitor,
    merge: Option<Merge<'_>>,
) -> Result<RestoreReport> {
    let path = relative(&options.path)?;
    let mut repository = Repository::open(Node::open_directory(&options.backup)?, None)
        .with_context(|| format!("cannot restore from {}", options.backup.display()))?;
    repository.finish_committed(monitor)?;
    let versions = list_versions(&repository.root, &repository.state)?;
    let whole = restorable(&repository.root, &versions)?;
    let oldest = whole.first().context("the first backup has not finished; run it again")?;
    let version = whole.iter().rfind(|version| options.at.is_none_or(|at| version.time() <= at));
    let version = *version.with_context(|| format!("no version is that old; the oldest is {oldest}"))?;

    let superseded = &versions[versions.partition_point(|older| *older < version)..versions.len() - 1];
    let view = View::load(&repository.root, &repository.state.overflow, superseded)?;
    let top = view.find(&path)?.with_context(|| format!("version {version} has no {path:?}"))?;
    let target = std::path::absolute(&options.target)?;
    let (parent, name) = split(&target)?;
    let parent = Node::open_directory(parent)?;
    let is_inside = parent.real_path()?.starts_with(repository.root.real_path()?);
    ensure!(!is_inside, "{} is inside the backup", target.display());
    let mut settings = None;
    if options.settings {
        let recorded = repository.settings(version)?.context(NOT_RECORDED);
        settings = Some(recorded.with_context(|| format!("cannot restore version {version}"))?);
        let existing = parent.child(name)?.filter(|node| node.meta.is_dir());
        ensure!(
            Settings::are_supported(existing.as_ref().unwrap_or(&parent))?,
            "{} cannot take settings, which need an unrestricted Brickyard mount of release 0.4.0 or later; omit --settings",
            target.display()
        );
    }
    let Counts { restored, failed, unchecked, first_unchecked } =
        writer::write(&view, &top, settings.as_ref(), &parent, name, merge, monitor)
            .with_context(|| format!("cannot restore to {}", target.display()))?;
    Ok(RestoreReport { version, restored, failed, unchecked, first_unchecked })
}

fn relative(path: &Path) -> Result<PathBuf> {
    let names = path.components().filter(|part| *part != Component::CurDir).map(|part| match part {
        Component::Normal(name) => Ok(name),
        _ => bail!("give {path:?} relative to the directory that was backed up, without `..`"),
    });
    names.collect()
}
