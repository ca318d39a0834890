//! The inodes that sessions have released and are changing. A session would not cache them meanwhile.

use std::collections::{BTreeMap, HashMap};

use wire::id::{Ino, SessionId};

/// A session's mutations of an inode that it has released.
#[derive(Debug, Default)]
struct OwnChange {
    /// The count of its requests in progress.
    requests: u32,
    /// The count of batches that have written the inode since the release.
    writes: u32,
    /// Whether the session has changed the inode.
    is_applied: bool,
    /// Whether another change may have happened too: by another session, or by another request of this one.
    disturbed: bool,
}

/// The mutations in progress, by inode and session.
#[derive(Debug, Default)]
pub(super) struct OwnChanges(HashMap<Ino, BTreeMap<SessionId, OwnChange>>);

impl OwnChanges {
    fn get(&self, session: SessionId, ino: Ino) -> Option<&OwnChange> {
        self.0.get(&ino)?.get(&session)
    }

    /// Starts a mutation. Without a lease until now, the session may have missed earlier changes.
    pub(super) fn begin(&mut self, session: SessionId, ino: Ino, had_lease: bool) {
        let sessions = self.0.entry(ino).or_default();
        let is_first = !sessions.contains_key(&session);
        let own = sessions.entry(session).or_default();
        own.requests += 1;
        own.disturbed |= !is_first || !had_lease;
    }

    /// Records a batch that writes the inode, with the author of each command that does.
    pub(super) fn record_write(&mut self, ino: Ino, authors: impl Iterator<Item = Option<SessionId>>) {
        let Some(sessions) = self.0.get_mut(&ino) else { return };
        sessions.values_mut().for_each(|own| own.writes += 1);
        for author in authors {
            for (session, own) in sessions.iter_mut() {
                match Some(*session) == author {
                    true => own.is_applied = true,
                    false => own.disturbed = true,
                }
            }
        }
    }

    /// Records that a mutation is applied or rejected.
    pub(super) fn applied(&mut self, session: SessionId, ino: Ino) {
        // A new leader term may have dropped the entry.
        if let Some(own) = self.0.get_mut(&ino).and_then(|sessions| sessions.get_mut(&session)) {
            own.requests = own.requests.saturating_sub(1);
        }
    }

    /// Forgets a mutation when its reply is complete.
    pub(super) fn end(&mut self, session: SessionId, ino: Ino) {
        let Some(sessions) = self.0.get_mut(&ino) else { return };
        sessions.retain(|other, own| *other != session || own.requests > 0);
        if sessions.is_empty() {
            self.0.remove(&ino);
        }
    }

    /// Whether a mutation of the session has yet to be applied.
    pub(super) fn is_changing(&self, session: SessionId, ino: Ino) -> bool {
        self.get(session, ino).is_some_and(|own| own.requests > 0)
    }

    /// Whether the session's mutation is the only change since the release.
    pub(super) fn is_only_change(&self, session: SessionId, ino: Ino) -> bool {
        let own = self.get(session, ino);
        own.is_some_and(|own| own.requests == 0 && own.writes == 1 && own.is_applied && !own.disturbed)
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
