//! The head forwards a write to the other replicas and collects their answers.

use bytes::Bytes;
use futures_util::future::join_all;
use wire::brick::{BrickReply, BrickRequest, PipelinedPayload};
use wire::id::{BootId, BrickId, ChunkVersion};
use wire::net::{CallError, Delivery};
use wire::status::{FsError, Status};

use super::pipeline::Pipelined;
use crate::cluster::{ChainView, Cluster};

/// A replica's answer to a forwarded write.
pub enum Ack {
    /// This incarnation has applied it, with this change of the allocated bytes.
    Done(BootId, i64),
    /// The replica is at this version and needs the head's copy.
    Behind(ChunkVersion),
    /// The replica has certainly not applied it.
    Refused(Status),
    /// The result is unknown.
    Unknown,
}

impl Ack {
    pub fn is_taken(&self) -> bool {
        matches!(self, Ack::Done(..) | Ack::Behind(_))
    }
}

/// Sends the write to all other replicas in parallel. A replica that lacks the pipelined payload gets it directly.
pub async fn forward_all(
    cluster: &Cluster,
    view: &ChainView,
    others: &[BrickId],
    forward: &(impl Fn(Option<PipelinedPayload>) -> BrickRequest + Sync),
    fed: Option<&Pipelined>,
    payload: &Bytes,
) -> Vec<(BrickId, Ack)> {
    let one = |to: BrickId| async move {
        if let Some(feed) = fed.and_then(|fed| fed.at(to)) {
            match cluster.ask(view, to, forward(Some(feed)), Bytes::new()).await {
                Ok((BrickReply::PayloadMissing, _)) => {}
                answer => return (to, ack_of(cluster, view, to, answer)),
            }
        }
        (to, ack_of(cluster, view, to, cluster.ask(view, to, forward(None), payload.clone()).await))
    };
    join_all(others.iter().copied().map(one)).await
}

fn ack_of(
    cluster: &Cluster,
    view: &ChainView,
    from: BrickId,
    answer: Result<(BrickReply, Bytes), CallError>,
) -> Ack {
    match answer {
        Ok((BrickReply::Written { replicas: members, allocated_delta_bytes, .. }, _)) => {
            match members.first() {
                Some((_, boot)) => Ack::Done(*boot, allocated_delta_bytes),
                None => Ack::Unknown,
            }
        }
        Ok(_) => Ack::Unknown,
        Err(CallError::Status(Status::Behind(version))) => Ack::Behind(version),
        // The replica has a corrupt block that it cannot repair, so it needs the head's copy.
        Err(CallError::Status(Status::Corrupt)) => Ack::Behind(ChunkVersion(0)),
        Err(CallError::Status(status)) => {
            tracing::debug!(brick = %cluster.id, %from, chain = %view.chain.id, %status, "a replica rejected a write");
            // `Busy` also means that the chain changed during the wait.
            if status == Status::Busy { Ack::Unknown } else { Ack::Refused(status) }
        }
        Err(error) => {
            tracing::debug!(brick = %cluster.id, %from, chain = %view.chain.id, %error, "a replica is unreachable");
            match error.delivery() {
                Delivery::NotSent => Ack::Refused(Status::Busy),
                Delivery::Sent => Ack::Unknown,
            }
        }
    }
}

/// The status for the client when not all replicas have accepted a write.
pub fn rejection(acks: &[(BrickId, Ack)]) -> Status {
    let refusals = acks.iter().filter_map(|(_, ack)| match ack {
        Ack::Refused(status) => Some(*status),
        _ => None,
    });
    for status in refusals {
        match status {
            // These statuses of a replica hold for the whole chain.
            Status::Fs(FsError::NoSpace) | Status::SessionGone | Status::Malformed => return status,
            _ => {}
        }
    }
    // A replica is unreachable or has a newer map. The next map resolves both.
    Status::Busy
}
