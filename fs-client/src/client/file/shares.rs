//! Sends the changes that pass by the write-back cache: clones, merges and the copies of a worker.
//!
//! The write-back cache cannot replay such a change later, because its source may be gone by then. The caller therefore
//! waits until the bricks have committed it.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::task::JoinSet;
use wire::durability::Verdict;
use wire::id::{MapEpoch, SessionId};
use wire::map::ROLLBACK_EPOCH_GAP;

use super::Files;
use crate::client::rpc::{Change, Changed, Stack, Urgency};
use crate::error::Error;
use crate::stuck::part_of_operation;

impl Files {
    /// Whether the namespace has been rolled back since it had this map.
    pub(super) fn is_rolled_back_since(&self, map: MapEpoch) -> bool {
        self.rpc.map().epoch.0.saturating_sub(map.0) >= ROLLBACK_EPOCH_GAP
    }

    /// Sends changes of different blocks until the bricks have committed them. `target` gives the session and the file
    /// for each round. `deltas` gets the change of each chunk's space, counted once.
    pub(crate) async fn share_blocks(
        self: &Arc<Self>,
        target: impl Fn() -> Result<(SessionId, Stack), Error>,
        mut changes: Vec<Change>,
        deltas: &mut BTreeMap<u64, i64>,
    ) -> Result<(), Error> {
        let mut retry = self.rpc.retry();
        while !changes.is_empty() {
            let (mut all, map) = (BTreeMap::new(), self.rpc.map().epoch);
            for (number, changed) in self.send_all(target()?, map, &changes).await? {
                deltas.entry(changes[number].index).or_insert(changed.allocated_delta_bytes);
                all.insert(number, changed.holders);
            }
            let writes = Vec::from_iter(all.into_values());
            let commits = self.rpc.commit(&writes, Urgency::Now, &mut retry).await;
            let mut verdicts = writes.iter().map(|holders| commits.judge(holders));
            changes.retain(|_| verdicts.next() != Some(Verdict::Durable));
            if !changes.is_empty() {
                retry.pause("the bricks to commit", "one of them has restarted or does not answer").await?;
            }
        }
        Ok(())
    }

    /// Returns only when no request is in flight any more. Each result has the position of its change.
    /// No request is repeated after a rollback since `map`.
    async fn send_all(
        self: &Arc<Self>,
        (session, stack): (SessionId, Stack),
        map: MapEpoch,
        changes: &[Change],
    ) -> Result<Vec<(usize, Changed)>, Error> {
        let mut calls = JoinSet::new();
        for (number, change) in changes.iter().enumerate() {
            let (files, stack, change) = (self.clone(), stack.clone(), change.clone());
            calls.spawn(part_of_operation(async move {
                let _slot = files.flight_slots.permits.acquire(1).await;
                let is_wanted = || !files.is_rolled_back_since(map);
                let changed = files.rpc.change((session, is_wanted), &stack, change, files.rpc.deadline());
                Ok((number, changed.await?))
            }));
        }
        calls.join_all().await.into_iter().collect()
    }
}
