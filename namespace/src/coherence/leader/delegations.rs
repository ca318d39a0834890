//! The leader's copy of the delegations, and the recalls that it has yet to deliver (`docs/internals/caching.md`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use wire::id::{Ino, SessionId};

use crate::store::records;

/// The holder of each delegated directory, and the undelivered recalls of each session.
#[derive(Debug, Default)]
pub struct DelegationTable {
    holders: Arc<records::DelegationHolders>,
    recalls: BTreeMap<SessionId, BTreeSet<Ino>>,
}

impl DelegationTable {
    /// Replaces the holders, and drops the recalls of directories that are no longer delegated.
    pub fn set_holders(&mut self, holders: Arc<records::DelegationHolders>) {
        self.recalls.retain(|_, dirs| {
            dirs.retain(|dir| holders.contains_key(dir));
            !dirs.is_empty()
        });
        self.holders = holders;
    }

    /// Queues recalls of those `dirs` that are delegated to a session other than `except`. Returns their holders.
    pub fn recall(&mut self, except: Option<SessionId>, dirs: &[Ino]) -> BTreeSet<SessionId> {
        let mut recalled = BTreeSet::new();
        if self.holders.is_empty() {
            return recalled;
        }
        for dir in dirs {
            if let Some(holder) = self.holders.get(dir).copied().filter(|holder| Some(*holder) != except) {
                self.recalls.entry(holder).or_default().insert(*dir);
                recalled.insert(holder);
            }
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

    /// Whether none of `dirs` is delegated to another session.
    pub fn none_held_by_others(&self, session: SessionId, dirs: &[Ino]) -> bool {
        self.holders.is_empty()
            || dirs.iter().all(|dir| self.holders.get(dir).is_none_or(|holder| *holder == session))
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
}
