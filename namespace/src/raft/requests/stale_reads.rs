//! What only looks, answered by a member that hears no others: by what it has.
//!
//! 1. Only who asks for it is answered so, and only while the member hears neither a majority nor who leads
//!    (`who_is_cut_off_tells_what_it_has_to_who_asks_for_that`). So a member that is cut off from the others draws nobody to itself.
//! 2. Nothing comes of it: no session, no lease, no lock, no entry of the log.

use wire::id::MapEpoch;
use wire::meta::{ClusterReply, FsReply, FsRequest};
use wire::status::Status;

use crate::raft::Servers;

impl Servers {
    /// Whether this member hears others; one that is alone needs none.
    pub(crate) fn hears(&self, known: MapEpoch) -> ClusterReply {
        let cut_off = self.raft.as_ref().and_then(|raft| raft.cut_off());
        let has = self.raft.as_ref().and_then(|raft| raft.knows_upto());
        let map = self.ctx.map();
        // One that was away while others went on has nothing worth reading.
        let has = has.filter(|_| map.epoch >= known);
        let news = (cut_off.is_some() && map.epoch > known).then(|| Box::new(map.as_ref().clone()));
        ClusterReply::Hears { cut_off, has, map: news }
    }

    /// Answers by what this member has.
    ///
    /// # Errors
    /// [`Status::NotLeader`] if it is not cut off; or what the state says.
    pub(crate) fn look_back(&self, request: &FsRequest) -> Result<FsReply, Status> {
        if !request.looks_back() {
            return Err(Status::Malformed);
        }
        self.is_cut_off()?;
        self.ctx.metrics.read();
        let reply = self.coherence.by_state(request);
        // Who leads by now may have answered something newer before this was read.
        self.is_cut_off()?;
        reply
    }

    fn is_cut_off(&self) -> Result<(), Status> {
        if self.ctx.is_behind() {
            return Err(Status::NamespaceBehind);
        }
        match &self.raft {
            Some(raft) if raft.cut_off().is_some() && raft.knows_upto().is_some() => Ok(()),
            _ => Err(Status::NotLeader(None)),
        }
    }
}
