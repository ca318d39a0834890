//! Timing of requests. Each request gets a `tracing` span and counts in a latency histogram. A slow request is logged
//! with a breakdown of its waits.

use std::cell::RefCell;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus::{HistogramVec, register_histogram_vec};
use tracing::Instrument;

/// A request that takes at least this long is logged.
const SLOW: Duration = Duration::from_secs(1);
/// A process logs at most one slow request in this time.
const LOG_PAUSE: Duration = Duration::from_secs(1);
/// These operations wait for an event, or go through all data.
const EXPECTED_SLOW: [&str; 11] = [
    "await_lock",
    "await_moves",
    "await_recall",
    "check",
    "get_map",
    "lock",
    "next_map",
    "peer",
    "renew",
    "scrub",
    "watch",
];

/// The definition is constant, and the tests export it.
#[allow(clippy::expect_used)]
static DURATIONS: LazyLock<HistogramVec> = LazyLock::new(|| {
    let buckets = vec![0.0001, 0.0004, 0.0016, 0.0064, 0.025, 0.1, 0.4, 1.6, 6.4, 25.0];
    let help = "The time from a request's arrival to its reply.";
    register_histogram_vec!("brickyard_request_duration_seconds", help, &["role", "operation"], buckets)
        .expect("the histogram is valid and defined once")
});

/// When a slow request was last logged, and how many have been suppressed since.
static LOGGED: Mutex<(Option<Instant>, u64)> = Mutex::new((None, 0));

tokio::task_local! {
    static CURRENT: Request;
}

/// The time and the number of a request's waits of one kind.
#[derive(Debug)]
struct Waited {
    what: &'static str,
    time: Duration,
    count: u32,
}

#[derive(Debug)]
struct Request {
    role: &'static str,
    operation: &'static str,
    since: Instant,
    waits: RefCell<Vec<Waited>>,
}

impl Request {
    /// The longest wait comes first. Waits can overlap, so they can add up to more than the total.
    fn breakdown(&self, total: Duration) -> String {
        let mut waits = self.waits.borrow_mut();
        waits.sort_by_key(|wait| std::cmp::Reverse(wait.time));
        let rest = total.saturating_sub(waits.iter().map(|wait| wait.time).sum());
        let parts = waits
            .iter()
            .map(|wait| format!("{} {} ms ({}x), ", wait.what, wait.time.as_millis(), wait.count));
        format!("{}other {} ms", parts.collect::<String>(), rest.as_millis())
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        let (total, Request { role, operation, .. }) = (self.since.elapsed(), &*self);
        DURATIONS.with_label_values(&[role, operation]).observe(total.as_secs_f64());
        if total < SLOW || EXPECTED_SLOW.contains(operation) {
            return;
        }
        let mut logged = LOGGED.lock();
        if logged.0.is_some_and(|at| at.elapsed() < LOG_PAUSE) {
            logged.1 += 1;
            return;
        }
        let (_, not_logged) = std::mem::replace(&mut *logged, (Some(Instant::now()), 0));
        drop(logged);
        let (total_ms, time) = (total.as_millis() as u64, self.breakdown(total));
        tracing::info!(role, operation, total_ms, time, not_logged, "a slow request");
    }
}

/// Runs `work` as a request. It ends when the future is dropped.
pub fn request<F: Future>(
    role: &'static str,
    operation: &'static str,
    work: F,
) -> impl Future<Output = F::Output> {
    let request = Request { role, operation, since: Instant::now(), waits: RefCell::default() };
    CURRENT.scope(request, work).instrument(tracing::debug_span!("request", role, operation))
}

/// Adds its lifetime to the waits of the current task's request, if there is one.
#[derive(Debug)]
#[must_use = "the wait ends when this is dropped"]
pub struct Wait(&'static str, Instant);

/// Begins a wait for `what`.
pub fn wait(what: &'static str) -> Wait {
    Wait(what, Instant::now())
}

impl Drop for Wait {
    fn drop(&mut self) {
        let (what, time) = (self.0, self.1.elapsed());
        let _background_work_has_no_request = CURRENT.try_with(|request| {
            let mut waits = request.waits.borrow_mut();
            match waits.iter_mut().find(|wait| wait.what == what) {
                Some(wait) => (wait.time, wait.count) = (wait.time + time, wait.count + 1),
                None => waits.push(Waited { what, time, count: 1 }),
            }
        });
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn request_adds_up_only_its_own_waits() {
        let waited = |what, seconds| drop(Wait(what, Instant::now() - Duration::from_secs(seconds)));
        waited("before", 9);
        let work = async {
            [("disk", 1), ("brick", 5), ("disk", 2)]
                .into_iter()
                .for_each(|(what, seconds)| waited(what, seconds));
            CURRENT.with(|request| request.breakdown(Duration::from_secs(1)))
        };
        let text = request("test", "write", work).await;
        let words: Vec<&str> = text.split(' ').filter(|word| word.parse::<u64>().is_err()).collect();
        assert_eq!(words.join(" "), "brick ms (1x), disk ms (2x), other ms");
        assert_eq!(DURATIONS.with_label_values(&["test", "write"]).get_sample_count(), 1);
    }
}
