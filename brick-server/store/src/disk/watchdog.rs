//! Detects a hung disk, and measures a slow one.
//!
//! A failed disk returns errors. A hung disk returns nothing, as after a controller reset, with a loose cable or under
//! a frozen filesystem. A disk is *stalled* while it has outstanding requests and completes none, so a slow disk is not
//! stalled. Reads and writes count separately, because a frozen filesystem still serves reads. The reads of the ring
//! count separately too, because lookups in the cached index go on while they hang.
//!
//! 1. An idle disk is not stalled, and any completion ends a stall (`only_outstanding_requests_count_as_a_stall`).
//! 2. Concurrent requests count the time in which the disk is busy only once, so a queue does not inflate the service
//!    time (`concurrent_requests_share_the_busy_time`).

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::ServiceTime;

#[derive(Debug, Clone, Copy)]
enum Kind {
    Read,
    RingRead,
    Write,
}

/// The outstanding requests of one kind.
#[derive(Debug, Default)]
struct Outstanding {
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
    /// By [`Kind`].
    kinds: [Outstanding; 3],
    meter: Mutex<Meter>,
    second_disk: OnceLock<Watchdog>,
}

/// Sums the time in which the disk has had a measured request.
#[derive(Debug, Default)]
struct Meter {
    pending: u64,
    /// The last completion, or the first request after an idle period.
    since: Option<Instant>,
    total: ServiceTime,
}

impl Meter {
    fn begin(&mut self, now: Instant) {
        if self.pending == 0 {
            self.since = Some(now);
        }
        self.pending += 1;
    }

    fn end(&mut self, requests: u64, now: Instant) {
        self.pending -= 1;
        self.total.busy += now.saturating_duration_since(self.since.replace(now).unwrap_or(now));
        self.total.requests += requests;
    }
}

impl Default for Watchdog {
    fn default() -> Watchdog {
        Watchdog(Arc::new(Calls {
            begun: Instant::now(),
            kinds: Default::default(),
            meter: Mutex::default(),
            second_disk: OnceLock::new(),
        }))
    }
}

/// An outstanding request. Dropping it records its completion.
#[derive(Debug)]
pub struct PendingIo {
    calls: Arc<Calls>,
    kind: Kind,
    /// The requests that it makes to the disk, or 0 if it is not measured.
    requests: u64,
}

impl Watchdog {
    /// The watchdog of an index on another disk. Its stall counts here too, and the work of this disk does not end it.
    pub fn second_disk(&self) -> &Watchdog {
        self.0.second_disk.get_or_init(Watchdog::default)
    }

    /// Registers a read.
    pub fn read(&self) -> PendingIo {
        self.begin(Kind::Read)
    }

    /// Registers a read of the ring.
    pub fn ring_read(&self) -> PendingIo {
        self.begin(Kind::RingRead)
    }

    /// Registers a write, a flush or an allocation.
    pub fn write(&self) -> PendingIo {
        self.begin(Kind::Write)
    }

    fn begin(&self, kind: Kind) -> PendingIo {
        let outstanding = &self.0.kinds[kind as usize];
        if outstanding.pending.load(Ordering::Acquire) == 0 {
            // Set the time first, so that `stalled_for` never sees this request with an old time.
            outstanding.last.fetch_max(self.0.now(), Ordering::AcqRel);
        }
        outstanding.pending.fetch_add(1, Ordering::AcqRel);
        PendingIo { calls: self.0.clone(), kind, requests: 0 }
    }

    /// The totals of the measured requests.
    pub fn service_time(&self) -> ServiceTime {
        self.0.meter.lock().total
    }

    /// How long the disk has been stalled.
    pub fn stalled_for(&self) -> Duration {
        let now = self.0.now();
        let of = |kind: &Outstanding| match kind.pending.load(Ordering::Acquire) {
            0 => 0,
            _ => now.saturating_sub(kind.last.load(Ordering::Acquire)),
        };
        let own = Duration::from_millis(self.0.kinds.iter().map(of).max().unwrap_or(0));
        self.0.second_disk.get().map_or(own, |second| own.max(second.stalled_for()))
    }
}

impl Calls {
    fn now(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

impl PendingIo {
    /// Counts this as some requests in the service time. Lookups that a cache may answer are not measured.
    #[must_use]
    pub fn measured(mut self, requests: usize) -> PendingIo {
        if requests > 0 {
            self.calls.meter.lock().begin(Instant::now());
        }
        self.requests = requests as u64;
        self
    }

    /// Records that a part of the request has completed.
    pub fn mark_progress(&self) {
        self.calls.kinds[self.kind as usize].last.fetch_max(self.calls.now(), Ordering::AcqRel);
    }
}

impl Drop for PendingIo {
    fn drop(&mut self) {
        if self.requests > 0 {
            self.calls.meter.lock().end(self.requests, Instant::now());
        }
        self.mark_progress();
        self.calls.kinds[self.kind as usize].pending.fetch_sub(1, Ordering::AcqRel);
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
    fn concurrent_requests_share_the_busy_time() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut meter = Meter::default();
        (0..100).for_each(|_| meter.begin(start));
        (1..=100).for_each(|nth| meter.end(1, at(8 * nth)));
        meter.begin(at(5000));
        meter.end(2, at(5016));
        assert_eq!(meter.total, ServiceTime { busy: Duration::from_millis(816), requests: 102 });
    }

    #[test]
    fn stall_of_a_second_disk_is_not_hidden() {
        const A_WHILE: Duration = Duration::from_millis(20);
        let watchdog = Watchdog::default();
        let hangs = watchdog.second_disk().write();
        wait(&watchdog, A_WHILE);
        drop(watchdog.write());
        assert!(watchdog.stalled_for() >= A_WHILE);
        drop(hangs);
        assert_eq!(watchdog.stalled_for(), Duration::ZERO);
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
