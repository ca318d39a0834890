//! The entries under which the kernel has each inode. It does no I/O.

use std::collections::{HashMap, HashSet};

use wire::id::Ino;
use wire::meta::Place;

/// The most earlier places that are remembered of one directory.
const MAX_EARLIER: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Places {
    /// The entry of each directory.
    places: HashMap<Ino, Place>,
    /// The entries of each other inode.
    links: HashMap<Ino, Vec<Place>>,
    /// The last inode that the kernel has got under each entry. It has dropped any earlier one from there.
    occupants: HashMap<Place, Ino>,
    /// The directories that the kernel may have elsewhere. It refuses to move an entry while a `rename` holds its locks.
    /// Each has its earlier places, with the latest last.
    uncertain: HashMap<Ino, Vec<Place>>,
    /// The directories whose entries the kernel may have dropped.
    pathless: HashSet<Ino>,
}

/// The entries of directories and of other inodes, for a successor process.
pub(in crate::mount) type SavedPlaces = [Vec<(Ino, Place)>; 2];

impl Places {
    pub(super) fn has(&self, ino: Ino) -> bool {
        self.places.contains_key(&ino) || self.links.contains_key(&ino)
    }

    pub(super) fn directories(&self) -> Vec<Ino> {
        self.places.keys().copied().collect()
    }

    pub(super) fn links(&self, ino: Ino) -> &[Place] {
        self.links.get(&ino).map_or(&[], Vec::as_slice)
    }

    /// Adds an entry of an inode other than a directory.
    pub(super) fn link(&mut self, ino: Ino, place: Place) {
        if self.occupants.get(&place) != Some(&ino) {
            self.links.entry(ino).or_insert_with(|| Vec::with_capacity(1)).push(place.clone());
            self.occupy(place, ino);
        }
    }

    /// Removes such an entry. Returns false if another inode has taken the place.
    pub(super) fn unlink(&mut self, ino: Ino, place: &Place) -> bool {
        self.occupants.get(place) == Some(&ino) && self.vacate(place).is_some()
    }

    /// Removes an entry, and returns its inode.
    pub(super) fn vacate(&mut self, place: &Place) -> Option<Ino> {
        let ino = self.occupants.remove(place)?;
        self.links.entry(ino).and_modify(|links| links.retain(|other| other != place));
        Some(ino)
    }

    fn occupy(&mut self, place: Place, ino: Ino) {
        self.doubt(&place);
        self.vacate(&place);
        self.occupants.insert(place, ino);
    }

    /// The kernel may drop its entry in this place.
    pub(super) fn doubt(&mut self, place: &Place) {
        if let Some(dir) = self.occupants.get(place).copied().filter(|ino| self.places.contains_key(ino)) {
            self.uncertain.entry(dir).or_default();
            self.pathless.insert(dir);
        }
    }

    /// Marks a directory as possibly without a path, if another machine has moved it.
    pub(super) fn doubt_if_moved(&mut self, dir: Ino) {
        self.pathless.extend(self.uncertain.contains_key(&dir).then_some(dir));
    }

    pub(super) fn take_pathless(&mut self) -> HashSet<Ino> {
        std::mem::take(&mut self.pathless)
    }

    pub(super) fn save(&self) -> SavedPlaces {
        let links =
            self.links.iter().flat_map(|(ino, places)| places.iter().map(|place| (*ino, place.clone())));
        [self.places.clone().into_iter().collect(), links.collect()]
    }

    pub(super) fn restore(&mut self, [directories, links]: SavedPlaces) {
        directories.into_iter().for_each(|(dir, place)| _ = self.set(dir, place));
        links.into_iter().for_each(|(ino, place)| self.link(ino, place));
    }

    pub(super) fn get(&self, dir: Ino) -> Option<&Place> {
        self.places.get(&dir)
    }

    /// Whether the kernel is known to have a directory in this place.
    pub(super) fn is_at(&self, dir: Ino, place: &Place) -> bool {
        self.get(dir) == Some(place) && !self.uncertain.contains_key(&dir)
    }

    /// The places in which the kernel may have a directory. They leave out those that another directory has taken.
    pub(super) fn possible(&self, dir: Ino) -> Vec<Place> {
        let earlier = self.uncertain.get(&dir).into_iter().flatten();
        let earlier = earlier.filter(|place| !self.occupants.contains_key(place));
        let recorded = self.get(dir).filter(|place| self.occupants.get(place) == Some(&dir));
        recorded.into_iter().chain(earlier).cloned().collect()
    }

    /// Returns the parent that the directory had before.
    pub(super) fn set(&mut self, dir: Ino, place: Place) -> Option<Ino> {
        let is_uncertain = self.get(dir).is_some() && !self.is_at(dir, &place);
        let mut earlier = self.uncertain.remove(&dir).unwrap_or_default();
        earlier.extend(self.get(dir).cloned());
        earlier.retain(|other| *other != place);
        earlier.drain(..earlier.len().saturating_sub(MAX_EARLIER));
        let before = self.remove(dir);
        self.uncertain.extend(is_uncertain.then_some((dir, earlier)));
        self.occupy(place.clone(), dir);
        self.places.insert(dir, place);
        before
    }

    /// The kernel has dropped an inode.
    pub(super) fn forget(&mut self, ino: Ino) {
        self.remove(ino);
        self.pathless.remove(&ino);
        self.links.remove(&ino).iter().flatten().for_each(|place| _ = self.occupants.remove(place));
    }

    /// Returns the parent that the directory had.
    fn remove(&mut self, dir: Ino) -> Option<Ino> {
        let place = self.places.remove(&dir)?;
        self.uncertain.remove(&dir);
        if self.occupants.get(&place) == Some(&dir) {
            self.occupants.remove(&place);
        }
        Some(place.parent)
    }

    /// Follows a rename through this kernel. Returns the inode that it has replaced.
    pub(super) fn rename(&mut self, from: Place, to: Place, exchanges: bool) -> Option<Ino> {
        let source = self.vacate(&from);
        let target = self.vacate(&to);
        for (ino, place) in [(source, to), (target.filter(|_| exchanges), from)] {
            match ino {
                Some(ino) if self.links.contains_key(&ino) => self.link(ino, place),
                Some(dir) => {
                    self.set(dir, place);
                    self.uncertain.remove(&dir);
                }
                None => {}
            }
        }
        target.filter(|_| !exchanges)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::meta::Name;

    use super::*;

    fn at(name: &'static str) -> Place {
        Place { parent: Ino::ROOT, name: Name::new(name.as_bytes()).unwrap() }
    }

    #[test]
    fn renames_move_and_replace_directories() {
        let mut places = Places::default();
        places.set(Ino(5), at("a"));
        places.set(Ino(6), at("b"));
        places.rename(at("a"), at("b"), true);
        assert_eq!([places.get(Ino(5)), places.get(Ino(6))], [Some(&at("b")), Some(&at("a"))]);
        assert_eq!([places.possible(Ino(5)), places.possible(Ino(6))], [[at("b")], [at("a")]]);

        places.rename(at("a"), at("b"), false);
        assert_eq!([places.possible(Ino(5)), places.possible(Ino(6))], [vec![], vec![at("b")]]);
        places.remove(Ino(5));
        assert_eq!(places.possible(Ino(6)), [at("b")]);
        places.remove(Ino(6));
        assert!(places.occupants.is_empty());
    }

    #[test]
    fn links_follow_renames_and_leave_with_their_inode() {
        let mut places = Places::default();
        ["a", "b", "a"].into_iter().for_each(|name| places.link(Ino(5), at(name)));
        places.link(Ino(6), at("c"));
        assert_eq!(places.rename(at("a"), at("c"), false), Some(Ino(6)));
        assert_eq!([places.links(Ino(5)), places.links(Ino(6))], [&[at("b"), at("c")][..], &[]]);
        places.set(Ino(7), at("b"));
        assert!(!places.unlink(Ino(5), &at("b")), "a directory has taken the place");
        let mut successor = Places::default();
        successor.restore(places.save());
        assert_eq!((successor.links(Ino(5)), successor.get(Ino(7))), (&[at("c")][..], Some(&at("b"))));
        (5..8).for_each(|ino| places.forget(Ino(ino)));
        assert!(places.occupants.is_empty() && places.links.is_empty());
    }

    #[test]
    fn a_directory_whose_place_is_taken_or_doubted_may_have_no_path() {
        let mut places = Places::default();
        [(5, "a"), (6, "b"), (7, "c"), (7, "c")]
            .into_iter()
            .for_each(|(dir, name)| _ = places.set(Ino(dir), at(name)));
        places.doubt(&at("a"));
        places.link(Ino(8), at("b"));
        assert_eq!(places.take_pathless(), [Ino(5), Ino(6)].into());
        assert!(!places.is_at(Ino(5), &at("a")) && places.is_at(Ino(7), &at("c")));
    }

    #[test]
    fn a_moved_directory_may_still_be_in_its_earlier_places() {
        let mut places = Places::default();
        ["a", "b", "c", "c"].into_iter().for_each(|name| _ = places.set(Ino(5), at(name)));
        assert_eq!(places.possible(Ino(5)), [at("c"), at("a"), at("b")]);
        places.set(Ino(6), at("a"));
        assert_eq!(places.possible(Ino(5)), [at("c"), at("b")]);
        places.rename(at("c"), at("d"), false);
        assert_eq!(places.possible(Ino(5)), [at("d")]);
    }

    #[test]
    fn only_a_local_rename_is_certain_to_move_an_entry() {
        let mut places = Places::default();
        places.set(Ino(5), at("a"));
        places.set(Ino(5), at("a"));
        assert!(places.is_at(Ino(5), &at("a")));
        for _ in 0..2 {
            places.set(Ino(5), at("b"));
            assert!(!places.is_at(Ino(5), &at("b")));
        }
        places.rename(at("b"), at("c"), false);
        assert!(places.is_at(Ino(5), &at("c")));
    }
}
