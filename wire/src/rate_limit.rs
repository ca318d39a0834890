//! A rate limit for background work.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// Limits bytes per second, with bursts of up to 100 ms.
#[derive(Debug)]
pub struct RateLimit {
    bytes_per_second: u64,
    /// When the bytes so far will have used up their time.
    paid: Mutex<Option<Instant>>,
}

/// How far a caller may run ahead of the limit.
const BURST: Duration = Duration::from_millis(100);

impl RateLimit {
    /// At least one byte a second.
    pub fn new(bytes_per_second: u64) -> RateLimit {
        RateLimit { bytes_per_second: bytes_per_second.max(1), paid: Mutex::new(None) }
    }

    /// Counts `bytes`, and waits until the rate is within the limit again.
    pub async fn passed(&self, bytes: u64) {
        let until = {
            let mut paid = self.paid.lock().unwrap_or_else(PoisonError::into_inner);
            let cost = Duration::from_nanos(
                (bytes as u128 * 1_000_000_000 / u128::from(self.bytes_per_second)) as u64,
            );
            let now = Instant::now();
            let next = paid.unwrap_or(now).max(now) + cost;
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
}
