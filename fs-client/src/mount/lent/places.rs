//! The entry under which the kernel has each directory. It does no I/O.

use std::collections::HashMap;

use wire::id::Ino;
use wire::meta::Place;

/// The most earlier places that are remembered of one directory.
const MAX_EARLIER: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Places {
    places: HashMap<Ino, Place>,
    /// The last directory that the kernel has got under each entry. It has dropped any earlier one from there.
    occupants: HashMap<Place, Ino>,
    /// The directories that the kernel may have elsewhere. It refuses to move an entry while a `rename` holds its locks.
    /// Each has its earlier places, with the latest last.
    uncertain: HashMap<Ino, Vec<Place>>,
}

impl Places {
    pub(super) fn get(&self, dir: Ino) -> Option<&Place> {
        self.places.get(&dir)
    }

    /// Whether the kernel is known to have a directory in this place.
    pub(super) fn is_at(&self, dir: Ino, place: &Place) -> bool {
        self.get(dir) == Some(place) && !self.uncertain.contains_key(&dir)
    }

    /// The kernel may not have a directory in its recorded place.
    pub(super) fn mark_uncertain(&mut self, dir: Ino) {
        if self.places.contains_key(&dir) {
            self.uncertain.entry(dir).or_default();
        }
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
        self.occupants.insert(place.clone(), dir);
        self.places.insert(dir, place);
        before
    }

    /// Returns the parent that the directory had.
    pub(super) fn remove(&mut self, dir: Ino) -> Option<Ino> {
        let place = self.places.remove(&dir)?;
        self.uncertain.remove(&dir);
        if self.occupants.get(&place) == Some(&dir) {
            self.occupants.remove(&place);
        }
        Some(place.parent)
    }

    /// Follows a rename through this kernel.
    pub(super) fn rename(&mut self, from: Place, to: Place, exchanges: bool) {
        let source = self.occupants.get(&from).copied();
        let target = self.occupants.get(&to).copied().filter(|_| exchanges);
        for (dir, place) in [(source, to), (target, from)] {
            if let Some(dir) = dir {
                self.set(dir, place);
                self.uncertain.remove(&dir);
            }
        }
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
