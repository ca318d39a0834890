//! Takes the wrong entries out of the live tree. This comes first, so that a quota has space for the clones.
//!
//! 1. An entry is deleted only if the start has it in its present state. It is renamed before that check, so no other
//!    process can put a file under its name meanwhile (`a_file_that_is_newer_than_the_snapshot_is_kept`).

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use backup::Node;
use rustix::fs::{self, AtFlags, RenameFlags};

use super::Progress;
use super::place::{CHANGED, Place, make_writable, open_below, require_own, require_same};
use super::plan::Departure;
use super::workspace::Workspace;
use crate::user::snapshot::diff::is_unchanged;
use crate::user::trash;
use crate::user::volume::shown;

/// The name in the workspace of each parked directory, by its path in the start.
pub(super) type Parked = HashMap<PathBuf, OsString>;

pub(super) fn run(
    departures: &BTreeMap<PathBuf, Departure>,
    start: &Place,
    workspace: &Workspace<'_>,
    progress: &Progress,
) -> Parked {
    // Entries leave before their ancestors. What needs no workspace leaves first, and so makes space for it.
    let mut paths = Vec::from_iter(departures.keys().rev());
    paths.sort_by_cached_key(|path| {
        let mut below =
            departures.range::<PathBuf, _>(*path..).take_while(|(other, _)| other.starts_with(path));
        below.any(|(_, departure)| *departure == Departure::Park)
    });
    let mut removal = Removal { workspace, progress, relinked: HashSet::new(), parked: Parked::new() };
    for (number, path) in paths.into_iter().enumerate() {
        let aside = OsString::from(format!("{}-{number}", workspace.name));
        progress.attempt(path, || removal.depart(&start.get(path)?, departures[path], aside));
    }
    removal.parked
}

struct Removal<'a> {
    workspace: &'a Workspace<'a>,
    progress: &'a Progress,
    /// The live files whose change time this run has advanced.
    relinked: HashSet<u64>,
    parked: Parked,
}

impl Removal<'_> {
    /// `aside` is a name that no other entry has.
    fn depart(&mut self, old: &Place, departure: Departure, aside: OsString) -> Result<()> {
        let (directory, name) = old.path.parent().zip(old.path.file_name()).context("it has no name")?;
        let parent = open_below(self.workspace.top, directory)?;
        let live = Node::open(&parent, name)?;
        self.check(&live, old)?;
        make_writable(&parent)?;
        make_writable(&live)?;
        self.relinked.insert(live.meta.ino());
        if departure == Departure::Park {
            rename(&parent, name, self.workspace.directory()?, &aside)?;
            self.parked.insert(old.path.clone(), aside);
            return Ok(());
        }
        let workspace = self.workspace;
        let private = workspace.directory().ok();
        let holder = private.unwrap_or(&parent);
        rename(&parent, name, holder, &aside)?;
        if let Err(error) = self.delete(holder, &aside, old) {
            rename(holder, &aside, &parent, name)
                .with_context(|| format!("{error:#}; it now has the name {}", shown(Path::new(&aside))))?;
            return Err(error);
        }
        if private.is_none() {
            trash::discard(&workspace.top_path.join(directory).join(&aside))?;
        }
        Ok(())
    }

    /// Invariant 1. A directory's new entries keep it from being deleted.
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
        make_writable(&live)?;
        let progress = self.progress;
        for name in live.names()? {
            let delete = || self.delete(&live, &name, &old.child(&name)?.context(CHANGED)?);
            progress.attempt(&old.path.join(&name), delete);
        }
        Ok(fs::unlinkat(parent, name, AtFlags::REMOVEDIR)?)
    }
}

/// Renames an entry to a free name.
pub(super) fn rename(from: &Node, name: &OsStr, to: &Node, new_name: &OsStr) -> Result<()> {
    Ok(fs::renameat_with(from, name, to, new_name, RenameFlags::NOREPLACE)?)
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
        let start = Place { node: Node::directory(&start)?, path: PathBuf::new() };
        let places = names.iter().map(|name| start.get(Path::new(name))).collect::<Result<Vec<_>>>()?;
        std::fs::write(live.join("written"), "newer")?;
        std::fs::remove_file(live.join("replaced"))?;
        std::fs::write(live.join("replaced"), "new")?;

        let top = Node::directory(&live)?;
        let workspace = Workspace::new(&top, &live, SnapshotId(1));
        let progress = Progress { stop: files::Stop::new(), failures: Cell::new(0) };
        let mut removal = Removal {
            workspace: &workspace,
            progress: &progress,
            relinked: HashSet::new(),
            parked: Parked::new(),
        };
        for (place, name) in places.iter().zip(names) {
            let departed = removal.depart(place, Departure::Delete, name.into());
            assert_eq!(departed.is_ok(), name == "same", "{name}");
            assert_eq!(live.join(name).exists(), name != "same", "{name}");
        }
        Ok(())
    }
}
