//! The files that sessions have open. The table keeps unlinked inodes alive, and writers away from running programs.
//!
//! 1. An open inode is not freed. If an open races with the freeing, the second of them sees the first
//!    (`opening_and_freeing_exclude_each_other`).
//! 2. A file that `create` finds or creates counts as open before it can be freed
//!    (`orphans_wait_for_pending_creates`).
//! 3. A close that arrives after a later open has no effect (`late_close_frees_no_file`).
//! 4. An open that arrives after a later close has no effect, because no other close would follow it
//!    (`late_open_keeps_no_file`).

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};

use wire::id::{CallSeq, Ino, SessionId};
use wire::meta::{Access, MAX_LEASE_BATCH};

/// How many closes of a session are remembered for invariant 4.
const RECENT_CLOSES: usize = MAX_LEASE_BATCH;

/// A `create` in progress, which will open the file that it finds or creates.
#[derive(Debug, PartialEq, Eq)]
pub struct PendingCreate(u64);

/// The files of one session.
#[derive(Debug, Default)]
struct SessionFiles {
    /// The open files, each with the last request that opened it.
    open: HashMap<(Ino, Access), CallSeq>,
    /// The latest closes with their requests, in the order of arrival.
    closed: VecDeque<((Ino, Access), CallSeq)>,
}

impl SessionFiles {
    /// Whether a request after `seq` has closed the file. A client sends its closes in order.
    fn is_closed_after(&self, key: (Ino, Access), seq: CallSeq) -> bool {
        self.closed.iter().rev().take_while(|(_, closed)| *closed > seq).any(|(other, _)| *other == key)
    }
}

/// The open files of all sessions.
#[derive(Debug, Default)]
pub struct Opens {
    by_session: HashMap<SessionId, SessionFiles>,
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
        let (files, key) = (self.by_session.entry(session).or_default(), (ino, kind(access)));
        if !files.is_closed_after(key, seq) {
            let opened = files.open.entry(key).or_insert(seq);
            *opened = seq.max(*opened);
            self.holders.entry(ino).or_default().insert((kind(access), session));
        }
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
        let (files, key) = (self.by_session.entry(session).or_default(), (ino, kind(access)));
        if files.closed.len() == RECENT_CLOSES {
            files.closed.pop_front();
        }
        files.closed.push_back((key, seq));
        if files.open.get(&key).is_some_and(|opened| *opened <= seq) {
            files.open.remove(&key);
            self.release(session, key);
        }
    }

    /// Closes all files of a session.
    pub fn end_session(&mut self, session: SessionId) {
        for key in self.by_session.remove(&session).unwrap_or_default().open.into_keys() {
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

    /// The sessions other than this one that have a file open.
    pub fn others(&self, session: SessionId, ino: Ino) -> BTreeSet<SessionId> {
        self.holders
            .get(&ino)
            .into_iter()
            .flatten()
            .map(|(_, holder)| *holder)
            .filter(|holder| *holder != session)
            .collect()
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

    /// Invariant 4. The list of open files that a client sends to a new leader can arrive after the next close.
    #[test]
    fn late_open_keeps_no_file() {
        let (mut opens, other) = (Opens::default(), Ino(8));
        opens.close(A, CallSeq(2), X, Access::Read);
        opens.close(A, CallSeq(3), Ino(9), Access::Read);
        assert!(opens.open(A, CallSeq(1), X, Access::Write) && !opens.is_open(X));
        assert!(opens.open(A, CallSeq(1), other, Access::Read) && opens.is_open(other));
        assert!(opens.open(A, CallSeq(1), X, Access::Execute) && opens.executors(X) == [A]);
        opens.close(A, CallSeq(4), X, Access::Execute);
        assert!(opens.open(B, CallSeq(1), X, Access::Read) && opens.has_open(B, X) && !opens.has_open(A, X));
        assert!(opens.open(A, CallSeq(5), X, Access::Read) && opens.has_open(A, X));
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
