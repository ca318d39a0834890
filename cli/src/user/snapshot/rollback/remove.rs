//! Takes the wrong entries out of the live tree.
//!
//! 1. An entry is deleted only if the start has it in its present state. It is renamed before that check, so no other
//!    process can put a file under its name meanwhile (`a_file_that_is_newer_than_the_snapshot_is_kept`).
//! 2. A run that ends early puts the directories that it has parked back (`an_interrupted_rollback_leaves_old_and_new_files`).

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use rustix::fs::{self, AtFlags, RenameFlags};
use trees::compare::is_unchanged;
use trees::{Cursor, Node, Place};

use super::Progress;
use super::place::{CHANGED, require_own, require_same};
use super::plan::Departure;
use super::workspace::Workspace;
use crate::user::trash;
use crate::user::volume::shown;

pub(super) struct Removal<'a> {
    workspace: &'a Workspace<'a>,
    progress: &'a Progress,
    start: Cursor,
    /// The live files whose change time this run has advanced.
    relinked: HashSet<u64>,
    /// The name in the workspace of each parked directory, by its path in the start.
    parked: HashMap<PathBuf, OsString>,
}

impl<'a> Removal<'a> {
    pub fn new(start: &Place, workspace: &'a Workspace<'a>, progress: &'a Progress) -> Result<Removal<'a>> {
        let start = Cursor::new(&start.node)?;
        Ok(Removal { workspace, progress, start, relinked: HashSet::new(), parked: HashMap::new() })
    }

    /// Deletes or parks the entries that nothing replaces.
    pub fn run(&mut self, departures: &BTreeMap<PathBuf, Departure>) -> Result<()> {
        let mut live = Cursor::new(self.workspace.top)?;
        let progress = self.progress;
        // Entries leave before their ancestors.
        for (path, departure) in departures.iter().rev() {
            progress.attempt(path, || {
                let old = self.start.place(path)?;
                let (directory, name) = trees::split(path)?;
                self.depart(&live.place(directory)?, name, &old, *departure)
            });
        }
        Ok(())
    }

    fn depart(&mut self, parent: &Place, name: &OsStr, old: &Place, departure: Departure) -> Result<()> {
        let live = Node::open(&parent.node, name)?;
        self.check(&live, old)?;
        parent.node.make_writable()?;
        live.make_writable()?;
        self.relinked.insert(live.meta.ino());
        let aside = self.workspace.temporary_name();
        if departure == Departure::Park {
            parent.node.rename_with(name, self.workspace.directory()?, &aside, RenameFlags::NOREPLACE)?;
            self.parked.insert(old.path.clone(), aside);
            return Ok(());
        }
        parent.node.rename_with(name, &parent.node, &aside, RenameFlags::NOREPLACE)?;
        self.delete_or_return(parent, (&aside, name), old, RenameFlags::NOREPLACE)
    }

    /// Exchanges a complete clone with the entry that has this path in the start, and deletes that entry.
    pub fn replace(&mut self, parent: &Place, clone: &OsStr, name: &OsStr, path: &Path) -> Result<()> {
        let old = self.start.place(path)?;
        let live = Node::open(&parent.node, name)?;
        self.check(&live, &old)?;
        self.relinked.insert(live.meta.ino());
        parent.node.rename_with(clone, &parent.node, name, RenameFlags::EXCHANGE)?;
        self.delete_or_return(parent, (clone, name), &old, RenameFlags::EXCHANGE)
    }

    /// Deletes an entry that has left its name. After a failure it returns there by a rename with these flags.
    fn delete_or_return(
        &mut self,
        parent: &Place,
        (aside, name): (&OsStr, &OsStr),
        old: &Place,
        back: RenameFlags,
    ) -> Result<()> {
        let workspace = self.workspace;
        // Before the upgrade is finalized, a full quota admits no workspace.
        let moved =
            |private: &&Node| parent.node.rename_with(aside, private, aside, RenameFlags::NOREPLACE).is_ok();
        let private = workspace.directory().ok().filter(moved);
        if let Err(error) = self.delete(private.unwrap_or(&parent.node), aside, old) {
            let left = || format!("{error:#}; it now has the name {}", shown(Path::new(aside)));
            if let Some(private) = private {
                private.rename_with(aside, &parent.node, aside, RenameFlags::NOREPLACE).with_context(left)?;
            }
            parent.node.rename_with(aside, &parent.node, name, back).with_context(left)?;
            return Err(error);
        }
        if private.is_none() {
            trash::discard(&workspace.top_path.join(&parent.path).join(aside))?;
        }
        Ok(())
    }

    /// Gives a parked directory its place.
    pub fn unpark(&mut self, path: &Path, parent: &Node, name: &OsStr) -> Result<Node> {
        let aside = self.parked.get(path).context("its directory could not be moved")?;
        let workspace = self.workspace.directory()?;
        let live = Node::open(workspace, aside)?;
        workspace.rename_with(aside, parent, name, RenameFlags::NOREPLACE)?;
        self.parked.remove(path);
        Ok(live)
    }

    /// Puts the directories that have not reached their places back where they were (invariant 2).
    pub fn return_parked(&mut self) -> Result<()> {
        // Ancestors return first.
        for path in BTreeSet::from_iter(self.parked.keys().cloned()) {
            let (directory, name) = trees::split(&path)?;
            if let Some(parent) = self.workspace.top.find(directory)? {
                self.unpark(&path, &parent, name)
                    .with_context(|| format!("cannot move {} back", shown(&path)))?;
            }
        }
        Ok(())
    }

    /// Checks that the start has an entry in its present state. A directory's new entries keep it from being deleted.
    fn check(&self, live: &Node, old: &Place) -> Result<()> {
        let now = &live.meta;
        let then = &old.node.meta;
        require_same(now, then)?;
        let has_same_data = now.len() == then.len() && now.modified()? == then.modified()?;
        let is_only_relinked = self.relinked.contains(&now.ino()) && has_same_data;
        ensure!(now.is_dir() || is_only_relinked || is_unchanged(then, now), CHANGED);
        require_own(old)
    }

    fn delete(&mut self, parent: &Node, name: &OsStr, old: &Place) -> Result<()> {
        let live = Node::open(parent, name)?;
        self.check(&live, old)?;
        if !live.meta.is_dir() {
            self.relinked.extend((live.meta.nlink() > 1).then(|| live.meta.ino()));
            return Ok(fs::unlinkat(parent, name, AtFlags::empty())?);
        }
        live.make_writable()?;
        let progress = self.progress;
        for name in live.names()? {
            let delete = || self.delete(&live, &name, &old.child(&name)?.context(CHANGED)?);
            progress.attempt(&old.path.join(&name), delete);
        }
        Ok(fs::unlinkat(parent, name, AtFlags::REMOVEDIR)?)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use wire::id::SnapshotId;

    use super::*;

    /// A directory of links to the same files stands in for the snapshot.
    #[test]
    fn a_file_that_is_newer_than_the_snapshot_is_kept() -> Result<()> {
        let directory = tempfile::tempdir()?;
        let live = directory.path().join("live");
        let start = directory.path().join("start");
        [&live, &start].into_iter().try_for_each(std::fs::create_dir)?;
        let names = ["written", "replaced", "same"];
        for name in names {
            std::fs::write(live.join(name), "old")?;
            std::fs::hard_link(live.join(name), start.join(name))?;
        }
        let start = Place::top(Node::directory(&start)?);
        let places = names
            .iter()
            .map(|name| Cursor::new(&start.node)?.place(Path::new(name)))
            .collect::<Result<Vec<_>>>()?;
        std::fs::write(live.join("written"), "newer")?;
        std::fs::remove_file(live.join("replaced"))?;
        std::fs::write(live.join("replaced"), "new")?;

        let top = Node::directory(&live)?;
        let workspace = Workspace::new(&top, &live, SnapshotId(1));
        let progress = Progress { stop: files::Stop::new(), failures: Cell::new(0) };
        let mut removal = Removal::new(&start, &workspace, &progress)?;
        let parent = Place::top(top.reopen()?);
        for (place, name) in places.iter().zip(names) {
            let departed = removal.depart(&parent, name.as_ref(), place, Departure::Delete);
            assert_eq!(departed.is_ok(), name == "same", "{name}");
            assert_eq!(live.join(name).exists(), name != "same", "{name}");
        }
        Ok(())
    }
}
