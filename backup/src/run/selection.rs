//! The part of a tree that a run compares.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::Path;

use trees::MAX_DEPTH;

/// An entry to compare, and what to compare below it.
#[derive(Debug)]
pub(super) enum Selection {
    Subtree,
    Entries(BTreeMap<OsString, Selection>),
}

impl Selection {
    /// Selects one entry and nothing below it.
    pub fn entry() -> Selection {
        Selection::Entries(BTreeMap::new())
    }

    /// Adds the entry at a path, and its ancestors.
    pub fn add_entry(&mut self, path: &Path) {
        self.descend(path);
    }

    /// Adds the entry at a path, its ancestors and everything below it.
    pub fn add_subtree(&mut self, path: &Path) {
        *self.descend(path) = Selection::Subtree;
    }

    /// What to compare at a selected name in this directory.
    pub fn below(&self, name: &OsStr) -> &Selection {
        match self {
            Selection::Subtree => self,
            Selection::Entries(entries) => entries.get(name).unwrap_or(&Selection::Subtree),
        }
    }

    /// Whether the entry at a path is selected, alone or with a subtree or as an ancestor.
    pub fn contains(&self, path: &Path) -> bool {
        let found = path.iter().try_fold(self, |selection, name| match selection {
            Selection::Subtree => Some(selection),
            Selection::Entries(entries) => entries.get(name),
        });
        found.is_some()
    }

    /// Stops early at a selected subtree, and at the depth where the comparison reports a path as too deep.
    fn descend(&mut self, path: &Path) -> &mut Selection {
        path.iter().take(MAX_DEPTH + 1).fold(self, |selection, name| match selection {
            Selection::Subtree => selection,
            Selection::Entries(entries) => entries.entry(name.to_owned()).or_insert_with(Selection::entry),
        })
    }
}
