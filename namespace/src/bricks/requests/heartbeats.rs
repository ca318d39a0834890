//! The reports of a registered brick: heartbeats, the sizes of its chains, finished resyncs and its shutdown.

use std::sync::Weak;
use std::time::Duration;

use tokio::time::Instant;
use wire::fingerprint::MapFingerprint;
use wire::id::{BootId, BrickId, ChainEpoch, ChainId, MapEpoch};
use wire::map::{Chain, ReplicaState};
use wire::meta::{BrickReport, ClusterReply, SeenMap};
use wire::net::Peer;
use wire::status::Status;

use crate::bricks::Bricks;
use crate::bricks::replicated::high_water::stored_marks;
use crate::command::Op;

impl Bricks {
    /// Handles a heartbeat.
    pub(crate) async fn heartbeat(
        &self,
        brick: BrickId,
        boot: BootId,
        (map_epoch, mark): (MapEpoch, Option<MapFingerprint>),
        report: BrickReport,
        connection: Weak<Peer>,
    ) -> Result<ClusterReply, Status> {
        let map = self.ctx.map();
        // An incarnation without a map reports its last map when it registers.
        let is_rolled_back = match mark {
            Some(mark) => self
                .check_seen_map(brick, None, Some(SeenMap { epoch: map_epoch, fingerprint: mark }))?
                .is_some(),
            None => self.ctx.is_rolled_back(),
        };
        if is_rolled_back {
            return Err(Status::NamespaceBehind);
        }
        let fence = Duration::from_millis(u64::from(report.fence_after_ms));
        if fence >= self.ctx.config.brick_dead_after {
            tracing::error!(
                %brick, fence_ms = report.fence_after_ms, dead_ms = self.ctx.config.brick_dead_after.as_millis() as u64,
                "a brick's fence timeout is not shorter than the time until it is declared dead; rejecting its heartbeats"
            );
            return Err(Status::Forbidden);
        }
        let known = map.bricks.get(&brick).filter(|b| b.alive && b.boot == boot).map(|b| b.store);
        if let Some(store) = known {
            self.leader.high_water.lock().record(brick, store, report.records);
        }
        let known = known.is_some();
        if let Some(why) = &report.failed {
            if known {
                tracing::error!(%brick, why, "a brick reports that it can no longer serve; other replicas take over");
                self.ctx.metrics.brick_died();
                self.ctx.propose(Op::BrickDead { brick, boot }).await?;
            }
            // A failure report from another directory must not replace the report of the live brick with that number.
            if known || !self.ctx.map().is_alive(brick) {
                self.leader.heartbeats.lock().record_failure(brick, report);
            }
            return Ok(ClusterReply::Heartbeat { map: self.ctx.map().epoch, register: false });
        }
        if known {
            let mut heartbeats = self.leader.heartbeats.lock();
            if heartbeats.is_condemned(brick, boot) {
                // The brick registers again when the map shows it as dead.
                return Err(Status::Busy);
            }
            heartbeats.record_heartbeat(brick, boot, map_epoch, report, Instant::now());
            heartbeats.record_connection(brick, connection);
            drop(heartbeats);
            self.leader.heartbeat_events.send_modify(|n| *n += 1);
            if map_epoch >= map.epoch
                && map.chains_of(brick).any(|c| c.state_of(brick) == Some(ReplicaState::Leaving))
            {
                self.leader.replica_informed.notify_one();
            }
            return Ok(self.heartbeat_reply(brick, boot, map.epoch));
        }
        Ok(ClusterReply::Heartbeat { map: map.epoch, register: true })
    }

    /// Handles the clean shutdown of a brick.
    pub(crate) async fn brick_stopping(&self, brick: BrickId, boot: BootId) -> Result<ClusterReply, Status> {
        self.leader.heartbeats.lock().record_clean_stop(brick, boot);
        self.store_high_water().await;
        self.ctx.propose(Op::BrickDead { brick, boot }).await?;
        tracing::info!(%brick, "a brick has shut down");
        Ok(ClusterReply::Done)
    }

    /// Stores the high-water marks that have advanced.
    pub(crate) async fn store_high_water(&self) {
        let stored = match stored_marks(&*self.ctx.db) {
            Ok(stored) => stored,
            Err(error) => {
                self.ctx.store_failed(&error);
                return;
            }
        };
        let unstored = self.leader.high_water.lock().unstored(&self.ctx.map(), &stored);
        if !unstored.is_empty()
            && let Err(status) = self.ctx.propose(Op::RecordHighWater(unstored)).await
        {
            tracing::debug!(%status, "could not store the high-water marks of bricks; retrying");
        }
    }

    /// Records the bytes that a brick holds of each chain.
    pub(crate) fn holdings(&self, brick: BrickId, boot: BootId, bytes: Vec<(ChainId, u64)>) -> ClusterReply {
        if self.ctx.map().bricks.get(&brick).is_some_and(|b| b.alive && b.boot == boot) {
            self.leader.heartbeats.lock().record_holdings(brick, bytes);
        }
        ClusterReply::Done
    }

    /// Handles a head's report that a replica has finished its resync.
    pub(crate) async fn sync_done(
        &self,
        chain: ChainId,
        epoch: ChainEpoch,
        brick: BrickId,
    ) -> Result<ClusterReply, Status> {
        if let Some(head) = self.ctx.map().chains.get(&chain).and_then(Chain::head) {
            self.leader.partitions.lock().clear(head, brick);
        }
        self.ctx.propose(Op::SyncDone { chain, epoch, brick }).await?;
        tracing::info!(%chain, %brick, "a replica has finished its resync");
        Ok(self.ctx.map_reply())
    }
}
