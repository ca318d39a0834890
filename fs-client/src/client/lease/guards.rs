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
//! `slow::scheduler::guard` in the end-to-end tests checks all four.
//!
//! A guard can have a [`Deadline`] in place of a lock. It then outlasts sessions, discards nothing and allows delegations.
//! It only refuses changes while its deadline has passed (`slow::scheduler::failover`: `a_job_that_is_lost_changes_no_file`).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use wire::id::{Ino, LockHandle, LockOwner, SessionId};
use wire::meta::{FsRequest, LeaseRequest, LockKind};

use crate::error::Error;
use crate::saved::boot_time;

/// How long a broken lock stays with a holder that waits for the loss, so that it can stop its work first.
const BREAK_GRACE: Duration = Duration::from_millis(500);

/// The session of a guard without a lock. The namespace never issues it.
const ANY_SESSION: SessionId = SessionId(0);

tokio::task_local! {
    static SCOPE: Option<Arc<Scope>>;
}

/// Identifies a lock that this client holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HeldLock {
    pub(crate) ino: Ino,
    pub(crate) kind: LockKind,
    pub(crate) owner: LockOwner,
    pub(crate) handle: LockHandle,
}

/// A time since boot that a process keeps postponing.
#[derive(Debug)]
pub(crate) struct Deadline {
    process: u32,
    /// Reads the deadline of a process.
    read: fn(u32) -> Option<Duration>,
    /// The last result of `read`.
    known: Mutex<Duration>,
}

impl Deadline {
    pub(crate) fn new(process: u32, read: fn(u32) -> Option<Duration>, known: Duration) -> Deadline {
        Deadline { process, read, known: Mutex::new(known) }
    }

    pub(crate) fn known(&self) -> Duration {
        *self.known.lock()
    }

    fn has_passed(&self) -> bool {
        let now = boot_time();
        let mut known = self.known.lock();
        if now >= *known {
            *known = (self.read)(self.process).unwrap_or_default();
        }
        now >= *known
    }
}

/// A lock or a deadline that operations depend on.
#[derive(Debug)]
pub(crate) struct Guard {
    pub(crate) lock: HeldLock,
    session: SessionId,
    /// A handover drops it, and the successor finds it again for each process.
    deadline: Option<Deadline>,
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
}

/// How a lock ends while its session lives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    Released,
    Broken,
}

impl Guard {
    pub(crate) fn new(lock: HeldLock, session: SessionId) -> Arc<Self> {
        Guard::with(lock, session, None)
    }

    /// A guard without a lock.
    pub(crate) fn until(deadline: Deadline) -> Arc<Self> {
        let none =
            HeldLock { ino: Ino(0), kind: LockKind::Flock, owner: LockOwner(0), handle: LockHandle(0) };
        Guard::with(none, ANY_SESSION, Some(deadline))
    }

    fn with(lock: HeldLock, session: SessionId, deadline: Option<Deadline>) -> Arc<Self> {
        let (ended, released) = (watch::Sender::new(false), watch::Sender::new(false));
        Arc::new(Guard {
            lock,
            session,
            deadline,
            state: Mutex::default(),
            ended,
            released,
            left: Notify::new(),
        })
    }

    fn has_lock(&self) -> bool {
        self.session != ANY_SESSION
    }

    fn is_overdue(&self) -> bool {
        self.deadline.as_ref().is_some_and(Deadline::has_passed)
    }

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
        self.state.lock().awaited = true;
        // The sender lives in `self`.
        let _ = self.ended.subscribe().wait_for(|ended| *ended).await;
    }

    /// Admits no more operations, and waits for those in progress.
    pub(crate) async fn end(&self, ending: Ending) {
        self.ended.send_replace(true);
        if ending == Ending::Released {
            self.released.send_replace(true);
        } else if self.state.lock().awaited {
            // A holder that is stopped or hangs never answers.
            let _ = timeout(BREAK_GRACE, self.released.subscribe().wait_for(|released| *released)).await;
        }
        loop {
            let left = self.left.notified();
            if self.state.lock().running == 0 {
                return;
            }
            left.await;
        }
    }

    /// The session has ended, so operations in progress fail too.
    pub(crate) fn fence(&self) {
        self.state.lock().fenced = true;
        self.ended.send_replace(true);
    }
}

/// A guard on its way to a successor process.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SavedGuard {
    lock: (Ino, LockKind, LockOwner, LockHandle),
    session: SessionId,
    fenced: bool,
    awaited: bool,
    ended: bool,
    released: bool,
}

impl Guard {
    pub(crate) fn save(&self) -> SavedGuard {
        let Guard { lock, session, deadline: _, state, ended, released, left: _ } = self;
        let HeldLock { ino, kind, owner, handle } = lock;
        let State { fenced, awaited, running: _ } = *state.lock();
        let (lock, ended, released) = ((*ino, *kind, *owner, *handle), *ended.borrow(), *released.borrow());
        SavedGuard { lock, session: *session, fenced, awaited, ended, released }
    }

    pub(crate) fn restore(saved: &SavedGuard) -> Arc<Guard> {
        let SavedGuard { lock: (ino, kind, owner, handle), session, fenced, awaited, ended, released } =
            *saved;
        let guard = Guard::new(HeldLock { ino, kind, owner, handle }, session);
        *guard.state.lock() = State { running: 0, fenced, awaited };
        guard.ended.send_replace(ended);
        guard.released.send_replace(released);
        guard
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
        guards.iter().for_each(|guard| guard.state.lock().running += 1);
        // Counted first: a guard that ends from now on waits for this scope.
        let scope = Scope(guards);
        let is_over = scope.0.iter().any(|guard| guard.has_ended() || guard.is_overdue());
        if is_over { Err(Error::LockLost) } else { Ok(Arc::new(scope)) }
    }

    /// Runs `work` in this scope. Tasks that it starts stay in the scope if they use [`inherit`].
    pub(crate) fn run<T>(self: Arc<Self>, work: impl FnOnce() -> T) -> T {
        SCOPE.sync_scope(Some(self), work)
    }
}

impl Drop for Scope {
    fn drop(&mut self) {
        for guard in &self.0 {
            guard.state.lock().running -= 1;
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

/// Whether the running operation depends on a lock, or is about to be refused.
pub(crate) fn is_guarded() -> bool {
    current().is_some_and(|scope| scope.0.iter().any(|guard| guard.has_lock() || guard.is_overdue()))
}

/// The guards of the running operation.
pub(crate) fn of_operation() -> Vec<Arc<Guard>> {
    current().map_or_else(Vec::new, |scope| scope.0.clone())
}

/// Those with a lock, for an operation that is about to write.
///
/// # Errors
/// [`Error::LockLost`] if the session of one of its guards has ended, or a deadline has passed.
pub(crate) fn before_write() -> Result<Vec<Arc<Guard>>, Error> {
    let mut guards = of_operation();
    if guards.iter().any(|guard| guard.is_overdue() || guard.state.lock().fenced) {
        return Err(Error::LockLost);
    }
    guards.retain(|guard| guard.has_lock());
    Ok(guards)
}

/// Checks that the running operation may send a request in this session.
///
/// # Errors
/// [`Error::InDoubt`] if one of its guards belongs to an earlier session, in which the request may have been carried out.
pub(crate) fn before_request(request: &FsRequest, session: SessionId) -> Result<(), Error> {
    use FsRequest as F;
    // An operation also flushes sizes and closes files on behalf of other processes, and that must go on.
    let is_own_change = match request {
        F::Lease(LeaseRequest::Flush(flush)) => flush.then.is_some(),
        F::Lease(LeaseRequest::CloneFile(_)) => true,
        F::CreateUnnamed { .. } | F::SetAttr { .. } | F::SetXattr { .. } | F::RemoveXattr { .. } => true,
        F::SetQuota { .. } | F::SetTrash { .. } | F::BreakLock { .. } => true,
        F::Volume(request) => request.0.is_mutation(),
        request => request.changed_dirs().next().is_some(),
    };
    if is_own_change { in_session(session) } else { Ok(()) }
}

/// The same for a request that is always the operation's own change.
pub(crate) fn in_session(session: SessionId) -> Result<(), Error> {
    let is_stale = |guard: &Arc<Guard>| (guard.has_lock() && guard.session != session) || guard.is_overdue();
    if current().is_some_and(|scope| scope.0.iter().any(is_stale)) { Err(Error::InDoubt) } else { Ok(()) }
}
