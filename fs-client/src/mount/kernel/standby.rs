//! Decides how many threads read the kernel's requests. The others stand by.
//!
//! The kernel has one queue, and wakes its readers in turn. With too few, a request for a name waits until a reader has
//! copied a stream's data. With too many, each request of a single program runs on a cold core.
//!
//! 1. A reader that takes a request calls another one if none is left waiting for the kernel
//!    (`reader_is_called_when_none_is_left`).
//! 2. All but the first two stand by again when no reader has been lacking for a while (the same test).
//! 3. No reader stands by after the mount has ended (`end_releases_all_readers`).

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// The readers that never stand by.
const LASTING: usize = 2;
/// A reader stands by when none has been lacking for this long.
const LINGER: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct Calls {
    /// The calls that no reader has followed yet.
    open: usize,
    has_ended: bool,
}

/// The readers of one connection.
#[derive(Debug)]
pub(super) struct Standby {
    /// The readers that wait for the kernel.
    waiting: AtomicUsize,
    /// The readers that stand by and have not been called. It changes only while `calls` is locked.
    uncalled: AtomicUsize,
    created: Instant,
    /// Until when all readers are needed, in milliseconds since `created`.
    needed_until_ms: AtomicU64,
    calls: Mutex<Calls>,
    called: Condvar,
}

impl Standby {
    pub(super) fn new() -> Standby {
        let (waiting, uncalled, needed_until_ms, calls, called) = Default::default();
        Standby { waiting, uncalled, created: Instant::now(), needed_until_ms, calls, called }
    }

    fn ms_at(&self, time: Instant) -> u64 {
        time.saturating_duration_since(self.created).as_millis() as u64
    }

    /// Counts the caller as waiting while `read` runs.
    pub(super) fn wait_in<T>(&self, read: impl FnOnce() -> T) -> T {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let result = read();
        self.waiting.fetch_sub(1, Ordering::Relaxed);
        result
    }

    /// Rule 1.
    pub(super) fn took_request(&self) {
        let uncalled = || self.uncalled.load(Ordering::Relaxed);
        if self.waiting.load(Ordering::Relaxed) > 0 {
            return;
        }
        self.needed_until_ms.store(self.ms_at(Instant::now() + LINGER), Ordering::Relaxed);
        if uncalled() > 0 {
            let mut calls = self.calls.lock();
            if uncalled() > 0 {
                self.uncalled.fetch_sub(1, Ordering::Relaxed);
                calls.open += 1;
                self.called.notify_one();
            }
        }
    }

    /// Whether the reader with this number should stand by.
    pub(super) fn is_surplus(&self, reader: usize, now: impl FnOnce() -> Instant) -> bool {
        reader >= LASTING && self.ms_at(now()) >= self.needed_until_ms.load(Ordering::Relaxed)
    }

    /// Blocks until the reader is called, or the mount has ended.
    pub(super) fn stand_by(&self) {
        let mut calls = self.calls.lock();
        self.uncalled.fetch_add(1, Ordering::Relaxed);
        self.called.wait_while(&mut calls, |calls| calls.open == 0 && !calls.has_ended);
        calls.open = calls.open.saturating_sub(1);
    }

    /// Rule 3.
    pub(super) fn end(&self) {
        self.calls.lock().has_ended = true;
        self.called.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn until_standing_by(standby: &Standby, readers: usize) {
        while standby.uncalled.load(Ordering::Relaxed) < readers {
            std::thread::yield_now();
        }
    }

    #[test]
    fn reader_is_called_when_none_is_left() {
        for (waiting, is_called) in [(1, false), (0, true)] {
            let (standby, before) = (Standby::new(), Instant::now());
            standby.waiting.store(waiting, Ordering::Relaxed);
            let left = std::thread::scope(|scope| {
                scope.spawn(|| standby.stand_by());
                until_standing_by(&standby, 1);
                standby.took_request();
                let left = standby.uncalled.load(Ordering::Relaxed);
                if left > 0 {
                    standby.end();
                }
                left
            });
            assert_eq!(left == 0, is_called, "{waiting} waiting");
            assert_eq!(standby.is_surplus(LASTING, || before), !is_called);
            let later = || Instant::now() + LINGER;
            assert!(standby.is_surplus(LASTING, later) && !standby.is_surplus(LASTING - 1, later));
        }
    }

    #[test]
    fn end_releases_all_readers() {
        let (standby, released) = (Standby::new(), AtomicUsize::new(0));
        std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| {
                    standby.stand_by();
                    standby.stand_by();
                    released.fetch_add(1, Ordering::Relaxed);
                });
            }
            until_standing_by(&standby, 3);
            standby.end();
        });
        assert_eq!(released.into_inner(), 3);
    }
}
