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
//! 2. An old file that is copied again gets all its links again (`hard_links_stay_joined_around_a_failed_entry`).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs::Metadata;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use trees::{Flags, MAX_DEPTH, Node, split};

use super::failures::{Failures, Scope};
use super::workspace::{child, find, may_be_omitted};
use crate::Monitor;
use crate::volume::{Change, Changes, Diff};

/// The changes of both volumes since their common snapshot.
#[derive(Clone, Copy)]
pub(super) struct Divergence<'a> {
    pub source: &'a Changes<'a>,
    pub target: &'a Changes<'a>,
    /// The paths at which the two volumes differ in that snapshot.
    pub failures: &'a Failures,
}

/// The inode of the target that stands for one of the source.
#[derive(Debug)]
pub(super) struct Counterpart {
    /// Its number in the target.
    pub inode: u64,
    /// Its path in the common snapshot.
    pub old_path: PathBuf,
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
    /// The directories in the new snapshot that get their attributes again, each with the names that count as changed.
    pub renewed: HashMap<PathBuf, BTreeSet<OsString>>,
}

/// An inode of the source that has changed on either side.
struct Candidate<'a> {
    old_path: &'a Path,
    /// It leads to nothing, or to another inode, if the source has deleted the inode.
    new_path: PathBuf,
    is_directory: bool,
}

impl Counterparts {
    /// Fills the pool. `goal` is the top of the source's new snapshot, and `root` that of the target.
    pub fn gather(
        since: Divergence<'_>,
        (goal, root): (&Node, &Node),
        pool: &Node,
        monitor: &mut dyn Monitor,
    ) -> Result<Counterparts> {
        let mut all = Counterparts::default();
        let (source_moves, target_moves) = (Moves::of(&since.source.diff), Moves::of(&since.target.diff));
        // The files that are copied again, and the trees that are created again.
        let (mut files, mut trees) = all.renew_failures(since, &source_moves)?;
        let mut directories = Vec::new();
        for (original, candidate) in candidates(since, &source_moves)? {
            monitor.checkpoint()?;
            all.select_path(&candidate.new_path);
            let found = counterpart(since, &candidate, &target_moves, root)?;
            let is_paired = match &found {
                Some(_) if candidate.is_directory => true,
                // The update would not come to the path at which it brings the file up to date.
                Some(_) if files.contains(&original) || !is_copied(goal, &candidate.new_path)? => false,
                Some((path, node)) => {
                    link_to_pool(node, pool, original).with_context(|| format!("cannot link {path:?}"))?
                }
                None => false,
            };
            let Some((path, node)) = found.filter(|_| is_paired) else {
                if candidate.is_directory {
                    trees.push(candidate.new_path);
                } else {
                    files.insert(original);
                }
                continue;
            };
            let inode = node.meta.ino();
            let changes = [since.source.diff.changed.get(&original), since.target.diff.changed.get(&inode)];
            let names =
                changes.into_iter().flatten().flat_map(|change| change.names.iter().cloned()).collect();
            all.pairs.insert(original, Counterpart { inode, old_path: candidate.old_path.to_owned(), names });
            if !candidate.is_directory {
                all.pooled.insert(original);
            } else if since.source.diff.detached.contains(&original)
                || since.target.diff.detached.contains(&inode)
            {
                directories.push((path, original));
            }
        }
        all.renew_links(since.source, goal, files, &trees)?;
        // A move changes the paths below it.
        directories.sort_by_cached_key(|(path, _)| Reverse(path.iter().count()));
        for (path, original) in directories {
            monitor.checkpoint()?;
            move_to_pool(root, &path, pool, original).with_context(|| format!("cannot move {path:?}"))?;
            all.pooled.insert(original);
        }
        Ok(all)
    }

    /// Returns the inodes of the failed entries, and their new paths.
    fn renew_failures(
        &mut self,
        since: Divergence<'_>,
        moves: &Moves<'_>,
    ) -> Result<(BTreeSet<u64>, Vec<PathBuf>)> {
        let (mut files, mut trees) = (BTreeSet::new(), Vec::new());
        for (path, scope) in since.failures.iter() {
            if scope == Scope::Attributes {
                self.renew(&moves.apply(path), None);
                continue;
            }
            let (parent, name) = split(path)?;
            let parent = moves.apply(parent);
            self.renew(&parent, Some(name));
            trees.push(parent.join(name));
            let original = find(&since.source.old_root, path)?.filter(|node| !node.meta.is_dir());
            files.extend(original.map(|node| since.source.volume.inode(&node.meta)));
        }
        Ok((files, trees))
    }

    /// Invariant 2, for these files and for those in these trees.
    fn renew_links(
        &mut self,
        source: &Changes<'_>,
        goal: &Node,
        mut files: BTreeSet<u64>,
        trees: &[PathBuf],
    ) -> Result<()> {
        let trees: HashSet<&Path> = trees.iter().map(PathBuf::as_path).collect();
        for top in trees.iter().filter(|top| !top.ancestors().skip(1).any(|outer| trees.contains(outer))) {
            if let Some(node) = find(goal, top)? {
                linked_files(top, &node, &mut |meta| _ = files.insert(source.volume.inode(meta)))?;
            }
        }
        files.retain(|inode| !self.pairs.contains_key(inode));
        for inode in files {
            for path in source.volume.links(source.new, inode).context("cannot list the links of a file")? {
                let (parent, name) = split(&path)?;
                self.renew(parent, Some(name));
            }
        }
        Ok(())
    }

    fn renew(&mut self, directory: &Path, name: Option<&OsStr>) {
        self.select_path(directory);
        self.renewed.entry(directory.to_owned()).or_default().extend(name.map(OsStr::to_owned));
    }

    fn select_path(&mut self, path: &Path) {
        // The update fails on the first component past the limit.
        let path: PathBuf = path.iter().take(MAX_DEPTH + 1).collect();
        for (parent, name) in path.ancestors().filter_map(|path| path.parent().zip(path.file_name())) {
            if !self.selected.entry(parent.to_owned()).or_default().insert(name.to_owned()) {
                break;
            }
        }
    }
}

/// The source's inodes that have changed on either side.
fn candidates<'a>(since: Divergence<'a>, source_moves: &Moves<'_>) -> Result<BTreeMap<u64, Candidate<'a>>> {
    let candidate = |change: &'a Change, new_path| Candidate {
        old_path: &change.old_path,
        new_path,
        is_directory: change.is_directory,
    };
    let mut all = BTreeMap::new();
    for (inode, change) in &since.source.diff.changed {
        all.insert(*inode, candidate(change, change.new_path.clone()));
    }
    for change in since.target.diff.changed.values().filter(|change| !since.failures.covers(&change.old_path))
    {
        if let Some(inode) = old_inode(since.source, &change.old_path)? {
            all.entry(inode).or_insert_with(|| candidate(change, source_moves.apply(&change.old_path)));
        }
    }
    Ok(all)
}

/// A candidate's counterpart in the live target, with its path there.
fn counterpart(
    since: Divergence<'_>,
    candidate: &Candidate<'_>,
    target_moves: &Moves<'_>,
    root: &Node,
) -> Result<Option<(PathBuf, Node)>> {
    let old_path = candidate.old_path;
    if old_path.iter().count() > MAX_DEPTH || since.failures.covers(old_path) {
        return Ok(None);
    }
    let Some(inode) = old_inode(since.target, old_path)? else { return Ok(None) };
    let change = since.target.diff.changed.get(&inode);
    let path = change.map_or_else(|| target_moves.apply(old_path), |change| change.new_path.clone());
    let is_counterpart =
        |node: &Node| node.meta.ino() == inode && node.meta.is_dir() == candidate.is_directory;
    Ok(root.find(&path)?.filter(is_counterpart).map(|node| (path, node)))
}

/// Whether an update comes to this path of its goal.
fn is_copied(goal: &Node, path: &Path) -> Result<bool> {
    Ok(path.iter().count() <= MAX_DEPTH && (!may_be_omitted(path) || find(goal, path)?.is_some()))
}

/// Returns whether the file could get one more link.
fn link_to_pool(file: &Node, pool: &Node, original: u64) -> Result<bool> {
    Flags::clear(file)?;
    match file.link_into(pool, original.to_string()) {
        Err(error) if error.kind() == ErrorKind::TooManyLinks => Ok(false),
        linked => Ok(linked.map(|()| true)?),
    }
}

/// Visits the files with several links in a tree, as far as an update enters it.
fn linked_files(path: &Path, node: &Node, visit: &mut dyn FnMut(&Metadata)) -> Result<()> {
    let depth = path.iter().count();
    if node.meta.is_dir() && depth < MAX_DEPTH {
        for name in node.names()? {
            let path = path.join(name);
            child(node, &path)?.map(|node| linked_files(&path, &node, visit)).transpose()?;
        }
    } else if !node.meta.is_dir() && node.meta.nlink() > 1 && depth <= MAX_DEPTH {
        visit(&node.meta);
    }
    Ok(())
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
