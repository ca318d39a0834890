//! Admits or rejects a brick that registers.

use std::collections::BTreeSet;

use tokio::time::{Instant, timeout_at};
use wire::id::{BootId, BrickId};
use wire::meta::{BrickRegistration, ClusterReply, MapMemory};
use wire::status::Status;

use crate::bricks::Bricks;
use crate::bricks::leader::rejections::is_refusal;
use crate::bricks::replicated::high_water::{is_taken_back, noted};
use crate::bricks::replicated::membership::may_take_the_place;
use crate::command::Op;
use crate::sync::lock;

impl Bricks {
    /// A brick has come up. Who is refused for its disk is remembered for people.
    async fn register_brick(
        &self,
        brick: BrickRegistration,
        lives: &[BootId],
        records: u64,
    ) -> Result<ClusterReply, Status> {
        let done = self.let_in(brick.clone(), lives, records).await;
        let mut refusals = lock(&self.leader.rejections);
        match done {
            Ok(_) => refusals.let_in(&brick),
            Err(why) if is_refusal(why) => {
                if refusals.refused(&brick, why, Instant::now()) {
                    let known = self.ctx.map().bricks.get(&brick.brick).map(|b| b.endpoint.to_string());
                    tracing::warn!(
                        brick = %brick.brick, here = known, there = %brick.endpoint, host = brick.host,
                        "a process that says it is this brick is not let in: {why}"
                    );
                }
            }
            Err(_) => {}
        }
        done
    }

    /// If it may have forgotten something that others know, it has to be known first whether they lived on. One whose disk
    /// knows lives, and not the last one, or lacks what it had committed was set back.
    async fn let_in(
        &self,
        brick: BrickRegistration,
        lives: &[BootId],
        records: u64,
    ) -> Result<ClusterReply, Status> {
        let (id, boot) = (brick.brick, brick.boot);
        let (map, wishes) = self.map_and_wishes().map_err(|error| self.ctx.failed(&error))?;
        let Some(known) = map.bricks.get(&id) else {
            // It may be about to be added, or it was removed.
            return Err(if id.0 < wishes.next_brick { Status::Forbidden } else { Status::Busy });
        };
        if known.store != brick.store {
            self.ctx.told(may_take_the_place(&*self.ctx.db, &map, &brick))?;
        }
        let noted = noted(&*self.ctx.db).map_err(|error| self.ctx.failed(&error))?;
        let forgot_a_life = known.boot != BootId(0) && !lives.is_empty() && !lives.contains(&known.boot);
        let is_set_back = known.store == brick.store
            && (forgot_a_life || lock(&self.leader.high_water).is_set_back(&noted, id, brick.store, records));
        let is_taken = is_set_back
            && is_taken_back(&*self.ctx.db, id, brick.store).map_err(|error| self.ctx.failed(&error))?;
        {
            let mut bricks = lock(&self.leader.heartbeats);
            let lives_elsewhere = known.alive && known.boot != boot && known.endpoint != brick.endpoint;
            if lives_elsewhere && bricks.is_heard(id, known.boot, Instant::now()) {
                return Err(Status::Rival);
            }
            if is_set_back && !is_taken {
                return Err(Status::SetBack);
            }
            let again = known.alive && known.boot != boot && known.boot != BootId(0);
            if again && !bricks.is_pending(id, boot) {
                bricks.died(id, Instant::now());
            }
            if let Some(left) = bricks.held(&map, id, Instant::now()) {
                tracing::debug!(brick = %id, left_ms = left.as_millis() as u64, "a brick that keeps dying is kept out");
                return Err(Status::Busy);
            }
        }
        if !self.reaches(id, &brick.endpoint).await {
            return Err(Status::Unreached);
        }
        if is_taken {
            lock(&self.leader.high_water).forget(id);
            tracing::warn!(brick = %id, "a disk that was set back is let in with what it has");
        }
        let arrived = {
            let mut bricks = lock(&self.leader.heartbeats);
            if known.alive && known.boot == boot {
                // It asks again, and the answer lets it serve as that of a heartbeat does.
                if bricks.is_condemned(id, boot) {
                    return Err(Status::Busy);
                }
                bricks.waits(id, Instant::now());
            }
            bricks.arrived(id, boot, Instant::now())
        };
        self.leader.heartbeat_events.send_modify(|n| *n += 1);
        let registered = match self.evidence(&brick, arrived).await {
            Ok(stayed) => self.ctx.propose(Op::RegisterBrick { brick, stayed }).await,
            Err(status) => Err(status),
        };
        if registered.is_err() {
            // The arrival stays: the brick calls again in the same life, and what others
            // have shown meanwhile counts.
            return registered.map(|_| ClusterReply::Done);
        }
        lock(&self.leader.heartbeats).registered(id, boot, Instant::now());
        self.leader.heartbeat_events.send_modify(|n| *n += 1);
        tracing::info!(brick = %id, boot = %boot, "a brick has come up");
        Ok(self.ctx.map_reply())
    }

    /// Which of its fellows stayed while the brick was away.
    async fn evidence(
        &self,
        brick: &BrickRegistration,
        arrived: Instant,
    ) -> Result<BTreeSet<BrickId>, Status> {
        let deadline = Instant::now() + self.ctx.config.register_wait;
        let mut heard = self.leader.heartbeat_events.subscribe();
        loop {
            heard.borrow_and_update();
            let map = self.ctx.map();
            let info = map.bricks.get(&brick.brick).ok_or(Status::Busy)?;
            if !info.alive || info.boot == brick.boot || info.boot == BootId(0) || info.store != brick.store {
                return Ok(BTreeSet::new());
            }
            if !lock(&self.leader.heartbeats).is_pending(brick.brick, brick.boot) {
                // A later life has arrived meanwhile; this one is over.
                return Err(Status::Busy);
            }
            let now = Instant::now();
            if now >= deadline {
                return Err(Status::Busy);
            }
            {
                let mut bricks = lock(&self.leader.heartbeats);
                if let Some(stayed) = bricks.stayed(&map, brick.brick, arrived) {
                    return Ok(stayed);
                }
                // Were it declared dead while it waits for a fellow that is dead indeed, the
                // chain would wait for that one.
                bricks.waits(brick.brick, now);
            }
            let pause = (now + self.ctx.config.brick_dead_after / 4).min(deadline);
            tokio::select! {
                _ = timeout_at(pause, heard.changed()) => {}
                () = self.ctx.stopped() => return Err(Status::Busy),
            }
        }
    }

    /// A brick has come up.
    pub(crate) async fn come_up(
        &self,
        brick: BrickRegistration,
        lives: &[BootId],
        saw: Option<MapMemory>,
        records: u64,
    ) -> Result<ClusterReply, Status> {
        match self.heard_of(brick.brick, Some(brick.store), saw)? {
            Some(behind) => Ok(behind),
            None => self.register_brick(brick, lives, records).await,
        }
    }
}
