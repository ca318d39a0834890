//! Presents an old version as a tree.
//!
//! The first later run that touched a path decides. If it removed the entry, the entry is among that run's saved files.
//! If it only added the entry, the version does not have it. An untouched entry is in the same place as its parent.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use trees::{Attributes, Node, split};

use crate::repository::{CURRENT, FILES, Overflow, Step, VERSIONS, Version, read_plan};

/// The [`Entry::last_run`] of an entry that is still in `current/`.
const IN_CURRENT: usize = usize::MAX;

pub(super) struct View<'a> {
    root: &'a Node,
    overflow: &'a Overflow,
    /// The wanted version and all later ones except the newest, oldest first.
    versions: &'a [Version],
    directories: BTreeMap<PathBuf, History>,
}

/// What later runs did to one directory, or to the attributes of another entry. A run is identified by its position in [`View::versions`].
#[derive(Default)]
struct History {
    attributes: Option<(usize, Attributes)>,
    entries: BTreeMap<OsString, (usize, Change)>,
}

#[derive(Clone, Copy)]
enum Change {
    Added,
    Removed,
}

pub(super) struct Entry {
    pub path: PathBuf,
    pub node: Node,
    /// The run that moved the entry out of `current/`. Later runs concern another entry of the same path.
    last_run: usize,
}

impl<'a> View<'a> {
    pub fn load(root: &'a Node, overflow: &'a Overflow, versions: &'a [Version]) -> Result<View<'a>> {
        let mut view = View { root, overflow, versions, directories: BTreeMap::new() };
        for (run, version) in versions.iter().enumerate() {
            view.load_run(run).with_context(|| format!("cannot read version {version}"))?;
        }
        Ok(view)
    }

    fn load_run(&mut self, run: usize) -> Result<()> {
        let mut new_directory: Option<PathBuf> = None;
        for step in read_plan(&self.directory_of(run)?)? {
            let step = step?;
            let path = step.path().to_owned();
            if new_directory.as_ref().is_some_and(|new| path.starts_with(new)) {
                continue;
            }
            match step {
                Step::Remove { .. } => self.record(run, &path, Change::Removed)?,
                Step::Add { .. } => self.record(run, &path, Change::Added)?,
                Step::MakeDirectory { .. } => {
                    self.record(run, &path, Change::Added)?;
                    new_directory = Some(path);
                }
                Step::OldAttributes { attributes, .. } => {
                    self.directories.entry(path).or_default().attributes.get_or_insert((run, attributes));
                }
                Step::SetAttributes { .. } => {}
            }
        }
        Ok(())
    }

    fn record(&mut self, run: usize, path: &Path, change: Change) -> Result<()> {
        let (parent, name) = split(path)?;
        let history = self.directories.entry(parent.to_owned()).or_default();
        history.entries.entry(name.to_owned()).or_insert((run, change));
        Ok(())
    }

    fn directory_of(&self, run: usize) -> Result<Node> {
        self.root.get(Path::new(VERSIONS).join(self.versions[run].to_string()))
    }

    pub fn find(&self, path: &Path) -> Result<Option<Entry>> {
        let mut entry = Entry { path: PathBuf::new(), node: self.root.get(CURRENT)?, last_run: IN_CURRENT };
        for name in path {
            let Some(child) = self.child(&entry, name)? else { return Ok(None) };
            entry = child;
        }
        Ok(Some(entry))
    }

    /// The names that a directory may have. [`View::child`] decides for each.
    pub fn candidates(&self, directory: &Entry) -> Result<BTreeSet<OsString>> {
        let touched =
            self.directories.get(&directory.path).into_iter().flat_map(|history| history.entries.keys());
        Ok(directory.node.names()?.into_iter().chain(touched.cloned()).collect())
    }

    pub fn child(&self, parent: &Entry, name: &OsStr) -> Result<Option<Entry>> {
        let path = parent.path.join(name);
        let change = self.directories.get(&parent.path).and_then(|history| history.entries.get(name));
        Ok(match change.filter(|(run, _)| *run <= parent.last_run) {
            None => parent.node.child(name)?.map(|node| Entry { path, node, last_run: parent.last_run }),
            Some((_, Change::Added)) => None,
            Some(&(run, Change::Removed)) => {
                let node = self.directory_of(run)?.get(Path::new(FILES).join(&path))?;
                Some(Entry { path, node, last_run: run })
            }
        })
    }

    pub fn attributes(&self, entry: &Entry) -> Result<Attributes> {
        match self.directories.get(&entry.path).and_then(|history| history.attributes.as_ref()) {
            Some((run, attributes)) if *run <= entry.last_run => Ok(attributes.clone()),
            _ if entry.last_run == IN_CURRENT => self.overflow.attributes(&entry.path, &entry.node),
            _ => Attributes::of_copy(&entry.node),
        }
    }
}
