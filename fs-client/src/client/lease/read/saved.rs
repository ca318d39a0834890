//! Passes the read leases to a successor process. It starts with an empty cache, but the leader still has the leases.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{Leases, State};

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SavedLeases {
    /// A request releases only the leases that were requested at a lower count.
    forgets: u64,
    /// For how long nothing may be cached.
    doubt: Duration,
}

impl Leases {
    pub(crate) fn save(&self) -> SavedLeases {
        let Leases { state: _, borrowers: _, wanted: _, given: _, is_renewing: _, scans: _, walks: _ } = self;
        let State {
            forgets,
            doubt_until,
            // The cache.
            until: _,
            row: _,
            slept: _,
            buckets: _,
            inodes: _,
            names: _,
            before: _,
            count: _,
            replies: _,
            inherited: _,
        } = &*self.read();
        SavedLeases { forgets: *forgets, doubt: doubt_until.saturating_duration_since(Instant::now()) }
    }

    pub(crate) fn restore(&self, saved: &SavedLeases) {
        let (mut state, now) = (self.write(), Instant::now());
        state.forgets = saved.forgets + 1;
        state.doubt_until = now + saved.doubt;
    }

    /// Starts to acknowledge the recalls of the predecessor's leases. The leader grants none while one is pending.
    pub(crate) fn inherit(&self) {
        self.write().inherited = Some(Instant::now());
        self.given.notify_one();
    }
}
