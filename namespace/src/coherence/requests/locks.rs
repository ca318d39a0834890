//! Requests that test or wait for locks. The locks are in the replicated state. Only the leader knows the waiters, and
//! they repeat their requests to the next leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use wire::id::{Ino, LockGeneration, LockHandle, SessionId};
use wire::meta::{ClusterReply, FsReply, LockHeld, LockWaiter, LockWish, Timestamp};
use wire::status::{FsError, Status};

use crate::coherence::Coherence;
use crate::coherence::replicated::locks::{self, Holder, in_the_way};
use crate::config::LOCK_WAIT_MS;
use crate::sync::lock;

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
    fn begin(coherence: &'a Coherence, holder: Holder, request: LockWish) -> Self {
        let (number, changed) = lock(&coherence.leader.lock_waits).begin(holder, request, Instant::now());
        Self { coherence, number, changed, timed_out: None }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        lock(&self.coherence.leader.lock_waits).end(self.number, self.timed_out);
    }
}

fn age_ms(then: Timestamp, now: Timestamp) -> u64 {
    let ms = |t: Timestamp| i128::from(t.secs) * 1000 + i128::from(t.nanos / 1_000_000);
    u64::try_from(ms(now) - ms(then)).unwrap_or(0)
}

impl Coherence {
    fn held(&self, request: &LockWish) -> Result<Vec<LockHeld>, Status> {
        locks::held(&*self.ctx.db, request.ino, request.kind).map_err(|error| self.ctx.failed(&error))
    }

    /// Records the close of a descriptor of an open file that has locks.
    pub(super) fn may_drop_locks(&self, session: SessionId, handle: LockHandle) -> FsReply {
        lock(&self.leader.closings).told(session, handle, Instant::now());
        FsReply::Done
    }

    /// Gets rid of conflicting locks that are stale: evicts unresponsive holders, and waits for files that are closing.
    pub(super) async fn clear_the_way(&self, session: SessionId, request: &LockWish) -> Result<(), Status> {
        let holders: BTreeSet<SessionId> =
            in_the_way(&self.held(request)?, (session, request.owner), request)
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
    async fn wait_for_closings(&self, session: SessionId, request: &LockWish) -> Result<(), Status> {
        let (mut unlocked, since) = (self.leader.locks_released.subscribe(), Instant::now());
        while !lock(&self.leader.lock_waits).has_line(request) {
            unlocked.borrow_and_update();
            let (held, now) = (self.held(request)?, Instant::now());
            let others =
                in_the_way(&held, (session, request.owner), request).filter(|lock| lock.session != session);
            let Some(until) = lock(&self.leader.closings).may_end(others, since, now) else { break };
            // After a timeout the loop checks again, because the last close may have been reported meanwhile.
            if matches!(timeout_at(until, unlocked.changed()).await, Ok(Err(_))) {
                break;
            }
        }
        Ok(())
    }

    /// Evicts those `holders` that are unresponsive.
    async fn evict_unresponsive_holders(&self, mut holders: BTreeSet<SessionId>) {
        let now = Instant::now();
        holders.retain(|holder| lock(&self.leader.sessions).is_silent(*holder, now));
        if !holders.is_empty() {
            self.end_silent(|other| holders.contains(&other)).await;
        }
    }

    /// Replies with a conflicting lock, if there is one.
    pub(super) async fn test_lock(&self, session: SessionId, request: &LockWish) -> Result<FsReply, Status> {
        locks::check(request)?;
        self.ctx.log.read_barrier().await?;
        self.clear_the_way(session, request).await?;
        let held = self.held(request)?;
        let other = in_the_way(&held, (session, request.owner), request).next();
        Ok(FsReply::LockedBy(other.copied()))
    }

    /// Waits until the lock with this generation is released.
    ///
    /// # Errors
    /// [`Status::Busy`] if that takes too long. The client repeats its request.
    pub(super) async fn until_given_up(&self, ino: Ino, generation: LockGeneration) -> Result<(), Status> {
        let until =
            Instant::now() + self.ctx.config.recall_grace + Duration::from_millis(u64::from(LOCK_WAIT_MS));
        let mut unlocked = self.leader.locks_released.subscribe();
        loop {
            unlocked.borrow_and_update();
            let held = locks::all_held(&*self.ctx.db, ino).map_err(|error| self.ctx.failed(&error))?;
            if !held.iter().any(|(_, lock)| lock.generation == generation) {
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
        let waits = lock(&self.leader.lock_waits).all();
        for (number, (session, _), request, since) in waits {
            let blocker = lock(&self.leader.lock_waits).in_the_way(number, &self.held(&request)?);
            let held_ms = blocker.map_or(0, |blocker| age_ms(blocker.since, wall_now));
            let waited_ms = ms(now.saturating_duration_since(since));
            waiters.push(LockWaiter { session, wish: request, waits_ms: waited_ms, by: blocker, held_ms });
        }
        Ok(ClusterReply::LockWaiters(waiters))
    }

    /// Waits until a lock can be taken. A `wait_ms` of 0 cancels the wait.
    pub(super) async fn await_lock(
        &self,
        session: SessionId,
        request: LockWish,
        wait_ms: u32,
    ) -> Result<FsReply, Status> {
        locks::check(&request)?;
        self.ctx.log.read_barrier().await?;
        let holder = (session, request.owner);
        if wait_ms == 0 {
            lock(&self.leader.lock_waits).withdraw(holder, &request);
            return Ok(FsReply::LockedBy(None));
        }
        let until = Instant::now() + Duration::from_millis(u64::from(wait_ms.min(LOCK_WAIT_MS)));
        // Joins the queue before reading the locks, so that no release after the read is missed.
        let mut waiting = Waiting::begin(self, holder, request);
        loop {
            let held = self.held(&request)?;
            let other = {
                let waits = lock(&self.leader.lock_waits);
                let Some(other) = waits.in_the_way(waiting.number, &held) else {
                    return Ok(FsReply::LockedBy(None));
                };
                let read = |request: &LockWish| locks::held(&*self.ctx.db, request.ino, request.kind);
                if waits
                    .would_wait_for_ever(holder, &request, read)
                    .map_err(|error| self.ctx.failed(&error))?
                {
                    return Err(FsError::Deadlock.into());
                }
                other
            };
            // The mark lasts until the client has repeated its request.
            lock(&self.leader.sessions).need(other.session, until + RETRY_GRACE);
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
