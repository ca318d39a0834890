//! Finds which inodes have a name below a directory, by following their back links.

use std::collections::HashMap;

use wire::id::Ino;

use crate::error::Error;
use crate::store::records::{BackLink, Inode};
use crate::store::{Read, keys};
use crate::txn::load;

/// A directory and everything below it.
pub struct Subtree<'a> {
    state: &'a dyn Read,
    /// Whether each directory that was visited is in the subtree.
    dirs: HashMap<Ino, bool>,
}

impl<'a> Subtree<'a> {
    /// `state` must not change while this exists.
    pub fn new(state: &'a dyn Read, top: Ino) -> Self {
        Self { state, dirs: HashMap::from([(top, true)]) }
    }

    /// Leaves out the entries of some directories, and all below them.
    #[must_use]
    pub fn without(mut self, dirs: &[Ino]) -> Self {
        self.dirs.extend(dirs.iter().map(|dir| (*dir, false)));
        self
    }

    /// Those of `inodes` that have an entry in a directory of the subtree.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn filter(&mut self, inodes: impl IntoIterator<Item = Ino>) -> Result<Vec<Ino>, Error> {
        let mut found = Vec::new();
        for ino in inodes {
            if self.has_entry_of(ino)? {
                found.push(ino);
            }
        }
        Ok(found)
    }

    fn has_entry_of(&mut self, ino: Ino) -> Result<bool, Error> {
        let newest: Option<BackLink> = load(self.state, &keys::back_link(ino))?;
        let others = self.state.all(&keys::other_back_links(ino))?;
        let others = others.iter().filter_map(|(key, _)| keys::second(key)).map(Ino);
        for dir in newest.map(|link| link.parent).into_iter().chain(others) {
            if self.contains(dir)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn contains(&mut self, mut dir: Ino) -> Result<bool, Error> {
        let mut path = Vec::new();
        let is_within = loop {
            if let Some(known) = self.dirs.get(&dir) {
                break *known;
            }
            // This entry ends the walk at the root, which is its own parent, and in a cycle of a damaged tree.
            self.dirs.insert(dir, false);
            path.push(dir);
            dir = load::<Inode>(self.state, &keys::inode(dir))?.map_or(dir, |inode| inode.parent);
        };
        self.dirs.extend(path.into_iter().map(|dir| (dir, is_within)));
        Ok(is_within)
    }
}
