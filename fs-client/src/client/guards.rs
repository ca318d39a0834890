//! Guards: operations that depend on a lock, and may not outlive it.
//!
//! A lost lock fences only the open file that held it. A [`Guard`] extends that to every operation that runs in its
//! [`Scope`]. The mount decides which requests do (`mount/guards.rs`).
//!
//! 1. No operation enters a scope after one of its guards has ended.
//! 2. When the lock is released or broken, the guarded operations finish and their data reaches the bricks first.
//!    The next holder sees all of it.
//! 3. When the lock is lost with the session, the guarded data that is not on the bricks is discarded, and no guarded
//!    request is sent in a later session.
//! 4. A guarded operation never runs under a directory delegation, because those operations are sent even after the
//!    session has ended.
//!
//! `hosts_guard` in the end-to-end tests checks all four.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use wire::id::{Ino, LockHandle, LockOwner, SessionId};
use wire::meta::{FsRequest, LockKind};
use wire::status::FsError;

use super::inode::OpenInode;
use super::open::File;
use super::{Client, Shared};
use crate::error::Error;
use crate::locked;

/// How long a broken lock stays with a holder that waits for the loss, so that it can stop its work first.
const BREAK_GRACE: Duration = Duration::from_millis(500);
/// [`Client::guaranteed_for`] renews a session whose last renewal is older than this.
const RENEW_AFTER: Duration = Duration::from_millis(250);

tokio::task_local! {
    static SCOPE: Option<Arc<Scope>>;
}

/// Identifies a lock that this client holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct HeldLock {
    pub(super) ino: Ino,
    pub(super) kind: LockKind,
    pub(super) owner: LockOwner,
    pub(super) handle: LockHandle,
}

/// A lock that operations depend on.
#[derive(Debug)]
pub(crate) struct Guard {
    lock: HeldLock,
    session: SessionId,
    state: Mutex<State>,
    /// Becomes true when no more operations are admitted.
    ended: watch::Sender<bool>,
    /// Becomes true when the holder unlocks or closes the file.
    released: watch::Sender<bool>,
    /// An operation has left.
    left: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// Operations in progress.
    running: usize,
    /// The session has ended, so operations in progress fail too.
    fenced: bool,
    /// The holder has asked to be woken at the loss.
    awaited: bool,
    /// Inodes that guarded operations have written to.
    written: HashMap<Ino, Weak<OpenInode>>,
}

impl Guard {
    /// The locked file.
    pub(crate) fn ino(&self) -> Ino {
        self.lock.ino
    }

    /// Whether the lock is lost, broken or released.
    pub(crate) fn has_ended(&self) -> bool {
        *self.ended.borrow()
    }

    /// Returns when the guard has ended.
    pub(crate) async fn until_ended(&self) {
        locked(&self.state).awaited = true;
        // The sender lives in `self`.
        let _ = self.ended.subscribe().wait_for(|ended| *ended).await;
    }

    fn written(&self) -> Vec<Arc<OpenInode>> {
        locked(&self.state).written.values().filter_map(Weak::upgrade).collect()
    }
}

/// One operation's use of its guards. A guard's lock is not released while a scope has it.
#[derive(Debug)]
pub(crate) struct Scope(Vec<Arc<Guard>>);

impl Scope {
    /// Admits an operation.
    ///
    /// # Errors
    /// [`Error::LockLost`] if one of the guards has ended.
    pub(crate) fn enter(guards: Vec<Arc<Guard>>) -> Result<Arc<Scope>, Error> {
        guards.iter().for_each(|guard| locked(&guard.state).running += 1);
        // Counted first: a guard that ends from now on waits for this scope.
        let scope = Scope(guards);
        if scope.0.iter().any(|guard| guard.has_ended()) { Err(Error::LockLost) } else { Ok(Arc::new(scope)) }
    }

    /// Runs `work` in this scope. Tasks that it starts stay in the scope if they use [`inherit`].
    pub(crate) fn run<T>(self: Arc<Self>, work: impl FnOnce() -> T) -> T {
        SCOPE.sync_scope(Some(self), work)
    }
}

impl Drop for Scope {
    fn drop(&mut self) {
        for guard in &self.0 {
            locked(&guard.state).running -= 1;
            guard.left.notify_waiters();
        }
    }
}

fn current() -> Option<Arc<Scope>> {
    SCOPE.try_with(Clone::clone).ok().flatten()
}

/// Makes `work` part of the current scope, on whichever task it runs.
pub(crate) fn inherit<F: Future>(work: F) -> impl Future<Output = F::Output> {
    SCOPE.scope(current(), work)
}

/// Whether the running operation is guarded.
pub(super) fn is_guarded() -> bool {
    current().is_some()
}

/// The guards of the running operation.
pub(super) fn of_operation() -> Vec<Arc<Guard>> {
    current().map_or_else(Vec::new, |scope| scope.0.clone())
}

/// Notes that the running operation is about to write to an inode.
///
/// # Errors
/// [`Error::LockLost`] if the session of one of its guards has ended. A caller that holds the inode's state lock can
/// rely on this: either it gets the error, or what it writes is discarded afterwards.
pub(super) fn before_write(inode: &Arc<OpenInode>) -> Result<(), Error> {
    for guard in current().iter().flat_map(|scope| &scope.0) {
        let mut state = locked(&guard.state);
        if state.fenced {
            return Err(Error::LockLost);
        }
        if state.written.len() == state.written.capacity() {
            state.written.retain(|_, inode| inode.strong_count() > 0);
        }
        state.written.insert(inode.ino, Arc::downgrade(inode));
        inode.guarded.store(true, Ordering::Release);
    }
    Ok(())
}

/// Checks that the running operation may send a request in this session.
///
/// # Errors
/// [`Error::InDoubt`] if one of its guards belongs to an earlier session, in which the request may have been carried out.
pub(super) fn before_request(request: &FsRequest, session: SessionId) -> Result<(), Error> {
    use FsRequest as F;
    // An operation also flushes sizes and closes files on behalf of other processes, and that must go on.
    let is_own_change = match request {
        F::ReportWrite { then, .. } | F::KeepContent { then, .. } => then.is_some(),
        F::CreateUnnamed { .. } | F::SetAttr { .. } | F::SetXattr { .. } | F::RemoveXattr { .. } => true,
        F::SetQuota { .. } | F::SetTrash { .. } | F::BreakLock { .. } => true,
        request => request.changed_dirs().next().is_some(),
    };
    if is_own_change { in_session(session) } else { Ok(()) }
}

/// The same for a request that is always the operation's own change.
pub(super) fn in_session(session: SessionId) -> Result<(), Error> {
    let is_stale = |scope: Arc<Scope>| scope.0.iter().any(|guard| guard.session != session);
    if current().is_some_and(is_stale) { Err(Error::InDoubt) } else { Ok(()) }
}

/// The guards whose locks the namespace may still count as held.
#[derive(Debug, Default)]
pub(super) struct Guards(Mutex<Vec<Arc<Guard>>>);

/// How a lock ends while its session lives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    Released,
    Broken,
}

impl Client {
    /// The guard of the lock on `ino` that one of `processes` has taken. Earlier entries are preferred.
    ///
    /// # Errors
    /// [`FsError::NoLocks`] if none of them holds a lock on the file.
    pub(crate) fn guard(&self, ino: Ino, processes: &[u32]) -> Result<Arc<Guard>, Error> {
        let shared = &self.shared;
        let session = shared.session.id();
        // A lock is forgotten before its guards end. With the list locked, either this finds no lock, or the code
        // that ends the lock finds this guard.
        let mut guards = locked(&shared.guards.0);
        let lock =
            processes.iter().find_map(|pid| shared.locks.guardable(ino, *pid)).ok_or(FsError::NoLocks)?;
        if let Some(guard) = guards.iter().find(|guard| guard.lock == lock) {
            return Ok(guard.clone());
        }
        let (ended, released) = (watch::Sender::new(false), watch::Sender::new(false));
        let guard =
            Arc::new(Guard { lock, session, state: Mutex::default(), ended, released, left: Notify::new() });
        guards.push(guard.clone());
        Ok(guard)
    }

    /// For how long from now no other client can get the guard's lock, unless it breaks it.
    ///
    /// # Errors
    /// [`Error::LockLost`] if the guard has ended.
    pub(crate) async fn guaranteed_for(&self, guard: &Guard) -> Result<Duration, Error> {
        let session = &self.shared.session;
        let renewed = session.renewed.notified();
        if session.unheard_for() > RENEW_AFTER && !guard.has_ended() {
            session.hurry.notify_one();
            // Without a renewal the answer is a shorter time.
            let _ = timeout(RENEW_AFTER, renewed).await;
        }
        // Read first: a new session ends the guard before it resets the time.
        let left = session.guaranteed_for();
        if guard.has_ended() { Err(Error::LockLost) } else { Ok(left) }
    }
}

impl Shared {
    /// Ends the guards of some locks, before the namespace is asked to release those (rule 2).
    pub(super) async fn end_guards(
        self: &Arc<Self>,
        ending: Ending,
        ino: Ino,
        which: impl Fn(&HeldLock) -> bool,
    ) {
        self.locks.stop_guarding(ino, &which);
        let is_meant = |guard: &&Arc<Guard>| guard.ino() == ino && which(&guard.lock);
        let guards: Vec<_> = locked(&self.guards.0).iter().filter(is_meant).cloned().collect();
        for guard in guards {
            guard.ended.send_replace(true);
            if ending == Ending::Released {
                guard.released.send_replace(true);
            } else if locked(&guard.state).awaited {
                // A holder that is stopped or hangs never answers.
                let _ = timeout(BREAK_GRACE, guard.released.subscribe().wait_for(|released| *released)).await;
            }
            self.drain(&guard).await;
            locked(&self.guards.0).retain(|other| !Arc::ptr_eq(other, &guard));
        }
    }

    /// Waits for a guard's operations, and sends their data.
    async fn drain(self: &Arc<Self>, guard: &Guard) {
        loop {
            let left = guard.left.notified();
            if locked(&guard.state).running == 0 {
                break;
            }
            left.await;
        }
        for inode in guard.written() {
            self.flush_inode(&inode).await;
            if let Err(error) = self.report(&inode).await
                && !error.is_gone()
            {
                tracing::warn!(inode = %inode.ino, %error, "guarded data could not be written before its lock ends");
                self.discard_guarded(&inode, self.session.id());
            }
        }
    }

    /// Fences all guards because their session has ended (rule 3). `now` is the session that replaces it.
    pub(super) fn lose_guards(&self, now: SessionId) {
        for guard in std::mem::take(&mut *locked(&self.guards.0)) {
            locked(&guard.state).fenced = true;
            guard.ended.send_replace(true);
            guard.written().iter().for_each(|inode| self.discard_guarded(inode, now));
        }
    }

    fn discard_guarded(&self, inode: &OpenInode, session: SessionId) {
        if locked(&inode.state).is_clean() {
            // A truncation may still be on its way.
            inode.forsaken_before.fetch_max(session.0, Ordering::AcqRel);
            return;
        }
        self.forsake(inode, session);
        // The handles that are open now get the error. The next lock holder, which opens the file later, does not.
        let _ = locked(&inode.state).told();
    }
}

impl File {
    /// The guards of the operation that opened it.
    pub(crate) fn guards(&self) -> &[Arc<Guard>] {
        &self.guards
    }
}
