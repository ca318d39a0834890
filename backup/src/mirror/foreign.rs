//! Tells the changes of other processes from the work of an interrupted run.
//!
//! A run creates only paths that its snapshot has, and changes only entries that differ from the common snapshot.
//!
//! 1. The next run reports any other change (`changes_after_an_interruption_are_reported`).
//! 2. It does not report its own work (`a_mirror_equals_its_source_after_any_interruption`).

use std::path::{Path, PathBuf};

use anyhow::Result;
use trees::Node;

use super::update::Goal;
use super::verify::summary;
use super::workspace::may_be_omitted;

/// One of the paths that another process has changed since the interrupted run began. `target` is the target's top
/// directory.
pub(super) fn first_change(goal: &Goal<'_>, target: &Node) -> Result<Option<PathBuf>> {
    let Some(done) = goal.resumed else { return Ok(None) };
    for change in done.changed.values() {
        let entries = change.names.iter().map(|name| change.new_path.join(name));
        for path in entries.chain([change.new_path.clone()]) {
            if path.as_os_str().is_empty() || may_be_omitted(&path) {
                continue;
            }
            let found = target.find(&path)?;
            let is_foreign = match goal.root.find(&path)? {
                // A changed inode can still have a path that the run was about to remove.
                None => found.is_some() && path != change.new_path,
                Some(original) => {
                    let differs = |found: Node| {
                        !original.meta.is_dir() && summary(&found.meta) != summary(&original.meta)
                    };
                    found.is_none_or(differs) && is_unchanged_in_source(goal, &path, &original)?
                }
            };
            if is_foreign {
                return Ok(Some(path));
            }
        }
    }
    Ok(None)
}

/// Whether the common snapshot has the same inode at this path, in the same state, and the target had its copy.
fn is_unchanged_in_source(goal: &Goal<'_>, path: &Path, original: &Node) -> Result<bool> {
    let Some(since) = goal.since else { return Ok(false) };
    let inode = goal.volume.inode(&original.meta);
    Ok(!since.failures.covers(path)
        && !since.source.diff.changed.contains_key(&inode)
        && since.source.old_root.find(path)?.is_some_and(|old| goal.volume.inode(&old.meta) == inode))
}
