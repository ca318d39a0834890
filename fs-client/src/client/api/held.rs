//! What a mount needs for the inodes that its kernel holds without an open file.

use bytes::Bytes;
use wire::id::{CallSeq, Ino};
use wire::meta::{
    Access, FsReply, FsRequest, MOVES_WAIT, MetaCall, MetaReply, MetaRequest, Moves, MovesPosition, Place,
};
use wire::version::Added;

use super::Client;
use crate::error::Error;

impl Client {
    /// Keeps an inode from being freed until [`Client::release_inode`], as an open file does.
    pub(crate) fn hold_inode(&self, ino: Ino) {
        self.namespace().notices.opened(ino, Access::Read, false);
    }

    pub(crate) fn release_inode(&self, ino: Ino) {
        self.namespace().notices.closed(ino, Access::Read);
    }

    /// Returns when the namespace knows of the holds so far.
    pub(crate) async fn report_holds(&self) -> Result<(), Error> {
        self.namespace().send_opens().await
    }

    /// Polls once for what any client moves or removes after a position.
    pub(crate) async fn await_moves(&self, after: Option<MovesPosition>) -> Result<Moves, Error> {
        let rpc = self.rpc();
        let request = MetaRequest::Fs(FsRequest::AwaitMoves(Added(after)));
        let call = MetaCall {
            session: Some(rpc.session.id()),
            seq: CallSeq(0),
            answered_below: CallSeq(0),
            request,
        };
        let until = tokio::time::Instant::now() + MOVES_WAIT + rpc.config.attempt_timeout;
        match rpc.meta_with_payload(&call, Bytes::new(), until).await {
            Ok((MetaReply::Fs(FsReply::Moves(moves)), _)) => Ok(moves.0),
            Ok(_) => Err(Error::unexpected("the namespace", "moved directories")),
            Err(error) => Err(Error::of_call("the namespace", error)),
        }
    }

    /// The present place of a directory other than the root.
    pub(crate) async fn place_of(&self, dir: Ino) -> Result<Place, Error> {
        self.namespace().until_all_known().await?;
        match self.namespace().fs(FsRequest::EntryOf(Added(dir))).await? {
            FsReply::Place(place) => Ok(place.0),
            _ => Err(Error::unexpected("the namespace", "a place")),
        }
    }
}
