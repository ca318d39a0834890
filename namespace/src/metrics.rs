//! The counters of one namespace server.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The counters since the server started. They only grow.
#[derive(Debug, Default)]
pub struct Metrics {
    commands: AtomicU64,
    batches: AtomicU64,
    largest_batch: AtomicU64,
    apply_us: AtomicU64,
    slowest_apply_us: AtomicU64,
    reads: AtomicU64,
    truncations_done: AtomicU64,
    truncations_failed: AtomicU64,
    reclaimed: AtomicU64,
    collected: AtomicU64,
    sessions_expired: AtomicU64,
    bricks_died: AtomicU64,
    replicas_moved: AtomicU64,
    probes: AtomicU64,
    events_sent: AtomicU64,
}

/// The values of [`Metrics`] at one time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Snapshot {
    /// Commands applied.
    pub commands: u64,
    /// Batches applied.
    pub batches: u64,
    /// Commands in the largest batch.
    pub largest_batch: u64,
    /// Time spent applying and flushing, in microseconds.
    pub apply_us: u64,
    /// Longest time for one batch, in microseconds.
    pub slowest_apply_us: u64,
    /// Requests served without a command.
    pub reads: u64,
    /// Truncations that bricks have acknowledged.
    pub truncations_done: u64,
    /// Truncations that failed and are retried.
    pub truncations_failed: u64,
    /// Inodes freed.
    pub reclaimed: u64,
    /// Files that were truncated because garbage chunks were found.
    pub collected: u64,
    /// Sessions evicted because they were not renewed.
    pub sessions_expired: u64,
    /// Bricks declared dead.
    pub bricks_died: u64,
    /// Times a brick joined or left a chain for repair, drain or rebalancing.
    pub replicas_moved: u64,
    /// Probes of a brick's address after its connection had closed.
    pub probes: u64,
    /// Change events sent to watchers.
    pub events_sent: u64,
}

fn add(counter: &AtomicU64, amount: u64) {
    counter.fetch_add(amount, Ordering::Relaxed);
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

impl Metrics {
    pub(crate) fn batch(&self, commands: usize, time: Duration) {
        add(&self.commands, commands as u64);
        add(&self.batches, 1);
        self.largest_batch.fetch_max(commands as u64, Ordering::Relaxed);
        add(&self.apply_us, micros(time));
        self.slowest_apply_us.fetch_max(micros(time), Ordering::Relaxed);
    }

    pub(crate) fn read(&self) {
        add(&self.reads, 1);
    }

    pub(crate) fn truncated(&self, done: u64) {
        add(&self.truncations_done, done);
    }

    pub(crate) fn truncation_failed(&self) {
        add(&self.truncations_failed, 1);
    }

    pub(crate) fn reclaim(&self, inodes: u64) {
        add(&self.reclaimed, inodes);
    }

    pub(crate) fn collect(&self, files: u64) {
        add(&self.collected, files);
    }

    pub(crate) fn session_expired(&self) {
        add(&self.sessions_expired, 1);
    }

    pub(crate) fn brick_died(&self) {
        add(&self.bricks_died, 1);
    }

    pub(crate) fn sent_events(&self, entries: u64) {
        add(&self.events_sent, entries);
    }

    pub(crate) fn probed(&self) {
        add(&self.probes, 1);
    }

    pub(crate) fn moved(&self, replicas: u64) {
        add(&self.replicas_moved, replicas);
    }

    /// The current values.
    pub fn snapshot(&self) -> Snapshot {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Snapshot {
            commands: get(&self.commands),
            batches: get(&self.batches),
            largest_batch: get(&self.largest_batch),
            apply_us: get(&self.apply_us),
            slowest_apply_us: get(&self.slowest_apply_us),
            reads: get(&self.reads),
            truncations_done: get(&self.truncations_done),
            truncations_failed: get(&self.truncations_failed),
            reclaimed: get(&self.reclaimed),
            collected: get(&self.collected),
            sessions_expired: get(&self.sessions_expired),
            bricks_died: get(&self.bricks_died),
            replicas_moved: get(&self.replicas_moved),
            probes: get(&self.probes),
            events_sent: get(&self.events_sent),
        }
    }
}
