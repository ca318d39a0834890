//! A limit on work in flight that follows the rate at which such work completes. A fixed limit would cap that rate at the
//! limit divided by the round trip.
//!
//! 1. The limit is a multiple of the configured one, between 1 and a maximum (`limit_follows_the_rate`).
//! 2. Permits that are in use when the limit falls are withdrawn as they return (`returned_permits_pay_for_a_fall`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::Instant;
use wire::fair::Semaphore;

/// The rate is measured over at least this time.
const PERIOD: Duration = Duration::from_millis(200);
/// Limits on bulk transfers grow by their configured size for each multiple of this rate. The default windows then hold a
/// tenth of a second.
pub(super) const BYTES_PER_SECOND: u64 = 640 << 20;
/// The same for the limit on small writes. The default then holds a hundredth of a second.
pub(super) const SMALL_WRITES_PER_SECOND: u64 = 6400;

/// A fair semaphore whose size changes.
#[derive(Debug)]
pub(crate) struct Elastic {
    pub(crate) permits: Arc<Semaphore>,
    /// The permits at factor 1.
    unit: usize,
    /// The highest rate that factor 1 serves.
    step_per_second: u64,
    max_factor: usize,
    factor: AtomicUsize,
    /// The permits that exist beyond the present size.
    excess: AtomicUsize,
    created: Instant,
    /// The start of the period, in milliseconds since `created`.
    period_ms: AtomicU64,
    /// The work of the period.
    completed: AtomicU64,
}

impl Elastic {
    pub(super) fn new(unit: usize, step_per_second: u64, max_factor: u16) -> Elastic {
        Elastic {
            permits: Arc::new(Semaphore::new(unit)),
            unit,
            step_per_second,
            max_factor: usize::from(max_factor.max(1)).min(Semaphore::MAX_PERMITS / unit.max(1)),
            factor: AtomicUsize::new(1),
            excess: AtomicUsize::new(0),
            created: Instant::now(),
            period_ms: AtomicU64::new(0),
            completed: AtomicU64::new(0),
        }
    }

    /// The present size, as a multiple of the configured one.
    pub(crate) fn factor(&self) -> u64 {
        self.factor.load(Ordering::Relaxed) as u64
    }

    /// Returns permits that were forgotten.
    pub(super) fn release(&self, count: usize) {
        let pay = |excess: usize| (excess > 0).then(|| excess.saturating_sub(count));
        let owed = self.excess.try_update(Ordering::Relaxed, Ordering::Relaxed, pay).unwrap_or(0);
        self.permits.add_permits(count.saturating_sub(owed));
    }

    /// Counts completed work, and adjusts the size at the end of a period.
    pub(crate) fn note_completed(&self, amount: u64) {
        self.completed.fetch_add(amount, Ordering::Relaxed);
        let (begun, now) =
            (self.period_ms.load(Ordering::Relaxed), self.created.elapsed().as_millis() as u64);
        if now < begun + PERIOD.as_millis() as u64
            || self.period_ms.compare_exchange(begun, now, Ordering::Relaxed, Ordering::Relaxed).is_err()
        {
            return;
        }
        let rate = self.completed.swap(0, Ordering::Relaxed) * 1000 / (now - begun);
        // The size falls by an eighth in each period, so that a pause for `fsync` costs little.
        let periods = (now - begun) / PERIOD.as_millis() as u64;
        let least = (0..periods.min(64)).fold(self.factor(), |factor, _| factor * 7 / 8);
        self.resize((rate.div_ceil(self.step_per_second).max(least) as usize).clamp(1, self.max_factor));
    }

    fn resize(&self, factor: usize) {
        let before = self.factor.swap(factor, Ordering::Relaxed);
        self.release(factor.saturating_sub(before) * self.unit);
        let excess = self.excess.swap(0, Ordering::Relaxed) + before.saturating_sub(factor) * self.unit;
        self.excess.fetch_add(excess - self.permits.forget_permits(excess), Ordering::Relaxed);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// A link of 100 Gbit/s with a round trip of 20 ms, which 64 MiB would limit to a quarter.
    #[tokio::test(start_paused = true)]
    async fn limit_follows_the_rate() {
        const ROUND_TRIP: Duration = Duration::from_millis(20);
        for (per_round_trip, max_factor, factor) in
            [(250_000_000, 100, 19), (250_000_000, 2, 2), (2_500_000, 100, 1)]
        {
            let window = Elastic::new(64 << 20, BYTES_PER_SECOND, max_factor);
            for _ in 0..50 {
                tokio::time::advance(ROUND_TRIP).await;
                window.note_completed(window.permits.available_permits().min(per_round_trip) as u64);
            }
            assert_eq!(
                (window.factor(), window.permits.available_permits()),
                (factor, (factor as usize) << 26)
            );
            tokio::time::advance(Duration::from_secs(5)).await;
            window.note_completed(1);
            assert_eq!((window.factor(), window.permits.available_permits()), (1, 64 << 20));
        }
    }

    #[tokio::test]
    async fn returned_permits_pay_for_a_fall() {
        let limit = Elastic::new(10, 1, 3);
        limit.resize(3);
        let held = limit.permits.try_acquire(8).unwrap();
        limit.permits.try_acquire(17).unwrap().forget();
        limit.resize(1);
        limit.release(12);
        assert_eq!(limit.permits.available_permits(), 0);
        drop(held);
        limit.resize(1);
        limit.release(5);
        assert_eq!(limit.permits.available_permits(), 10);
    }
}
