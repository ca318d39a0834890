//! Lets a request wait for pending truncations, and for the end of a quiesce.

use tokio::time::{Instant, timeout_at};
use wire::id::Ino;
use wire::status::Status;

use crate::bricks::Bricks;
use crate::bricks::replicated::truncations;
use crate::config::ASK_FOR_CUT;

impl Bricks {
    /// Returns when no quiesce is in progress, so that files may be truncated and freed.
    pub(crate) async fn after_lull(&self) {
        drop(self.leader.quiesce.read().await);
    }

    /// Waits until no living brick owes cuts of `ino`. Those that are dead do it before they
    /// are in a chain again.
    ///
    /// # Errors
    /// "Busy" if that takes too long, or the service stops: the same call may be made again.
    pub(crate) async fn wait_for_trims(&self, ino: Ino) -> Result<(), Status> {
        let deadline = Instant::now() + self.ctx.config.trim_wait;
        let mut trimmed = self.leader.truncation_progress.subscribe();
        let mut next_asking = Instant::now();
        loop {
            trimmed.borrow_and_update();
            if !self.is_being_cut(ino)? {
                return Ok(());
            }
            // It may lie in the backlog of a brick that is coming back, or be put there by a new map.
            if Instant::now() >= next_asking && self.leader.truncation_queue.try_send(ino).is_ok() {
                next_asking = Instant::now() + ASK_FOR_CUT;
            }
            tokio::select! {
                changed = timeout_at(deadline, trimmed.changed()) => match changed {
                    Ok(Ok(())) => {}
                    _ => return Err(Status::Busy),
                },
                () = self.ctx.stopped() => return Err(Status::Busy),
            }
        }
    }

    /// Whether living bricks owe cuts of a file.
    fn is_being_cut(&self, ino: Ino) -> Result<bool, Status> {
        truncations::is_under_way(&*self.ctx.db, &self.ctx.map(), ino)
            .map_err(|error| self.ctx.failed(&error))
    }
}
