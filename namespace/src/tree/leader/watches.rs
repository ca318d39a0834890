//! The requests that wait for a change of a directory.
//!
//! 1. A request that registers before it reads the journal is woken by every later change
//!    (`change_wakes_the_waiters_of_its_directory`).
//! 2. The number of waiters is limited. Further requests poll (`number_of_waiters_is_limited`).

use std::collections::HashMap;
use std::sync::Arc;

use tokio::sync::Notify;
use wire::id::Ino;

/// The waiters of each directory.
#[derive(Debug)]
pub struct Watches {
    max: usize,
    count: usize,
    next: u64,
    waiting: HashMap<Ino, Vec<(u64, Arc<Notify>)>>,
}

impl Watches {
    /// An empty table for at most `max` waiters.
    pub fn new(max: usize) -> Self {
        Self { max, count: 0, next: 0, waiting: HashMap::new() }
    }

    /// Adds a waiter. Returns its number and the signal that wakes it, or `None` if the table is full.
    pub fn begin(&mut self, dir: Ino) -> Option<(u64, Arc<Notify>)> {
        if self.count == self.max {
            return None;
        }
        self.count += 1;
        self.next += 1;
        let changed = Arc::new(Notify::new());
        self.waiting.entry(dir).or_default().push((self.next, changed.clone()));
        Some((self.next, changed))
    }

    /// Removes a waiter.
    pub fn end(&mut self, dir: Ino, number: u64) {
        let Some(waiters) = self.waiting.get_mut(&dir) else { return };
        let before = waiters.len();
        waiters.retain(|(other, _)| *other != number);
        self.count -= before - waiters.len();
        if waiters.is_empty() {
            self.waiting.remove(&dir);
        }
    }

    /// Wakes the waiters of these directories.
    pub fn wake(&self, dirs: &[Ino]) {
        if self.waiting.is_empty() {
            return;
        }
        for (_, changed) in dirs.iter().filter_map(|dir| self.waiting.get(dir)).flatten() {
            // `notify_one` stores a permit for a request that is about to wait.
            changed.notify_one();
        }
    }

    /// The number of waiters.
    #[cfg(test)]
    fn count(&self) -> usize {
        self.count
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::future::Future;
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    fn is_woken(changed: &Notify) -> bool {
        let mut context = Context::from_waker(Waker::noop());
        pin!(changed.notified()).as_mut().poll(&mut context).is_ready()
    }

    /// Several changes wake a waiter once, even if they happen before it polls.
    #[test]
    fn change_wakes_the_waiters_of_its_directory() {
        let mut watches = Watches::new(9);
        let (first, a) = watches.begin(Ino(1)).unwrap();
        let (_, b) = watches.begin(Ino(1)).unwrap();
        let (_, c) = watches.begin(Ino(2)).unwrap();
        watches.wake(&[Ino(1), Ino(3), Ino(1)]);
        assert_eq!([&a, &b, &c].map(|one| is_woken(one)), [true, true, false]);
        assert!(!is_woken(&a));
        watches.end(Ino(1), first);
        watches.wake(&[Ino(1), Ino(2)]);
        assert_eq!([&a, &b, &c].map(|one| is_woken(one)), [false, true, true]);
    }

    /// Removing a waiter twice frees only one slot.
    #[test]
    fn number_of_waiters_is_limited() {
        let mut watches = Watches::new(2);
        let (first, _) = watches.begin(Ino(1)).unwrap();
        let (second, _) = watches.begin(Ino(2)).unwrap();
        assert!(watches.begin(Ino(1)).is_none());
        watches.end(Ino(1), first);
        watches.end(Ino(1), first);
        assert_eq!(watches.count(), 1);
        assert!(watches.begin(Ino(2)).is_some() && watches.begin(Ino(2)).is_none());
        watches.end(Ino(2), second);
        assert_eq!(watches.count(), 1);
    }
}
