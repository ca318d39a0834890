//! The reports of a registered brick: heartbeats, the sizes of its chains, finished resyncs and its shutdown.

use std::sync::Weak;
use std::time::Duration;

use tokio::time::Instant;
use wire::id::{BootId, BrickId, ChainEpoch, ChainId, MapEpoch};
use wire::map::{Chain, MemberState};
use wire::mark::MapMark;
use wire::meta::{BrickReport, ClusterReply, MapMemory};
use wire::net::Peer;
use wire::status::Status;

use crate::bricks::Bricks;
use crate::bricks::replicated::high_water::noted;
use crate::command::Op;
use crate::sync::lock;

impl Bricks {
    /// A brick is alive.
    pub(crate) async fn heartbeat(
        &self,
        brick: BrickId,
        boot: BootId,
        (has, mark): (MapEpoch, Option<MapMark>),
        report: BrickReport,
        connection: Weak<Peer>,
    ) -> Result<ClusterReply, Status> {
        let map = self.ctx.map();
        // One that has no map in this life speaks when it comes up.
        let behind = match mark {
            Some(mark) => self.heard_of(brick, None, Some(MapMemory { epoch: has, mark }))?.is_some(),
            None => self.ctx.is_behind(),
        };
        if behind {
            return Err(Status::NamespaceBehind);
        }
        let fence = Duration::from_millis(u64::from(report.fence_after_ms));
        if fence >= self.ctx.config.brick_dead_after {
            tracing::error!(
                %brick, fence_ms = report.fence_after_ms, dead_ms = self.ctx.config.brick_dead_after.as_millis() as u64,
                "a brick would serve for longer than it takes to be declared dead; its heartbeats are refused"
            );
            return Err(Status::Forbidden);
        }
        let known = map.bricks.get(&brick).filter(|b| b.alive && b.boot == boot).map(|b| b.store);
        if let Some(store) = known {
            lock(&self.leader.high_water).says(brick, store, report.records);
        }
        let known = known.is_some();
        if let Some(why) = &report.failed {
            if known {
                tracing::error!(%brick, why, "a brick says that it can serve no more; others take over");
                self.ctx.metrics.brick_died();
                self.ctx.propose(Op::BrickDead { brick, boot }).await?;
            }
            // What is told of a directory that is not served is no news of a brick that is served elsewhere.
            if known || !self.ctx.map().is_alive(brick) {
                lock(&self.leader.heartbeats).failed(brick, report);
            }
            return Ok(ClusterReply::Heartbeat { map: self.ctx.map().epoch, register: false });
        }
        if known {
            let mut bricks = lock(&self.leader.heartbeats);
            if bricks.is_condemned(brick, boot) {
                // It registers again when the map says that it is dead.
                return Err(Status::Busy);
            }
            bricks.heard(brick, boot, has, report, Instant::now());
            bricks.came_over(brick, connection);
            drop(bricks);
            self.leader.heartbeat_events.send_modify(|n| *n += 1);
            if has >= map.epoch
                && map.chains_of(brick).any(|c| c.state_of(brick) == Some(MemberState::Leaving))
            {
                self.leader.replica_informed.notify_one();
            }
            return Ok(self.beaten(brick, boot, map.epoch));
        }
        Ok(ClusterReply::Heartbeat { map: map.epoch, register: true })
    }

    /// A brick stops in good order.
    pub(crate) async fn farewell(&self, brick: BrickId, boot: BootId) -> Result<ClusterReply, Status> {
        self.note_reached().await;
        self.ctx.propose(Op::BrickDead { brick, boot }).await?;
        tracing::info!(%brick, "a brick has said goodbye");
        Ok(ClusterReply::Done)
    }

    /// Notes how far the disks of bricks have come, where that is not noted.
    pub(crate) async fn note_reached(&self) {
        let noted = match noted(&*self.ctx.db) {
            Ok(noted) => noted,
            Err(error) => {
                self.ctx.failed(&error);
                return;
            }
        };
        let news = lock(&self.leader.high_water).news(&self.ctx.map(), &noted);
        if !news.is_empty()
            && let Err(status) = self.ctx.propose(Op::NoteRecords(news)).await
        {
            tracing::debug!(%status, "could not note how far disks have come; trying again");
        }
    }

    /// What a brick holds of its chains.
    pub(crate) fn holdings(&self, brick: BrickId, boot: BootId, bytes: Vec<(ChainId, u64)>) -> ClusterReply {
        if self.ctx.map().bricks.get(&brick).is_some_and(|b| b.alive && b.boot == boot) {
            lock(&self.leader.heartbeats).holds(brick, bytes);
        }
        ClusterReply::Done
    }

    /// A member has been brought up to date.
    pub(crate) async fn sync_done(
        &self,
        chain: ChainId,
        epoch: ChainEpoch,
        brick: BrickId,
    ) -> Result<ClusterReply, Status> {
        if let Some(head) = self.ctx.map().chains.get(&chain).and_then(Chain::head) {
            lock(&self.leader.partitions).reached(head, brick);
        }
        self.ctx.propose(Op::SyncDone { chain, epoch, brick }).await?;
        tracing::info!(%chain, %brick, "a member of a chain is up to date");
        Ok(self.ctx.map_reply())
    }
}
