//! A private directory in the top of the tree. Directories wait there for their places, and entries are deleted there.
//!
//! 1. What a rollback deletes does not stay in a trash (`a_rollback_keeps_quotas_and_leaves_the_trash_alone`).

use std::cell::{Cell, OnceCell};
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use rustix::fs::{self, AtFlags};
use trees::Node;
use wire::id::SnapshotId;
use wire::meta::volume::ROLLBACK_PREFIX;

use crate::user::trash;
use crate::user::volume::shown;

pub(super) struct Workspace<'a> {
    /// The top of the live tree.
    pub top: &'a Node,
    pub top_path: &'a Path,
    /// No other run has this name.
    name: String,
    /// The number of temporary names so far.
    names: Cell<u64>,
    directory: OnceCell<Node>,
}

impl<'a> Workspace<'a> {
    pub fn new(top: &'a Node, top_path: &'a Path, start: SnapshotId) -> Workspace<'a> {
        let name = format!("{ROLLBACK_PREFIX}{}", start.0);
        Workspace { top, top_path, name, names: Cell::new(0), directory: OnceCell::new() }
    }

    pub fn path(&self) -> PathBuf {
        self.top_path.join(&self.name)
    }

    /// A name that no other entry has. No quota rejects a step that concerns an entry with such a name.
    pub fn temporary_name(&self) -> OsString {
        format!("{}-{}", self.name, self.names.replace(self.names.get() + 1)).into()
    }

    /// Creates the directory at its first use.
    pub fn directory(&self) -> Result<&Node> {
        if let Some(directory) = self.directory.get() {
            return Ok(directory);
        }
        let directory = trees::workspace::create(self.top, self.name.as_ref())
            .with_context(|| format!("cannot create {}", shown(&self.path())))?;
        // Only root can list and set rules.
        let _emptied_otherwise = trees::workspace::disable_trash(&directory);
        Ok(self.directory.get_or_init(|| directory))
    }

    pub fn remove(&self) -> Result<()> {
        if self.directory.get().is_none() {
            return Ok(());
        }
        fs::unlinkat(self.top, self.name.as_str(), AtFlags::REMOVEDIR)
            .with_context(|| format!("cannot remove {}", shown(&self.path())))?;
        trash::discard(&self.path())
    }
}
