//! The guards of this client's locks, and what their end means for the data that was written under them.
//!
//! The rules are in [`crate::client::lease::guards`].

use std::sync::Arc;

use parking_lot::Mutex;
use wire::id::Ino;
use wire::status::FsError;

use super::Files;
use super::inode::Inode;
use crate::client::lease::guards::{Ending, Guard, HeldLock};
use crate::error::Error;

/// The guards whose locks the namespace may still count as held.
#[derive(Debug, Default)]
pub(super) struct Guards(pub(super) Mutex<Vec<Arc<Guard>>>);

impl Files {
    /// The guard of the lock on `ino` that one of `processes` has taken. Earlier entries are preferred.
    ///
    /// # Errors
    /// [`FsError::NoLocks`] if none of them holds a lock on the file.
    pub(crate) fn guard(&self, ino: Ino, processes: &[u32]) -> Result<Arc<Guard>, Error> {
        let session = self.rpc.session.id();
        // A lock is forgotten before its guards end. With the list locked, either this finds no lock, or the code
        // that ends the lock finds this guard.
        let mut guards = self.guards.0.lock();
        let lock =
            processes.iter().find_map(|pid| self.locks.guardable(ino, *pid)).ok_or(FsError::NoLocks)?;
        if let Some(guard) = guards.iter().find(|guard| guard.lock == lock) {
            return Ok(guard.clone());
        }
        let guard = Guard::new(lock, session);
        guards.push(guard.clone());
        Ok(guard)
    }

    /// Ends the guards of some locks, before the namespace is asked to release those (rule 2).
    pub(super) async fn end_guards(
        self: &Arc<Self>,
        ending: Ending,
        ino: Ino,
        which: impl Fn(&HeldLock) -> bool,
    ) {
        self.locks.stop_guarding(ino, &which);
        let is_meant = |guard: &&Arc<Guard>| guard.ino() == ino && which(&guard.lock);
        let guards: Vec<_> = self.guards.0.lock().iter().filter(is_meant).cloned().collect();
        for guard in guards {
            guard.end(ending).await;
            for inode in self.written_under(&guard) {
                if let Err(error) = self.write_back(&inode).await {
                    tracing::warn!(inode = %inode.ino, %error, "guarded data could not be written before its lock expires");
                    self.discard_guarded(&inode);
                }
            }
            self.guards.0.lock().retain(|other| !Arc::ptr_eq(other, &guard));
        }
    }

    /// Fences all guards because their session has ended (rule 3).
    pub(super) fn lose_guards(self: &Arc<Self>) {
        for guard in std::mem::take(&mut *self.guards.0.lock()) {
            guard.fence();
            self.written_under(&guard).iter().for_each(|inode| self.discard_guarded(inode));
        }
    }

    fn written_under(&self, guard: &Arc<Guard>) -> Vec<Arc<Inode>> {
        let mut inodes = self.table.active();
        inodes.retain(|inode| inode.state().is_guarded_by(guard));
        inodes
    }

    fn discard_guarded(self: &Arc<Self>, inode: &Arc<Inode>) {
        self.update(inode, |state| {
            self.discard(state, Error::LockLost);
            // The handles that are open now get the error. The next lock holder, which opens the file later, does not.
            state.failures.is_unreported = false;
        });
    }
}
