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
use crate::command::bricks::Incarnation;

/// The timeout for probing each brick of a partitioned pair. The reporting brick waits for its reply meanwhile.
const QUICK_PROBE_TIMEOUT: Duration = Duration::from_millis(400);

impl Bricks {
    /// Whether a brick answers at an address and accepts new connections there. Clients would wait in vain for a
    /// replica that does not.
    pub(crate) async fn reaches(&self, brick: BrickId, endpoint: &Endpoint) -> bool {
        let deadline = Instant::now() + self.ctx.config.callback_timeout;
        // An open connection may pass a firewall that blocks new ones. Datagram transports have no connection to probe.
        let can_probe = matches!(endpoint, Endpoint::Tls(_) | Endpoint::Memory(_));
        if can_probe
            && self.ctx.net.probe(endpoint, self.ctx.config.callback_timeout).await != Probed::Listens
        {
            return false;
        }
        self.ctx.net.try_again(endpoint, BrickProtocol::SERVICE);
        let answer = ping(&self.ctx.net, (brick, endpoint), MapEpoch(0), deadline).await;
        // Any other status proves that the brick answers. `WrongMember` comes from a process with other bricks.
        !matches!(answer, Err(CallError::Net(_) | CallError::Status(Status::WrongMember)))
    }

    /// Handles a report that a brick refuses connections or does not answer.
    pub(crate) fn suspect(&self, brick: BrickId, boot: BootId) -> ClusterReply {
        if self.ctx.map().bricks.get(&brick).is_some_and(|b| b.alive && b.boot == boot) {
            self.ctx.liveness_check.notify_one();
            self.add_suspect((brick, boot));
        }
        ClusterReply::Done
    }

    /// Makes a brick a suspect, so that the leader probes it.
    pub(super) fn add_suspect(&self, brick: Incarnation) {
        self.leader.suspects.lock().report(brick, Instant::now());
        self.leader.new_suspect.notify_one();
    }

    /// Handles a head's report that it cannot reach a replica. The report is ignored unless both incarnations send
    /// heartbeats: a silent one will soon be dead, or has restarted without the head's map showing it.
    pub(crate) async fn unreachable(&self, by: Incarnation, brick: Incarnation) -> ClusterReply {
        let both_alive = {
            let (heartbeats, now) = (self.leader.heartbeats.lock(), Instant::now());
            [by, brick].into_iter().all(|(id, boot)| heartbeats.has_recent_heartbeat(id, boot, now))
        };
        if both_alive {
            self.add_suspect(brick);
            let is_head_at_fault = !self.answers_soon(by.0).await && self.answers_soon(brick.0).await;
            if self.leader.partitions.lock().report(by, brick, is_head_at_fault, Instant::now()) {
                tracing::info!(by = %by.0, brick = %brick.0, "a brick reports that it cannot reach another brick");
            }
        }
        ClusterReply::Done
    }

    async fn answers_soon(&self, brick: BrickId) -> bool {
        let Some(endpoint) = self.ctx.map().endpoint_of(brick).copied() else { return false };
        timeout(QUICK_PROBE_TIMEOUT, self.reaches(brick, &endpoint)).await.unwrap_or(false)
    }
}
