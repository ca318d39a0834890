//! Who the members of the namespace are: told, and changed while it serves.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};
use wire::meta::{ClusterReply, LEASE_COUNTED, MemberRefusal};
use wire::net::{Endpoint, Role};
use wire::status::Status;

use crate::config::MemberId;
use crate::raft::Servers;
use crate::raft::raft_log::MemberError;

/// Longer than handing over takes, also where it seems to have failed.
const HAND_OVER: Duration = Duration::from_secs(20);

impl Servers {
    /// Takes a member in.
    pub(crate) async fn add_member(&self, id: MemberId, endpoint: Endpoint) -> Result<ClusterReply, Status> {
        let Some(raft) = &self.raft else { return Ok(ClusterReply::MemberRefused(MemberRefusal::Alone)) };
        told("add", id, raft.add(id, endpoint).await)
    }

    /// Takes a member out.
    pub(crate) async fn remove_member(&self, id: MemberId) -> Result<ClusterReply, Status> {
        let Some(raft) = &self.raft else { return Ok(ClusterReply::MemberRefused(MemberRefusal::Alone)) };
        told("remove", id, raft.remove(id).await)
    }

    /// Has a member lead.
    pub(crate) async fn have_lead(&self, id: MemberId) -> Result<ClusterReply, Status> {
        let Some(raft) = &self.raft else { return Ok(ClusterReply::MemberRefused(MemberRefusal::Alone)) };
        if raft.members().iter().any(|member| member.id == id && member.leads) {
            return told("lead", id, Ok(()));
        }
        // The next one relies on it that leases of this one are over.
        self.coherence.read_leases().pause(Instant::now() + HAND_OVER);
        sleep(LEASE_COUNTED).await;
        told("lead", id, raft.hand_over(id).await)
    }

    /// A call of another member.
    pub(crate) async fn peer(&self, role: Role, payload: &[u8]) -> Result<Bytes, Status> {
        match &self.raft {
            Some(raft) if role == Role::Namespace => raft.peer(payload).await,
            _ => Err(Status::Forbidden),
        }
    }
}

fn told(order: &str, id: MemberId, done: Result<(), MemberError>) -> Result<ClusterReply, Status> {
    match done {
        Ok(()) => {
            tracing::info!(order, member = format!("{id:016x}"), "an order about a member was carried out");
            Ok(ClusterReply::Done)
        }
        Err(MemberError::Status(status)) => Err(status),
        Err(MemberError::Refused(why)) => Ok(ClusterReply::MemberRefused(why)),
        Err(MemberError::Failed(error)) => {
            tracing::warn!(
                order,
                member = format!("{id:016x}"),
                error,
                "an order about a member was not carried out"
            );
            Ok(ClusterReply::MemberRefused(MemberRefusal::TimedOut))
        }
    }
}
