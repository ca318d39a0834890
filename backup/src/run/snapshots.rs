//! A run of `backup` that reads a snapshot of the source's volume.
//!
//! The backup holds the snapshot of its newest version. The next run compares only the paths in the diff since that
//! snapshot, and reads only the changed ranges of a file. It needs one pass, because nothing moves.
//!
//! 1. The state names a snapshot only if `current/` was copied from it. A run that lacks this snapshot scans the tree.
//! 2. The state has the tag of the holds before the first one exists. A later run therefore releases the snapshot of
//!    an interrupted one (`a_killed_backup_leaves_no_snapshot`).
//! 3. A version of a mirror's target shows no part of an unfinished run of that mirror
//!    (`a_backup_of_a_target_shows_one_copy_at_each_step_of_a_run`).

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result};
use trees::Node;

use super::compare::{Comparison, Outcome};
use super::scrub::Scrub;
use super::selection::Selection;
use super::stamp::{self, Current};
use super::{BackupOptions, BackupReport, ScanReason, begin, finish};
use crate::Monitor;
use crate::checksum::Checksum;
use crate::label::Label;
use crate::mirror::{settings, take_between_runs};
use crate::repository::{CURRENT, Index, Repository, Series, SpecialLinks, Version};
use crate::volume::{self, Changes, Snapshot, Volume, random_digits, unique_name};

/// The context of an error that kept a run from taking its snapshot. The run has added no version.
#[derive(Debug, Clone, Copy)]
pub struct NoSnapshot;

impl fmt::Display for NoSnapshot {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("cannot take a snapshot")
    }
}

/// Adds a version that shows a directory in a volume at one moment. `cluster` is the ID of its cluster, if it is known.
///
/// # Errors
/// The destination is refused or cannot be written, a mirror's first run into the volume is unfinished, or there is
/// [`NoSnapshot`]. All versions stay restorable.
pub fn backup_snapshot(
    options: &BackupOptions,
    volume: &dyn Volume,
    cluster: Option<String>,
    monitor: &mut dyn Monitor,
) -> Result<BackupReport> {
    let real_path = Node::open_directory(&options.source)?.real_path()?;
    let below = real_path.strip_prefix(volume.root()).context("the directory has left its volume")?;
    let (mut repository, incoming) = begin(options, &real_path, cluster.as_deref(), monitor)?;
    let series = series(&mut repository)?;
    let previous = keep_only(volume, &series.tag, series.newest.as_deref())?;
    let (snapshot, unfinished_mirror) = hold_snapshot(volume, &series.tag, previous.as_ref())?;
    let top = volume::open(volume, &snapshot)?;
    let source = top
        .get(below)
        .with_context(|| format!("cannot open the directory in the snapshot {}", snapshot.name))?;
    let settings = settings::of_snapshot(&top, below)?;

    let (root, state) = (&repository.root, &repository.state);
    let changes = match &previous {
        _ if state.newest.is_none() => Err(ScanReason::FirstBackup),
        _ if options.full => Err(ScanReason::Requested),
        None => Err(ScanReason::NoSnapshot),
        Some(_) if repository.is_of_older_release()? => Err(ScanReason::OlderRelease),
        Some(_) if series.source_inode != source.meta.ino() => Err(ScanReason::SourceReplaced),
        Some(previous) => Ok(Changes::between(volume, previous, &snapshot)?),
    };
    let (selection, index) = match &changes {
        Ok(changes) => {
            let mut index =
                Index::update(root, &incoming).context("cannot open the index; run with --full")?;
            let mut selection = select(changes, below, &mut index)?;
            state.retry.iter().for_each(|path| selection.add_subtree(path.as_path()));
            (selection, index)
        }
        Err(_) => (Selection::Subtree, Index::rebuild(root, &incoming)?),
    };

    let (mut next, mut outcome) = (state.clone(), Outcome::default());
    let version = Version::after(next.newest, options.now)?;
    repository.store_settings(version, settings.as_ref())?;
    let (current, overflow) = (root.get(CURRENT)?, &state.overflow);
    let special_links = &SpecialLinks::open(root)?;
    let scrub = options.full.then(Scrub::default);
    let compared = Current {
        root: &current,
        overflow,
        special_links,
        scrub: scrub.as_ref(),
        changes: changes.as_ref().ok(),
    };
    next.overflow =
        Comparison::new((&source, compared), &incoming, index, &mut outcome, monitor)?.run(&selection)?;
    let newest = outcome.lists_all_failures().then(|| snapshot.name.clone());
    let series = Series { newest, source_inode: source.meta.ino(), ..series };
    (next.cluster, next.newest, next.position) = (cluster.clone().or(next.cluster), Some(version), None);
    next.retry = outcome.unfinished();
    next.snapshots = Some(series.clone());
    repository.commit(&incoming, &next, monitor)?;

    keep_only(volume, &series.tag, series.newest.as_deref())?;
    let report =
        finish(options, &repository, cluster.as_deref(), (version, changes.err()), outcome, monitor)?;
    Ok(BackupReport { snapshot: Some(snapshot.name.clone()), unfinished_mirror, ..report })
}

/// Invariant 3. Returns a new snapshot, or else an existing one and the name of the mirror whose run is unfinished.
fn hold_snapshot(
    volume: &dyn Volume,
    tag: &str,
    previous: Option<&Snapshot>,
) -> Result<(Snapshot, Option<String>)> {
    loop {
        let run = match take_between_runs(volume, &unique_name("backup"), tag).context(NoSnapshot)? {
            Ok(taken) => return Ok((taken, None)),
            Err(run) => run,
        };
        let copy = run.last_copy.with_context(|| {
            format!(
                "the mirror `{}` has not finished its first run into this volume, so there is no complete copy to back \
                 up; try again after the run",
                run.mirror
            )
        })?;
        // A diff leads only to a later snapshot. The previous one, too, was taken between two runs.
        let snapshot = previous.filter(|previous| previous.id > copy.id).cloned().unwrap_or(copy);
        match volume.hold(&snapshot, tag) {
            Ok(()) => return Ok((snapshot, Some(run.mirror))),
            // The run has finished meanwhile, and has replaced its copy.
            Err(_) if volume.snapshots()?.iter().all(|other| other.id != snapshot.id) => {}
            Err(error) => return Err(error.context(format!("cannot hold {}", snapshot.name))),
        }
    }
}

/// Invariant 2.
fn series(repository: &mut Repository) -> Result<Series> {
    if let Some(series) = &repository.state.snapshots {
        return Ok(series.clone());
    }
    let series = Series { tag: format!("backup:{}", random_digits()), newest: None, source_inode: 0 };
    repository.state.snapshots = Some(series.clone());
    repository.store_state().map(|()| series)
}

/// Releases the backup's holds, except on the snapshot with this name. Returns that snapshot if it is still held.
fn keep_only(volume: &dyn Volume, tag: &str, name: Option<&str>) -> Result<Option<Snapshot>> {
    let mut kept = None;
    for snapshot in volume.snapshots()?.into_iter().filter(|snapshot| snapshot.holds.contains(tag)) {
        if Some(snapshot.name.as_str()) == name {
            kept = Some(snapshot);
        } else {
            volume.release(&snapshot, tag).with_context(|| format!("cannot release {}", snapshot.name))?;
        }
    }
    Ok(kept)
}

/// The changed paths in the directory `top` of the volume. The index loses their inodes.
fn select(changes: &Changes<'_>, top: &Path, index: &mut Index) -> Result<Selection> {
    let (diff, mut selection) = (&changes.diff, Selection::entry());
    for change in diff.changed.values() {
        let Ok(path) = change.new_path.strip_prefix(top) else { continue };
        selection.add_entry(path);
        change.names.iter().for_each(|name| selection.add_subtree(&path.join(name)));
    }
    // A diff names one link of a file, which can lie outside the source.
    let inodes: BTreeSet<u64> = diff.changed.keys().chain(&diff.detached).copied().collect();
    index.take(&inodes)?.iter().for_each(|path| selection.add_entry(path));
    Ok(selection)
}

/// The copy of a changed file's previous version, and the ranges in which the file differs from it.
pub(super) struct Delta {
    pub copy: Node,
    pub checksum: Checksum,
    pub ranges: Vec<Range<u64>>,
}

impl Delta {
    /// `known` are the paths at which `current/` may have the copy.
    pub fn find(source: &Node, current: Current<'_>, known: &[impl AsRef<Path>]) -> Result<Option<Delta>> {
        let inode = source.meta.ino();
        let Some(changes) = current.changes.filter(|_| source.meta.is_file()) else { return Ok(None) };
        let Some(change) = changes.diff.changed.get(&inode) else { return Ok(None) };
        let previous = changes.old_root.get(&change.old_path)?;
        for path in known {
            // The copy is older if the previous run has failed on it. One without a checksum may be damaged.
            if let Some(copy) = current.root.find(path.as_ref())?
                && stamp::is_stamped_with(&copy, &previous)?
                && let Some(checksum) = Label::read(&copy)?.checksum
            {
                return Ok(Some(Delta {
                    copy,
                    checksum,
                    ranges: changes.ranges(inode)?.unwrap_or_default(),
                }));
            }
        }
        Ok(None)
    }
}
