//! One run of `backup`.

mod changes;
mod compare;
mod selection;
mod staging;
mod stamp;

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

pub use changes::ScanReason;

use crate::fs::{Node, split};
use crate::repository::{CURRENT, Index, Repository, State, Version};
use crate::{Journal, Monitor};
use changes::Changes;
use compare::Comparison;
use selection::Selection;

/// What to back up, and how.
#[derive(Debug, Clone)]
pub struct BackupOptions {
    /// The directory to back up.
    pub source: PathBuf,
    /// The backup directory. Its parent must exist.
    pub destination: PathBuf,
    /// Scan the tree even if the journal reaches back.
    pub full: bool,
    /// Remove the versions that were superseded longer ago than this.
    pub keep: Option<Duration>,
    /// The time that names the new version.
    pub now: jiff::Timestamp,
}

/// What a backup did.
#[derive(Debug, Clone)]
pub struct BackupReport {
    /// The new version.
    pub version: Version,
    /// Why the run scanned the tree. `None` if it used the journal.
    pub scan: Option<ScanReason>,
    /// Entries compared with the mirror.
    pub examined: u64,
    /// Files copied from the source.
    pub copied: u64,
    /// The total size of those files.
    pub bytes: u64,
    /// Entries that could not be copied. The next run tries them again.
    pub failed: u64,
    /// Old versions removed.
    pub expired: u64,
}

/// Adds a version to a backup. Without a journal, it scans the tree.
///
/// # Errors
/// The destination is refused or cannot be written, or the journal cannot be read. All versions stay restorable.
pub fn backup(
    options: &BackupOptions,
    journal: Option<&dyn Journal>,
    monitor: &mut dyn Monitor,
) -> Result<BackupReport> {
    let source = Node::open_directory(&options.source)?;
    let cluster = journal.map(Journal::cluster);
    let mut repository = open_destination(&options.destination, &source.real_path()?)
        .with_context(|| format!("cannot back up to {}", options.destination.display()))?;
    let incoming = repository.begin(monitor)?;
    let (root, previous) = (&repository.root, &repository.state);
    if let (Some(known), Some(given)) = (&previous.cluster, &cluster) {
        ensure!(known == given, "the destination is a backup of cluster {known}, not of cluster {given}");
    }

    // The position is taken first. A change that the comparison misses is then after it, and the next run sees it.
    let position = journal.map(|journal| changes::position(journal, source.meta.ino())).transpose()?;
    let (selection, index, scan) =
        match changes::since(&repository, &incoming, journal.zip(position), options.full)? {
            Changes::Known(selection, index) => (selection, *index, None),
            Changes::Unknown(reason) => (Selection::Subtree, Index::rebuild(root, &incoming)?, Some(reason)),
        };
    let version = Version::after(previous.newest, options.now)?;
    let current = root.get(CURRENT)?;
    let outcome = Comparison::new(&source, &current, &incoming, index, monitor)?.run(&selection)?;

    let mut next = previous.clone();
    next.cluster = cluster.or(next.cluster);
    next.newest = Some(version);
    next.position = position.filter(|_| outcome.retry.len() as u64 == outcome.failed);
    next.retry = outcome.retry;
    repository.commit(&incoming, &next, monitor)?;
    let expired = options.keep.map_or(Ok(0), |keep| repository.expire(options.now, keep, monitor))?;
    let compare::Outcome { examined, copied, bytes, failed, .. } = outcome;
    Ok(BackupReport { version, scan, examined, copied, bytes, failed, expired })
}

fn open_destination(path: &Path, source: &Path) -> Result<Repository> {
    let ensure_apart = |real: PathBuf| {
        ensure!(!real.starts_with(source), "it is inside the directory to back up");
        ensure!(!source.starts_with(real), "it contains the directory to back up");
        Ok(())
    };
    if !path.try_exists()? && !path.is_symlink() {
        let (parent, name) = split(path)?;
        let parent = Node::open_directory(parent)?;
        ensure_apart(parent.real_path()?.join(name))?;
        parent.ensure_directory(name)?;
    }
    let root = Node::open_directory(path)?;
    ensure_apart(root.real_path()?)?;
    let repository = Repository::open(root, Some(State::new(source)))?;
    let known = repository.state.source.as_path();
    ensure!(known == source, "it is the backup of another directory, {}", known.display());
    Ok(repository)
}
