//! Requests that test or wait for locks. The locks are in the replicated state. Only the leader knows the waiters, and
//! they repeat their requests to the next leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use wire::id::{Ino, LockGeneration, LockHandle, SessionId};
use wire::meta::lock_table::{Holder, conflicts};
use wire::meta::{ClusterReply, FsReply, LockHeld, LockRequest, LockWaiter, Timestamp};
use wire::status::{FsError, Status};

use crate::coherence::Coherence;
use crate::coherence::replicated::locks;
use crate::config::LOCK_WAIT_MS;

/// How long a client still counts as waiting after its request has timed out.
const RETRY_GRACE: Duration = Duration::from_secs(1);

/// A request's position in the queue for a lock. Dropping it leaves the queue.
struct Waiting<'a> {
    coherence: &'a Coherence,
    number: u64,
    changed: Arc<Notify>,
    /// When the request timed out, if it has.
    timed_out: Option<Instant>,
}

impl<'a> Waiting<'a> {
    fn begin(coherence: &'a Coherence, holder: Holder, request: LockRequest) -> Self {
        let (number, changed) = coherence.leader.lock_waits.lock().begin(holder, request, Instant::now());
        Self { coherence, number, changed, timed_out: None }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.coherence.leader.lock_waits.lock().end(self.number, self.timed_out);
    }
}

fn age_ms(then: Timestamp, now: Timestamp) -> u64 {
    let ms = |t: Timestamp| i128::from(t.secs) * 1000 + i128::from(t.nanos / 1_000_000);
    u64::try_from(ms(now) - ms(then)).unwrap_or(0)
}

impl Coherence {
    fn held(&self, request: &LockRequest) -> Result<Vec<LockHeld>, Status> {
        locks::in_effect(&*self.ctx.db, request).map_err(|error| self.ctx.store_failed(&error))
    }

    /// Records the close of a descriptor of an open file that has locks.
    pub(super) fn may_drop_locks(&self, session: SessionId, handle: LockHandle) -> FsReply {
        self.leader.closings.lock().descriptor_closed(session, handle, Instant::now());
        FsReply::Done
    }

    /// Gets rid of conflicting locks that are stale: evicts unresponsive holders, and waits for files that are closing.
    pub(super) async fn clear_stale_conflicts(
        &self,
        session: SessionId,
        request: &LockRequest,
    ) -> Result<(), Status> {
        self.recall_lock_delegation(Some(session), request.ino).await?;
        let holders: BTreeSet<SessionId> = conflicts(&self.held(request)?, (session, request.owner), request)
            .map(|lock| lock.session)
            .collect();
        if holders.is_empty() {
            return Ok(());
        }
        self.evict_unresponsive_holders(holders).await;
        self.wait_for_closings(session, request).await
    }

    /// Does not wait if the lock has waiters, which this request would overtake. Ignores the session's own files,
    /// because its client knows whether they are closed.
    async fn wait_for_closings(&self, session: SessionId, request: &LockRequest) -> Result<(), Status> {
        let (mut unlocked, since) = (self.leader.locks_released.subscribe(), Instant::now());
        while !self.leader.lock_waits.lock().has_waiters(request) {
            unlocked.borrow_and_update();
            let (held, now) = (self.held(request)?, Instant::now());
            let others =
                conflicts(&held, (session, request.owner), request).filter(|lock| lock.session != session);
            let Some(until) = self.leader.closings.lock().wait_deadline(others, since, now) else { break };
            // After a timeout the loop checks again, because the last close may have been reported meanwhile.
            if matches!(timeout_at(until, unlocked.changed()).await, Ok(Err(_))) {
                break;
            }
        }
        Ok(())
    }

    /// Evicts those `holders` that are unresponsive.
    pub(super) async fn evict_unresponsive_holders(&self, mut holders: BTreeSet<SessionId>) {
        let now = Instant::now();
        holders.retain(|holder| self.leader.sessions.lock().is_unresponsive(*holder, now));
        if !holders.is_empty() {
            self.await_eviction(|other| holders.contains(&other)).await;
        }
    }

    /// Replies with a conflicting lock, if there is one.
    pub(super) async fn test_lock(
        &self,
        session: SessionId,
        request: &LockRequest,
    ) -> Result<FsReply, Status> {
        locks::check(request)?;
        self.ctx.log.read_barrier().await?;
        self.clear_stale_conflicts(session, request).await?;
        let held = self.held(request)?;
        let other = conflicts(&held, (session, request.owner), request).next();
        Ok(FsReply::LockedBy(other.copied()))
    }

    pub(super) fn is_lock_held(&self, ino: Ino, generation: LockGeneration) -> Result<bool, Status> {
        let held = locks::all_held(&*self.ctx.db, ino).map_err(|error| self.ctx.store_failed(&error))?;
        Ok(held.iter().any(|(_, lock)| lock.generation == generation))
    }

    /// Waits until the lock with this generation is released.
    ///
    /// # Errors
    /// [`Status::Busy`] if that takes too long. The client repeats its request.
    pub(super) async fn until_lock_released(
        &self,
        ino: Ino,
        generation: LockGeneration,
    ) -> Result<(), Status> {
        let until =
            Instant::now() + self.ctx.config.recall_grace + Duration::from_millis(u64::from(LOCK_WAIT_MS));
        let mut unlocked = self.leader.locks_released.subscribe();
        loop {
            unlocked.borrow_and_update();
            if !self.is_lock_held(ino, generation)? {
                return Ok(());
            }
            tokio::select! {
                changed = timeout_at(until, unlocked.changed()) => match changed {
                    Ok(Ok(())) => {}
                    _ => return Err(Status::Busy),
                },
                () = self.ctx.stopped() => return Err(Status::Busy),
            }
        }
    }

    /// Lists the requests that wait for locks.
    pub(crate) async fn lock_waiters(&self) -> Result<ClusterReply, Status> {
        self.ctx.log.read_barrier().await?;
        let (now, wall_now) = (Instant::now(), Timestamp::now());
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let mut waiters = Vec::new();
        let waits = self.leader.lock_waits.lock().all();
        for (number, (session, _), request, since) in waits {
            let blocker = self.leader.lock_waits.lock().blocker(number, &self.held(&request)?);
            let held_ms = blocker.map_or(0, |blocker| age_ms(blocker.since, wall_now));
            let waited_ms = ms(now.saturating_duration_since(since));
            waiters.push(LockWaiter { session, request, waited_ms, blocker, held_ms });
        }
        Ok(ClusterReply::LockWaiters(waiters))
    }

    /// Waits until a lock can be taken. A `wait_ms` of 0 cancels the wait.
    pub(super) async fn await_lock(
        &self,
        session: SessionId,
        request: LockRequest,
        wait_ms: u32,
    ) -> Result<FsReply, Status> {
        locks::check(&request)?;
        self.ctx.log.read_barrier().await?;
        let holder = (session, request.owner);
        if wait_ms == 0 {
            self.leader.lock_waits.lock().withdraw(holder, &request);
            return Ok(FsReply::LockedBy(None));
        }
        let until = Instant::now() + Duration::from_millis(u64::from(wait_ms.min(LOCK_WAIT_MS)));
        // Joins the queue before reading the locks, so that no release after the read is missed.
        let mut waiting = Waiting::begin(self, holder, request);
        loop {
            let held = self.held(&request)?;
            let other = {
                let waits = self.leader.lock_waits.lock();
                let Some(other) = waits.blocker(waiting.number, &held) else {
                    return Ok(FsReply::LockedBy(None));
                };
                let read = |request: &LockRequest| locks::in_effect(&*self.ctx.db, request);
                if waits
                    .would_deadlock(holder, &request, read)
                    .map_err(|error| self.ctx.store_failed(&error))?
                {
                    return Err(FsError::Deadlock.into());
                }
                other
            };
            if other.is_delegation() {
                self.send_lock_recall(request.ino, &other);
            }
            // The mark lasts until the client has repeated its request.
            self.leader.sessions.lock().request_eviction(other.session, until + RETRY_GRACE);
            let changed = tokio::select! {
                changed = timeout_at(until, waiting.changed.notified()) => changed.is_ok(),
                () = self.ctx.stopped() => return Err(Status::Busy),
            };
            if !changed {
                waiting.timed_out = Some(Instant::now());
                return Ok(FsReply::LockedBy(Some(other)));
            }
        }
    }
}
