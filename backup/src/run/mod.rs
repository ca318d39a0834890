//! One run of `backup`.

mod changes;
mod compare;
mod disks;
mod expiry;
mod listings;
mod moves;
mod scrub;
mod selection;
mod snapshots;
mod source;
mod staging;
mod stamp;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use trees::{Node, split};

pub use changes::ScanReason;
pub use snapshots::{NoSnapshot, backup_snapshot};

use crate::repository::{CURRENT, Index, Repository, Series, SpecialLinks, State, Version};
use crate::settings::Settings;
use crate::{Journal, Monitor};
use changes::Changes;
use compare::{Comparison, Outcome};
use moves::Moves;
use scrub::Scrub;
use selection::Selection;
use stamp::Current;

/// The most passes of a run. The run reports the entries that still move during the last one.
const MAX_PASSES: u32 = 6;

/// What to back up, and how.
#[derive(Debug, Clone)]
pub struct BackupOptions {
    /// The directory to back up.
    pub source: PathBuf,
    /// The backup directory. Its parent must exist.
    pub destination: PathBuf,
    /// Scan the tree even if the journal reaches back, and check the data of each copy that stays.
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
    /// The snapshot that the version shows, if the run read one.
    pub snapshot: Option<String>,
    /// The mirror whose run into the volume was unfinished. The snapshot is then from before that run.
    pub unfinished_mirror: Option<String>,
    /// Why the run scanned the tree. `None` if it used the journal or a diff.
    pub scan: Option<ScanReason>,
    /// Entries compared with `current/`.
    pub examined: u64,
    /// Files copied from the source.
    pub copied: u64,
    /// The total size of those files.
    pub bytes: u64,
    /// The part of that size that came from the source, and not from a previous copy.
    pub read_bytes: u64,
    /// Entries that could not be copied, or that kept moving. The next run tries them again.
    pub failed: u64,
    /// Copies that were found damaged, and were made again from the source.
    pub damaged: u64,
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
    let (mut repository, mut incoming) = begin(options, &source.real_path()?, cluster.as_deref(), monitor)?;
    let root = &repository.root;

    // The position is taken first. A change that the comparison misses is then after it, and the next run sees it.
    let position = journal.map(|journal| changes::position(journal, &source)).transpose()?;
    let mut moves = Moves::new(&source, journal.zip(position.map(|position| position.index)));
    let (mut selection, mut index, scan) =
        match changes::since(&repository, &incoming, journal.zip(position), options.full)? {
            Changes::Known(selection, index) => (selection, *index, None),
            Changes::Unknown(reason) => (Selection::Subtree, Index::rebuild(root, &incoming)?, Some(reason)),
        };
    let current = root.get(CURRENT)?;
    let special_links = &SpecialLinks::open(root)?;
    let scrub = options.full.then(Scrub::default);
    let (mut outcome, mut passes) = (Outcome::default(), 0);
    let version = loop {
        let mut next = repository.state.clone();
        let version = Version::after(next.newest, options.now)?;
        repository.store_settings(version, Settings::of(&source)?.as_ref())?;
        let overflow = &repository.state.overflow;
        let newest =
            Current { root: &current, overflow, special_links, scrub: scrub.as_ref(), changes: None };
        next.overflow =
            Comparison::new((&source, newest), &incoming, index, &mut outcome, monitor)?.run(&selection)?;
        next.cluster = cluster.clone().or(next.cluster);
        next.newest = Some(version);
        // A further pass follows only moves, so the position stays at the start of the run.
        next.position = position.filter(|_| outcome.lists_all_failures());
        next.snapshots = next.snapshots.map(|series| Series { newest: None, ..series });
        next.retry = outcome.unfinished();
        repository.commit(&incoming, &next, monitor)?;
        passes += 1;

        let Some(missed) = moves.missed(&selection, &current, &mut outcome.listings)? else { break version };
        if passes == MAX_PASSES {
            let error = anyhow!("it kept moving during the backup, so this version may lack it");
            missed.at_risk.iter().for_each(|path| monitor.failed(path, &error));
            outcome.failed += missed.at_risk.len() as u64;
            break version;
        }
        selection = Selection::entry();
        missed.paths.iter().for_each(|path| selection.add_subtree(path));
        incoming = repository.begin_next_pass(monitor)?;
        index = Index::update(&repository.root, &incoming)?;
    };
    finish(options, &repository, cluster.as_deref(), (version, scan), outcome, monitor)
}

/// Opens the backup of the directory with the real path `source`. Also returns the empty directory for the first pass.
fn begin(
    options: &BackupOptions,
    source: &Path,
    cluster: Option<&str>,
    monitor: &mut dyn Monitor,
) -> Result<(Repository, Node)> {
    let mut repository = open_destination(&options.destination, source)
        .with_context(|| format!("cannot back up to {}", options.destination.display()))?;
    let incoming = repository.begin(monitor)?;
    if let (Some(known), Some(given)) = (&repository.state.cluster, cluster) {
        ensure!(known == given, "the destination is a backup of cluster {known}, not of cluster {given}");
    }
    Ok((repository, incoming))
}

/// Removes the expired versions after the last pass. A caller that knows the `cluster` has compared the clocks.
fn finish(
    options: &BackupOptions,
    repository: &Repository,
    cluster: Option<&str>,
    (version, scan): (Version, Option<ScanReason>),
    outcome: Outcome,
    monitor: &mut dyn Monitor,
) -> Result<BackupReport> {
    let mut expired = 0;
    if let Some(keep) = options.keep {
        let now = match cluster {
            Some(_) => options.now,
            None => expiry::confirmed_now(options, outcome.newest_change_s)?,
        };
        expired = repository.expire(now, keep, monitor)?;
    }
    let Outcome { examined, copied, bytes, read_bytes, failed, damaged, .. } = outcome;
    Ok(BackupReport {
        version,
        snapshot: None,
        unfinished_mirror: None,
        scan,
        examined,
        copied,
        bytes,
        read_bytes,
        failed,
        damaged,
        expired,
    })
}

fn open_destination(path: &Path, source: &Path) -> Result<Repository> {
    let ensure_apart = |real: PathBuf| {
        ensure!(!real.starts_with(source), "it is inside the directory to back up");
        ensure!(!source.starts_with(real), "it contains the directory to back up");
        Ok(())
    };
    if (!path.try_exists()? && !path.is_symlink()) || Node::is_snapshot_dir(path) {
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
