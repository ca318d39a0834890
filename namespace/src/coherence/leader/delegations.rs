//! Who has which directory for itself, as who leads knows it, and what is asked of whom (`docs/internals/caching.md`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use wire::id::{Ino, SessionId};

use crate::store::records;

/// See the module's head.
#[derive(Debug, Default)]
pub struct Estates {
    holders: Arc<records::Estates>,
    wanted: BTreeMap<SessionId, BTreeSet<Ino>>,
}

impl Estates {
    /// It is so from now on.
    pub fn set(&mut self, holders: Arc<records::Estates>) {
        self.wanted.retain(|_, dirs| {
            dirs.retain(|dir| holders.contains_key(dir));
            !dirs.is_empty()
        });
        self.holders = holders;
    }

    /// Has those asked who have some of these directories for themselves, except a session that may. Who that is.
    pub fn ask(&mut self, except: Option<SessionId>, dirs: &[Ino]) -> BTreeSet<SessionId> {
        let mut asked = BTreeSet::new();
        if self.holders.is_empty() {
            return asked;
        }
        for dir in dirs {
            if let Some(holder) = self.holders.get(dir).copied().filter(|holder| Some(*holder) != except) {
                self.wanted.entry(holder).or_default().insert(*dir);
                asked.insert(holder);
            }
        }
        asked
    }

    /// Whether a session has a directory for itself.
    pub fn is_of(&self, session: SessionId, dir: Ino) -> bool {
        self.holders.get(&dir) == Some(&session)
    }

    /// Whether any session has a directory for itself.
    pub fn is_taken(&self, dir: Ino) -> bool {
        self.holders.contains_key(&dir)
    }

    /// Whether none of these belongs to another session.
    pub fn are_free(&self, session: SessionId, dirs: &[Ino]) -> bool {
        self.holders.is_empty()
            || dirs.iter().all(|dir| self.holders.get(dir).is_none_or(|holder| *holder == session))
    }

    /// What a session is to be asked for, once each time that somebody wants it.
    pub fn wanted(&mut self, session: SessionId) -> Vec<Ino> {
        self.wanted.remove(&session).into_iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only others are asked, and for what they have.
    #[test]
    fn who_has_a_directory_is_asked_for_it() {
        let (one, other) = (SessionId(1), SessionId(2));
        let mut estates = Estates::default();
        assert!(estates.ask(Some(one), &[Ino(7)]).is_empty());
        estates.set(Arc::new(records::Estates::from([(Ino(7), one), (Ino(8), other)])));
        assert!(estates.ask(Some(one), &[Ino(7), Ino(9)]).is_empty());
        assert_eq!(estates.ask(Some(other), &[Ino(7), Ino(8)]), BTreeSet::from([one]));
        assert_eq!((estates.wanted(one), estates.wanted(one)), (vec![Ino(7)], Vec::new()));
        assert_eq!(estates.ask(None, &[Ino(7), Ino(8)]), BTreeSet::from([one, other]));
        estates.set(Arc::new(records::Estates::from([(Ino(8), other)])));
        assert_eq!((estates.wanted(one), estates.wanted(other)), (Vec::new(), vec![Ino(8)]));
    }
}
