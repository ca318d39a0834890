//! A private directory in the top of the tree. Directories wait there for their places, and entries are deleted there.
//!
//! 1. What a rollback deletes does not stay in a trash (`a_rollback_keeps_quotas_and_leaves_the_trash_alone`).

use std::cell::OnceCell;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use backup::Node;
use rustix::fs::{self, AtFlags, XattrFlags};
use wire::id::SnapshotId;

use crate::user::clone::tree;
use crate::user::trash;
use crate::user::volume::shown;

pub(super) struct Workspace<'a> {
    /// The top of the live tree.
    pub top: &'a Node,
    pub top_path: &'a Path,
    /// No other run has this name.
    pub name: String,
    directory: OnceCell<Node>,
}

impl<'a> Workspace<'a> {
    pub fn new(top: &'a Node, top_path: &'a Path, start: SnapshotId) -> Workspace<'a> {
        let name = format!(".brickyard-rollback-{}", start.0);
        Workspace { top, top_path, name, directory: OnceCell::new() }
    }

    pub fn path(&self) -> PathBuf {
        self.top_path.join(&self.name)
    }

    /// Creates the directory at its first use. That fails while a quota is used up.
    pub fn directory(&self) -> Result<&Node> {
        if let Some(directory) = self.directory.get() {
            return Ok(directory);
        }
        let directory = tree::create_directory(self.top, self.name.as_ref())
            .with_context(|| format!("cannot create {}", shown(&self.path())))?;
        // Only root can list and set rules. A cluster without one gets none, because it would slow all removals.
        if trash::attribute(&directory.handle(), trash::ALL).is_ok_and(|rules| !rules.is_empty()) {
            let _emptied_otherwise =
                fs::setxattr(directory.handle(), trash::RULE, b"off", XattrFlags::empty());
        }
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
