//! Lock delegations: the client grants and releases the locks of a file that no other client wants (`docs/internals/locks.md`).
//!
//! 1. A request about locks is answered either here or by the namespace. The delegation neither comes nor goes meanwhile.
//! 2. No lock is granted here while the session may have ended.
//! 3. The kernel writes its mappings back before a delegation is returned, so the next holder sees every store (`tests`:
//!    `locks_move_between_hosts_with_all_writes`).
//! 4. A lock under a delegation costs no message (`uncontested_locks_cost_no_message`).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::sync::{Notify, RwLock};
use tokio::time::{Instant, timeout_at};
use wire::id::{Ino, LockGeneration, LockHandle, MapEpoch, SessionId};
use wire::meta::lock_table::{self, conflicts};
use wire::meta::{FsReply, FsRequest, LockHeld, LockKind, LockRequest, ReturnedLocks, Timestamp};
use wire::status::FsError;
use wire::version::{Added, LOCK_DELEGATIONS};

use super::AGAIN;
use crate::client::file::Files;
use crate::client::rpc::Answer;
use crate::error::Error;
use crate::metrics::add;

/// A delegation without locks is returned after this time, so that a crash of this machine delays no other client.
const IDLE: Duration = Duration::from_secs(5);
/// How long the client leaves the locks of a file to the namespace after a recall or a refusal.
const CONTESTED_FOR: Duration = Duration::from_secs(10);
/// A longer wait for a lock goes to the namespace, which keeps the order of waiters and finds deadlocks.
const LOCAL_WAIT: Duration = Duration::from_millis(250);
/// The most delegations that are being returned at a time.
const MAX_RETURNS: usize = 32;
/// The generations of the locks that are granted here begin above all of the namespace.
const FIRST_GENERATION: u64 = 1 << 63;

#[derive(Debug)]
struct Delegation {
    session: SessionId,
    handle: LockHandle,
    locks: BTreeMap<LockKind, Vec<LockHeld>>,
    last_generation: u64,
    used: Instant,
    /// The kernel has the writes of all earlier holders on other machines.
    is_caught_up: bool,
}

impl Delegation {
    /// Also returns whether a lock may have become free.
    fn answer(&mut self, request: &FsRequest, now: Timestamp) -> Result<(FsReply, bool), FsError> {
        self.used = Instant::now();
        match *request {
            FsRequest::Lock(wish) => {
                self.last_generation += 1;
                let generation = LockGeneration(self.last_generation);
                let held = self.locks.entry(wish.kind).or_default();
                let changed = lock_table::lock(held.clone(), self.session, &wish, (generation, now))?;
                *held = changed.held;
                let granted = FsReply::Locked { generation, map: MapEpoch(0) };
                Ok((
                    if changed.blocker.is_some() { FsReply::LockedBy(changed.blocker) } else { granted },
                    changed.has_released,
                ))
            }
            FsRequest::TestLock(wish) => Ok((FsReply::LockedBy(self.blocker(&wish)), false)),
            FsRequest::Unlock { kind, owner, range, .. } => {
                let held = self.locks.entry(kind).or_default();
                *held = lock_table::unlock(held.clone(), (self.session, owner), range)?.held;
                Ok((FsReply::Done, true))
            }
            FsRequest::DropLocks { handle, .. } => {
                self.locks.values_mut().for_each(|held| held.retain(|lock| lock.handle != handle));
                Ok((FsReply::Done, true))
            }
            _ => Err(FsError::Invalid),
        }
    }

    fn blocker(&self, wish: &LockRequest) -> Option<LockHeld> {
        conflicts(self.locks.get(&wish.kind)?, (self.session, wish.owner), wish).next().copied()
    }

    fn is_idle(&self) -> bool {
        self.used.elapsed() >= IDLE && self.locks.values().all(Vec::is_empty)
    }
}

/// A file whose locks are in use.
#[derive(Debug, Default)]
struct Slot {
    /// Requests share this lock. The delegation comes and goes under its exclusive side (rule 1).
    turn: RwLock<()>,
    delegation: Mutex<Option<Delegation>>,
    contested_at: Mutex<Option<Instant>>,
    /// Notified when a lock may have become free, or the delegation has gone.
    changed: Notify,
}

impl Slot {
    fn held_in(&self, session: SessionId) -> Option<MappedMutexGuard<'_, Delegation>> {
        MutexGuard::try_map(self.delegation.lock(), |held| {
            held.as_mut().filter(|held| held.session == session)
        })
        .ok()
    }

    fn is_contested(&self) -> bool {
        self.contested_at.lock().is_some_and(|at| at.elapsed() < CONTESTED_FOR)
    }

    fn contest(&self) {
        *self.contested_at.lock() = Some(Instant::now());
    }
}

/// The lock delegations of a client.
#[derive(Debug, Default)]
pub(crate) struct LockDelegations {
    pub(crate) is_wanted: AtomicBool,
    /// A handover is in progress.
    pub(crate) is_suspended: AtomicBool,
    slots: Mutex<HashMap<Ino, Arc<Slot>>>,
    /// When the last write-back of rule 3 began. It serves every delegation that has not been used since.
    written_back: tokio::sync::Mutex<Option<Instant>>,
}

impl LockDelegations {
    fn slot(&self, ino: Ino) -> Arc<Slot> {
        self.slots.lock().entry(ino).or_default().clone()
    }
}

impl Files {
    /// Asks for a file's delegation, unless the client has it or has lately had to do without.
    pub(crate) async fn take_lock_delegation(&self, ino: Ino) -> Result<(), Error> {
        let slot = self.lock_delegations.slot(ino);
        let is_due = || {
            slot.held_in(self.rpc.session.id()).is_none()
                && self.lock_delegations.is_wanted.load(Ordering::SeqCst)
                && !self.lock_delegations.is_suspended.load(Ordering::SeqCst)
                && !slot.is_contested()
                && self.rpc.map().version() >= LOCK_DELEGATIONS
        };
        if is_due() {
            let _turn = slot.turn.write().await;
            if is_due() {
                let granted = Box::pin(self.ask_for_delegation(ino)).await;
                if !matches!(granted, Ok(Some(_))) {
                    slot.contest();
                }
                *slot.delegation.lock() = granted?;
            }
        }
        Ok(())
    }

    /// After an error the session may have the delegation. Its next lock then causes a recall.
    async fn ask_for_delegation(&self, ino: Ino) -> Result<Option<Delegation>, Error> {
        let handle = LockHandle(self.handles.fetch_add(1, Ordering::Relaxed) + 1);
        let request = FsRequest::Lock(LockRequest::for_delegation(ino, handle));
        let Answer { reply, session, .. } = self.namespace.call(request, None, self.rpc.deadline()).await?;
        let FsReply::Locked { map, .. } = reply else { return Ok(None) };
        self.rpc.reach_map(map).await?;
        let mut locks: BTreeMap<LockKind, Vec<LockHeld>> = BTreeMap::new();
        if self.locks.is_any(ino) {
            let FsReply::Locks { locks: own, .. } = self.namespace.fs(FsRequest::ListLocks { ino }).await?
            else {
                return Err(Error::unexpected("the namespace", "locks"));
            };
            for (kind, lock) in own.into_iter().filter(|(_, lock)| !lock.is_delegation()) {
                locks.entry(kind).or_default().push(lock);
            }
        }
        let last_generation = FIRST_GENERATION;
        let used = Instant::now();
        Ok(Some(Delegation { session, handle, locks, last_generation, used, is_caught_up: false }))
    }

    /// Takes, tests or releases locks of a file, wherever they are.
    pub(super) async fn ask_about_locks(&self, ino: Ino, request: FsRequest) -> Result<FsReply, Error> {
        let slot = self.lock_delegations.slot(ino);
        let Ok(_turn) = timeout_at(self.rpc.deadline(), slot.turn.read()).await else {
            return Err(self
                .rpc
                .retry()
                .give_up("the return of a lock delegation", "it is still in progress"));
        };
        let is_release = matches!(request, FsRequest::Unlock { .. } | FsRequest::DropLocks { .. });
        if (is_release || !self.rpc.session.is_in_jeopardy())
            && let Some(mut delegation) = slot.held_in(self.rpc.session.id())
        {
            let (reply, has_released) = delegation.answer(&request, self.rpc.clock.now())?;
            if has_released {
                slot.changed.notify_waiters();
            }
            add(&self.rpc.metrics.delegated_locks, u64::from(matches!(reply, FsReply::Locked { .. })));
            return Ok(reply);
        }
        Box::pin(self.namespace.fs(request)).await
    }

    /// Whether a release of a file's locks that begins now can leave the mappings to rule 3.
    pub(crate) fn has_lock_delegation(&self, ino: Ino) -> bool {
        let slot = self.lock_delegations.slot(ino);
        let turn = slot.turn.try_read();
        turn.is_ok()
            && slot.held_in(self.rpc.session.id()).map(|mut held| held.used = Instant::now()).is_some()
    }

    /// Runs `catch_up` after the grant of a lock, unless that has succeeded under the file's present delegation.
    pub(crate) async fn after_other_holders(
        &self,
        ino: Ino,
        catch_up: impl Future<Output = Result<(), Error>>,
    ) -> Result<(), Error> {
        let slot = self.lock_delegations.slot(ino);
        let session = self.rpc.session.id();
        let before = slot.held_in(session).map(|held| (held.handle, held.is_caught_up));
        if before.is_none_or(|(_, is_caught_up)| !is_caught_up) {
            Box::pin(catch_up).await?;
        }
        if let Some(mut held) = slot.held_in(session) {
            held.is_caught_up |= before.is_some_and(|(handle, _)| handle == held.handle);
        }
        Ok(())
    }

    /// Waits until a lock may be free, for a call that began at `since`. Returns false if the file is not delegated.
    pub(super) async fn wait_under_delegation(self: &Arc<Self>, wish: &LockRequest, since: Instant) -> bool {
        let slot = self.lock_delegations.slot(wish.ino);
        let changed = slot.changed.notified();
        let blocker = slot.held_in(self.rpc.session.id()).map(|held| held.blocker(wish));
        if blocker.flatten().is_some()
            && (since.elapsed() >= LOCAL_WAIT || timeout_at(since + LOCAL_WAIT, changed).await.is_err())
        {
            self.return_locks(wish.ino).await;
        }
        blocker.is_some()
    }

    /// Moves a file's locks to the namespace for a while. That goes on if the caller is dropped.
    pub(crate) async fn return_locks(self: &Arc<Self>, ino: Ino) {
        let files = self.clone();
        let slot = self.lock_delegations.slot(ino);
        slot.contest();
        if let Err(error) = self.rpc.runtime.spawn(async move { files.give_back(ino, &slot).await }).await {
            tracing::debug!(inode = %ino, %error, "could not return a lock delegation");
        }
    }

    /// Answers a recall. It can name a delegation whose grant the client has missed.
    pub(in crate::client::file) async fn return_recalled_locks(
        self: Arc<Self>,
        ino: Ino,
        handle: LockHandle,
    ) {
        let slot = self.lock_delegations.slot(ino);
        slot.contest();
        if self.give_back(ino, &slot).await != Some(handle)
            && let Err(error) = self.namespace.fs(FsRequest::DropLocks { ino, handle }).await
        {
            tracing::debug!(inode = %ino, %error, "could not release a lock delegation; the namespace will ask again");
        }
    }

    /// Returns the delegations that pass a test.
    async fn return_delegations(&self, test: impl Fn(&Slot) -> bool) {
        let slots: Vec<(Ino, Arc<Slot>)> = {
            let mut slots = self.lock_delegations.slots.lock();
            let is_held = |slot: &Slot| slot.held_in(self.rpc.session.id()).is_some();
            slots.retain(|_, slot| Arc::strong_count(slot) > 1 || is_held(slot) || slot.is_contested());
            slots.iter().filter(|(_, slot)| test(slot)).map(|(ino, slot)| (*ino, slot.clone())).collect()
        };
        let give_back = |(ino, slot): (Ino, Arc<Slot>)| async move { _ = self.give_back(ino, &slot).await };
        futures_util::stream::iter(slots).for_each_concurrent(MAX_RETURNS, give_back).await;
    }

    pub(crate) async fn return_all_locks(&self) {
        self.return_delegations(|_| true).await;
    }

    pub(in crate::client::file) async fn keep_returning_idle_locks(self: Arc<Self>) {
        while self.rpc.sleep_unless_stopping(AGAIN).await {
            self.return_delegations(|slot| {
                slot.held_in(self.rpc.session.id()).is_some_and(|held| held.is_idle())
            })
            .await;
        }
    }

    /// Returns the handle of the delegation, if the client had one.
    async fn give_back(&self, ino: Ino, slot: &Slot) -> Option<LockHandle> {
        let _turn = slot.turn.write().await;
        let begun = Instant::now();
        let Delegation { session, handle, locks, used, .. } = slot.delegation.lock().take()?;
        slot.changed.notify_waiters();
        self.write_back_mappings(used).await;
        let locks: Vec<_> = locks
            .into_iter()
            .flat_map(|(kind, held)| held.into_iter().map(move |lock| (kind, lock)))
            .collect();
        for closing in self.locks.closing(ino, begun) {
            self.announce_close_of(ino, closing).await;
        }
        let request = FsRequest::ReturnLocks(Added(ReturnedLocks { ino, handle, locks }));
        while let Err(error) = self.namespace.fs_in(session, request.clone()).await {
            tracing::debug!(inode = %ino, %error, "could not return a lock delegation yet");
            if self.rpc.session.id() != session || !self.rpc.sleep_unless_stopping(AGAIN).await {
                break;
            }
        }
        Some(handle)
    }

    /// Has the kernel write back the stores up to this time (rule 3).
    async fn write_back_mappings(&self, until: Instant) {
        let Some(mappings) = self.mappings() else { return };
        let mut last = self.lock_delegations.written_back.lock().await;
        let begun = Instant::now();
        if last.is_none_or(|last| last <= until) {
            match mappings.write_back().await {
                Ok(()) => *last = Some(begun),
                Err(error) => {
                    tracing::warn!(%error, "could not write mappings back for the next holder of a lock")
                }
            }
        }
    }
}
