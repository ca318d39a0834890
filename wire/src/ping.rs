//! Asking a brick for a sign of life.

use bytes::Bytes;
use tokio::time::Instant;

use crate::brick::{BrickCall, BrickProtocol, BrickRequest};
use crate::id::{BrickId, MapEpoch};
use crate::net::{CallError, Endpoint, Net};

/// Goes there and back: more than a frame of plain Ethernet. A way that loses large packets carries no data, and is to carry no sign of life
/// either (`tests`: `a_brick_whose_link_loses_large_packets_is_left_and_taken_back`).
static BALLAST: [u8; 2048] = [0; 2048];

/// Returns when the brick has answered, which asks nothing of its disk. `map`: the one that the caller knows.
///
/// # Errors
/// If no answer comes by the deadline, or a refusal.
pub async fn ping(
    net: &Net,
    (brick, at): (BrickId, &Endpoint),
    map: MapEpoch,
    deadline: Instant,
) -> Result<(), CallError> {
    let call = BrickCall { brick, map, request: BrickRequest::Ping };
    net.request::<BrickProtocol>(at, &call, Bytes::from_static(&BALLAST), deadline).await.map(drop)
}
