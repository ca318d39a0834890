//! Tells the mounts what has been moved or removed, and where a directory is.

use std::time::Duration;

use tokio::time::sleep;
use wire::id::{Ino, SessionId};
use wire::meta::{FsReply, MOVES_WAIT, Moves, MovesPosition};
use wire::status::Status;
use wire::version::{Added, REMOVAL_NEWS, Since};

use crate::error::Error;
use crate::store::{Read, keys};
use crate::tree::Tree;
use crate::tree::leader::moves::MAX_REMOVED;
use crate::tree::replicated::queries;

/// A poll first pauses so long for each mount that polls. All mounts together thus send at most 1,000 polls a second.
const PAUSE_PER_MOUNT: Duration = Duration::from_millis(1);

fn orphans(state: &dyn Read) -> Result<Vec<Ino>, Error> {
    let page = state.page(&keys::orphan(Ino(0)), &keys::after(b"O"), MAX_REMOVED)?;
    Ok(page.iter().filter_map(|(key, _)| keys::first(key).map(Ino)).collect())
}

impl Tree {
    /// Replies when there are moves after a position, or after [`MOVES_WAIT`].
    pub(crate) async fn await_moves(
        &self,
        session: Option<SessionId>,
        after: Option<MovesPosition>,
    ) -> Result<FsReply, Status> {
        self.leader.positions.lock().extend(session.map(|session| (session, after)));
        self.ctx.log.read_lease().await?;
        let mut recent = self.leader.moves.subscribe();
        let has_news = async {
            let mounts = u32::try_from(self.leader.moves.receiver_count()).unwrap_or(u32::MAX);
            sleep(PAUSE_PER_MOUNT * mounts).await;
            recent.wait_for(|recent| recent.has_news(after)).await.is_ok()
        };
        tokio::select! {
            _ = has_news => {}
            () = sleep(MOVES_WAIT) => {}
            () = self.ctx.stopped() => return Err(Status::Busy),
        }
        let ((moves, removed), until) = {
            let recent = self.leader.moves.borrow();
            (recent.after(after), recent.end())
        };
        let mut removed = match removed {
            _ if self.ctx.map().version() < REMOVAL_NEWS => Vec::new(),
            Some(removed) => removed,
            None => self.ctx.read_blocking(|ctx| orphans(&*ctx.db)).await?,
        };
        removed.sort_unstable();
        let removed = Since(removed.into_iter().map(|ino| ino.0..ino.0 + 1).collect());
        Ok(FsReply::Moves(Added(Moves { moves, until, removed })))
    }

    /// Whether every mount has polled since the last news. It has then reported which removed inodes it uses.
    pub(crate) fn have_all_mounts_heard(&self) -> bool {
        let recent = self.leader.moves.borrow();
        self.leader.positions.lock().values().all(|position| !recent.has_news(*position))
    }

    /// Replies with the place of a directory.
    pub(crate) async fn entry_of(&self, dir: Ino) -> Result<FsReply, Status> {
        self.ctx.log.read_lease().await?;
        self.ctx.metrics.read();
        let place = self.ctx.to_status(self.ctx.db.with_snapshot(|moment| queries::place(moment, dir)))?;
        Ok(FsReply::Place(Added(place)))
    }
}
