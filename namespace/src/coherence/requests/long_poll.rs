//! The long poll that brings a client the next map, or the leader's recalls and glimpses.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use wire::id::{MapEpoch, SessionId};
use wire::meta::ClusterReply;
use wire::status::Status;

use crate::coherence::Coherence;
use crate::coherence::replicated::locks::recalls;
use crate::config::MAP_WAIT_MS;

impl Coherence {
    /// Replies when the map is newer than `after`, the session has a recall or a glimpse, or `wait_ms` has passed.
    pub(crate) async fn get_map(
        &self,
        session: Option<SessionId>,
        after: MapEpoch,
        wait_ms: u32,
    ) -> Result<ClusterReply, Status> {
        let until = Instant::now() + Duration::from_millis(u64::from(wait_ms.min(MAP_WAIT_MS)));
        let mut map = self.ctx.maps.subscribe();
        // A request without a session gets no recalls, and never polls this receiver.
        let mut recalled = self.leader.recall_notifiers.subscribe(session.unwrap_or(SessionId(0)));
        loop {
            recalled.borrow_and_update();
            let recalls = session.map(|session| recalls(&*self.ctx.db, session)).transpose();
            let recalls = recalls.map_err(|error| self.ctx.store_failed(&error))?.unwrap_or_default();
            // `LeaseRecalls` carries no map and no locks, and other clients can cause glimpses without a pause.
            if let Some(session) = session
                && self.ctx.map().epoch <= after
                && (recalls.is_empty() || !self.leader.write_leases.lock().is_turn_of_locks(session))
            {
                let files = self.take_outbox(session)?;
                let delegations = self.leader.delegations.lock().take_recalls(session);
                if !files.is_empty() || !delegations.is_empty() {
                    return Ok(ClusterReply::LeaseRecalls { files, delegations });
                }
            }
            if !recalls.is_empty() {
                return Ok(ClusterReply::LockRecalls { map: self.ctx.map().as_ref().clone(), recalls });
            }
            // After a timeout or at shutdown, the reply has the current map.
            tokio::select! {
                biased;
                _ = timeout_at(until, map.wait_for(|m| m.epoch > after)) => break,
                () = self.ctx.stopped() => break,
                changed = recalled.changed(), if session.is_some() => if changed.is_err() { break },
            }
        }
        Ok(self.ctx.map_since(after))
    }
}
