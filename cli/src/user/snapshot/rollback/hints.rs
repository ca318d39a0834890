//! Tells the plan where to look for changes, and where each directory has moved.
//!
//! Root reads both from the cluster's diff. Another user walks both snapshots.

use std::collections::{BTreeSet, HashMap};
use std::ffi::{OsStr, OsString};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result};
use fs_client::volume::Volume;
use trees::compare::short_number;
use trees::{MAX_DEPTH, Place};
use wire::id::{Ino, SnapshotId};
use wire::meta::FileKind;
use wire::meta::volume::Difference;

use super::place::{Side, is_reserved, printed};
use crate::user::snapshot::diff::can_ask_cluster;
use crate::user::volume::{entry_path, relative};

pub(super) struct Hints<'a> {
    /// The path in the start of each directory that may have moved within the tree, by its path in the goal.
    pub moved: HashMap<PathBuf, PathBuf>,
    /// `None` if every entry has to be compared.
    pub selection: Option<Selection<'a>>,
}

/// The paths of the goal at or below which something has changed.
pub(super) struct Selection<'a> {
    volume: &'a Volume,
    goal: SnapshotId,
    /// The tree's path in the goal, from the volume's root.
    top: PathBuf,
    /// The selected names in each directory.
    names: HashMap<PathBuf, BTreeSet<OsString>>,
}

impl Selection<'_> {
    pub fn names_in(&self, directory: &Path) -> BTreeSet<OsString> {
        self.names.get(directory).cloned().unwrap_or_default()
    }

    /// Selects every link of a file.
    pub fn add_links(&mut self, ino: Ino) -> Result<()> {
        for path in self.volume.paths(self.goal, ino).context("cannot list the links of a file")? {
            self.add(&relative(&path));
        }
        Ok(())
    }

    /// Selects a path from the volume's root, if it lies in the tree.
    fn add(&mut self, path: &Path) {
        let Ok(path) = path.strip_prefix(&self.top) else { return };
        for (parent, name) in path.ancestors().filter_map(|path| path.parent().zip(path.file_name())) {
            if !self.names.entry(parent.to_owned()).or_default().insert(name.to_owned()) {
                break;
            }
        }
    }
}

impl<'a> Hints<'a> {
    pub fn gather(volume: &'a Volume, goal: &Side, start: &Side) -> Result<Hints<'a>> {
        if can_ask_cluster(volume) {
            return Hints::from_cluster(volume, goal, start).context("cannot compare the snapshots");
        }
        let mut in_goal = Directories::new();
        let mut in_start = Directories::new();
        index(&goal.top, &mut in_goal)?;
        index(&start.top, &mut in_start)?;
        let moved = in_goal.into_iter().filter_map(|(key, path)| path.zip(in_start.remove(&key).flatten()));
        Ok(Hints { moved: moved.collect(), selection: None })
    }

    fn from_cluster(volume: &'a Volume, goal: &Side, start: &Side) -> Result<Hints<'a>> {
        let top = top_path(volume, goal)?;
        let start_top = top_path(volume, start)?;
        let mut selection = Selection { volume, goal: goal.snapshot.id, top, names: HashMap::new() };
        let mut moved = HashMap::new();
        for difference in volume.diff(goal.snapshot.id, start.snapshot.id) {
            match difference? {
                Difference::Entry(entry) => selection.add(&entry_path(&entry.old_dir_path, &entry.name)),
                Difference::Inode(inode) if inode.before.kind == FileKind::Directory => {
                    let old_path = relative(&inode.old_path);
                    let new_path = relative(&inode.new_path);
                    moved.extend(inside(&old_path, &selection.top).zip(inside(&new_path, &start_top)));
                    selection.add(&old_path);
                }
                // The diff names one link, which can lie outside the tree.
                Difference::Inode(inode) if inode.before.nlink > 1 => {
                    selection.add_links(inode.before.ino)?
                }
                Difference::Inode(inode) => selection.add(&relative(&inode.old_path)),
            }
        }
        Ok(Hints { moved, selection: Some(selection) })
    }
}

/// The tree's path in a snapshot, from the volume's root.
fn top_path(volume: &Volume, side: &Side) -> Result<PathBuf> {
    let ino = Ino(side.top.node.meta.ino());
    if ino == volume.info().root {
        return Ok(PathBuf::new());
    }
    Ok(relative(volume.paths(side.snapshot.id, ino)?.first().context("the directory has no path")?))
}

/// The part of a path below `top`, unless it is empty or may lie in an omitted directory.
fn inside(path: &Path, top: &Path) -> Option<PathBuf> {
    let below = path.strip_prefix(top).ok()?;
    (below.file_name().is_some() && !below.iter().any(is_reserved)).then(|| below.to_owned())
}

/// What a user can see of an inode's identity. A wrong match costs time only, because the walk compares every entry.
#[derive(PartialEq, Eq, Hash)]
struct Identity {
    number: u32,
    created: Option<SystemTime>,
}

/// The path of each directory. `None` if several have the identity.
type Directories = HashMap<Identity, Option<PathBuf>>;

fn index(directory: &Place, found: &mut Directories) -> Result<()> {
    let listed = std::fs::read_dir(directory.node.handle());
    let mut names = Vec::new();
    for entry in listed.with_context(|| format!("cannot list {}", printed(&directory.path)))? {
        let entry = entry?;
        names.extend(entry.file_type()?.is_dir().then(|| entry.file_name()));
    }
    let is_indexed = |name: &OsStr| !is_reserved(name) && directory.path.iter().count() < MAX_DEPTH;
    for name in names.iter().filter(|name| is_indexed(name)) {
        let Some(child) = directory.child(name)? else { continue };
        let meta = &child.node.meta;
        let identity = Identity { number: short_number(meta), created: meta.created().ok() };
        found.entry(identity).and_modify(|path| *path = None).or_insert_with(|| Some(child.path.clone()));
        index(&child, found)?;
    }
    Ok(())
}
