//! Lets a request wait for pending truncations, and for the end of a quiesce.

use tokio::time::{Instant, timeout_at};
use wire::id::Ino;
use wire::status::Status;

use crate::bricks::Bricks;
use crate::bricks::replicated::truncations;
use crate::config::REQUEUE_TRUNCATION_EVERY;
use crate::error::Error;
use crate::store::layers;

impl Bricks {
    /// Returns when no quiesce is in progress, so that files may be truncated and freed.
    pub(crate) async fn after_quiesce(&self) {
        drop(self.leader.quiesce.read().await);
    }

    /// Waits until no live brick has a pending truncation of the file's writable layer. Dead bricks complete theirs
    /// before they rejoin a chain.
    ///
    /// # Errors
    /// [`Status::Busy`] at the timeout or when the server stops. The client may repeat the request.
    pub(crate) async fn wait_for_truncations(&self, ino: Ino) -> Result<(), Status> {
        let deadline = Instant::now() + self.ctx.config.truncation_wait;
        let mut progress = self.leader.truncation_progress.subscribe();
        let mut next_enqueue = Instant::now();
        loop {
            progress.borrow_and_update();
            let Some(data) = self.truncating(ino).map_err(|error| self.ctx.store_failed(&error))? else {
                return Ok(());
            };
            // The file may be in the backlog of a rejoining brick, or a new map may put it there.
            if Instant::now() >= next_enqueue && self.leader.truncation_queue.try_send(data).is_ok() {
                next_enqueue = Instant::now() + REQUEUE_TRUNCATION_EVERY;
            }
            tokio::select! {
                changed = timeout_at(deadline, progress.changed()) => match changed {
                    Ok(Ok(())) => {}
                    _ => return Err(Status::Busy),
                },
                () = self.ctx.stopped() => return Err(Status::Busy),
            }
        }
    }

    /// The data number of the file's writable layer, if a live brick has a pending truncation of it.
    fn truncating(&self, ino: Ino) -> Result<Option<Ino>, Error> {
        let Some(data) = layers::stack(&*self.ctx.db, ino)?.top else { return Ok(None) };
        Ok(truncations::is_pending(&*self.ctx.db, &self.ctx.map(), data)?.then_some(data))
    }
}
