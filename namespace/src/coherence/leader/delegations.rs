//! The leader's copy of the delegations, and the recalls that it has yet to deliver (`docs/internals/caching.md`).
//!
//! A delegation *covers* the files whose link count and ctime its holder may change locally. The table treats a covered
//! file like the directory itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use wire::id::{Ino, SessionId};

use crate::store::records;

/// The holder of each delegated directory, and the undelivered recalls of each session.
#[derive(Debug, Default)]
pub struct DelegationTable {
    holders: Arc<records::DelegationHolders>,
    recalls: BTreeMap<SessionId, BTreeSet<Ino>>,
    /// The covered files of each directory.
    files: BTreeMap<Ino, Vec<Ino>>,
    /// The same by file, and then by directory.
    covered: BTreeSet<(Ino, Ino)>,
}

impl DelegationTable {
    /// Replaces the holders, and drops the recalls and the covered files of directories that are no longer delegated.
    pub fn set_holders(&mut self, holders: Arc<records::DelegationHolders>) {
        self.recalls.retain(|_, dirs| {
            dirs.retain(|dir| holders.contains_key(dir));
            !dirs.is_empty()
        });
        self.files.retain(|dir, files| {
            let is_held = holders.contains_key(dir);
            if !is_held {
                for file in files {
                    self.covered.remove(&(*file, *dir));
                }
            }
            is_held
        });
        self.holders = holders;
    }

    /// Has a delegation cover these files too, until it ends.
    pub fn cover(&mut self, dir: Ino, files: &[Ino]) {
        for &file in files {
            if self.covered.insert((file, dir)) {
                self.files.entry(dir).or_default().push(file);
            }
        }
    }

    /// The delegations that are one of `inodes` or cover one, with their holders, unless that is `except`.
    fn conflicts(&self, except: Option<SessionId>, inodes: &[Ino]) -> Vec<(Ino, SessionId)> {
        let covering =
            |ino: &Ino| self.covered.range((*ino, Ino(0))..=(*ino, Ino(u64::MAX))).map(|(_, dir)| dir);
        let dirs = inodes.iter().chain(inodes.iter().flat_map(covering));
        let held = dirs.filter_map(|dir| Some((*dir, *self.holders.get(dir)?)));
        held.filter(|(_, holder)| Some(*holder) != except).collect()
    }

    /// Queues recalls of the delegations that a session other than `except` holds on `inodes`. Returns their holders.
    pub fn recall(&mut self, except: Option<SessionId>, inodes: &[Ino]) -> BTreeSet<SessionId> {
        let mut recalled = BTreeSet::new();
        for (dir, holder) in self.conflicts(except, inodes) {
            self.recalls.entry(holder).or_default().insert(dir);
            recalled.insert(holder);
        }
        recalled
    }

    /// Whether a directory is delegated to this session.
    pub fn is_held_by(&self, session: SessionId, dir: Ino) -> bool {
        self.holders.get(&dir) == Some(&session)
    }

    /// Whether a directory is delegated to any session.
    pub fn is_delegated(&self, dir: Ino) -> bool {
        self.holders.contains_key(&dir)
    }

    /// Whether no delegation of another session is one of `inodes`, or covers one.
    pub fn none_held_by_others(&self, session: SessionId, inodes: &[Ino]) -> bool {
        self.conflicts(Some(session), inodes).is_empty()
    }

    /// Takes the undelivered recalls of a session. A request that still waits queues its recall again.
    pub fn take_recalls(&mut self, session: SessionId) -> Vec<Ino> {
        self.recalls.remove(&session).into_iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recalls_go_only_to_other_holders() {
        let (one, other) = (SessionId(1), SessionId(2));
        let mut table = DelegationTable::default();
        assert!(table.recall(Some(one), &[Ino(7)]).is_empty());
        table.set_holders(Arc::new(records::DelegationHolders::from([(Ino(7), one), (Ino(8), other)])));
        assert!(table.recall(Some(one), &[Ino(7), Ino(9)]).is_empty());
        assert_eq!(table.recall(Some(other), &[Ino(7), Ino(8)]), BTreeSet::from([one]));
        assert_eq!((table.take_recalls(one), table.take_recalls(one)), (vec![Ino(7)], Vec::new()));
        assert_eq!(table.recall(None, &[Ino(7), Ino(8)]), BTreeSet::from([one, other]));
        table.set_holders(Arc::new(records::DelegationHolders::from([(Ino(8), other)])));
        assert_eq!((table.take_recalls(one), table.take_recalls(other)), (Vec::new(), vec![Ino(8)]));
    }

    #[test]
    fn file_with_two_links_is_covered_until_both_delegations_end() {
        let [one, other, reader] = [1, 2, 3].map(SessionId);
        let file = Ino(20);
        let mut table = DelegationTable::default();
        table.set_holders(Arc::new(records::DelegationHolders::from([(Ino(7), one), (Ino(8), other)])));
        table.cover(Ino(7), &[file]);
        assert!(table.none_held_by_others(one, &[file]) && !table.none_held_by_others(other, &[file]));
        table.cover(Ino(8), &[file]);
        assert_eq!(table.recall(Some(reader), &[file]), BTreeSet::from([one, other]));
        assert_eq!(table.take_recalls(one), [Ino(7)]);
        table.set_holders(Arc::new(records::DelegationHolders::from([(Ino(8), other)])));
        assert_eq!(table.recall(Some(reader), &[file]), BTreeSet::from([other]));
        table.set_holders(Arc::default());
        assert!(table.covered.is_empty() && table.files.is_empty());
    }
}
