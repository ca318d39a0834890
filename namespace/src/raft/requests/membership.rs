//! Serves changes of the membership, leadership transfers, and the RPCs of other servers.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};
use wire::id::NodeId;
use wire::meta::{ClusterReply, ServerInfo, ServerRejection};
use wire::net::{Endpoint, Probed, Role};
use wire::status::Status;
use wire::timing::LEASE_AT_LEADER;

use crate::config::ServerId;
use crate::raft::Servers;
use crate::raft::raft_log::MembershipError;

/// Longer than a leadership transfer can take, even one that appears to have failed.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a new server may take to accept a connection.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

impl Servers {
    /// Adds a server.
    pub(crate) async fn add_server(&self, id: ServerId, endpoint: Endpoint) -> Result<ClusterReply, Status> {
        let Some(raft) = &self.raft else {
            return Ok(ClusterReply::ServerRejected(ServerRejection::Standalone));
        };
        if matches!(endpoint, Endpoint::Tls(_))
            && self.ctx.net.probe(&endpoint, PROBE_TIMEOUT).await != Probed::Listens
        {
            let disk = None.into();
            let server = ServerInfo {
                id,
                endpoint,
                votes: false,
                leads: false,
                last_log_index: None,
                down: None,
                disk,
            };
            return Ok(ClusterReply::ServerRejected(ServerRejection::Down(server)));
        }
        reply("add", id, raft.add(id, endpoint).await)
    }

    /// Gives a joining host the turn to become a server.
    pub(crate) fn take_turn(&self, node: NodeId) -> ClusterReply {
        let voters = self.ctx.servers().iter().filter(|server| server.votes).count();
        match self.turn.lock().take(node, voters, Instant::now()) {
            true => ClusterReply::Done,
            false => ClusterReply::ServerRejected(ServerRejection::TimedOut),
        }
    }

    /// Removes a server.
    pub(crate) async fn remove_server(&self, id: ServerId) -> Result<ClusterReply, Status> {
        let Some(raft) = &self.raft else {
            return Ok(ClusterReply::ServerRejected(ServerRejection::Standalone));
        };
        reply("remove", id, raft.remove(id).await)
    }

    /// Transfers the leadership to a server.
    pub(crate) async fn transfer_leadership(&self, id: ServerId) -> Result<ClusterReply, Status> {
        let Some(raft) = &self.raft else {
            return Ok(ClusterReply::ServerRejected(ServerRejection::Standalone));
        };
        if raft.server_infos().iter().any(|server| server.id == id && server.leads) {
            return reply("lead", id, Ok(()));
        }
        // The next leader relies on this one's read leases having expired.
        self.coherence.read_leases().pause(Instant::now() + TRANSFER_TIMEOUT);
        sleep(LEASE_AT_LEADER).await;
        reply("lead", id, raft.transfer_leadership(id).await)
    }

    /// Transfers the leadership to any follower that can take it, and returns whether one has.
    pub(crate) async fn resign(&self) -> bool {
        let mut followers = self.ctx.servers();
        followers.retain(|server| server.votes && !server.leads && server.down.is_none());
        followers.sort_by_key(|server| std::cmp::Reverse(server.last_log_index));
        for follower in followers {
            match self.transfer_leadership(follower.id).await {
                Ok(ClusterReply::Done) => return true,
                Ok(_) => {}
                // This server no longer leads, or has no quorum.
                Err(_) => break,
            }
        }
        false
    }

    /// Serves an RPC of another server.
    pub(crate) async fn peer(&self, role: Role, payload: &[u8]) -> Result<Bytes, Status> {
        match &self.raft {
            Some(raft) if role == Role::Namespace => raft.peer(payload).await,
            _ => Err(Status::Forbidden),
        }
    }
}

fn reply(change: &str, id: ServerId, done: Result<(), MembershipError>) -> Result<ClusterReply, Status> {
    match done {
        Ok(()) => {
            tracing::info!(change, server = format!("{id:016x}"), "changed the namespace's servers");
            Ok(ClusterReply::Done)
        }
        Err(MembershipError::Status(status)) => Err(status),
        Err(MembershipError::Rejected(reason)) => Ok(ClusterReply::ServerRejected(*reason)),
        Err(MembershipError::Failed(error)) => {
            tracing::warn!(
                change,
                server = format!("{id:016x}"),
                error,
                "could not change the namespace's servers"
            );
            Ok(ClusterReply::ServerRejected(ServerRejection::TimedOut))
        }
    }
}
