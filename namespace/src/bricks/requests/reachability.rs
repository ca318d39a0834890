//! Reports that a brick is unreachable, and the leader's own probe of a brick.

use std::time::Duration;

use tokio::time::{Instant, timeout};
use wire::brick::BrickProtocol;
use wire::id::{BootId, BrickId, MapEpoch};
use wire::meta::ClusterReply;
use wire::net::{CallError, Endpoint, Probed, Protocol};
use wire::ping::ping;
use wire::status::Status;

use crate::bricks::Bricks;
use crate::command::bricks::Life;
use crate::sync::lock;

/// How long each of two bricks that can't reach each other is asked for a sign of life, while the one that told waits for its answer.
const ANSWERS_SOON: Duration = Duration::from_millis(400);

impl Bricks {
    /// Whether a brick answers at an address, and takes new connections there. Were one in chains that does not, who is served by them
    /// would wait for it in vain.
    pub(crate) async fn reaches(&self, brick: BrickId, endpoint: &Endpoint) -> bool {
        let deadline = Instant::now() + self.ctx.config.call_back;
        // What is open already may go through a firewall that lets nothing new in. Datagrams tell nothing before the call.
        let is_told = matches!(endpoint, Endpoint::Tls(_) | Endpoint::Memory(_));
        if is_told && self.ctx.net.probe(endpoint, self.ctx.config.call_back).await != Probed::Listens {
            return false;
        }
        self.ctx.net.try_again(endpoint, BrickProtocol::SERVICE);
        let answer = ping(&self.ctx.net, (brick, endpoint), MapEpoch(0), deadline).await;
        // Any other answer is one, too; this one is of a process with other bricks.
        !matches!(answer, Err(CallError::Net(_) | CallError::Status(Status::WrongMember)))
    }

    /// Somebody was refused by a brick of the map, or gets no answer.
    pub(crate) fn suspect(&self, brick: BrickId, boot: BootId) -> ClusterReply {
        if self.ctx.map().bricks.get(&brick).is_some_and(|b| b.alive && b.boot == boot) {
            self.ctx.liveness_check.notify_one();
            self.doubt((brick, boot));
        }
        ClusterReply::Done
    }

    /// A brick may be out of reach: it is asked for a sign of life.
    pub(super) fn doubt(&self, brick: Life) {
        lock(&self.leader.suspects).told(brick, Instant::now());
        self.leader.new_suspect.notify_one();
    }

    /// The head of a chain can't reach a member. One that is not heard here either is dead before long, or lives on in a life that
    /// its map does not know yet.
    pub(crate) async fn unreachable(&self, by: Life, brick: Life) -> ClusterReply {
        let heard = {
            let (bricks, now) = (lock(&self.leader.heartbeats), Instant::now());
            [by, brick].into_iter().all(|(id, boot)| bricks.is_heard(id, boot, now))
        };
        if heard {
            self.doubt(brick);
            let is_own_fault = !self.answers_soon(by.0).await && self.answers_soon(brick.0).await;
            if lock(&self.leader.partitions).told(by, brick, is_own_fault, Instant::now()) {
                tracing::info!(by = %by.0, brick = %brick.0, "a brick says that it can't reach another one");
            }
        }
        ClusterReply::Done
    }

    async fn answers_soon(&self, brick: BrickId) -> bool {
        let Some(endpoint) = self.ctx.map().endpoint_of(brick).copied() else { return false };
        timeout(ANSWERS_SOON, self.reaches(brick, &endpoint)).await.unwrap_or(false)
    }
}
