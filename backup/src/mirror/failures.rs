//! The entries in which a copy differs from its snapshot. The next run copies them again.
//!
//! The list is a file in the target's workspace, and is named after the snapshot.
//!
//! 1. The list is durable before its snapshot counts as a copy (`an_entry_that_cannot_be_copied_is_tried_again`).

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use serde::{Deserialize, Serialize};
use trees::{Bytes, Node};

use super::workspace::{self, Workspace};
use crate::Monitor;

const FORMAT: u32 = 1;
const PREFIX: &str = "failures-";
const TEMPORARY: &str = "failures-new";

/// How much of an entry can be wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Scope {
    /// The attributes of a directory.
    Attributes,
    /// The entry and everything below it. It can also be missing on either side.
    Entry,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Failures(BTreeMap<PathBuf, (Scope, String)>);

#[derive(Serialize, Deserialize)]
struct Stored {
    format: u32,
    /// Each path with its scope and the reason.
    failures: Vec<(Bytes, Scope, String)>,
}

fn file_name(snapshot: &str) -> String {
    format!("{PREFIX}{snapshot}.json")
}

impl Failures {
    pub fn add(&mut self, path: &Path, scope: Scope, reason: String) {
        if !self.covers(path) {
            self.0.insert(path.to_owned(), (scope, reason));
        }
    }

    pub fn extend(&mut self, other: Failures) {
        other.0.into_iter().for_each(|(path, (scope, reason))| self.add(&path, scope, reason));
    }

    /// Whether a path lies in or below an entry that has failed as a whole.
    pub fn covers(&self, path: &Path) -> bool {
        !self.0.is_empty() && path.ancestors().any(|top| matches!(self.0.get(top), Some((Scope::Entry, _))))
    }

    pub fn contains(&self, path: &Path) -> bool {
        self.0.contains_key(path)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&Path, Scope)> {
        self.0.iter().map(|(path, (scope, _))| (path.as_path(), *scope))
    }

    pub fn count(&self) -> u64 {
        self.0.len() as u64
    }

    pub fn report(&self, monitor: &mut dyn Monitor) {
        self.0.iter().for_each(|(path, (_, reason))| monitor.failed(path, &anyhow!("{reason}")));
    }

    /// The list that a volume has for its copy of a snapshot.
    pub fn load(root: &Path, snapshot: &str) -> Result<Failures> {
        let (name, mut all) = (file_name(snapshot), Failures::default());
        let Some(directory) = workspace::directory(&Node::open_directory(root)?)? else { return Ok(all) };
        let cannot = || format!("cannot read {name} in {}", root.join(workspace::DIRECTORY).display());
        let Some(text) = directory.read(&name).with_context(cannot)? else { return Ok(all) };
        let Stored { format, failures } = serde_json::from_slice(&text).with_context(cannot)?;
        ensure!(format == FORMAT, "{name} has format {format}, and this program reads format {FORMAT}");
        all.0.extend(failures.into_iter().map(|(path, scope, reason)| (path.into_path(), (scope, reason))));
        Ok(all)
    }

    /// Replaces the list of a snapshot atomically and durably. It fails if the run has lost its lock.
    pub fn store(&self, workspace: &Workspace, snapshot: &str) -> Result<()> {
        let directory = &workspace.directory;
        let store = || -> Result<()> {
            if self.0.is_empty() {
                return Ok(directory.remove(file_name(snapshot))?);
            }
            let failures =
                self.0.iter().map(|(path, (scope, reason))| (path.as_path().into(), *scope, reason.clone()));
            directory.remove(TEMPORARY)?;
            let mut file = directory.create(TEMPORARY)?;
            file.write_all(&serde_json::to_vec(&Stored { format: FORMAT, failures: failures.collect() })?)?;
            file.sync_all()?;
            Ok(directory.rename(TEMPORARY, directory, file_name(snapshot))?)
        };
        store().context("cannot store the list of failed entries")?;
        workspace.sync()
    }

    /// Whether a workspace has any list.
    pub fn are_stored(workspace: &Workspace) -> Result<bool> {
        Ok(workspace.directory.names()?.iter().any(|name| name.to_string_lossy().starts_with(PREFIX)))
    }

    /// Removes the lists of all other snapshots.
    pub fn remove_others(workspace: &Workspace, snapshot: &str) -> Result<()> {
        workspace.remove_where(|name| name.starts_with(PREFIX) && name != file_name(snapshot))
    }
}
