//! Sends urgent requests to bricks: directly, and in heartbeat replies if the brick does not answer at its address
//! ([`crate::bricks::leader::piggyback`]).
//!
//! 1. A request may run twice, once on each path, so it must be idempotent.
//! 2. The leader uses a brick's address again as soon as it is reachable, and does not wait for an earlier attempt to
//!    end (`truncation_works_without_outgoing_connections`).

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};
use wire::brick::{BrickCall, BrickProtocol, BrickReply, BrickRequest};
use wire::id::{BootId, BrickId, MapEpoch};
use wire::map::BrickInfo;
use wire::meta::ClusterReply;
use wire::net::CallError;
use wire::status::{Advice, Status};

use crate::bricks::Bricks;
use crate::bricks::leader::piggyback::BrickResult;

/// The leader also piggybacks a request that has no reply after this time.
const PIGGYBACK_AFTER: Duration = Duration::from_secs(1);
/// A brick that has replied on neither path after this time becomes a suspect.
const SUSPECT_AFTER: Duration = Duration::from_secs(2);
/// The pause before a retry.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

impl Bricks {
    /// Sends an idempotent request to a live brick.
    ///
    /// # Errors
    /// The last error of the brick or the network, if it is permanent or `deadline` has come.
    pub(crate) async fn request_brick(
        &self,
        brick: &BrickInfo,
        map: MapEpoch,
        request: BrickRequest,
        deadline: Instant,
    ) -> Result<BrickReply, CallError> {
        let piggybacked = async {
            if !self.leader.piggyback.lock().is_piggyback_only(brick.id) {
                sleep(PIGGYBACK_AFTER).await;
            }
            loop {
                let answer = self.leader.piggyback.lock().push(brick.id, request.clone());
                match answer.await {
                    Ok(Ok(reply)) => break reply,
                    Ok(Err(status)) if status.advice() != Advice::GiveUp => sleep(RETRY_PAUSE).await,
                    // The direct request reports a permanent error. A closed channel means that this server no longer
                    // leads.
                    Ok(Err(_)) | Err(_) => std::future::pending().await,
                }
            }
        };
        let suspicion = async {
            sleep(SUSPECT_AFTER).await;
            if !self.leader.piggyback.lock().is_piggyback_only(brick.id) {
                // A program may be waiting for this brick, as it does for one that its client cannot reach.
                self.add_suspect((brick.id, brick.boot));
            }
            std::future::pending().await
        };
        let call = BrickCall::new(brick.id, map, request.clone());
        tokio::select! {
            biased;
            answer = self.request_directly(brick, call, deadline) => answer,
            reply = piggybacked => Ok(reply),
            never = suspicion => never,
        }
    }

    /// Sends the request to the brick's address until it succeeds, fails permanently or times out.
    async fn request_directly(
        &self,
        brick: &BrickInfo,
        mut call: BrickCall,
        deadline: Instant,
    ) -> Result<BrickReply, CallError> {
        loop {
            let result =
                self.ctx.net.request::<BrickProtocol>(&brick.endpoint, &call, Bytes::new(), deadline).await;
            if !matches!(result, Err(CallError::Net(_)))
                && self.leader.piggyback.lock().mark_reachable(brick.id)
            {
                tracing::info!(brick = %brick.id, "a brick answers at its address again");
            }
            match result {
                Ok((reply, _)) => return Ok(reply),
                Err(error)
                    if error.advice() == Advice::GiveUp || Instant::now() + RETRY_PAUSE >= deadline =>
                {
                    return Err(error);
                }
                Err(_) => sleep(RETRY_PAUSE).await,
            }
            // The brick may reject a request with an older map than its own.
            call.map = call.map.max(self.ctx.map().epoch);
        }
    }

    /// The reply to a live brick's heartbeat, with its piggybacked requests.
    pub(super) fn heartbeat_reply(&self, brick: BrickId, boot: BootId, map: MapEpoch) -> ClusterReply {
        let mut queue = self.leader.piggyback.lock();
        if queue.count_heartbeat(brick, boot) {
            tracing::warn!(
                %brick,
                "a brick sends heartbeats but is unreachable from this server; requests travel in heartbeat \
                 replies, and the brick would not be readmitted; check the firewalls between the two hosts"
            );
        }
        match queue.take(brick) {
            calls if calls.is_empty() => ClusterReply::Heartbeat { map, register: false },
            calls => ClusterReply::Piggybacked { map, requests: calls },
        }
    }

    /// Handles the result of a piggybacked request. The brick does not wait for this reply, so there is time to probe
    /// its address.
    pub(crate) async fn piggybacked_reply(
        &self,
        number: u64,
        answer: BrickResult,
    ) -> Result<ClusterReply, Status> {
        let Some(brick) = self.leader.piggyback.lock().complete(number, answer) else {
            return Ok(ClusterReply::Done);
        };
        let Some((endpoint, boot)) = self.ctx.map().bricks.get(&brick).map(|info| (info.endpoint, info.boot))
        else {
            return Ok(ClusterReply::Done);
        };
        if !self.reaches(brick, &endpoint).await {
            self.leader.piggyback.lock().mark_unreachable(brick, boot);
        }
        Ok(ClusterReply::Done)
    }
}
