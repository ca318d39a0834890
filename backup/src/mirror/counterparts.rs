//! Pairs the source's changed inodes with the target's, and moves those into a pool.
//!
//! Two inodes are counterparts if they have the same path in the common snapshot. An inode that has changed on neither
//! side needs no pair: it is where it belongs, or moves with its directory.
//!
//! The pool names each counterpart by the number of its source. It has a link to each changed file, and it has the
//! directories that have left their place on either side. The [update](super::update) can then remove any entry that is
//! in its way, and needs no order among the renames.
//!
//! 1. Moves and new links copy no data (`only_changed_ranges_are_copied`).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::workspace::find;
use crate::Monitor;
use crate::fs::{Flags, Node, split};
use crate::volume::{Changes, Diff};

/// The changes of both volumes since their common snapshot.
#[derive(Clone, Copy)]
pub(super) struct Divergence<'a> {
    pub source: &'a Changes<'a>,
    pub target: &'a Changes<'a>,
}

/// The inode of the target that stands for one of the source.
#[derive(Debug)]
pub(super) struct Counterpart {
    /// Its number in the target.
    pub inode: u64,
    /// The names in a directory that have changed on either side.
    pub names: BTreeSet<OsString>,
}

/// What an update starts from. The keys are inode numbers of the source.
#[derive(Debug, Default)]
pub(super) struct Counterparts {
    pub pairs: HashMap<u64, Counterpart>,
    /// The inodes that the pool has.
    pub pooled: HashSet<u64>,
    /// For each directory in the new snapshot, the names that lead to changed inodes.
    pub selected: HashMap<PathBuf, BTreeSet<OsString>>,
}

impl Counterparts {
    /// Fills the pool. The target, whose top is `root`, must not have changed since the newer snapshot of its changes.
    pub fn gather(
        since: Divergence<'_>,
        root: &Node,
        pool: &Node,
        monitor: &mut dyn Monitor,
    ) -> Result<Counterparts> {
        let mut all = Counterparts::default();
        let (target_moves, mut directories) = (Moves::of(&since.target.diff), Vec::new());
        for (original, old_path) in all.select(since)? {
            monitor.checkpoint()?;
            let Some(inode) = old_inode(since.target, old_path)? else { continue };
            let changes = [since.source.diff.changed.get(&original), since.target.diff.changed.get(&inode)];
            let path =
                changes[1].map_or_else(|| target_moves.apply(old_path), |change| change.new_path.clone());
            let Some(node) = root.find(&path)?.filter(|node| node.meta.ino() == inode) else { continue };
            let names =
                changes.into_iter().flatten().flat_map(|change| change.names.iter().cloned()).collect();
            all.pairs.insert(original, Counterpart { inode, names });
            if !node.meta.is_dir() {
                Flags::clear(&node)?;
                node.link_into(pool, original.to_string())
                    .with_context(|| format!("cannot link {path:?}"))?;
                all.pooled.insert(original);
            } else if since.source.diff.detached.contains(&original)
                || since.target.diff.detached.contains(&inode)
            {
                directories.push((path, original));
            }
        }
        // A move changes the paths below it.
        directories.sort_by_cached_key(|(path, _)| Reverse(path.iter().count()));
        for (path, original) in directories {
            monitor.checkpoint()?;
            move_to_pool(root, &path, pool, original).with_context(|| format!("cannot move {path:?}"))?;
            all.pooled.insert(original);
        }
        Ok(all)
    }

    /// Selects the inodes that have changed on either side. Returns their paths in the common snapshot.
    fn select<'a>(&mut self, since: Divergence<'a>) -> Result<BTreeMap<u64, &'a Path>> {
        let mut old_paths = BTreeMap::new();
        for (inode, change) in &since.source.diff.changed {
            old_paths.insert(*inode, change.old_path.as_path());
            self.select_path(&change.new_path);
        }
        let source_moves = Moves::of(&since.source.diff);
        for change in since.target.diff.changed.values() {
            if let Some(inode) = old_inode(since.source, &change.old_path)?
                && !old_paths.contains_key(&inode)
            {
                old_paths.insert(inode, change.old_path.as_path());
                self.select_path(&source_moves.apply(&change.old_path));
            }
        }
        Ok(old_paths)
    }

    fn select_path(&mut self, path: &Path) {
        for (parent, name) in path.ancestors().filter_map(|path| path.parent().zip(path.file_name())) {
            if !self.selected.entry(parent.to_owned()).or_default().insert(name.to_owned()) {
                break;
            }
        }
    }
}

/// The inode that has a path in the common snapshot.
fn old_inode(changes: &Changes<'_>, path: &Path) -> Result<Option<u64>> {
    let found = find(&changes.old_root, path)
        .with_context(|| format!("cannot find {path:?} in the last snapshot"))?;
    Ok(found.map(|node| changes.volume.inode(&node.meta)))
}

fn move_to_pool(root: &Node, path: &Path, pool: &Node, original: u64) -> Result<()> {
    let (parent, name) = split(path)?;
    let parent = root.get(parent)?;
    Flags::clear(&parent)?;
    Flags::clear(&parent.get(name)?)?;
    Ok(parent.rename(name, pool, original.to_string())?)
}

/// The new paths of the changed directories of one side, by their old paths.
struct Moves<'a>(HashMap<&'a Path, &'a Path>);

impl<'a> Moves<'a> {
    fn of(diff: &'a Diff) -> Moves<'a> {
        let directories = diff.changed.values().filter(|change| change.is_directory);
        Moves(directories.map(|change| (change.old_path.as_path(), change.new_path.as_path())).collect())
    }

    /// The new path of an unchanged inode. That of a deleted inode leads to nothing, or to another inode.
    fn apply(&self, path: &Path) -> PathBuf {
        let moved = path.ancestors().find_map(|top| Some((*self.0.get(top)?, path.strip_prefix(top).ok()?)));
        moved.map_or_else(|| path.to_owned(), |(top, below)| top.iter().chain(below).collect())
    }
}
