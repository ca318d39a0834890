//! Keeps a rollback of the namespace from bringing back a snapshot whose data is gone.
//!
//! Only the cluster map survives a rollback, and it has the set of ended sessions. A snapshot therefore takes a session
//! number, which the map blocks when its pruning begins.
//!
//! 1. After the adoption of a map, no snapshot is visible that the lost state has begun to prune
//!    (`rollback_keeps_unchanged_files_and_snapshots`).
//! 2. The map stores ranges. Snapshots that are deleted in the order of their creation get consecutive numbers, and one
//!    change of the map serves all that are deleted (`scheduled_snapshots_keep_the_map_small`).

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use wire::id::{Ino, SessionId};
use wire::meta::volume::{Period, SnapshotKind};

use crate::snapshots::replicated::lifecycle;
use crate::store::records::decode;
use crate::store::volumes::{Snapshot, deleted, volume};
use crate::store::{Read, keys};
use crate::txn::{Txn, TxnResult};

/// The session numbers that a pool takes at a time.
const POOL_SESSIONS: u64 = 4096;

/// What decides how long a snapshot stays.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Retention {
    Manual,
    Temporary,
    /// The period, and how many of its snapshots the schedule keeps.
    Scheduled(Period, u16),
}

/// The unused session numbers of each pool.
type Pools = BTreeMap<Retention, Range<u64>>;

/// The session number for a new snapshot of a volume.
pub(super) fn next_session(txn: &mut Txn<'_>, root: Ino, kind: SnapshotKind) -> TxnResult<SessionId> {
    let retention = match kind {
        SnapshotKind::Manual => Retention::Manual,
        SnapshotKind::Temporary => Retention::Temporary,
        SnapshotKind::Scheduled(period) => {
            let keep = volume(txn, root)?.and_then(|volume| Some(volume.rules.get(&period)?.keep));
            Retention::Scheduled(period, keep.unwrap_or_default())
        }
    };
    let mut pools: Pools = txn.load(keys::SNAPSHOT_SESSIONS)?.unwrap_or_default();
    let pool = pools.entry(retention).or_default();
    if pool.is_empty() {
        *pool = txn.counters.next_session..txn.counters.next_session + POOL_SESSIONS;
        txn.counters.next_session = pool.end;
    }
    let session = SessionId(pool.start);
    pool.start += 1;
    txn.put(keys::SNAPSHOT_SESSIONS.to_vec(), &pools)?;
    Ok(session)
}

/// Has the map block the session of a snapshot that is about to be pruned, and those of all other deleted ones.
pub(super) fn announce_deletion(txn: &mut Txn<'_>, pruned: &Snapshot) -> TxnResult<()> {
    if txn.map.blocked.contains_key(&pruned.session) {
        return Ok(());
    }
    for (_, snapshot) in deleted(txn)? {
        if let Some(Snapshot { session, .. }) = txn.load(&keys::snapshot(snapshot))? {
            let map = txn.change_map();
            map.blocked.insert(session, map.epoch);
        }
    }
    Ok(())
}

/// Deletes the snapshots that the adopted map shows as deleted. The lost state has released their holds.
pub fn adopt(txn: &mut Txn<'_>) -> TxnResult<()> {
    let Some(pools) = txn.load::<Pools>(keys::SNAPSHOT_SESSIONS)? else { return Ok(()) };
    // The lost state may have used these numbers.
    txn.put(keys::SNAPSHOT_SESSIONS.to_vec(), &Pools::new())?;
    for pool in pools.into_values().filter(|pool| !pool.is_empty()) {
        let map = txn.change_map();
        map.blocked.insert_all(SessionId(pool.start), SessionId(pool.end - 1), map.epoch);
    }
    for (key, value) in txn.all(keys::SNAPSHOTS)? {
        let snapshot: Snapshot = decode(&key, &value)?;
        if !snapshot.is_deleted && txn.map.blocked.contains_key(&snapshot.session) {
            lifecycle::force_delete(txn, Ino(keys::first(&key).unwrap_or_default()), snapshot.info)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::records::tests::golden;

    #[test]
    fn pools_are_golden() {
        let all = [Retention::Manual, Retention::Temporary, Retention::Scheduled(Period::Daily, 14)];
        golden(Pools::from(all.map(|retention| (retention, 5..9))), "010300050901050902020e0509");
    }
}
