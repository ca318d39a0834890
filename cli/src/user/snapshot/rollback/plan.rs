//! Decides what a rollback does. It reads only the two snapshots, so no other process can disturb it.
//!
//! A directory of the goal gets the same inode of the start, wherever that is in the tree. Without one, it gets the
//! directory that has its name, so that the quota there stays. Any other inode is kept only if it is unchanged.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ffi::OsString;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use anyhow::{Context, Result};
use trees::compare::is_unchanged;
use trees::{Cursor, Place};
use wire::id::Ino;

use super::hints::Hints;
use super::place::{is_omitted, printed, require_own};

pub(super) struct Plan {
    /// The entries that leave their places, by their paths in the start.
    pub departures: BTreeMap<PathBuf, Departure>,
    pub top: Contents,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Departure {
    /// The entry is deleted with everything that is still below it.
    Delete,
    /// The directory waits in the workspace for its place.
    Park,
}

/// The work in and below one directory of the goal.
pub(super) struct Contents {
    /// Whether the directory's own entries or attributes change.
    pub is_changed: bool,
    pub steps: BTreeMap<OsString, Step>,
}

pub(super) enum Step {
    /// Clones anything but a directory to a free name.
    Clone,
    /// Puts such a clone in the place of the entry that has this path in the start, and is no directory either.
    Replace(PathBuf),
    /// Creates a directory.
    Create(Contents),
    /// Brings back the parked directory that has this path in the start.
    Unpark(PathBuf, Contents),
    /// Enters a directory that stays. The metadata is that of the start.
    Enter(Box<Metadata>, Contents),
}

struct Planner<'a> {
    start: Cursor,
    hints: Hints<'a>,
    /// The values of [`Hints::moved`].
    claimed: HashSet<PathBuf>,
    departures: BTreeMap<PathBuf, Departure>,
    /// The files of the goal that have several links, and that are cloned for at least one of them.
    cloned: HashSet<u64>,
}

impl Plan {
    pub fn make(goal: &Place, start: &Place, hints: Hints<'_>) -> Result<Plan> {
        let claimed = hints.moved.values().cloned().collect();
        let mut planner = Planner {
            start: Cursor::new(&start.node)?,
            hints,
            claimed,
            departures: BTreeMap::new(),
            cloned: HashSet::new(),
        };
        let mut top = planner.directory(goal, Some(start))?;
        // An unchanged file is cloned if one of its links has left the tree with a directory. Its other links must follow.
        if !planner.cloned.is_empty() {
            if let Some(selection) = &mut planner.hints.selection {
                planner.cloned.iter().try_for_each(|ino| selection.add_links(Ino(*ino)))?;
            }
            top = planner.directory(goal, Some(start))?;
        }
        // The workspace changes the top.
        top.is_changed |= !top.steps.is_empty();
        if top.is_changed {
            [goal, start].into_iter().try_for_each(require_own)?;
        }
        Ok(Plan { departures: planner.departures, top })
    }
}

impl Planner<'_> {
    fn directory(&mut self, goal: &Place, start: Option<&Place>) -> Result<Contents> {
        let names = match (start, &self.hints.selection) {
            (None, _) => BTreeSet::from_iter(goal.names()?),
            (Some(start), Some(selection)) if start.node.id() == goal.node.id() => {
                selection.names_in(&goal.path)
            }
            (Some(start), _) => goal.names()?.into_iter().chain(start.names()?).collect(),
        };
        let mut is_changed = start.is_none_or(|start| !is_unchanged(&goal.node.meta, &start.node.meta));
        let mut steps = BTreeMap::new();
        for name in names {
            let wanted = goal.child(&name)?;
            let found = start.map(|start| start.child(&name)).transpose()?.flatten();
            if wanted.iter().chain(&found).any(is_omitted) {
                continue;
            }
            let step = match &wanted {
                Some(wanted) if wanted.node.meta.is_dir() => Some(self.subdirectory(wanted, found.as_ref())?),
                Some(wanted) if self.can_keep(wanted, found.as_ref()) => continue,
                Some(wanted) => Some(self.clone_of(wanted, found.as_ref())?),
                None => None,
            };
            match &step {
                Some(Step::Enter(_, contents)) if !contents.is_changed && contents.steps.is_empty() => {
                    continue;
                }
                Some(Step::Enter(..)) => {}
                Some(Step::Replace(_)) => is_changed = true,
                _ => {
                    is_changed = true;
                    if let Some(found) = found {
                        self.departures.entry(found.path).or_insert(Departure::Delete);
                    }
                }
            }
            steps.extend(step.map(|step| (name, step)));
        }
        if is_changed {
            start.into_iter().chain([goal]).try_for_each(require_own)?;
        }
        Ok(Contents { is_changed, steps })
    }

    /// `found` is the entry of the start that has its name.
    fn subdirectory(&mut self, wanted: &Place, found: Option<&Place>) -> Result<Step> {
        let moved = self.hints.moved.get(&wanted.path).cloned();
        let staying = found.filter(|found| match &moved {
            Some(path) => *path == found.path,
            None => found.node.meta.is_dir() && !self.claimed.contains(&found.path),
        });
        Ok(match (staying, moved) {
            (Some(found), _) => {
                Step::Enter(Box::new(found.node.meta.clone()), self.directory(wanted, Some(found))?)
            }
            (None, Some(path)) => {
                self.departures.insert(path.clone(), Departure::Park);
                let parked = self.start.place(&path)?;
                require_own(&parked)?;
                let contents = self.directory(wanted, Some(&parked))?;
                // Its owner may have had to make it writable for the move.
                Step::Unpark(path, Contents { is_changed: true, ..contents })
            }
            (None, None) => Step::Create(self.directory(wanted, None)?),
        })
    }

    fn can_keep(&self, wanted: &Place, found: Option<&Place>) -> bool {
        found.is_some_and(|found| is_unchanged(&wanted.node.meta, &found.node.meta))
            && !self.cloned.contains(&wanted.node.meta.ino())
    }

    fn clone_of(&mut self, wanted: &Place, found: Option<&Place>) -> Result<Step> {
        require_own(wanted)?;
        // A file that was renamed since is deleted before its clone is made.
        if wanted.node.meta.is_file() && !rustix::process::geteuid().is_root() {
            let opened = wanted.node.open_for_reading();
            opened.with_context(|| format!("cannot read {}", printed(&wanted.path)))?;
        }
        if wanted.node.meta.nlink() > 1 {
            self.cloned.insert(wanted.node.meta.ino());
        }
        Ok(found
            .filter(|found| !found.node.meta.is_dir())
            .map_or(Step::Clone, |found| Step::Replace(found.path.clone())))
    }
}
