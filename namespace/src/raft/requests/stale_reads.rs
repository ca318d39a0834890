//! Stale reads, which a partitioned server serves from its own state.
//!
//! 1. A server serves a stale read only if the client asks for one, and only while it has no contact with a quorum
//!    (`server_without_a_quorum_serves_only_stale_reads`). A partitioned server therefore attracts no clients.
//! 2. A stale read creates no session, lease, lock or log entry.

use wire::id::MapEpoch;
use wire::meta::{ClusterReply, FsReply, FsRequest};
use wire::status::Status;

use crate::raft::Servers;

impl Servers {
    /// Reports whether this server is partitioned, and how far its state goes. A single server is never partitioned.
    pub(crate) fn quorum_status(&self, known: MapEpoch) -> ClusterReply {
        let cut_off = self.raft.as_ref().and_then(|raft| raft.partitioned());
        let has = self.raft.as_ref().and_then(|raft| raft.applied_as_voter());
        let map = self.ctx.map();
        // A state that is older than the client's map is not worth reading.
        let has = has.filter(|_| map.epoch >= known);
        let news = (cut_off.is_some() && map.epoch > known).then(|| Box::new(map.as_ref().clone()));
        ClusterReply::QuorumStatus { partitioned: cut_off, applied: has, map: news }
    }

    /// Serves a request with `read`, which answers it from this server's own state.
    ///
    /// # Errors
    /// [`Status::NotLeader`] if the server is not partitioned, or the error of the read itself.
    pub(crate) fn stale_read(
        &self,
        request: &FsRequest,
        read: impl FnOnce() -> Result<FsReply, Status>,
    ) -> Result<FsReply, Status> {
        if !request.allows_stale_read() {
            return Err(Status::Malformed);
        }
        self.check_partitioned()?;
        self.ctx.metrics.read();
        let reply = read();
        // If contact has returned meanwhile, a leader may have acknowledged newer changes before the read.
        self.check_partitioned()?;
        reply
    }

    fn check_partitioned(&self) -> Result<(), Status> {
        if self.ctx.is_rolled_back() {
            return Err(Status::NamespaceBehind);
        }
        match &self.raft {
            Some(raft) if raft.partitioned().is_some() && raft.applied_as_voter().is_some() => Ok(()),
            _ => Err(Status::NotLeader(None)),
        }
    }
}
