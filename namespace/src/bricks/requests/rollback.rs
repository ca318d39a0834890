//! Compares the map that a brick has seen with the map history, to detect a rollback of the namespace. See
//! [`crate::bricks::leader::rollback`].

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use wire::id::{BrickId, MapEpoch, StoreId};
use wire::map::ClusterMap;
use wire::meta::{ClusterReply, MapMemory};
use wire::status::Status;

use crate::bricks::Bricks;
use crate::bricks::replicated::map_history;
use crate::config::MAP_WAIT_MS;
use crate::sync::lock;

impl Bricks {
    /// A brick says which map it saw last. An answer if it can't be let in now.
    pub(super) fn heard_of(
        &self,
        brick: BrickId,
        store: Option<StoreId>,
        saw: Option<MapMemory>,
    ) -> Result<Option<ClusterReply>, Status> {
        let map = self.ctx.map();
        let known = saw.map_or(Ok(true), |saw| map_history::knows(&*self.ctx.db, &map, saw));
        let known = known.map_err(|error| self.ctx.failed(&error))?;
        Ok(self.says(brick, store, saw.map(|saw| saw.epoch), known).then(|| {
            let tell_map = saw.is_some_and(|saw| lock(&self.leader.seen_maps).wants(saw.epoch));
            ClusterReply::Behind { tell_map }
        }))
    }

    /// The same, judged. Whether the state is behind.
    fn says(&self, brick: BrickId, store: Option<StoreId>, saw: Option<MapEpoch>, known: bool) -> bool {
        let mut claims = lock(&self.leader.seen_maps);
        let is_newest = claims.says(brick, store, saw, known);
        self.ctx.set_rolled_back(claims.is_behind());
        if is_newest {
            tracing::error!(
                %brick, saw = saw.map_or(0, |epoch| epoch.0), here = self.ctx.map().epoch.0,
                "a brick has seen a map that this state does not know: it was set back; nothing is done by it until the bricks have \
                 said what they know"
            );
        }
        claims.is_behind()
    }

    /// The map after the one a brick has.
    pub(crate) async fn next_map(
        &self,
        brick: BrickId,
        saw: MapMemory,
        wait_ms: u32,
    ) -> Result<ClusterReply, Status> {
        if let Some(behind) = self.heard_of(brick, None, Some(saw))? {
            return Ok(behind);
        }
        let wait = Duration::from_millis(u64::from(wait_ms.min(MAP_WAIT_MS)));
        let mut map = self.ctx.maps.subscribe();
        tokio::select! {
            _ = timeout_at(Instant::now() + wait, map.wait_for(|m| m.epoch > saw.epoch)) => {}
            () = self.ctx.stopped() => {}
        }
        Ok(self.ctx.map_since(saw.epoch))
    }

    /// A brick tells the map it saw.
    pub(crate) fn tells(&self, map: ClusterMap) -> Result<ClusterReply, Status> {
        if map.cluster != self.ctx.map().cluster || map.verify().is_err() {
            return Err(Status::Malformed);
        }
        let mut claims = lock(&self.leader.seen_maps);
        claims.tells(map);
        Ok(if claims.is_behind() { ClusterReply::Behind { tell_map: false } } else { ClusterReply::Done })
    }
}
