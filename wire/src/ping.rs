//! Checks whether a brick is reachable.

use bytes::Bytes;
use tokio::time::Instant;

use crate::brick::{BrickCall, BrickProtocol, BrickRequest};
use crate::id::{BrickId, MapEpoch};
use crate::net::{CallError, Endpoint, Net};

/// The payload of the request and of the reply. It is larger than an Ethernet frame: a link that drops large packets
/// carries no data, so pings must fail on it too (`a_brick_whose_link_loses_large_packets_is_left_and_taken_back` in
/// `tests`).
static PADDING: [u8; 2048] = [0; 2048];

/// Pings a brick. The brick replies without using its disk. `map` is the epoch of the caller's map.
///
/// # Errors
/// No reply arrives by the deadline, or the brick rejects the request.
pub async fn ping(
    net: &Net,
    (brick, at): (BrickId, &Endpoint),
    map: MapEpoch,
    deadline: Instant,
) -> Result<(), CallError> {
    let call = BrickCall::new(brick, map, BrickRequest::Ping);
    net.request::<BrickProtocol>(at, &call, Bytes::from_static(&PADDING), deadline).await.map(drop)
}
