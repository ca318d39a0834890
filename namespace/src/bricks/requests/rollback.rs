//! Compares the map that a brick has seen with the map history, to detect a rollback of the namespace. See
//! [`crate::bricks::leader::rollback`].

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use wire::id::{BrickId, MapEpoch, StoreId};
use wire::map::ClusterMap;
use wire::meta::{ClusterReply, SeenMap};
use wire::status::Status;

use crate::bricks::Bricks;
use crate::bricks::replicated::map_history;
use crate::config::MAP_WAIT_MS;

impl Bricks {
    /// Checks the last map that a brick has seen. Returns the reply for the brick if the state is rolled back.
    pub(super) fn check_seen_map(
        &self,
        brick: BrickId,
        store: Option<StoreId>,
        seen: Option<SeenMap>,
    ) -> Result<Option<ClusterReply>, Status> {
        let map = self.ctx.map();
        let known = seen.map_or(Ok(true), |seen| map_history::knows(&*self.ctx.db, &map, seen));
        let known = known.map_err(|error| self.ctx.store_failed(&error))?;
        Ok(self.record_seen_map(brick, store, seen.map(|seen| seen.epoch), known).then(|| {
            let tell_map = seen.is_some_and(|seen| self.leader.seen_maps.lock().wants(seen.epoch));
            ClusterReply::RolledBack { send_map: tell_map }
        }))
    }

    /// Records a brick's report, and returns whether the state is rolled back.
    fn record_seen_map(
        &self,
        brick: BrickId,
        store: Option<StoreId>,
        seen: Option<MapEpoch>,
        known: bool,
    ) -> bool {
        let mut seen_maps = self.leader.seen_maps.lock();
        let is_newest = seen_maps.record(brick, store, seen, known);
        self.ctx.set_rolled_back(seen_maps.is_rolled_back());
        if is_newest {
            tracing::error!(
                %brick, seen = seen.map_or(0, |epoch| epoch.0), here = self.ctx.map().epoch.0,
                "a brick has seen a map that this state does not know; the namespace was rolled back and makes \
                 no changes until the bricks have reported their maps"
            );
        }
        seen_maps.is_rolled_back()
    }

    /// Waits up to `wait_ms` for a map newer than the brick's, and returns the changes.
    pub(crate) async fn next_map(
        &self,
        brick: BrickId,
        seen: SeenMap,
        wait_ms: u32,
    ) -> Result<ClusterReply, Status> {
        if let Some(reply) = self.check_seen_map(brick, None, Some(seen))? {
            return Ok(reply);
        }
        let wait = Duration::from_millis(u64::from(wait_ms.min(MAP_WAIT_MS)));
        let mut map = self.ctx.maps.subscribe();
        tokio::select! {
            _ = timeout_at(Instant::now() + wait, map.wait_for(|m| m.epoch > seen.epoch)) => {}
            () = self.ctx.stopped() => {}
        }
        Ok(self.ctx.map_since(seen.epoch))
    }

    /// Handles the unknown map that a brick sends after a rollback.
    pub(crate) fn report_map(&self, map: ClusterMap) -> Result<ClusterReply, Status> {
        if map.cluster != self.ctx.map().cluster || map.verify().is_err() {
            return Err(Status::Malformed);
        }
        let mut seen_maps = self.leader.seen_maps.lock();
        seen_maps.receive(map);
        Ok(if seen_maps.is_rolled_back() {
            ClusterReply::RolledBack { send_map: false }
        } else {
            ClusterReply::Done
        })
    }
}
