//! Admits or rejects a brick that registers.

use std::collections::BTreeSet;

use tokio::time::{Instant, timeout_at};
use wire::id::{BootId, BrickId};
use wire::meta::{BrickRegistration, ClusterReply, SeenMap};
use wire::status::Status;

use crate::bricks::Bricks;
use crate::bricks::leader::rejections::is_rejection;
use crate::bricks::replicated::high_water::{is_force_admitted, stored_marks};
use crate::bricks::replicated::membership::check_replacement;
use crate::command::Op;

impl Bricks {
    /// Tries to admit a brick, and records a rejection for the status.
    async fn register_brick(
        &self,
        brick: BrickRegistration,
        incarnations: &[BootId],
        records: u64,
    ) -> Result<ClusterReply, Status> {
        let done = self.try_admit(brick.clone(), incarnations, records).await;
        let mut rejections = self.leader.rejections.lock();
        match done {
            Ok(_) => rejections.clear(&brick),
            Err(reason) if is_rejection(reason) => {
                if rejections.record(&brick, reason, Instant::now()) {
                    let known = self.ctx.map().bricks.get(&brick.brick).map(|b| b.endpoint.to_string());
                    tracing::warn!(
                        brick = %brick.brick, here = known, there = %brick.endpoint, host = brick.host,
                        "brick registration rejected: {reason}"
                    );
                }
            }
            Err(_) => {}
        }
        done
    }

    /// Checks a registration and proposes it. A brick that has restarted may have lost writes which its peers have, so
    /// the leader first finds out which peers kept running. A disk was rolled back if it lists incarnations but not the
    /// last one, or if it is below its high-water mark.
    async fn try_admit(
        &self,
        brick: BrickRegistration,
        incarnations: &[BootId],
        records: u64,
    ) -> Result<ClusterReply, Status> {
        let (id, boot) = (brick.brick, brick.boot);
        let (map, desired) = self.map_and_desired_state().map_err(|error| self.ctx.store_failed(&error))?;
        let Some(known) = map.bricks.get(&id) else {
            // The brick was removed, or may be about to be added.
            return Err(if id.0 < desired.next_brick { Status::Forbidden } else { Status::Busy });
        };
        if known.store != brick.store {
            self.ctx.to_status(check_replacement(&*self.ctx.db, &map, &brick))?;
        }
        let stored = stored_marks(&*self.ctx.db).map_err(|error| self.ctx.store_failed(&error))?;
        let lacks_incarnation =
            known.boot != BootId(0) && !incarnations.is_empty() && !incarnations.contains(&known.boot);
        let is_rolled_back = known.store == brick.store
            && (lacks_incarnation
                || self.leader.high_water.lock().is_rolled_back(&stored, id, brick.store, records));
        let is_forced = is_rolled_back
            && is_force_admitted(&*self.ctx.db, id, brick.store)
                .map_err(|error| self.ctx.store_failed(&error))?;
        {
            let mut heartbeats = self.leader.heartbeats.lock();
            let runs_elsewhere = known.alive && known.boot != boot && known.endpoint != brick.endpoint;
            if runs_elsewhere && heartbeats.has_recent_heartbeat(id, known.boot, Instant::now()) {
                return Err(Status::Rival);
            }
            if is_rolled_back && !is_forced {
                return Err(Status::SetBack);
            }
            let has_restarted = known.alive && known.boot != boot && known.boot != BootId(0);
            if has_restarted && !heartbeats.is_pending(id, boot) {
                heartbeats.record_death(id, Instant::now());
            }
            if let Some(left) = heartbeats.quarantine_left(&map, id, Instant::now()) {
                tracing::debug!(brick = %id, left_ms = left.as_millis() as u64, "a brick that keeps dying is quarantined");
                return Err(Status::Busy);
            }
        }
        if self.leader.slow_disks.lock().evicted().contains(&(id, boot)) {
            return Err(Status::Busy);
        }
        if !self.reaches(id, &brick.endpoint).await {
            return Err(Status::Unreached);
        }
        if is_forced {
            self.leader.high_water.lock().forget(id);
            tracing::warn!(brick = %id, "admitting a rolled-back disk with the data that it has");
        }
        let arrived = {
            let mut heartbeats = self.leader.heartbeats.lock();
            if known.alive && known.boot == boot {
                // The brick repeats its registration. The reply lets it serve, as a heartbeat reply does.
                if heartbeats.is_condemned(id, boot) {
                    return Err(Status::Busy);
                }
                heartbeats.renew_deadline(id, Instant::now());
            }
            heartbeats.begin_registration(id, boot, Instant::now())
        };
        self.leader.heartbeat_events.send_modify(|n| *n += 1);
        let registered = match self.await_survivors(&brick, arrived).await {
            Ok(stayed) => self.ctx.propose(Op::RegisterBrick { brick, survivors: stayed }).await,
            Err(status) => Err(status),
        };
        if registered.is_err() {
            // The time of arrival is kept. The incarnation retries, and the heartbeats of its peers since then still
            // count.
            return registered.map(|_| ClusterReply::Done);
        }
        self.leader.heartbeats.lock().finish_registration(id, boot, Instant::now());
        self.leader.heartbeat_events.send_modify(|n| *n += 1);
        tracing::info!(brick = %id, boot = %boot, "a brick has registered");
        Ok(self.ctx.map_reply())
    }

    /// Waits until it is known which peers kept running while the brick restarted.
    async fn await_survivors(
        &self,
        brick: &BrickRegistration,
        arrived: Instant,
    ) -> Result<BTreeSet<BrickId>, Status> {
        let deadline = Instant::now() + self.ctx.config.register_wait;
        let mut events = self.leader.heartbeat_events.subscribe();
        loop {
            events.borrow_and_update();
            let map = self.ctx.map();
            let info = map.bricks.get(&brick.brick).ok_or(Status::Busy)?;
            if !info.alive || info.boot == brick.boot || info.boot == BootId(0) || info.store != brick.store {
                return Ok(BTreeSet::new());
            }
            if !self.leader.heartbeats.lock().is_pending(brick.brick, brick.boot) {
                // A later incarnation has registered meanwhile, so this one has ended.
                return Err(Status::Busy);
            }
            let now = Instant::now();
            if now >= deadline {
                return Err(Status::Busy);
            }
            {
                let mut heartbeats = self.leader.heartbeats.lock();
                if let Some(stayed) = heartbeats.survivors(&map, brick.brick, arrived) {
                    return Ok(stayed);
                }
                // If this brick expired while it waits for a peer that really is dead, the chain would wait for that
                // peer.
                heartbeats.renew_deadline(brick.brick, now);
            }
            let pause = (now + self.ctx.config.brick_dead_after / 4).min(deadline);
            tokio::select! {
                _ = timeout_at(pause, events.changed()) => {}
                () = self.ctx.stopped() => return Err(Status::Busy),
            }
        }
    }

    /// Handles the registration of a brick.
    pub(crate) async fn register(
        &self,
        brick: BrickRegistration,
        incarnations: &[BootId],
        seen: Option<SeenMap>,
        records: u64,
    ) -> Result<ClusterReply, Status> {
        self.seen_maps().record_endpoint(&brick);
        match self.check_seen_map(brick.brick, Some(brick.store), seen)? {
            Some(reply) => Ok(reply),
            None => self.register_brick(brick, incarnations, records).await,
        }
    }
}
