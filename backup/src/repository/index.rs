//! The paths of each source inode in `current/`, other than directories.
//!
//! The journal reports a change under one hard link only. The index supplies the others. It can also list paths that an
//! inode no longer has, which costs one needless comparison each. One file covers a range of inode numbers, so a lookup
//! reads one small file.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use trees::{Bytes, Node, sync_unless_local};

use crate::Monitor;

const INDEX: &str = "index";
/// In `incoming`, the files that replace their namesakes in the index.
const UPDATES: &str = "index-updates";
const INODES_PER_FILE: u64 = 128;
/// The most additions that wait in memory.
const MAX_PENDING: usize = 4096;
/// The size of a file with no entries, which holds `[]`.
const EMPTY_FILE_BYTES: u64 = 2;

type Entries = BTreeSet<(u64, Bytes)>;

/// Reads the index of the previous run, and stages that of this run.
pub(crate) struct Index {
    committed: Node,
    staged: Node,
    is_rebuilt: bool,
    pending: Vec<(u64, Bytes)>,
}

impl Index {
    /// Stages changes to the index.
    pub fn update(root: &Node, incoming: &Node) -> Result<Index> {
        let (committed, staged) = (root.get(INDEX)?, incoming.ensure_directory(UPDATES)?);
        Ok(Index { committed, staged, is_rebuilt: false, pending: Vec::new() })
    }

    /// Stages a new index, for a run that visits every path.
    pub fn rebuild(root: &Node, incoming: &Node) -> Result<Index> {
        incoming.remove(UPDATES)?;
        let (committed, staged) = (root.ensure_directory(INDEX)?, incoming.ensure_directory(INDEX)?);
        Ok(Index { committed, staged, is_rebuilt: true, pending: Vec::new() })
    }

    pub fn is_rebuilt(&self) -> bool {
        self.is_rebuilt
    }

    /// The paths of an inode after the previous run.
    pub fn paths(&self, inode: u64) -> Result<Vec<PathBuf>> {
        let entries = read(&self.committed, inode / INODES_PER_FILE)?.unwrap_or_default();
        Ok(entries.into_iter().filter(|entry| entry.0 == inode).map(|entry| entry.1.into_path()).collect())
    }

    /// Removes inodes and returns their paths. The run adds the paths again that still exist.
    pub fn take(&mut self, inodes: &BTreeSet<u64>) -> Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        for file in inodes.iter().map(|inode| inode / INODES_PER_FILE).collect::<BTreeSet<_>>() {
            let (taken, rest): (Entries, Entries) =
                self.load(file)?.into_iter().partition(|entry| inodes.contains(&entry.0));
            if !taken.is_empty() {
                self.store(file, &rest)?;
                paths.extend(taken.into_iter().map(|entry| entry.1.into_path()));
            }
        }
        Ok(paths)
    }

    pub fn add(&mut self, inode: u64, path: &Path) -> Result<()> {
        self.pending.push((inode, path.into()));
        if self.pending.len() < MAX_PENDING { Ok(()) } else { self.flush() }
    }

    pub fn flush(&mut self) -> Result<()> {
        let mut files = BTreeMap::<u64, Entries>::new();
        for entry in self.pending.drain(..) {
            files.entry(entry.0 / INODES_PER_FILE).or_default().insert(entry);
        }
        for (file, mut entries) in files {
            entries.append(&mut self.load(file)?);
            self.store(file, &entries)?;
        }
        Ok(())
    }

    fn load(&self, file: u64) -> Result<Entries> {
        Ok(match read(&self.staged, file)? {
            Some(entries) => entries,
            None if self.is_rebuilt => Entries::new(),
            None => read(&self.committed, file)?.unwrap_or_default(),
        })
    }

    fn store(&self, file: u64, entries: &Entries) -> Result<()> {
        let name = file.to_string();
        self.staged.remove(&name)?;
        let mut file = self.staged.create(&name)?;
        let written = file.write_all(&serde_json::to_vec(entries)?);
        written.and_then(|()| sync_unless_local(&file)).context("cannot write the index")
    }
}

fn read(directory: &Node, file: u64) -> Result<Option<Entries>> {
    let Some(text) = directory.read(&file.to_string())? else { return Ok(None) };
    let damaged = || format!("{INDEX}/{file} is damaged; remove the directory {INDEX} and run with --full");
    serde_json::from_slice(&text).with_context(damaged).map(Some)
}

/// Moves the staged index into place. It can be repeated after a crash.
pub(super) fn install(root: &Node, incoming: &Node, monitor: &mut dyn Monitor) -> Result<()> {
    if incoming.child(INDEX)?.is_some() {
        root.remove(INDEX)?;
        monitor.checkpoint()?;
        incoming.rename(INDEX, root, INDEX)?;
    } else if let Some(updates) = incoming.child(UPDATES)? {
        let index = root.get(INDEX)?;
        for name in updates.names()? {
            monitor.checkpoint()?;
            updates.rename(&name, &index, &name)?;
            if index.get(&name)?.meta.len() == EMPTY_FILE_BYTES {
                index.remove(&name)?;
            }
        }
    }
    Ok(())
}
