//! Carries the settings of the source's directories in a file of the workspace, which is part of each copy's snapshot.
//!
//! A run applies none. A quota could fail its copy, and a new trash would count as another process's change.

use std::path::Path;

use anyhow::{Context, Result};
use trees::Node;

use super::root;
use super::workspace::{self, Workspace};
use crate::settings::{NOT_RECORDED, Settings};

const FILE: &str = "settings.json";

/// The settings of the subtree `below` in a snapshot with the top directory `root`. A closed target has those of its source.
pub(crate) fn of_snapshot(root: &Node, below: &Path) -> Result<Option<Settings>> {
    if root::stand_in(root)?.is_none() {
        return Settings::of(&root.get(below)?);
    }
    Ok(carried(root)?.map(|all| all.below(below)))
}

/// The settings that a run has stored in a target, or in its snapshot.
pub(super) fn carried(root: &Node) -> Result<Option<Settings>> {
    workspace::directory(root)?.map_or(Ok(None), |directory| Settings::load(&directory, FILE))
}

/// Stores the settings of the snapshot with the top directory `source`. It can remove the quotas that they replace.
pub(super) fn carry(source: &Node, workspace: &Workspace, remove_quotas: bool) -> Result<()> {
    let settings = of_snapshot(source, Path::new(""))?;
    if remove_quotas {
        let removed =
            settings.as_ref().context(NOT_RECORDED).and_then(|all| all.remove_quotas(&workspace.root));
        removed.context("cannot remove the target's quotas")?;
    }
    // A damaged file is replaced too.
    if carried(&workspace.root).is_ok_and(|stored| stored == settings) {
        return Ok(());
    }
    Settings::store(settings.as_ref(), &workspace.directory, FILE)
}
