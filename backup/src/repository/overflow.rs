//! The attributes of those entries of `current/` whose copies cannot hold them.
//!
//! Brickyard allows an extended attribute of 64 KiB, and ext4 about 4 KiB for all of an inode's. The table is part of
//! the state, so it changes with `current/`. A plan records the rows that it drops, for the previous version.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;
use serde::{Deserialize, Serialize};
use trees::{Attributes, Bytes, Node};

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Overflow(BTreeMap<Bytes, Attributes>);

impl Overflow {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn get(&self, path: &Path) -> Option<&Attributes> {
        self.0.get(&path.into())
    }

    /// The attributes of the entry of `current/` at `path`, which is `copy`.
    pub fn attributes(&self, path: &Path, copy: &Node) -> Result<Attributes> {
        self.get(path).cloned().map_or_else(|| Attributes::of_copy(copy), Ok)
    }

    pub fn set(&mut self, path: &Path, attributes: Option<Attributes>) {
        match attributes {
            Some(attributes) => self.0.insert(path.into(), attributes),
            None => self.0.remove(&path.into()),
        };
    }

    /// Removes and returns the rows of the entries below a directory.
    pub fn take_below(&mut self, directory: &Path) -> Vec<(Bytes, Attributes)> {
        let bound = |last: u8| Bytes([Bytes::from(directory).0, vec![last]].concat());
        let paths: Vec<Bytes> =
            self.0.range(bound(b'/')..bound(b'/' + 1)).map(|(path, _)| path.clone()).collect();
        paths.iter().filter_map(|path| self.0.remove_entry(path)).collect()
    }
}
