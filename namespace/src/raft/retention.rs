//! Decides how much of the log stays. openraft would count only entries, and would not ask who still needs them.
//!
//! 1. The leader keeps the entries that a follower lacks, while they are cheaper than a snapshot
//!    (`returning_server_catches_up_from_the_log`).
//! 2. It keeps the entries after a snapshot in transit, while they fit half of the free space. The receiver would
//!    otherwise need the next snapshot, and might never catch up (`snapshot_in_transit_pins_the_log`). A receiver
//!    that stops afterwards loses that right (`servers_catch_up_and_join_under_load`).
//! 3. The log takes at most a quarter of the free space otherwise.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::disk_health::DiskHealth;
use super::log_store::Store;
use super::state_machine::LogApplier;
use super::types::Types;
use crate::config::{MAX_LOG_ENTRIES, ServerId, Timing};

/// The interval at which the log is compacted.
const COMPACT_EVERY: Duration = Duration::from_secs(1);
/// A follower that takes no entry for this long after its snapshot has probably stopped.
const STALLED_AFTER: Duration = Duration::from_secs(15);

type Metrics = openraft::RaftMetrics<Types>;

/// The followers that receive a snapshot or catch up from one.
pub type Transfers = Arc<Mutex<BTreeMap<ServerId, Transfer>>>;

/// How far a follower has come since its snapshot began.
#[derive(Debug, Clone, Copy)]
pub struct Transfer {
    /// The index of the snapshot, and later of the follower's last entry.
    pub index: u64,
    /// When the follower has reached that index. `None` while the snapshot is in transit.
    pub reached: Option<Instant>,
}

impl Transfer {
    /// Notes the follower's last entry. Returns false if the follower has stalled.
    fn advance(&mut self, matched: Option<u64>) -> bool {
        if let Some(index) = matched.filter(|matched| *matched > self.index) {
            *self = Transfer { index, reached: Some(Instant::now()) };
        }
        self.reached.is_none_or(|at| at.elapsed() < STALLED_AFTER)
    }
}

/// The most log that is kept for a follower.
#[derive(Debug, Clone, Copy)]
struct Budget {
    bytes: u64,
    entries: u64,
}

/// The input of the decision.
pub struct Retention {
    pub id: ServerId,
    pub timing: Timing,
    pub store: Store,
    pub health: Arc<DiskHealth>,
    pub transfers: Transfers,
}

impl Retention {
    /// Compacts the log until Raft stops.
    pub async fn run(self, raft: openraft::Raft<Types, LogApplier>) {
        loop {
            tokio::time::sleep(COMPACT_EVERY).await;
            let metrics = raft.metrics().borrow_watched().clone();
            let purged = metrics.purged.map(|id| id.index);
            let Some(upto) = self.last_unneeded(&metrics).filter(|upto| Some(*upto) > purged) else {
                continue;
            };
            // The purge stops at the last snapshot. The next round purges the rest.
            let mut triggered = raft.trigger().purge_log(upto).await;
            if metrics.snapshot < metrics.last_applied
                && metrics.snapshot.is_none_or(|last| last.index < upto)
            {
                triggered = triggered.and(raft.trigger().snapshot().await);
            }
            if triggered.is_err() {
                // Raft has stopped, and the leadership's task logs the reason.
                return;
            }
        }
    }

    /// The index up to which entries may be purged.
    fn last_unneeded(&self, metrics: &Metrics) -> Option<u64> {
        let disk = self.health.own();
        let space =
            disk.map_or(u64::MAX, |disk| disk.free_bytes.saturating_add(self.store.bytes_after(None)));
        let state_bytes = disk.map_or(0, |disk| disk.state_bytes);
        let for_lag = Budget {
            bytes: state_bytes.max(self.timing.max_log_bytes).min(space / 4),
            entries: self.timing.lag_entries,
        };
        let for_transfer = Budget { bytes: space / 2, entries: MAX_LOG_ENTRIES };

        let by_count = metrics.snapshot.and_then(|last| last.index.checked_sub(self.timing.keep_entries));
        let by_size = self.store.excess(self.timing.max_log_bytes.min(space / 4));
        let mut upto = by_count.max(by_size);

        let mut transfers = self.transfers.lock();
        let followers = metrics.replication.iter().flatten().filter(|(id, _)| **id != self.id);
        transfers.retain(|receiver, _| followers.clone().any(|(id, _)| id == receiver));
        for (follower, matched) in followers {
            let matched = matched.as_ref().map(|last| last.index);
            transfers.retain(|receiver, transfer| receiver != follower || transfer.advance(matched));
            let snapshot = transfers.get(follower).map(|transfer| transfer.index);
            // A follower that has not answered this leader yet may need all entries.
            let has = matched.max(snapshot).or(metrics.purged.map(|id| id.index));
            let lags_little = self.can_keep(metrics, has, for_lag);
            if lags_little && matched >= snapshot {
                transfers.remove(follower);
            }
            if lags_little || (snapshot.is_some() && self.can_keep(metrics, has, for_transfer)) {
                upto = upto.min(has);
            }
        }
        upto
    }

    /// Whether the log still has all entries after `index`, and they fit the budget.
    fn can_keep(&self, metrics: &Metrics, index: Option<u64>, budget: Budget) -> bool {
        let entries = metrics.last_log_index.unwrap_or(0).saturating_sub(index.unwrap_or(0));
        index >= metrics.purged.map(|id| id.index)
            && entries <= budget.entries
            && self.store.bytes_after(index) <= budget.bytes
    }
}
