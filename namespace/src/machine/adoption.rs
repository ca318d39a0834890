//! Adopts a cluster map that bricks have seen and a rolled-back state does not know. The command touches every concept.
//!
//! 1. The adopted state continues above every number that the lost states may have issued: the epochs of the map and of
//!    chains, and the numbers of inodes, sessions, locks and bricks. A brick therefore never confuses a lost number with a
//!    new one (`adoption_reuses_no_lost_number`).
//! 2. Bricks keep the chunks of inodes that only the lost states knew, until the administrator frees them
//!    (`chunks_of_lost_inodes_are_kept`).
//! 3. Snapshots that the lost states deleted stay deleted, and jobs begin again
//!    (`rollback_keeps_unchanged_files_and_snapshots`).
//! 4. Every rollback raises the highest blocked session number by [`LOST_SESSIONS`], and the lock generations by as many
//!    times [`LOST_LOCKS`]. That holds for a second restore of the same backup too (`every_rollback_raises_the_count`).

use std::collections::BTreeSet;

use wire::fingerprint::MapFingerprint;
use wire::id::{ChainEpoch, LockGeneration, MapEpoch, SessionId, StoreId};
use wire::map::{ClusterMap, LOST_SESSIONS, ROLLBACK_EPOCH_GAP};
use wire::meta::SeenMap;
use wire::status::Status;

use crate::bricks::replicated::map_history::knows;
use crate::bricks::replicated::{desired_state, membership, truncations};
use crate::coherence::replicated::sessions;
use crate::command::Outcome;
use crate::error::Error;
use crate::jobs::replicated::table;
use crate::snapshots;
use crate::store::maps::{decode_map, encode_map};
use crate::store::records::{Counters, Session, decode, encode};
use crate::store::{Changes, Read, Write, keys};
use crate::tree::replicated::inode_numbers::{self, LOST_INODES};
use crate::txn::{Txn, TxnResult, load};

/// The number of lock generations that lost states may have issued. Locks can be taken as fast as files are created.
pub const LOST_LOCKS: u64 = 1 << 44;

/// Skips the session numbers and lock generations that a lost state may have issued, in the state of a stopped server
/// that has no peers. Mounts thus learn of a restore or a recovery even if the bricks have seen no later map.
///
/// # Errors
/// The store fails, or has an invalid record.
pub fn skip_lost_numbers(store: &impl Write) -> Result<(), Error> {
    let (Some(mut counters), Some(map)) = (load::<Counters>(store, keys::COUNTERS)?, store.get(keys::MAP)?)
    else {
        return Ok(());
    };
    let mut map = decode_map(keys::MAP, &map)?;
    let first_lost = SessionId(counters.next_session);
    counters.next_session += LOST_SESSIONS;
    map.epoch.0 += 1;
    map.blocked.insert_all(first_lost, SessionId(counters.next_session - 1), map.epoch);
    let locks: LockGeneration = load(store, keys::LOCK_GENERATION)?.unwrap_or_default();
    store.write(&Changes::from([
        (keys::COUNTERS.to_vec(), Some(encode(&counters)?)),
        (keys::MAP.to_vec(), Some(encode_map(&map)?)),
        (keys::fingerprint(map.epoch), Some(encode(&MapFingerprint::of(&map))?)),
        (keys::LOCK_GENERATION.to_vec(), Some(encode(&LockGeneration(locks.0 + LOST_LOCKS))?)),
    ]))
}

/// Adopts a map that bricks have seen. A map that this state already knows changes nothing.
pub fn adopt(txn: &mut Txn<'_>, newest: &ClusterMap) -> TxnResult<Outcome> {
    let before = txn.map.clone();
    if newest.cluster != before.cluster || newest.verify().is_err() {
        return Err(Status::Malformed.into());
    }
    let seen = SeenMap { epoch: newest.epoch, fingerprint: MapFingerprint::of(newest) };
    if knows(txn, &before, seen)? {
        return Ok(Outcome::Done);
    }
    let skip = |number: u64, lost: u64| number.checked_add(lost).ok_or(Status::Malformed);
    let mut map = newest.clone();
    map.epoch = MapEpoch(skip(map.epoch.max(before.epoch).0, ROLLBACK_EPOCH_GAP)?);
    for chain in map.chains.values_mut() {
        let known = before.chains.get(&chain.id).map_or(0, |known| known.epoch.0);
        chain.epoch = ChainEpoch(skip(chain.epoch.0.max(known), ROLLBACK_EPOCH_GAP)?);
    }
    for group in map.pools.groups.values_mut() {
        let known = before.group(group.id).map_or(0, |known| known.epoch);
        group.epoch = skip(group.epoch.max(known), ROLLBACK_EPOCH_GAP)?;
    }
    map.pools.last = map.pools.last.max(before.pools.last);
    // The lost states may have had rollbacks of their own, and have skipped numbers for each.
    let missed = newest.rollbacks().saturating_sub(txn.counters.next_session / LOST_SESSIONS);
    let skips =
        if map.version().max(before.version()) >= crate::gates::LOSS_DETECTION { 1 + missed } else { 1 };
    let lost_sessions = LOST_SESSIONS.saturating_mul(skips);
    let lost = (txn.counters.next_session, skip(txn.counters.next_session, lost_sessions)?);
    map.blocked.extend(&before.blocked);
    map.revoked.extend(&before.revoked);
    map.raise_version(before.version());
    map.blocked.insert_all(SessionId(lost.0), SessionId(lost.1 - 1), map.epoch);
    txn.counters.next_session = lost.1;
    let next = skip(txn.counters.next_ino.max(newest.inodes_below), LOST_INODES)?;
    inode_numbers::skip_to(txn, next)?;
    map.inodes_below = next + inode_numbers::BLOCK;
    let locks: LockGeneration = txn.load(keys::LOCK_GENERATION)?.unwrap_or_default();
    txn.put(
        keys::LOCK_GENERATION.to_vec(),
        &LockGeneration(skip(locks.0, LOST_LOCKS.saturating_mul(skips))?),
    )?;
    // The fingerprints belong to a history that the bricks have not followed.
    for (key, _) in txn.all(keys::FINGERPRINTS)? {
        txn.delete(key);
    }
    *txn.change_map() = map;
    keep_desired_state(txn, &before)?;
    truncations::renew(txn)?;
    end_sessions(txn)?;
    snapshots::replicated::rollback::adopt(txn)?;
    table::restart_all(txn)?;
    let alive: Vec<_> = txn.map.bricks.values().filter(|b| b.alive).map(|b| b.id).collect();
    for brick in alive {
        membership::admit(txn, brick)?;
    }
    Ok(Outcome::Done)
}

/// Keeps the desired state of the bricks that still exist, and records the disks that the lost states replaced.
fn keep_desired_state(txn: &mut Txn<'_>, before: &ClusterMap) -> TxnResult<()> {
    let map = txn.map.clone();
    let mut desired = desired_state::load(txn)?;
    let above = map.bricks.keys().next_back().map_or(0, |last| last.0.saturating_add(1));
    desired.next_brick = desired.next_brick.max(above);
    desired.draining.retain(|brick| map.bricks.contains_key(brick));
    desired_state::store(txn, &desired)?;
    let mut former: BTreeSet<StoreId> = txn.load(keys::FORMER_STORES)?.unwrap_or_default();
    let replaced = before.bricks.values().filter(|was| {
        was.store != StoreId([0; 16]) && map.bricks.get(&was.id).is_some_and(|now| now.store != was.store)
    });
    former.extend(replaced.map(|was| was.store));
    // A disk that is in the adopted map has been admitted.
    former.retain(|store| map.bricks.values().all(|brick| brick.store != *store));
    txn.put(keys::FORMER_STORES.to_vec(), &former)?;
    txn.delete(keys::LOSSY_REPLACEMENTS.to_vec());
    Ok(())
}

/// Ends the sessions that the lost states ended.
fn end_sessions(txn: &mut Txn<'_>) -> TxnResult<()> {
    let map = txn.map.clone();
    for (key, value) in txn.all(b"S")? {
        decode::<Session>(&key, &value)?;
        if let Some(session) = keys::first(&key).map(SessionId)
            && map.blocked.contains_key(&session)
        {
            sessions::end(txn, session, false)?;
        }
    }
    Ok(())
}
