//! Revokes the write [grants](wire::grant) for the files whose data a snapshot or a clone is about to share.
//!
//! A grant outlasts the lease under which it was issued. The state machine knows only of the lease.
//!
//! 1. The leader proposes such a command only after every live brick has learnt of the revocation
//!    (`snapshot_waits_until_the_bricks_know_of_a_revocation`). It issues no write grant until the command is applied.
//! 2. It asks no brick unless those files have had a write grant lately, or an earlier leader may have issued one
//!    (`only_recent_write_grants_cost_a_revocation`).
//! 3. It revokes only the grants of the sessions that could write those files. One client's clones thus cannot starve
//!    the others.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::try_join_all;
use tokio::sync::{RwLockReadGuard, RwLockWriteGuard};
use tokio::time::Instant;
use wire::brick::BrickRequest;
use wire::id::{Ino, SessionId};
use wire::map::ClusterMap;
use wire::status::Status;
use wire::version::Added;

use super::write_leases::RECALL_TIMEOUT;
use crate::coherence::Coherence;
use crate::error::Error;
use crate::store::{Read, keys};
use crate::tree::replicated::volumes::Finder;

/// The files whose data a command shares.
#[derive(Debug, Clone, Copy)]
pub(super) enum Shared {
    File(Ino),
    Volume(Ino),
}

impl Shared {
    /// The sessions among `writers` that have a grant for one of the files.
    fn sessions(
        self,
        state: &dyn Read,
        writers: Vec<(Ino, SessionId)>,
    ) -> Result<BTreeSet<SessionId>, Error> {
        let (mut sessions, mut finder) = (BTreeSet::new(), Finder::default());
        for (ino, session) in writers {
            let is_shared = match self {
                Shared::File(file) => ino == file,
                // The holder of an unnamed file can still link it into the volume.
                Shared::Volume(root) => {
                    finder.of(state, ino)? == Some(root)
                        || (state.get(&keys::back_link(ino))?.is_none() && state.any(&keys::writers(ino))?)
                }
            };
            if is_shared {
                sessions.insert(session);
            }
        }
        Ok(sessions)
    }
}

impl Coherence {
    /// Waits until no command is about to share data. The caller records its write grant before it drops the guard.
    pub(crate) async fn exclude_sharing(&self) -> RwLockWriteGuard<'_, ()> {
        self.leader.sharing.write().await
    }

    /// Returns when no grant allows a write to these files. That holds until the guard is dropped.
    ///
    /// # Errors
    /// [`Status::Busy`] if a brick neither answers nor is declared dead in time.
    pub(super) async fn revoke_write_grants(
        &self,
        shared: Shared,
    ) -> Result<RwLockReadGuard<'_, ()>, Status> {
        let guard = self.leader.sharing.read().await;
        let writers = self.access_grants().writers(Instant::now());
        let sessions = if writers.is_empty() {
            BTreeSet::new()
        } else {
            self.ctx
                .read_blocking(move |ctx| ctx.db.with_snapshot(|state| shared.sessions(state, writers)))
                .await?
        };
        let Some(revocation) = self.access_grants().revoke(sessions, Instant::now()) else {
            return Ok(guard);
        };
        self.recheck_on_bricks().await?;
        let is_confirmed = self.access_grants().confirm(&revocation);
        if is_confirmed { Ok(guard) } else { Err(Status::Busy) }
    }

    /// Asks all bricks that are alive in one map. Any other brick needs a newer map to serve, and then asks the leader.
    async fn recheck_on_bricks(&self) -> Result<(), Status> {
        let (until, mut maps) = (Instant::now() + RECALL_TIMEOUT, self.ctx.maps.subscribe());
        loop {
            let map = maps.borrow_and_update().clone();
            let (mut asked, mut requests) = (Vec::new(), Vec::new());
            for brick in map.bricks.values().filter(|brick| brick.alive) {
                asked.push((brick.id, brick.boot));
                requests.push(self.bricks.request_brick(
                    brick,
                    map.epoch,
                    BrickRequest::RecheckGrants(Added(())),
                    until,
                ));
            }
            let has_lost_one = move |newer: &Arc<ClusterMap>| {
                asked.iter().any(|(id, boot)| {
                    newer.bricks.get(id).is_none_or(|brick| !brick.alive || brick.boot != *boot)
                })
            };
            tokio::select! {
                answers = try_join_all(requests) => {
                    let Err(error) = answers else { return Ok(()) };
                    tracing::debug!(%error, "a brick has not confirmed the revocation of write grants");
                    return Err(Status::Busy);
                }
                // The sender lives in the context.
                _ = maps.wait_for(has_lost_one) => {}
                () = self.ctx.stopped() => return Err(Status::Busy),
            }
        }
    }
}
