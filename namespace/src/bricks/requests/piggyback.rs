//! Calls to bricks that somebody waits for: at their address, and where that does not answer with their heartbeats
//! ([`crate::bricks::leader::piggyback`]).
//!
//! 1. A call may be carried out twice, and both ways: only what may be repeated is asked like this.
//! 2. A brick that can be reached again is asked there again at once, not when an earlier attempt is over
//!    (`tests`: `a_namespace_that_is_let_out_nowhere_cuts_files`).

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
use crate::bricks::leader::piggyback::Answer;
use crate::sync::lock;

/// A brick that has not answered for so long may be one that this service can't reach.
const PATIENCE: Duration = Duration::from_secs(1);
/// And one of which nothing is heard with its heartbeats either for so long is asked for a sign of life.
const DOUBTED_AFTER: Duration = Duration::from_secs(2);
/// Pause before it is asked again.
const PAUSE: Duration = Duration::from_millis(100);

impl Bricks {
    /// Asks a living brick something that does no harm when it is done twice.
    ///
    /// # Errors
    /// What it said last, or the net, when nothing came of it until `deadline`.
    pub(crate) async fn ask_brick(
        &self,
        brick: &BrickInfo,
        map: MapEpoch,
        request: BrickRequest,
        deadline: Instant,
    ) -> Result<BrickReply, CallError> {
        let errand = async {
            if !lock(&self.leader.piggyback).is_only_so(brick.id) {
                sleep(PATIENCE).await;
            }
            loop {
                let answer = lock(&self.leader.piggyback).leave(brick.id, request.clone());
                match answer.await {
                    Ok(Ok(reply)) => break reply,
                    Ok(Err(status)) if status.advice() != Advice::GiveUp => sleep(PAUSE).await,
                    // What it says at its address counts, or this service does not lead any more.
                    Ok(Err(_)) | Err(_) => std::future::pending().await,
                }
            }
        };
        let doubt = async {
            sleep(DOUBTED_AFTER).await;
            if !lock(&self.leader.piggyback).is_only_so(brick.id) {
                // A program may wait for it, as it does for a brick that it can't reach itself.
                self.doubt((brick.id, brick.boot));
            }
            std::future::pending().await
        };
        let call = BrickCall { brick: brick.id, map, request: request.clone() };
        tokio::select! {
            biased;
            answer = self.ask_there(brick, call, deadline) => answer,
            reply = errand => Ok(reply),
            never = doubt => never,
        }
    }

    /// Asks a brick at its address until it does it, or says that it never will.
    async fn ask_there(
        &self,
        brick: &BrickInfo,
        mut call: BrickCall,
        deadline: Instant,
    ) -> Result<BrickReply, CallError> {
        loop {
            let asked =
                self.ctx.net.request::<BrickProtocol>(&brick.endpoint, &call, Bytes::new(), deadline).await;
            if !matches!(asked, Err(CallError::Net(_))) && lock(&self.leader.piggyback).reached(brick.id) {
                tracing::info!(brick = %brick.id, "a brick answers at its address again");
            }
            match asked {
                Ok((reply, _)) => return Ok(reply),
                Err(error) if error.advice() == Advice::GiveUp || Instant::now() + PAUSE >= deadline => {
                    return Err(error);
                }
                Err(_) => sleep(PAUSE).await,
            }
            // What is asked by an earlier map than the brick has may be refused.
            call.map = call.map.max(self.ctx.map().epoch);
        }
    }

    /// The answer to a heartbeat of a brick that lives, with what it is to do.
    pub(super) fn beaten(&self, brick: BrickId, boot: BootId, map: MapEpoch) -> ClusterReply {
        let mut errands = lock(&self.leader.piggyback);
        if errands.heard(brick, boot) {
            tracing::warn!(
                %brick,
                "a brick is heard and can't be reached from here: it is asked by its heartbeats, and would not be let in again; look at \
                 the firewalls between the two machines"
            );
        }
        match errands.take(brick) {
            calls if calls.is_empty() => ClusterReply::Heartbeat { map, register: false },
            calls => ClusterReply::Errands { map, calls },
        }
    }

    /// A brick tells what came of something that it was asked with a heartbeat. Nobody waits for the answer to that, so there is time to
    /// see whether its address answers.
    pub(crate) async fn carried(&self, number: u64, answer: Answer) -> Result<ClusterReply, Status> {
        let Some(brick) = lock(&self.leader.piggyback).carried(number, answer) else {
            return Ok(ClusterReply::Done);
        };
        let Some((endpoint, boot)) = self.ctx.map().bricks.get(&brick).map(|info| (info.endpoint, info.boot))
        else {
            return Ok(ClusterReply::Done);
        };
        if !self.reaches(brick, &endpoint).await {
            lock(&self.leader.piggyback).not_reached(brick, boot);
        }
        Ok(ClusterReply::Done)
    }
}
