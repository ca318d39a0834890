//! A semaphore whose waiters form a fair [`Queue`].
//!
//! 1. Permits go to the waiter that has the turn, also if it needs many (`small_request_does_not_pass_a_waiter`).
//! 2. A cancelled wait loses no permit (`cancelled_wait_loses_no_permit`).
//! 3. Taking a free permit needs no lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use super::{Queue, Requester};

#[derive(Debug)]
struct Waiter {
    id: u64,
    count: usize,
    granted: oneshot::Sender<()>,
}

#[derive(Debug, Default)]
struct State {
    waiters: Queue<Waiter>,
    /// The permits that are kept for the next waiter, and are too few for it.
    kept: usize,
    last_id: u64,
}

/// Hands out permits to the [current requesters](Requester::current) in turn.
#[derive(Debug)]
pub struct Semaphore {
    /// It is 0 while a task waits, and rises only while `state` is locked.
    free: AtomicUsize,
    state: Mutex<State>,
}

impl Semaphore {
    /// The most permits of a semaphore.
    pub const MAX_PERMITS: usize = usize::MAX >> 3;

    /// A semaphore with this many free permits.
    pub fn new(permits: usize) -> Semaphore {
        Semaphore { free: AtomicUsize::new(permits), state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// The free permits.
    pub fn available_permits(&self) -> usize {
        self.free.load(Ordering::Acquire)
    }

    /// Takes `count` permits if they are free.
    pub fn try_acquire(&self, count: usize) -> Option<Permit<'_>> {
        self.free.try_update(Ordering::AcqRel, Ordering::Acquire, |free| free.checked_sub(count)).ok()?;
        Some(Permit { semaphore: self, count })
    }

    /// Like [`Self::try_acquire`], for permits that outlive the caller.
    pub fn try_acquire_owned(self: &Arc<Self>, count: usize) -> Option<OwnedPermit> {
        self.try_acquire(count)?.forget();
        Some(OwnedPermit { semaphore: self.clone(), count })
    }

    /// Waits for `count` permits.
    pub async fn acquire(&self, count: usize) -> Permit<'_> {
        if let Some(permit) = self.try_acquire(count) {
            return permit;
        }
        let (granted, grant) = oneshot::channel();
        let id = self.enqueue(count, granted);
        let wait = Wait { semaphore: self, id, count };
        // The sender is dropped unused only after this future.
        let _ = grant.await;
        std::mem::forget(wait);
        Permit { semaphore: self, count }
    }

    fn enqueue(&self, count: usize, granted: oneshot::Sender<()>) -> u64 {
        let mut state = self.state();
        state.last_id += 1;
        let id = state.last_id;
        state.waiters.push(Requester::current(), Waiter { id, count, granted });
        self.hand_out(state, self.free.swap(0, Ordering::AcqRel));
        id
    }

    /// Adds permits.
    pub fn add_permits(&self, count: usize) {
        if count > 0 {
            self.hand_out(self.state(), count);
        }
    }

    /// Removes up to `most` free permits, and returns their number.
    pub fn forget_permits(&self, most: usize) -> usize {
        let reduce = |free: usize| Some(free.saturating_sub(most));
        self.free.try_update(Ordering::AcqRel, Ordering::Acquire, reduce).map_or(0, |free| free.min(most))
    }

    /// Gives `count` further permits to the waiters, and frees the rest if no task waits any more.
    fn hand_out(&self, mut state: MutexGuard<'_, State>, count: usize) {
        state.kept += count;
        let mut served = Vec::new();
        while state.waiters.front().is_some_and(|next| next.count <= state.kept)
            && let Some(waiter) = state.waiters.take(|_| true)
        {
            state.kept -= waiter.count;
            served.push(waiter.granted);
        }
        if state.waiters.is_empty() {
            self.free.fetch_add(std::mem::take(&mut state.kept), Ordering::AcqRel);
        }
        drop(state);
        for granted in served {
            // A wait that was cancelled meanwhile returns its permits itself.
            let _ = granted.send(());
        }
    }
}

/// Withdraws a waiter when its future is dropped, or returns the permits that it was granted.
struct Wait<'a> {
    semaphore: &'a Semaphore,
    id: u64,
    count: usize,
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        let mut state = self.semaphore.state();
        let withdrawn = state.waiters.take(|waiter| waiter.id == self.id);
        self.semaphore.hand_out(state, if withdrawn.is_some() { 0 } else { self.count });
    }
}

/// Permits of a [`Semaphore`], which return when this is dropped.
#[derive(Debug)]
pub struct Permit<'a> {
    semaphore: &'a Semaphore,
    count: usize,
}

impl Permit<'_> {
    /// Their number.
    pub fn num_permits(&self) -> usize {
        self.count
    }

    /// Splits off `count` permits, if there are that many.
    pub fn split(&mut self, count: usize) -> Option<Self> {
        self.count = self.count.checked_sub(count)?;
        Some(Permit { semaphore: self.semaphore, count })
    }

    /// Keeps the permits from returning.
    pub fn forget(mut self) {
        self.count = 0;
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.semaphore.add_permits(self.count);
    }
}

/// A [`Permit`] that keeps its semaphore alive.
#[derive(Debug)]
pub struct OwnedPermit {
    semaphore: Arc<Semaphore>,
    count: usize,
}

impl Drop for OwnedPermit {
    fn drop(&mut self) {
        self.semaphore.add_permits(self.count);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::BoxFuture;
    use tokio::task::JoinSet;

    use super::*;

    /// A wait that is in the queue.
    fn waiting(semaphore: &Semaphore, user: u32, count: usize) -> BoxFuture<'_, Permit<'_>> {
        let mut wait = Box::pin(Requester::User(user).scope(semaphore.acquire(count)));
        assert!((&mut wait).now_or_never().is_none());
        wait
    }

    #[tokio::test]
    async fn users_get_permits_in_turn() {
        let semaphore = Semaphore::new(0);
        let mut waits = [1, 1, 1, 2, 2, 3].map(|user| waiting(&semaphore, user, 1));
        semaphore.add_permits(1);
        for next in [0, 3, 5, 1, 4, 2] {
            assert!((&mut waits[next]).now_or_never().is_some(), "{next}");
        }
        assert_eq!(semaphore.available_permits(), 1);
    }

    #[tokio::test]
    async fn small_request_does_not_pass_a_waiter() {
        let semaphore = Semaphore::new(4);
        let held = semaphore.try_acquire(2).unwrap();
        let large = waiting(&semaphore, 1, 4);
        assert!(semaphore.try_acquire(1).is_none());
        let mut small = waiting(&semaphore, 2, 1);
        drop(held);
        assert!((&mut small).now_or_never().is_none());
        drop(large.await);
        small.await.forget();
        assert_eq!(semaphore.forget_permits(9), 3);
    }

    #[tokio::test]
    async fn cancelled_wait_loses_no_permit() {
        let semaphore = Semaphore::new(2);
        let queued = waiting(&semaphore, 1, 3);
        let granted = waiting(&semaphore, 2, 2);
        let mut last = waiting(&semaphore, 2, 2);
        drop(queued);
        assert!((&mut last).now_or_never().is_none());
        drop(granted);
        drop(last.await);
        assert_eq!(semaphore.available_permits(), 2);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn permits_in_use_never_exceed_the_size() {
        let semaphore = Arc::new(Semaphore::new(5));
        let in_use = Arc::new(AtomicUsize::new(0));
        let mut tasks = JoinSet::new();
        for task in 0..12_u32 {
            let semaphore = semaphore.clone();
            let in_use = in_use.clone();
            tasks.spawn(Requester::User(task % 4).scope(async move {
                let count = task as usize % 3 + 1;
                for _ in 0..200 {
                    drop(semaphore.acquire(count).now_or_never());
                    let _permit = semaphore.acquire(count).await;
                    assert!(in_use.fetch_add(count, Ordering::SeqCst) + count <= 5);
                    tokio::task::yield_now().await;
                    in_use.fetch_sub(count, Ordering::SeqCst);
                }
            }));
        }
        tasks.join_all().await;
        assert_eq!(semaphore.available_permits(), 5);
    }
}
