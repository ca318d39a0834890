//! Periodic work: writes back data that is old enough, and releases idle leases.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::Files;
use super::inode::{Inode, State};

const TICK: Duration = Duration::from_millis(200);
/// A stream's bricks commit this often. A disk may take no write during a flush, and a long flush empties the link.
const COMMIT_STREAMS_EVERY: Duration = Duration::from_millis(400);
/// An operation is logged as hanging after so long.
const HANGING: Duration = Duration::from_secs(10);

/// Whether a condition has held for `age`. `since` remembers the tick at which it began.
fn has_lasted(since: &mut Option<Instant>, holds: bool, age: Duration, now: Instant) -> bool {
    *since = holds.then(|| since.unwrap_or(now));
    since.is_some_and(|since| now + TICK >= since + age)
}

impl Files {
    pub(super) async fn keep_ticking(self: Arc<Self>) {
        while self.rpc.sleep_unless_stopping(TICK).await {
            self.rpc.operations.log_hanging(HANGING);
            self.table.forget_reported();
            self.table.forget_closed();
            self.next_files.lock().expire();
            self.rpc.note_grants(self.table.is_any_active() || self.namespace.has_delegations());
            let now = Instant::now();
            for inode in self.table.active() {
                self.update(&inode, |state| self.look_after(&inode, state, now));
                self.release_if_idle(&inode);
            }
            if self.has_unstable_beyond(1) {
                self.commit_wanted.notify_one();
            }
        }
    }

    fn look_after(self: &Arc<Self>, inode: &Arc<Inode>, state: &mut State, now: Instant) {
        let (config, State { writeback, upkeep, .. }) = (&self.rpc.config, &mut *state);
        let is_unstable =
            has_lasted(&mut upkeep.unstable_since, writeback.unstable_bytes() > 0, config.commit_age, now);
        let is_old = has_lasted(&mut upkeep.unflushed_since, writeback.is_unflushed(), config.flush_age, now);
        let is_stream = upkeep.acknowledged_bytes > config.file_window_bytes as u64 / 2;
        if has_lasted(&mut upkeep.streaming_since, is_stream, COMMIT_STREAMS_EVERY, now) {
            self.commit_ahead(state);
        }
        if (is_old || is_unstable || state.writeback.lease.is_lost()) && !self.rpc.is_leaderless() {
            self.write_back_later(inode, state);
        }
    }
}
