//! Turns the events since the previous run into the paths to compare.
//!
//! An event names its directory by inode, and the directory can move before the run reads it. That move is a later
//! event, so the next run compares the whole subtree at both paths.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use trees::Node;

use super::selection::Selection;
use crate::repository::{Index, Position, Repository};
use crate::{Event, EventKind, Journal};

/// Directories in one request for paths.
const PATHS_PER_REQUEST: usize = 255;

/// Why a run compared the whole tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScanReason {
    /// The backup has no version yet.
    FirstBackup,
    /// The caller asked for it.
    Requested,
    /// The caller gave no journal.
    NoJournal,
    /// The previous run had no journal, or too many failures to list.
    NoPosition,
    /// Another directory has taken the path of the source.
    SourceReplaced,
    /// The journal has dropped events since the previous run, or was rolled back.
    JournalIncomplete,
    /// The previous run read no snapshot, had too many failures to list, or its snapshot was deleted.
    NoSnapshot,
    /// The previous run did not list its mount points, and did not identify its copies of special files.
    OlderRelease,
}

impl fmt::Display for ScanReason {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            ScanReason::FirstBackup => "this is the first backup",
            ScanReason::Requested => "--full was given",
            ScanReason::NoJournal => "reading the change journal needs the administrator's credential",
            ScanReason::NoPosition => "the previous backup recorded no journal position",
            ScanReason::SourceReplaced => "the directory was replaced",
            ScanReason::JournalIncomplete => "the change journal does not reach back to the previous backup",
            ScanReason::NoSnapshot => "the volume has no snapshot of the previous backup",
            ScanReason::OlderRelease => "an older release made the previous backup",
        })
    }
}

pub(super) enum Changes {
    /// The paths that can differ from `current/`, and the index without their inodes.
    Known(Selection, Box<Index>),
    Unknown(ScanReason),
}

/// The end of the journal. The source shows every change up to it.
pub(super) fn position(journal: &dyn Journal, source: &Node) -> Result<Position> {
    let index = newest(journal, source)?;
    let time_ns = time_of(journal, index)?;
    journal.wait_until_visible();
    Ok(Position { index, time_ns, source_inode: source.meta.ino() })
}

/// The end of the journal, once it has every change that the source has shown. A mount shows its own operations before
/// it sends them, and an `fsync` of any directory sends them all.
pub(super) fn newest(journal: &dyn Journal, source: &Node) -> Result<u64> {
    source.open_for_reading().and_then(|directory| directory.sync_all()).context("cannot flush the mount")?;
    journal.newest()
}

fn time_of(journal: &dyn Journal, index: u64) -> Result<Option<i128>> {
    let Some(before) = index.checked_sub(1) else { return Ok(None) };
    Ok(journal.read(before)?.and_then(|events| Some(events.first()?.time_ns)))
}

/// The changes since the previous run. `journal` comes with its end.
pub(super) fn since(
    repository: &Repository,
    incoming: &Node,
    journal: Option<(&dyn Journal, Position)>,
    full: bool,
) -> Result<Changes> {
    let state = &repository.state;
    let (journal, start, end) = match (journal, state.position) {
        (None, _) => return Ok(Changes::Unknown(ScanReason::NoJournal)),
        _ if state.newest.is_none() => return Ok(Changes::Unknown(ScanReason::FirstBackup)),
        _ if full => return Ok(Changes::Unknown(ScanReason::Requested)),
        (_, None) => return Ok(Changes::Unknown(ScanReason::NoPosition)),
        (Some((journal, end)), Some(start)) => (journal, start, end),
    };
    if repository.is_of_older_release()? {
        return Ok(Changes::Unknown(ScanReason::OlderRelease));
    }
    if start.source_inode != end.source_inode {
        return Ok(Changes::Unknown(ScanReason::SourceReplaced));
    }
    if start.index > end.index || time_of(journal, start.index)? != start.time_ns {
        return Ok(Changes::Unknown(ScanReason::JournalIncomplete));
    }
    let mut index =
        Index::update(&repository.root, incoming).context("cannot open the index; run with --full")?;
    let mut selection = Selection::entry();
    state.retry.iter().for_each(|path| selection.add_subtree(path.as_path()));
    let mut after = start.index;
    // A change made just before the run can reach the journal after `end`. The next run reads such events again.
    let last = journal.newest()?;
    while after < last {
        let Some(events) = journal.read(after)?.filter(|events| !events.is_empty()) else {
            return Ok(Changes::Unknown(ScanReason::JournalIncomplete));
        };
        after += events.len() as u64;
        let directories = locate(journal, end.source_inode, &events)?;
        select(&events, &directories, &mut index, &mut selection)?;
    }
    Ok(Changes::Known(selection, Box::new(index)))
}

/// The relative path of each directory, or `None` if it is outside the source. A deleted directory has no row.
pub(super) type Locations = BTreeMap<u64, Option<PathBuf>>;

/// Finds the directories of the events.
pub(super) fn locate(journal: &dyn Journal, source: u64, events: &[Event]) -> Result<Locations> {
    let directories = Vec::from_iter(events.iter().map(|event| event.directory).collect::<BTreeSet<_>>());
    let mut located = BTreeMap::new();
    for batch in directories.chunks(PATHS_PER_REQUEST) {
        // Every request includes the source, because one of its ancestors can be renamed between two requests.
        let mut paths = journal.paths(&[batch, &[source]].concat())?;
        ensure!(paths.len() == batch.len() + 1, "the journal returned the wrong number of paths");
        let top = paths.pop().flatten().context("the directory to back up was removed")?;
        for (inode, path) in batch.iter().zip(paths) {
            if let Some(path) = path {
                located.insert(*inode, path.strip_prefix(&top).ok().map(Path::to_owned));
            }
        }
    }
    Ok(located)
}

fn select(
    events: &[Event],
    directories: &Locations,
    index: &mut Index,
    selection: &mut Selection,
) -> Result<()> {
    let mut inodes = BTreeSet::new();
    for event in events {
        // An event outside the source can concern a file that has another link inside.
        if event.kind == EventKind::File {
            inodes.insert(event.inode);
        }
        let Some(Some(directory)) = directories.get(&event.directory) else { continue };
        let path = directory.join(&event.name);
        match event.kind {
            EventKind::DirectoryEntry => selection.add_subtree(&path),
            EventKind::File | EventKind::DirectoryAttributes => selection.add_entry(&path),
        }
    }
    index.take(&inodes)?.iter().for_each(|path| selection.add_entry(path));
    Ok(())
}
