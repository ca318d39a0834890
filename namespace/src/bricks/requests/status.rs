//! The part of the cluster status that describes bricks and chains.

use std::time::Duration;

use tokio::time::Instant;
use wire::id::{BrickId, Ino};
use wire::meta::{ClusterStatus, SessionStatus};

use crate::bricks::chain::absence::repair_obstacles;
use crate::bricks::chain::plan::{stuck, too_full_to_repair};
use crate::bricks::{Bricks, free_space};
use crate::error::Error;
use crate::store::records::Counters;

impl Bricks {
    /// The status of the bricks, joined with the parts that the caller has read.
    pub(crate) fn cluster_status(
        &self,
        counters: &Counters,
        sessions: Vec<SessionStatus>,
        lost_inodes: Vec<(Ino, Ino)>,
    ) -> Result<ClusterStatus, Error> {
        let ((map, desired), now) = (self.map_and_desired_state()?, Instant::now());
        let facts = self.facts(&map, &desired)?;
        let stuck = stuck(&map, &desired, &facts);
        let too_full = too_full_to_repair(&map, &desired, &facts);
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let heartbeats = self.leader.heartbeats.lock();
        let partitions = self.leader.partitions.lock().pairs(now);
        let down = heartbeats.down_since(&map);
        let irreplaceable = repair_obstacles(&map, &desired, &facts, &down);
        let quarantine =
            |brick: &BrickId| heartbeats.quarantine_left(&map, *brick, now).map(|left| (*brick, ms(left)));
        let reports = heartbeats.reports();
        let pools: Vec<_> =
            map.all_pools().map(|pool| free_space::status(&map, &pool, &reports, &facts.sizes)).collect();
        Ok(ClusterStatus {
            pools: pools.into(),
            loss: crate::bricks::replicated::losses::read(&*self.ctx.db)?.into(),
            slow_disks: self.slow_disks().into(),
            restarting: heartbeats.restarting(&map).into(),
            too_full_to_repair: too_full.into(),
            devices: crate::bricks::replicated::devices::read(&*self.ctx.db)?.into(),
            bricks: reports,
            desired,
            stuck,
            irreplaceable,
            down_ms: down.into_iter().map(|(b, at)| (b, ms(now.saturating_duration_since(at)))).collect(),
            partitioned_ms: partitions
                .into_iter()
                .map(|(pair, at)| (pair, ms(now.saturating_duration_since(at))))
                .collect(),
            unreachable_ms: self
                .leader
                .suspects
                .lock()
                .unreachable(now)
                .into_iter()
                .map(|((brick, _), at)| (brick, ms(now.saturating_duration_since(at))))
                .collect(),
            quarantined_ms: map
                .bricks
                .values()
                .filter(|b| !b.alive)
                .filter_map(|b| quarantine(&b.id))
                .collect(),
            rejected: self.leader.rejections.lock().recent(now),
            rollback: self.leader.seen_maps.lock().rollback(),
            lost_inodes,
            awaiting_heartbeat: heartbeats.awaiting_heartbeat(&map),
            servers: self.ctx.servers(),
            damage: self.ctx.store_failure.get().cloned(),
            sessions,
            inodes: counters.inodes,
            orphans: counters.orphans,
            pending_truncations: counters.truncations,
            ..ClusterStatus::of(map.as_ref().clone())
        })
    }
}
