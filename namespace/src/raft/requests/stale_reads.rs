//! Stale reads, which a partitioned server serves from its own state.
//!
//! 1. A server serves a stale read only if the client asks for one, and only while it has no contact with a quorum
//!    (`who_is_cut_off_tells_what_it_has_to_who_asks_for_that`). A partitioned server therefore attracts no clients.
//! 2. A stale read creates no session, lease, lock or log entry.

use wire::id::MapEpoch;
use wire::meta::{ClusterReply, FsReply, FsRequest};
use wire::status::Status;

use crate::raft::Servers;

impl Servers {
    /// Reports whether this server is partitioned, and how far its state goes. A single server is never partitioned.
    pub(crate) fn hears(&self, known: MapEpoch) -> ClusterReply {
        let cut_off = self.raft.as_ref().and_then(|raft| raft.cut_off());
        let has = self.raft.as_ref().and_then(|raft| raft.knows_upto());
        let map = self.ctx.map();
        // A state that is older than the client's map is not worth reading.
        let has = has.filter(|_| map.epoch >= known);
        let news = (cut_off.is_some() && map.epoch > known).then(|| Box::new(map.as_ref().clone()));
        ClusterReply::Hears { cut_off, has, map: news }
    }

    /// Serves a read from this server's own state.
    ///
    /// # Errors
    /// [`Status::NotLeader`] if the server is not partitioned, or the error of the read itself.
    pub(crate) fn look_back(&self, request: &FsRequest) -> Result<FsReply, Status> {
        if !request.looks_back() {
            return Err(Status::Malformed);
        }
        self.check_partitioned()?;
        self.ctx.metrics.read();
        let reply = self.coherence.by_state(request);
        // If contact has returned meanwhile, a leader may have acknowledged newer changes before the read.
        self.check_partitioned()?;
        reply
    }

    fn check_partitioned(&self) -> Result<(), Status> {
        if self.ctx.is_behind() {
            return Err(Status::NamespaceBehind);
        }
        match &self.raft {
            Some(raft) if raft.cut_off().is_some() && raft.knows_upto().is_some() => Ok(()),
            _ => Err(Status::NotLeader(None)),
        }
    }
}
