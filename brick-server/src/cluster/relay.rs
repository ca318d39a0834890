//! Relays requests of a client that cannot reach another brick.
//!
//! 1. A brick relays only what the client may send itself, and never another relay request. It has checked the
//!    client's [grants](super::grants) before, and passes them on.
//! 2. The reply is that of the other brick, or [`Status::Busy`] if there is none.

use bytes::Bytes;
use tokio::time::Instant;
use wire::brick::{BrickCall, BrickProtocol, BrickReply, BrickRequest};
use wire::grant::AccessGrant;
use wire::id::{BrickId, MapEpoch};
use wire::net::{CallError, Role};
use wire::status::Status;

use super::Cluster;
use super::roles::permitted;
use crate::config::PEER_DEADLINE;

/// Whether a request may be relayed.
fn is_relayed(request: &BrickRequest) -> bool {
    use BrickRequest as R;
    matches!(
        request,
        R::Read { .. }
            | R::ReadLayers(_)
            | R::Write { .. }
            | R::Cancel(_)
            | R::Commit
            | R::Extents { .. }
            | R::ListFile { .. }
            | R::StaleRead { .. }
            | R::Ping
    )
}

/// Relays a request.
///
/// # Errors
/// The other brick's status; [`Status::Busy`] if it is unreachable from here too; [`Status::Malformed`] or
/// [`Status::Forbidden`] for a bad request.
pub async fn relay(
    cluster: &Cluster,
    role: Role,
    map: MapEpoch,
    to: BrickId,
    (request, grants): (&[u8], Vec<AccessGrant>),
    payload: Bytes,
) -> Result<(BrickReply, Bytes), Status> {
    let request: BrickRequest = wire::codec::decode(request).map_err(|_| Status::Malformed)?;
    if !is_relayed(&request) || !permitted(role, &request) {
        return Err(Status::Forbidden);
    }
    cluster.need_map(map).await?;
    let known = cluster.map();
    let Some(endpoint) = known.endpoint_of(to) else { return Err(Status::OldMap(known.epoch)) };
    cluster.metrics.relayed.add(1);
    let call = BrickCall { grants: grants.into(), ..BrickCall::new(to, map, request) };
    let deadline = Instant::now() + PEER_DEADLINE;
    match cluster.net.request::<BrickProtocol>(endpoint, &call, payload, deadline).await {
        Ok(answer) => Ok(answer),
        Err(CallError::Status(status)) => Err(status),
        Err(error) => {
            tracing::debug!(brick = %cluster.id, %to, %error, "could not relay a request");
            Err(Status::Busy)
        }
    }
}
