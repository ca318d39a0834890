//! Scans the state and proposes the repairs that [`crate::fsck::replicated`] applies.
//!
//! 1. Each inconsistency gets its own command, which checks it again. The reply lists what the commands really did.
//! 2. The repairs of one phase complete before a new scan looks for those of the next phase, because the counts depend
//!    on the records that earlier phases restore.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use wire::meta::{CheckReply, MAX_REPAIRS, Repair};
use wire::status::Status;

use crate::command::inconsistency::{Inconsistency, RepairAction};
use crate::command::{Op, Outcome};
use crate::config::REPAIRS_AT_ONCE;
use crate::error::Error;
use crate::fsck::Fsck;
use crate::fsck::requests::long_checks::LastPoll;
use crate::store::{Read, keys};
use crate::tree::replicated::lost_found::lost_found;
use crate::tree::replicated::queries;

impl Fsck {
    /// Repairs the inconsistencies of the first phase in which a repair changes something.
    pub(super) async fn repair(self: &Arc<Self>, last_poll: LastPoll) -> Result<CheckReply, Status> {
        let report = self.scan(last_poll).await?;
        let mut repaired = Vec::new();
        for inconsistencies in report.inconsistencies.into_values() {
            self.repair_phase(inconsistencies, &mut repaired).await?;
            if !repaired.is_empty() {
                break;
            }
        }
        for RepairAction { description: what, .. } in &repaired {
            tracing::info!(what, "repaired the namespace at the administrator's request");
        }
        let sole = self
            .ctx
            .db
            .get(keys::EXCLUSIVE_SESSION)
            .map_err(|error| self.ctx.store_failed(&error))?
            .is_some();
        let more = !repaired.is_empty();
        let untold = repaired.len().saturating_sub(MAX_REPAIRS) as u64;
        repaired.truncate(MAX_REPAIRS);
        let repairs = self
            .ctx
            .read_blocking(move |ctx| ctx.db.with_snapshot(|moment| with_paths(moment, repaired)))
            .await?;
        Ok(CheckReply::Repaired { repairs, omitted: untold, more, has_exclusive_mount: sole })
    }

    /// Repairs the inconsistencies of one phase.
    async fn repair_phase(
        &self,
        inconsistencies: BTreeSet<Inconsistency>,
        repaired: &mut Vec<RepairAction>,
    ) -> Result<(), Status> {
        if inconsistencies.iter().any(Inconsistency::needs_lost_found)
            && lost_found(&*self.ctx.db).map_err(|error| self.ctx.store_failed(&error))?.is_none()
        {
            repaired.extend(self.repair_one(Inconsistency::LostFound).await?);
        }
        let mut under_way = stream::iter(inconsistencies)
            .map(|inconsistency| self.repair_one(inconsistency))
            .buffered(REPAIRS_AT_ONCE);
        while let Some(some) = under_way.next().await {
            repaired.extend(some?);
        }
        Ok(())
    }

    /// Proposes one repair, and returns what it did.
    async fn repair_one(&self, inconsistency: Inconsistency) -> Result<Vec<RepairAction>, Status> {
        match self.ctx.propose(Op::Repair(inconsistency.clone())).await {
            Ok(Outcome::Repaired(repaired)) => Ok(repaired),
            Ok(_) => Ok(Vec::new()),
            // The command changed nothing, and the other repairs can still succeed.
            Err(status @ (Status::Fs(_) | Status::Malformed)) => {
                tracing::warn!(inconsistency = ?inconsistency, %status, "could not repair an inconsistency");
                Ok(Vec::new())
            }
            Err(status) => Err(status),
        }
    }
}

/// Adds the current path of its inode to each repair.
fn with_paths(state: &dyn Read, repaired: Vec<RepairAction>) -> Result<Vec<Repair>, Error> {
    let mut dirs = BTreeMap::new();
    let mut repairs = Vec::with_capacity(repaired.len());
    for RepairAction { description: what, at } in repaired {
        let path = match at {
            // An inode has no path if a record on the way is unreadable.
            Some(ino) => queries::path(state, ino, &mut dirs).ok().flatten(),
            None => None,
        };
        repairs.push(Repair { description: what, path: path.map(Bytes::from) });
    }
    Ok(repairs)
}
