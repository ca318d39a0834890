//! Holds the kernel's requests back during a handover, and parks the threads that read them.
//!
//! 1. No handler starts after [`Gate::hold`] has returned, unless the handover itself starts it.
//! 2. The gate is sealed only while no notification can be waiting for a page, and none starts afterwards
//!    (`a_notification_and_the_seal_exclude_each_other`). Such a wait may need a request that the gate holds.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard, RwLock, RwLockReadGuard};

/// A request that was read, and is not being handled.
#[derive(Debug, Clone)]
pub(super) struct Held {
    /// The number of the device that it came from.
    pub(super) device: usize,
    pub(super) bytes: Vec<u8>,
}

/// The number of things that are under way.
#[derive(Debug, Default)]
pub(super) struct Count(AtomicUsize);

impl Count {
    pub(super) fn enter(&self) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }

    pub(super) fn leave(&self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }

    pub(super) fn is_zero(&self) -> bool {
        self.0.load(Ordering::SeqCst) == 0
    }
}

/// The gate of one connection.
#[derive(Debug, Default)]
pub(super) struct Gate {
    /// A reader shares this lock while it handles or queues a request.
    is_holding: RwLock<bool>,
    /// Changes only while `state` is locked.
    is_parking: AtomicBool,
    state: Mutex<State>,
    changed: Condvar,
    /// The requests that were read, and wait for an I/O limit.
    pub(super) delayed: Count,
    /// The running notifications and own calls that can wait for the lock of an inode.
    pub(super) lock_waits: Count,
}

#[derive(Debug, Default)]
struct State {
    /// In order of arrival.
    held: Vec<Held>,
    /// The readers that are neither parked nor finished.
    readers: usize,
    /// The running notifications that can wait for a page.
    invalidations: usize,
    is_sealed: bool,
}

/// A running notification that can wait for a page.
pub(super) struct Invalidation<'a>(&'a Gate);

impl Drop for Invalidation<'_> {
    fn drop(&mut self) {
        self.0.state.lock().invalidations -= 1;
    }
}

impl Gate {
    fn wait_while<'a>(
        &self,
        mut state: MutexGuard<'a, State>,
        condition: impl FnMut(&mut State) -> bool,
    ) -> MutexGuard<'a, State> {
        self.changed.wait_while(&mut state, condition);
        state
    }

    /// Whether requests are to be queued. That does not change while the result lives.
    pub(super) fn is_holding(&self) -> RwLockReadGuard<'_, bool> {
        self.is_holding.read()
    }

    /// Rule 1.
    pub(super) fn hold(&self) {
        *self.is_holding.write() = true;
    }

    /// Ends the hold and the seal. The queue and the parked readers stay as they are.
    pub(super) fn open(&self) {
        *self.is_holding.write() = false;
        self.state.lock().is_sealed = false;
        self.changed.notify_all();
    }

    pub(super) fn queue(&self, request: Held) {
        self.state.lock().held.push(request);
    }

    /// Takes some requests out of the queue.
    pub(super) fn take(&self, mut which: impl FnMut(&Held) -> bool) -> Vec<Held> {
        self.state.lock().held.extract_if(.., |held| which(held)).collect()
    }

    pub(super) fn queued(&self) -> Vec<Held> {
        self.state.lock().held.clone()
    }

    /// Counts a notification. It blocks while the gate is sealed.
    pub(super) fn invalidation(&self) -> Invalidation<'_> {
        self.wait_while(self.state.lock(), |state| state.is_sealed).invalidations += 1;
        Invalidation(self)
    }

    pub(super) fn is_invalidating(&self) -> bool {
        self.state.lock().invalidations > 0
    }

    /// Whether a handover, a notification or an own call may be waiting for a delayed request.
    pub(super) fn needs_all_requests(&self) -> bool {
        let is_holding = *self.is_holding();
        is_holding || !self.lock_waits.is_zero() || self.is_invalidating()
    }

    /// Rule 2. Returns whether the gate is sealed.
    pub(super) fn seal(&self) -> bool {
        let mut state = self.state.lock();
        state.is_sealed = state.invalidations == 0;
        state.is_sealed
    }

    /// Counts a reader that is about to start.
    pub(super) fn add_reader(&self) {
        self.state.lock().readers += 1;
    }

    pub(super) fn remove_reader(&self) {
        self.state.lock().readers -= 1;
        self.changed.notify_all();
    }

    pub(super) fn set_parking(&self, is_parking: bool) {
        let _state = self.state.lock();
        self.is_parking.store(is_parking, Ordering::Release);
        self.changed.notify_all();
    }

    pub(super) fn is_parking(&self) -> bool {
        self.is_parking.load(Ordering::Acquire)
    }

    /// A reader calls this before each read.
    pub(super) fn park_if_asked(&self) {
        if self.is_parking() {
            self.remove_reader();
            self.wait_while(self.state.lock(), |_| self.is_parking()).readers += 1;
        }
    }

    /// Returns whether all readers have parked within this time.
    pub(super) fn are_parked_within(&self, time: Duration) -> bool {
        let mut state = self.state.lock();
        self.changed.wait_while_for(&mut state, |state| state.readers > 0, time);
        state.readers == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_notification_and_the_seal_exclude_each_other() {
        let (gate, has_begun) = (Gate::default(), AtomicBool::new(false));
        let first = gate.invalidation();
        assert!(!gate.seal());
        drop(first);
        assert!(gate.seal());
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let _second = gate.invalidation();
                has_begun.store(true, Ordering::SeqCst);
            });
            std::thread::sleep(Duration::from_millis(20));
            let is_early = has_begun.load(Ordering::SeqCst);
            gate.open();
            assert!(!is_early);
        });
        assert!(has_begun.load(Ordering::SeqCst));
    }
}
