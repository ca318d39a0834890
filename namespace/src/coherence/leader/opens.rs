//! The files that sessions have open. The table keeps unlinked inodes alive, and writers away from running programs.
//!
//! 1. An open inode is not freed. If an open races with the freeing, the second of them sees the first
//!    (`opening_and_freeing_exclude_each_other`).
//! 2. A file that `create` finds or creates counts as open before it can be freed
//!    (`orphans_wait_for_pending_creates`).
//! 3. A close that arrives after a later open has no effect (`late_close_frees_no_file`).

use std::collections::{BTreeSet, HashMap, HashSet};

use wire::id::{CallSeq, Ino, SessionId};
use wire::meta::Access;

/// A `create` in progress, which will open the file that it finds or creates.
#[derive(Debug, PartialEq, Eq)]
pub struct PendingCreate(u64);

/// The open files of all sessions.
#[derive(Debug, Default)]
pub struct Opens {
    /// The open files of each session, each with the last request that opened it.
    by_session: HashMap<SessionId, HashMap<(Ino, Access), CallSeq>>,
    holders: HashMap<Ino, BTreeSet<(Access, SessionId)>>,
    /// Opens that wait for other sessions, and may still fail.
    pending: HashMap<Ino, Vec<(Access, SessionId)>>,
    /// The orphans that are being freed, and cannot be opened.
    freeing: HashSet<Ino>,
    next_create: u64,
    creating: BTreeSet<u64>,
    /// The orphans that are not freed yet, each with the value of `next_create` when it was first seen.
    seen: HashMap<Ino, u64>,
}

/// An open for writing counts as an open for reading, because the write lease tracks the writers.
fn kind(access: Access) -> Access {
    if access == Access::Write { Access::Read } else { access }
}

impl Opens {
    /// Records that request `seq` has opened a file. Returns false if the file is being freed.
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

    /// Records an open that begins to wait. It counts as open until [`Opens::end_pending`]. Returns false if the file
    /// is being freed.
    #[must_use]
    pub fn begin_pending(&mut self, session: SessionId, ino: Ino, access: Access) -> bool {
        if self.freeing.contains(&ino) {
            return false;
        }
        self.pending.entry(ino).or_default().push((access, session));
        true
    }

    /// Ends a pending open, which has failed or is recorded by [`Opens::open`].
    pub fn end_pending(&mut self, session: SessionId, ino: Ino, access: Access) {
        let Some(pending) = self.pending.get_mut(&ino) else { return };
        if let Some(index) = pending.iter().position(|open| *open == (access, session)) {
            pending.swap_remove(index);
        }
        if pending.is_empty() {
            self.pending.remove(&ino);
        }
    }

    /// Records a close, unless a request later than `seq` has opened the file.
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

    /// Closes all files of a session.
    pub fn end_session(&mut self, session: SessionId) {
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

    /// Records the start of a `create`. Pass the result to [`Opens::end_create`].
    pub fn begin_create(&mut self) -> PendingCreate {
        let number = self.next_create;
        self.next_create += 1;
        self.creating.insert(number);
        PendingCreate(number)
    }

    /// Records the end of a `create`. The file that it opened must be recorded first.
    pub fn end_create(&mut self, create: &PendingCreate) {
        self.creating.remove(&create.0);
    }

    /// Returns those `orphans` that no session has open. They cannot be opened until [`Opens::end_free`].
    pub fn begin_free(&mut self, orphans: &[Ino]) -> Vec<Ino> {
        let oldest = self.creating.first().copied().unwrap_or(u64::MAX);
        let mut free = Vec::new();
        for ino in orphans {
            // A create that began after the inode became an orphan cannot find it.
            let seen = *self.seen.entry(*ino).or_insert(self.next_create);
            if oldest >= seen && !self.is_open(*ino) && self.freeing.insert(*ino) {
                free.push(*ino);
            }
        }
        free
    }

    /// Ends the attempt to free these inodes, whether or not it has succeeded.
    pub fn end_free(&mut self, inos: &[Ino]) {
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
        assert!(opens.begin_free(&[X]).is_empty());
        opens.close(A, CALL, X, Access::Read);
        opens.close(A, CALL, X, Access::Read);
        assert!(opens.begin_free(&[X]).is_empty());
        opens.end_session(B);
        assert_eq!(opens.begin_free(&[X]), [X]);
        assert!(!opens.open(A, CALL, X, Access::Read));
        assert!(opens.begin_free(&[X]).is_empty());
        opens.end_free(&[X]);
        assert!(opens.open(A, CALL, X, Access::Read));
    }

    #[test]
    fn pending_open_counts_until_it_ends() {
        let mut opens = Opens::default();
        assert!(opens.begin_pending(A, X, Access::Execute) && opens.begin_pending(B, X, Access::Write));
        assert_eq!(opens.executors(X), [A]);
        opens.end_pending(A, X, Access::Execute);
        assert!(opens.executors(X).is_empty() && opens.begin_free(&[X]).is_empty());
        opens.end_pending(B, X, Access::Write);
        assert_eq!(opens.begin_free(&[X]), [X]);
        assert!(!opens.begin_pending(A, X, Access::Read));
    }

    /// Invariant 2.
    #[test]
    fn orphans_wait_for_pending_creates() {
        let mut opens = Opens::default();
        let early = opens.begin_create();
        assert!(opens.begin_free(&[X]).is_empty());
        let late = opens.begin_create();
        opens.end_create(&early);
        assert_eq!(opens.begin_free(&[X]), [X]);
        opens.end_create(&late);
    }
}
