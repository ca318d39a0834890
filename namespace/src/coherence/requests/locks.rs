//! Waiting for locks. What is held is in the state; who waits is known to the member that leads only, and says so again to
//! the next one.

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

/// How long somebody counts as waiting who has just been told to ask again.
const NEEDED_LONGER: Duration = Duration::from_secs(1);

/// Somebody who waits, until this is dropped.
struct Waiting<'a> {
    coherence: &'a Coherence,
    number: u64,
    changed: Arc<Notify>,
    /// When it was told to ask again.
    told: Option<Instant>,
}

impl<'a> Waiting<'a> {
    fn begin(coherence: &'a Coherence, who: Holder, wish: LockWish) -> Self {
        let (number, changed) = lock(&coherence.leader.lock_waits).begin(who, wish, Instant::now());
        Self { coherence, number, changed, told: None }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        lock(&self.coherence.leader.lock_waits).end(self.number, self.told);
    }
}

fn age_ms(then: Timestamp, now: Timestamp) -> u64 {
    let ms = |t: Timestamp| i128::from(t.secs) * 1000 + i128::from(t.nanos / 1_000_000);
    u64::try_from(ms(now) - ms(then)).unwrap_or(0)
}

impl Coherence {
    fn held(&self, wish: &LockWish) -> Result<Vec<LockHeld>, Status> {
        locks::held(&*self.ctx.db, wish.ino, wish.kind).map_err(|error| self.ctx.failed(&error))
    }

    /// A descriptor of an open file with locks is closed.
    pub(super) fn may_drop_locks(&self, session: SessionId, handle: LockHandle) -> FsReply {
        lock(&self.leader.closings).told(session, handle, Instant::now());
        FsReply::Done
    }

    /// Returns when what is in the way of a lock is really held: by files that are open, in sessions that are heard.
    pub(super) async fn clear_the_way(&self, session: SessionId, wish: &LockWish) -> Result<(), Status> {
        let holders: BTreeSet<SessionId> =
            in_the_way(&self.held(wish)?, (session, wish.owner), wish).map(|lock| lock.session).collect();
        if holders.is_empty() {
            return Ok(());
        }
        self.end_silent_holders(holders).await;
        self.wait_for_closings(session, wish).await
    }

    /// Not where somebody is in line, who would be passed; nor for the session's own files, of which its mount knows more.
    async fn wait_for_closings(&self, session: SessionId, wish: &LockWish) -> Result<(), Status> {
        let (mut unlocked, since) = (self.leader.locks_released.subscribe(), Instant::now());
        while !lock(&self.leader.lock_waits).has_line(wish) {
            unlocked.borrow_and_update();
            let (held, now) = (self.held(wish)?, Instant::now());
            let others =
                in_the_way(&held, (session, wish.owner), wish).filter(|lock| lock.session != session);
            let Some(until) = lock(&self.leader.closings).may_end(others, since, now) else { break };
            // When the time is over it may be known that the file is closed.
            if matches!(timeout_at(until, unlocked.changed()).await, Ok(Err(_))) {
                break;
            }
        }
        Ok(())
    }

    /// Ends those of these sessions that are not heard any more.
    async fn end_silent_holders(&self, mut holders: BTreeSet<SessionId>) {
        let now = Instant::now();
        holders.retain(|holder| lock(&self.leader.sessions).is_silent(*holder, now));
        if !holders.is_empty() {
            self.end_silent(|other| holders.contains(&other)).await;
        }
    }

    /// A lock that is in the way.
    pub(super) async fn test_lock(&self, session: SessionId, wish: &LockWish) -> Result<FsReply, Status> {
        locks::check(wish)?;
        self.ctx.log.read_barrier().await?;
        self.clear_the_way(session, wish).await?;
        let held = self.held(wish)?;
        let other = in_the_way(&held, (session, wish.owner), wish).next();
        Ok(FsReply::LockedBy(other.copied()))
    }

    /// Waits until nobody holds the lock with this generation any more.
    ///
    /// # Errors
    /// "Busy" if that takes too long: the same call may be made again.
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

    /// Who waits for locks.
    pub(crate) async fn lock_waiters(&self) -> Result<ClusterReply, Status> {
        self.ctx.log.read_barrier().await?;
        let (now, present) = (Instant::now(), Timestamp::now());
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let mut waiters = Vec::new();
        let waits = lock(&self.leader.lock_waits).all();
        for (number, (session, _), wish, since) in waits {
            let by = lock(&self.leader.lock_waits).in_the_way(number, &self.held(&wish)?);
            let held_ms = by.map_or(0, |by| age_ms(by.since, present));
            let waits_ms = ms(now.saturating_duration_since(since));
            waiters.push(LockWaiter { session, wish, waits_ms, by, held_ms });
        }
        Ok(ClusterReply::LockWaiters(waiters))
    }

    /// Waits until a lock could be taken; with no time for that, ends the wait for it.
    pub(super) async fn await_lock(
        &self,
        session: SessionId,
        wish: LockWish,
        wait_ms: u32,
    ) -> Result<FsReply, Status> {
        locks::check(&wish)?;
        self.ctx.log.read_barrier().await?;
        let who = (session, wish.owner);
        if wait_ms == 0 {
            lock(&self.leader.lock_waits).withdraw(who, &wish);
            return Ok(FsReply::LockedBy(None));
        }
        let until = Instant::now() + Duration::from_millis(u64::from(wait_ms.min(LOCK_WAIT_MS)));
        // First in line, then a look: whatever is given up after the look is heard of.
        let mut waiting = Waiting::begin(self, who, wish);
        loop {
            let held = self.held(&wish)?;
            let other = {
                let waits = lock(&self.leader.lock_waits);
                let Some(other) = waits.in_the_way(waiting.number, &held) else {
                    return Ok(FsReply::LockedBy(None));
                };
                let read = |wish: &LockWish| locks::held(&*self.ctx.db, wish.ino, wish.kind);
                if waits.would_wait_for_ever(who, &wish, read).map_err(|error| self.ctx.failed(&error))? {
                    return Err(FsError::Deadlock.into());
                }
                other
            };
            // Who asks again is back by then.
            lock(&self.leader.sessions).need(other.session, until + NEEDED_LONGER);
            let changed = tokio::select! {
                changed = timeout_at(until, waiting.changed.notified()) => changed.is_ok(),
                () = self.ctx.stopped() => return Err(Status::Busy),
            };
            if !changed {
                waiting.told = Some(Instant::now());
                return Ok(FsReply::LockedBy(Some(other)));
            }
        }
    }
}
