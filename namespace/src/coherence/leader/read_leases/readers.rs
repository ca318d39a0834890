//! The sessions that read a contended inode much more often than others change it. A recall for each change then costs
//! less than a request for each read, so the pause after a recall does not apply to them.

use std::collections::HashMap;

use wire::id::{Ino, SessionId};

/// The requests that make a frequent reader. One path walk through a directory sends up to three.
pub(super) const FREQUENT_READS: u32 = 6;
/// The most inodes that have counts. One more drops all counts.
const MAX_INODES: usize = 1024;

/// For each inode and session, the requests since another session has changed the inode.
#[derive(Debug, Default)]
pub(super) struct Readers(HashMap<Ino, HashMap<SessionId, u32>>);

impl Readers {
    /// Counts a request of a session.
    pub(super) fn record_read(&mut self, ino: Ino, session: SessionId) {
        if self.0.len() >= MAX_INODES && !self.0.contains_key(&ino) {
            self.0.clear();
        }
        let reads = self.0.entry(ino).or_default().entry(session).or_default();
        *reads = reads.saturating_add(1);
    }

    /// Records a change, with the author of each of its commands. Only a sole author keeps its count.
    pub(super) fn record_write(&mut self, ino: Ino, authors: impl Iterator<Item = Option<SessionId>>) {
        let Some(sessions) = self.0.get_mut(&ino) else { return };
        for author in authors {
            sessions.retain(|session, _| author == Some(*session));
        }
        if sessions.is_empty() {
            self.0.remove(&ino);
        }
    }

    pub(super) fn is_frequent(&self, ino: Ino, session: SessionId) -> bool {
        let reads = self.0.get(&ino).and_then(|sessions| sessions.get(&session));
        reads.is_some_and(|reads| *reads >= FREQUENT_READS)
    }
}
