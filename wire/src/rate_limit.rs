//! The limits of background work: the fixed rate of each kind of work, and the administrator's limit on all of it.

use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// The administrator's limit on background work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum BackgroundRate {
    /// Each kind of work has only its own limit.
    #[default]
    Normal,
    /// All background work of one brick, or of one worker, shares a rate.
    Limited {
        /// The rate. It is not 0.
        bytes_per_second: u64,
    },
    /// No background work runs.
    Paused,
}

/// Applies a [`BackgroundRate`] that can change at any time.
#[derive(Debug, Default)]
pub struct BackgroundLimit {
    rate: watch::Sender<BackgroundRate>,
    pace: Pace,
}

impl BackgroundLimit {
    /// Sets the rate. A change ends the waits that the previous limit has caused.
    pub fn set(&self, rate: BackgroundRate) {
        self.rate.send_if_modified(|known| {
            let is_new = std::mem::replace(known, rate) != rate;
            if is_new {
                self.pace.reset();
            }
            is_new
        });
    }

    /// Counts `bytes`, and waits until the work may continue. A pause can last for days, so the caller must hold no lock.
    pub async fn passed(&self, bytes: u64) {
        let mut rates = self.rate.subscribe();
        loop {
            let rate = *rates.borrow_and_update();
            let waited = async {
                match rate {
                    BackgroundRate::Normal => {}
                    BackgroundRate::Limited { bytes_per_second } => {
                        self.pace.passed(bytes, bytes_per_second).await
                    }
                    BackgroundRate::Paused => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = waited => return,
                // The sender lives in `self`.
                _ = rates.changed() => {}
            }
        }
    }
}

/// Limits bytes per second, with bursts of up to 100 ms.
#[derive(Debug)]
pub struct RateLimit {
    bytes_per_second: u64,
    pace: Pace,
}

impl RateLimit {
    /// At least one byte a second.
    pub fn new(bytes_per_second: u64) -> RateLimit {
        RateLimit { bytes_per_second, pace: Pace::default() }
    }

    /// Counts `bytes`, and waits until the rate is within the limit again.
    pub async fn passed(&self, bytes: u64) {
        self.pace.passed(bytes, self.bytes_per_second).await;
    }
}

/// How far a caller may run ahead of the limit.
const BURST: Duration = Duration::from_millis(100);

/// When the bytes so far will have used up their time.
#[derive(Debug, Default)]
struct Pace(Mutex<Option<Instant>>);

impl Pace {
    fn reset(&self) {
        *self.0.lock() = None;
    }

    async fn passed(&self, bytes: u64, bytes_per_second: u64) {
        let until = {
            let mut paid = self.0.lock();
            let nanoseconds = u128::from(bytes) * 1_000_000_000 / u128::from(bytes_per_second.max(1));
            let now = Instant::now();
            let next = paid.unwrap_or(now).max(now) + Duration::from_nanos(nanoseconds as u64);
            *paid = Some(next);
            next
        };
        if until > Instant::now() + BURST {
            sleep_until(until - BURST).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Concurrent callers share the limit.
    #[tokio::test(start_paused = true)]
    async fn bytes_take_their_time() {
        let limit = RateLimit::new(1_000_000);
        let begun = Instant::now();
        for _ in 0..50 {
            tokio::join!(limit.passed(50_000), limit.passed(50_000));
        }
        let took = begun.elapsed().as_millis();
        assert!((4_800..=5_010).contains(&took), "{took} ms");
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_work_follows_a_new_rate() {
        let limit = BackgroundLimit::default();
        let begun = Instant::now();
        limit.set(BackgroundRate::Paused);
        let changes = async {
            let slow = BackgroundRate::Limited { bytes_per_second: 1 };
            for rate in [slow, BackgroundRate::Limited { bytes_per_second: 100 }] {
                tokio::time::sleep(Duration::from_secs(60)).await;
                limit.set(rate);
            }
        };
        tokio::join!(limit.passed(1000), changes);
        assert_eq!(begun.elapsed().as_secs(), 129);
        limit.set(BackgroundRate::Normal);
        limit.passed(u64::MAX).await;
        assert_eq!(begun.elapsed().as_secs(), 129);
    }
}
