//! Finds the names of an inode without having all names in memory.
//!
//! In a sound state, the place records of an inode lead through the listing to each of its entries. The scan of the
//! entries remembers those that cannot be found that way. Both together are all names, whatever is damaged.

use std::collections::{BTreeMap, BTreeSet};

use wire::id::{DirCookie, Ino};
use wire::meta::Name;

use super::find;
use crate::command::inconsistency::Named;
use crate::error::Error;
use crate::store::records::{Entry, Listed, Place};
use crate::store::{Read, keys};

/// The names of all inodes.
pub(super) struct Names<'a> {
    pub state: &'a dyn Read,
    /// The entries to which no place record leads.
    pub unplaced: BTreeMap<Ino, Vec<Named>>,
    /// The highest inode number that an entry has.
    pub highest: Ino,
    /// An entry is unreadable, so an inode may have more names than are known.
    pub is_blind: bool,
}

/// The place in a key of [`keys::other_place`].
pub(super) fn other_place(key: &[u8]) -> Place {
    let (parent, cookie) = (keys::second(key).unwrap_or_default(), keys::third(key).unwrap_or_default());
    Place { parent: Ino(parent), cookie: DirCookie(cookie) }
}

impl Names<'_> {
    /// The names of an inode, in order.
    pub fn of(&self, ino: Ino) -> Result<Vec<Named>, Error> {
        let newest: Option<Place> = find(self.state, &keys::place(ino))?.readable();
        let others = self.state.all(&keys::other_places(ino))?;
        self.at(ino, newest.into_iter().chain(others.iter().map(|(key, _)| other_place(key))))
    }

    /// The same where the inode's place records are known.
    pub fn at(&self, ino: Ino, places: impl IntoIterator<Item = Place>) -> Result<Vec<Named>, Error> {
        let mut names: BTreeSet<Named> = self.unplaced.get(&ino).into_iter().flatten().cloned().collect();
        for place in places {
            names.extend(self.name_at(ino, place)?.map(|name| (place.parent, name)));
        }
        Ok(names.into_iter().collect())
    }

    /// The name at a place, if the listing and the entry agree that it is this inode's.
    pub fn name_at(&self, ino: Ino, place: Place) -> Result<Option<Name>, Error> {
        let listed = find::<Listed>(self.state, &keys::listed(place.parent, place.cookie))?.readable();
        let Some(Listed { name, .. }) = listed else { return Ok(None) };
        let entry = find::<Entry>(self.state, &keys::entry(place.parent, &name))?.readable();
        Ok(entry.is_some_and(|entry| (entry.ino, entry.cookie) == (ino, place.cookie)).then_some(name))
    }
}

/// The directory of the last of these names, or inode 0.
pub(super) fn named_in(names: &[Named]) -> Ino {
    names.last().map_or(Ino(0), |(parent, _)| *parent)
}
