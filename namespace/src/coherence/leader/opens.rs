//! The files that sessions have open, so that inodes without a link live on and running programs are not written.
//!
//! 1. An inode that somebody has open is not freed, also when the opening and the freeing
//!    meet: whoever comes second sees the first (`opening_and_freeing_exclude_each_other`).
//! 2. A file that `create` found or made is open from before it could have been freed
//!    (`orphans_wait_for_creates_under_way`).
//! 3. A close that comes after a later opening closes nothing (`namespace/tests`: `a_late_close_frees_no_file`).

use std::collections::{BTreeSet, HashMap, HashSet};

use wire::id::{CallSeq, Ino, SessionId};
use wire::meta::Access;

/// A `create` under way that will open what it finds.
#[derive(Debug, PartialEq, Eq)]
pub struct Creating(u64);

/// Who has what open.
#[derive(Debug, Default)]
pub struct Opens {
    /// Each with the last call that opened it.
    by_session: HashMap<SessionId, HashMap<(Ino, Access), CallSeq>>,
    holders: HashMap<Ino, BTreeSet<(Access, SessionId)>>,
    /// Opens that wait for other sessions, and may still fail.
    pending: HashMap<Ino, Vec<(Access, SessionId)>>,
    freeing: HashSet<Ino>,
    next_create: u64,
    creating: BTreeSet<u64>,
    /// Orphans seen and not freed yet, with the number the next create had then.
    seen: HashMap<Ino, u64>,
}

/// Files that are open for writing count as open for reading: the write lease says who writes.
fn kind(access: Access) -> Access {
    if access == Access::Write { Access::Read } else { access }
}

impl Opens {
    /// The session has it open now, by this call; false if it is being freed.
    #[must_use]
    pub fn open(&mut self, session: SessionId, seq: CallSeq, ino: Ino, access: Access) -> bool {
        if self.freeing.contains(&ino) {
            return false;
        }
        let opened = self.by_session.entry(session).or_default().entry((ino, kind(access))).or_insert(seq);
        *opened = seq.max(*opened);
        self.holders.entry(ino).or_default().insert((kind(access), session));
        true
    }

    /// An open begins to wait. It counts as open until [`Opens::end_pending`]. False if the file is being freed.
    #[must_use]
    pub fn begin_pending(&mut self, session: SessionId, ino: Ino, access: Access) -> bool {
        if self.freeing.contains(&ino) {
            return false;
        }
        self.pending.entry(ino).or_default().push((access, session));
        true
    }

    /// A pending open has failed, or is recorded by [`Opens::open`].
    pub fn end_pending(&mut self, session: SessionId, ino: Ino, access: Access) {
        let Some(pending) = self.pending.get_mut(&ino) else { return };
        if let Some(index) = pending.iter().position(|open| *open == (access, session)) {
            pending.swap_remove(index);
        }
        if pending.is_empty() {
            self.pending.remove(&ino);
        }
    }

    /// The session has it open no more, unless a later call than this has opened it.
    pub fn close(&mut self, session: SessionId, seq: CallSeq, ino: Ino, access: Access) {
        let key = (ino, kind(access));
        if let Some(files) = self.by_session.get_mut(&session)
            && files.get(&key).is_some_and(|opened| *opened <= seq)
        {
            files.remove(&key);
            if files.is_empty() {
                self.by_session.remove(&session);
            }
            self.release(session, key);
        }
    }

    /// The session is over.
    pub fn end(&mut self, session: SessionId) {
        for key in self.by_session.remove(&session).unwrap_or_default().into_keys() {
            self.release(session, key);
        }
    }

    fn release(&mut self, session: SessionId, (ino, access): (Ino, Access)) {
        if let Some(holders) = self.holders.get_mut(&ino) {
            holders.remove(&(access, session));
            if holders.is_empty() {
                self.holders.remove(&ino);
            }
        }
    }

    /// Whether any session has a file open.
    pub fn is_open(&self, ino: Ino) -> bool {
        self.holders.contains_key(&ino) || self.pending.contains_key(&ino)
    }

    /// Whether this session has a file open.
    pub fn has_open(&self, session: SessionId, ino: Ino) -> bool {
        self.holders.get(&ino).is_some_and(|all| all.iter().any(|(_, holder)| *holder == session))
    }

    /// The sessions that execute a file.
    pub fn executors(&self, ino: Ino) -> Vec<SessionId> {
        let holders =
            self.holders.get(&ino).into_iter().flat_map(|all| all.range((Access::Execute, SessionId(0))..));
        let pending =
            self.pending.get(&ino).into_iter().flatten().filter(|(access, _)| *access == Access::Execute);
        holders.chain(pending).map(|(_, session)| *session).collect()
    }

    /// A create begins; hand what it gives to [`Opens::created`].
    pub fn creating(&mut self) -> Creating {
        let number = self.next_create;
        self.next_create += 1;
        self.creating.insert(number);
        Creating(number)
    }

    /// A create is over, and what it found is open.
    pub fn created(&mut self, create: &Creating) {
        self.creating.remove(&create.0);
    }

    /// Those of `orphans` that may be freed: nobody has them open, and from now on nobody can.
    pub fn free(&mut self, orphans: &[Ino]) -> Vec<Ino> {
        let oldest = self.creating.first().copied().unwrap_or(u64::MAX);
        let mut free = Vec::new();
        for ino in orphans {
            // Creates that begin once it is an orphan cannot find it.
            let seen = *self.seen.entry(*ino).or_insert(self.next_create);
            if oldest >= seen && !self.is_open(*ino) && self.freeing.insert(*ino) {
                free.push(*ino);
            }
        }
        free
    }

    /// The attempt to free these is over, one way or the other.
    pub fn freed(&mut self, inos: &[Ino]) {
        for ino in inos {
            self.freeing.remove(ino);
            self.seen.remove(ino);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: SessionId = SessionId(1);
    const B: SessionId = SessionId(2);
    const CALL: CallSeq = CallSeq(1);
    const X: Ino = Ino(7);

    /// Invariant 1.
    #[test]
    fn opening_and_freeing_exclude_each_other() {
        let mut opens = Opens::default();
        assert!(
            opens.open(A, CALL, X, Access::Read)
                && opens.open(A, CALL, X, Access::Read)
                && opens.open(B, CALL, X, Access::Read)
        );
        assert!(opens.free(&[X]).is_empty());
        opens.close(A, CALL, X, Access::Read);
        opens.close(A, CALL, X, Access::Read);
        assert!(opens.free(&[X]).is_empty());
        opens.end(B);
        assert_eq!(opens.free(&[X]), [X]);
        assert!(!opens.open(A, CALL, X, Access::Read));
        assert!(opens.free(&[X]).is_empty());
        opens.freed(&[X]);
        assert!(opens.open(A, CALL, X, Access::Read));
    }

    #[test]
    fn a_pending_open_counts_until_it_ends() {
        let mut opens = Opens::default();
        assert!(opens.begin_pending(A, X, Access::Execute) && opens.begin_pending(B, X, Access::Write));
        assert_eq!(opens.executors(X), [A]);
        opens.end_pending(A, X, Access::Execute);
        assert!(opens.executors(X).is_empty() && opens.free(&[X]).is_empty());
        opens.end_pending(B, X, Access::Write);
        assert_eq!(opens.free(&[X]), [X]);
        assert!(!opens.begin_pending(A, X, Access::Read));
    }

    /// Invariant 2.
    #[test]
    fn orphans_wait_for_creates_under_way() {
        let mut opens = Opens::default();
        let early = opens.creating();
        assert!(opens.free(&[X]).is_empty());
        let late = opens.creating();
        opens.created(&early);
        assert_eq!(opens.free(&[X]), [X]);
        opens.created(&late);
    }
}
