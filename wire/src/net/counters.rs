//! The counters of a [`Net`](crate::net::Net), for export as metrics.

use std::sync::atomic::{AtomicU64, Ordering};

/// A counter or gauge that is read-only outside this crate.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Ordering::Relaxed);
    }

    pub(crate) fn subtract(&self, amount: u64) {
        self.0.fetch_sub(amount, Ordering::Relaxed);
    }

    /// The current value.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Counts since the [`Net`](crate::net::Net) was created. `serving_now` and `connections_now` are gauges, and the
/// others only increase.
#[derive(Debug, Default)]
pub struct Counters {
    /// Outgoing calls, whatever their outcome.
    pub calls_made: Counter,
    /// Outgoing calls that ended without a reply.
    pub calls_failed: Counter,
    /// Incoming calls that a handler has begun.
    pub calls_served: Counter,
    /// Incoming calls in progress.
    pub serving_now: Counter,
    /// Incoming calls that were declined because the service was stopping.
    pub calls_declined: Counter,
    /// Bytes of headers and payloads sent, requests and replies.
    pub bytes_sent: Counter,
    /// Bytes of headers and payloads received, requests and replies.
    pub bytes_received: Counter,
    /// Outgoing connections that were established.
    pub connections_made: Counter,
    /// Attempts to connect that failed or were rejected.
    pub connections_failed: Counter,
    /// Incoming connections that completed the handshake.
    pub connections_taken: Counter,
    /// Incoming connections that are open.
    pub connections_now: Counter,
    /// Callers that were rejected before or during the handshake.
    pub callers_refused: Counter,
}
