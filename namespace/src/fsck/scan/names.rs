//! Finds the names of an inode without having all names in memory.
//!
//! In a consistent state, the back links of an inode lead through the listing to each of its entries. The scan of the
//! entries remembers those that cannot be found that way. The two sets together are all names, whatever is damaged.

use std::collections::{BTreeMap, BTreeSet};

use wire::id::{DirCookie, Ino};
use wire::meta::Name;

use super::find;
use super::prefetch::Prefetched;
use crate::command::inconsistency::EntryName;
use crate::error::Error;
use crate::store::records::{BackLink, Entry, Listed};
use crate::store::{Read, keys};

/// The names of all inodes.
pub(super) struct Names<'a> {
    pub state: &'a Prefetched<'a>,
    /// The entries to which no back link leads.
    pub without_back_link: BTreeMap<Ino, Vec<EntryName>>,
    /// The highest inode number that an entry has.
    pub highest: Ino,
    /// Whether an entry is unreadable. An inode may then have more names than are known.
    pub is_incomplete: bool,
}

/// The back link in a key of [`keys::other_back_link`].
pub(super) fn other_back_link(key: &[u8]) -> BackLink {
    let (parent, cookie) = (keys::second(key).unwrap_or_default(), keys::third(key).unwrap_or_default());
    BackLink { parent: Ino(parent), cookie: DirCookie(cookie) }
}

impl Names<'_> {
    /// The names of an inode, in order.
    pub fn of(&self, ino: Ino) -> Result<Vec<EntryName>, Error> {
        let newest: Option<BackLink> = find(self.state, &keys::back_link(ino))?.readable();
        let others = self.state.all(&keys::other_back_links(ino))?;
        self.at(ino, newest.into_iter().chain(others.iter().map(|(key, _)| other_back_link(key))))
    }

    /// Like [`Names::of`], for a caller that has already read the inode's back links.
    pub fn at(
        &self,
        ino: Ino,
        back_links: impl IntoIterator<Item = BackLink>,
    ) -> Result<Vec<EntryName>, Error> {
        let mut names: BTreeSet<EntryName> =
            self.without_back_link.get(&ino).into_iter().flatten().cloned().collect();
        for back_link in back_links {
            names.extend(self.name_at(ino, back_link)?.map(|name| (back_link.parent, name)));
        }
        Ok(names.into_iter().collect())
    }

    /// The name that a back link leads to, if the listing and the entry agree that it belongs to this inode.
    pub fn name_at(&self, ino: Ino, back_link: BackLink) -> Result<Option<Name>, Error> {
        let listed =
            find::<Listed>(self.state, &keys::listed(back_link.parent, back_link.cookie))?.readable();
        let Some(Listed { name, .. }) = listed else { return Ok(None) };
        let entry = find::<Entry>(self.state, &keys::entry(back_link.parent, &name))?.readable();
        Ok(entry.is_some_and(|entry| (entry.ino, entry.cookie) == (ino, back_link.cookie)).then_some(name))
    }
}

/// The directory of the last of these names, or inode 0.
pub(super) fn named_in(names: &[EntryName]) -> Ino {
    names.last().map_or(Ino(0), |(parent, _)| *parent)
}
