//! Tells the mounts which directories have been moved or removed, and where a directory is.

use std::time::Duration;

use tokio::time::sleep;
use wire::id::Ino;
use wire::meta::{FsReply, MOVES_WAIT, MovesPosition};
use wire::status::Status;
use wire::version::Added;

use crate::tree::Tree;
use crate::tree::replicated::queries;

/// A poll first pauses so long for each mount that polls. All mounts together thus send at most 1,000 polls a second.
const PAUSE_PER_MOUNT: Duration = Duration::from_millis(1);

impl Tree {
    /// Replies when there are moves after a position, or after [`MOVES_WAIT`].
    pub(crate) async fn await_moves(&self, after: Option<MovesPosition>) -> Result<FsReply, Status> {
        self.ctx.log.read_lease().await?;
        let mut recent = self.leader.moves.subscribe();
        let has_news = async {
            let mounts = u32::try_from(self.leader.moves.receiver_count()).unwrap_or(u32::MAX);
            sleep(PAUSE_PER_MOUNT * mounts).await;
            recent.wait_for(|recent| Some(recent.end()) != after).await.is_ok()
        };
        tokio::select! {
            _ = has_news => {}
            () = sleep(MOVES_WAIT) => {}
            () = self.ctx.stopped() => return Err(Status::Busy),
        }
        Ok(FsReply::Moves(Added(self.leader.moves.borrow().after(after))))
    }

    /// Replies with the place of a directory.
    pub(crate) async fn entry_of(&self, dir: Ino) -> Result<FsReply, Status> {
        self.ctx.log.read_lease().await?;
        self.ctx.metrics.read();
        let place = self.ctx.to_status(self.ctx.db.with_snapshot(|moment| queries::place(moment, dir)))?;
        Ok(FsReply::Place(Added(place)))
    }
}
