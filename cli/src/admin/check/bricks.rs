//! Sends the requests of a check to the bricks.

use std::time::Duration;

use anyhow::Result;
use wire::brick::{BrickReply, BrickRequest};
use wire::id::BrickId;
use wire::map::ClusterMap;
use wire::net::CallError;
use wire::status::Status;

use crate::connect::connection::Admin;

/// The pause before a request is sent to an overloaded brick again.
const OVERLOAD_PAUSE: Duration = Duration::from_millis(250);

/// Like [`Admin::brick`], but it repeats the request for as long as the brick is overloaded.
pub(super) async fn ask(
    admin: &Admin,
    map: &ClusterMap,
    brick: BrickId,
    request: BrickRequest,
) -> Result<BrickReply> {
    loop {
        let reply = admin.brick(map, brick, request.clone()).await;
        if !matches!(reply.as_ref().err().and_then(rejection), Some(Status::Overloaded(_))) {
            return reply;
        }
        tokio::time::sleep(OVERLOAD_PAUSE).await;
    }
}

/// The status with which a service has rejected a request.
pub(super) fn rejection(error: &anyhow::Error) -> Option<Status> {
    error.downcast_ref::<CallError>()?.status()
}
