//! Detects a hung disk.
//!
//! A failed disk returns errors. A hung disk returns nothing, as after a controller reset, with a loose cable or under
//! a frozen filesystem. A disk is *stalled* while it has outstanding requests and completes none, so a slow disk is not
//! stalled. Reads and writes count separately, because a frozen filesystem still serves reads.
//!
//! 1. An idle disk is not stalled, and any completion ends a stall (`only_outstanding_requests_count_as_a_stall`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The outstanding reads, or the outstanding writes.
#[derive(Debug, Default)]
struct Kind {
    pending: AtomicU64,
    /// The time of the last completion, or of the first request after an idle period, in milliseconds since `begun`.
    last: AtomicU64,
}

/// Tracks the outstanding requests of one disk. Clones share the state.
#[derive(Debug, Clone)]
pub struct Watchdog(Arc<Calls>);

#[derive(Debug)]
struct Calls {
    begun: Instant,
    reads: Kind,
    writes: Kind,
}

impl Default for Watchdog {
    fn default() -> Watchdog {
        Watchdog(Arc::new(Calls { begun: Instant::now(), reads: Kind::default(), writes: Kind::default() }))
    }
}

/// An outstanding request. Dropping it records its completion.
#[derive(Debug)]
pub struct PendingIo<'a> {
    calls: &'a Calls,
    kind: &'a Kind,
}

impl Watchdog {
    /// Registers a read.
    pub fn read(&self) -> PendingIo<'_> {
        self.0.begin(&self.0.reads)
    }

    /// Registers a write, a flush or an allocation.
    pub fn write(&self) -> PendingIo<'_> {
        self.0.begin(&self.0.writes)
    }

    /// How long the disk has been stalled.
    pub fn stalled_for(&self) -> Duration {
        let now = self.0.now();
        let of = |kind: &Kind| match kind.pending.load(Ordering::Acquire) {
            0 => 0,
            _ => now.saturating_sub(kind.last.load(Ordering::Acquire)),
        };
        Duration::from_millis(of(&self.0.reads).max(of(&self.0.writes)))
    }
}

impl Calls {
    fn now(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn begin<'a>(&'a self, kind: &'a Kind) -> PendingIo<'a> {
        let now = self.now();
        if kind.pending.load(Ordering::Acquire) == 0 {
            // Set the time first, so that `stalled_for` never sees this request with an old time.
            kind.last.fetch_max(now, Ordering::AcqRel);
        }
        kind.pending.fetch_add(1, Ordering::AcqRel);
        PendingIo { calls: self, kind }
    }
}

impl PendingIo<'_> {
    /// Records that a part of the request has completed.
    pub fn mark_progress(&self) {
        self.kind.last.fetch_max(self.calls.now(), Ordering::AcqRel);
    }
}

impl Drop for PendingIo<'_> {
    fn drop(&mut self) {
        self.mark_progress();
        self.kind.pending.fetch_sub(1, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait(watchdog: &Watchdog, at_least: Duration) {
        while watchdog.stalled_for() < at_least {
            std::thread::yield_now();
        }
    }

    #[test]
    fn only_outstanding_requests_count_as_a_stall() {
        const A_WHILE: Duration = Duration::from_millis(20);
        let watchdog = Watchdog::default();
        assert_eq!(watchdog.stalled_for(), Duration::ZERO);
        let hangs = watchdog.write();
        wait(&watchdog, A_WHILE);
        // A frozen filesystem is still read.
        drop(watchdog.read());
        assert!(watchdog.stalled_for() >= A_WHILE);
        // The completion of another write is progress.
        drop(watchdog.write());
        assert!(watchdog.stalled_for() < A_WHILE);
        wait(&watchdog, A_WHILE);
        hangs.mark_progress();
        assert!(watchdog.stalled_for() < A_WHILE);
        wait(&watchdog, A_WHILE);
        drop(hangs);
        assert_eq!(watchdog.stalled_for(), Duration::ZERO);
        let again = watchdog.read();
        assert!(watchdog.stalled_for() < A_WHILE, "the time before it was asked does not count");
        drop(again);
    }
}
