//! The pending truncations. The command that makes chunks obsolete records a truncation, and the bricks complete it
//! later, however long that takes. Each brick purges a deleted file independently. All live bricks truncate an existing
//! file together (see [`crate::reclaim::loops::truncation_rounds`]).
//!
//! A truncation belongs to a data number: that of a file's writable layer, or that of a sealed layer.
//!
//! A brick that was dead at a truncation must complete it before it rejoins a chain. A later truncation would delete
//! data that the brick has resynced since. [`crate::bricks::replicated::membership`] therefore readmits only a brick
//! without pending truncations.
//!
//! Only the bricks know how many bytes a sparse file occupies after a truncation. They report the bytes that they have
//! freed, and the file's allocated bytes drop by no more than that. A file that has lost all its data therefore still
//! shows that it had some (`allocated_size_follows_freed_bytes`). If a client may have written data that it
//! never reported, only the size determines the allocated bytes.

use std::collections::{BTreeMap, BTreeSet};

use crate::gates::LAYERS;
use wire::id::{BrickId, ChainId, Ino};
use wire::layer::Placement;
use wire::map::{Chain, ClusterMap, ReplicaState};
use wire::meta::FileKind;

use crate::bricks::replicated::membership;
use crate::command::bricks::{PurgeAck, TruncationAck};
use crate::error::Error;
use crate::store::layers::{self, Owner, SealedLayer};
use crate::store::records::{ExpectedFree, Inode, PendingTruncation};
use crate::store::{Read, keys};
use crate::txn::{Txn, TxnResult, load};

/// The bricks that may have obsolete chunks of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Targets {
    /// All bricks, because a client may have written data without reporting it.
    AllBricks,
    /// The bricks on which the layout places this range of bytes.
    Range(u64, u64),
}

/// Resolves `targets` to bricks.
fn bricks_of(map: &ClusterMap, placement: Placement, targets: Targets) -> BTreeSet<BrickId> {
    let Targets::Range(from, to) = targets else { return map.bricks.keys().copied().collect() };
    let chains = placement.chains(map, from..to).into_iter().filter_map(|id| map.chains.get(&id));
    chains.flat_map(|chain| chain.members.iter().map(|replica| replica.brick)).collect()
}

/// Records a truncation of the file's writable layer to `size`, if it may have chunks.
pub fn record(txn: &mut Txn<'_>, ino: Ino, inode: &Inode, size: u64, targets: Targets) -> TxnResult<()> {
    if inode.kind != FileKind::File || !inode.written {
        return Ok(());
    }
    let Some(data) = layers::stack_of(txn, ino, inode)?.top else { return Ok(()) };
    let bricks = bricks_of(&txn.map, Placement::Replicated(inode.layout), targets);
    add_pending(txn, data, inode.layout.chunk_bytes, size, bricks)
}

/// Records a truncation of a sealed layer to `size`, if it is longer. A coded layer is truncated only to 0.
pub fn record_for_layer(txn: &mut Txn<'_>, layer: &SealedLayer, size: u64) -> TxnResult<()> {
    if size >= layer.size {
        return Ok(());
    }
    let bricks = bricks_of(&txn.map, layer.placement, Targets::Range(size, layer.size));
    add_pending(txn, layer.data, layer.placement.chunk_bytes(), size, bricks)
}

/// Marks the pending truncation of `data` as one that follows the eviction of a writer of `ino`. Until a brick has
/// completed it, the brick may not know of the eviction and may still apply that writer's requests.
pub fn mark_as_fence(txn: &mut Txn<'_>, ino: Ino, data: Ino) -> TxnResult<()> {
    if txn.map.version() < LAYERS || txn.get(&keys::pending_truncation(data))?.is_none() {
        return Ok(());
    }
    txn.put(keys::fence(data), &ino)
}

/// Whether an evicted writer may still change the chunks of `data`.
///
/// # Errors
/// If the state cannot be read.
pub fn is_unfenced(state: &dyn Read, map: &ClusterMap, data: Ino) -> Result<bool, Error> {
    Ok(state.get(&keys::fence(data))?.is_some() && is_pending(state, map, data)?)
}

/// Adds a pending truncation of the file to `size` for each of these bricks.
pub(crate) fn add_pending(
    txn: &mut Txn<'_>,
    ino: Ino,
    chunk_bytes: u32,
    size: u64,
    bricks: BTreeSet<BrickId>,
) -> TxnResult<()> {
    let before: Option<PendingTruncation> = txn.load(&keys::pending_truncation(ino))?;
    let mut pending = before.as_ref().map(|t| t.pending.clone()).unwrap_or_default();
    // An earlier pending truncation stays, with the smaller size: all of that brick's data beyond it is obsolete.
    for pending_size in pending.values_mut() {
        *pending_size = (*pending_size).min(size);
    }
    for brick in bricks {
        pending.entry(brick).or_insert(size);
    }
    store(txn, ino, before, PendingTruncation { chunk_bytes, pending })?;
    txn.effects.truncations.push(ino);
    Ok(())
}

/// Whether a live brick has a pending truncation of the file.
///
/// # Errors
/// If the state cannot be read.
pub fn is_pending(state: &dyn Read, map: &ClusterMap, ino: Ino) -> Result<bool, Error> {
    let Some(truncation) = load::<PendingTruncation>(state, &keys::pending_truncation(ino))? else {
        return Ok(false);
    };
    Ok(truncation.pending.keys().any(|brick| map.is_alive(*brick)))
}

/// Applies the acknowledgements for deleted files. One whose size differs from the pending size has no effect.
pub fn complete_purges(txn: &mut Txn<'_>, acks: &[PurgeAck]) -> TxnResult<()> {
    let mut completed = BTreeSet::new();
    for ack in acks {
        let Some(before) = txn.load::<PendingTruncation>(&keys::pending_truncation(ack.ino))? else {
            continue;
        };
        if before.pending.get(&ack.brick) != Some(&ack.size) {
            continue;
        }
        let mut after = before.clone();
        after.pending.remove(&ack.brick);
        store(txn, ack.ino, Some(before), after)?;
        completed.insert(ack.brick);
    }
    txn.effects.truncation_progress = true;
    for brick in completed {
        membership::admit(txn, brick)?;
    }
    Ok(())
}

/// Applies the acknowledgements for existing files. One from another map has no effect, because a new replica may have
/// the truncated data and copy it back.
pub fn complete_truncations(txn: &mut Txn<'_>, acks: &[TruncationAck]) -> TxnResult<()> {
    let epoch = txn.map.epoch;
    let mut completed = BTreeSet::new();
    for ack in acks.iter().filter(|ack| ack.map == epoch) {
        let Some(before) = txn.load::<PendingTruncation>(&keys::pending_truncation(ack.ino))? else {
            continue;
        };
        let mut after = before.clone();
        for (brick, size) in &ack.bricks {
            if after.pending.get(brick) == Some(size) {
                after.pending.remove(brick);
                completed.insert(*brick);
            }
        }
        store(txn, ack.ino, Some(before), after)?;
    }
    txn.effects.truncation_progress = true;
    for brick in completed {
        membership::admit(txn, brick)?;
    }
    Ok(())
}

/// Notes that the bricks will report the bytes freed by the truncation that was just recorded.
pub fn expect_freed(txn: &mut Txn<'_>, ino: Ino, added: ExpectedFree) -> TxnResult<()> {
    if !is_pending(txn, &txn.map, ino)? {
        return Ok(());
    }
    let before: ExpectedFree = txn.load(&keys::expected_free(ino))?.unwrap_or_default();
    let (taken, most) =
        (before.deducted.saturating_add(added.deducted), before.max.saturating_add(added.max));
    txn.put(keys::expected_free(ino), &ExpectedFree { deducted: taken, max: most })
}

/// Makes further reports of freed bytes leave the file's allocated bytes unchanged.
pub fn expect_nothing(txn: &mut Txn<'_>, ino: Ino) -> TxnResult<()> {
    let key = keys::expected_free(ino);
    if txn.get(&key)?.is_some() {
        txn.delete(key);
    }
    Ok(())
}

/// Applies a report that the bricks have freed this many bytes in one copy of a file's writable layer.
pub fn count_freed(txn: &mut Txn<'_>, data: Ino, bytes: u64) -> TxnResult<()> {
    let Some(ExpectedFree { deducted: taken, max: most }) = txn.load(&keys::expected_free(data))? else {
        return Ok(());
    };
    if bytes > most {
        return expect_nothing(txn, data);
    }
    txn.put(
        keys::expected_free(data),
        &ExpectedFree { deducted: taken.saturating_sub(bytes), max: most - bytes },
    )?;
    if bytes > taken
        && let Some(Owner::File(ino, mut inode)) = layers::owner(txn, data)?
        && !inode.is_inline()
    {
        inode.allocated_bytes = inode.allocated_bytes.saturating_sub(bytes - taken);
        txn.put_inode(ino, &inode)?;
    }
    Ok(())
}

/// The replicas that take part in a chain and receive its head's data.
fn active_replicas(chain: &Chain) -> BTreeSet<BrickId> {
    let is_up =
        |state| matches!(state, ReplicaState::Serving | ReplicaState::Syncing | ReplicaState::Leaving);
    chain.members.iter().filter(|replica| is_up(replica.state)).map(|replica| replica.brick).collect()
}

/// Passes pending truncations on to the replicas that became active since `before`, because they receive copies from
/// replicas that have not truncated yet. No client has a reply to these truncations, so no new data lies in the
/// truncated ranges.
pub fn pass_to_new_replicas(txn: &mut Txn<'_>, before: &ClusterMap) -> TxnResult<()> {
    if txn.map.epoch == before.epoch || txn.counters.pending.is_empty() {
        return Ok(());
    }
    let mut joined: Vec<(ChainId, BTreeSet<BrickId>, BTreeSet<BrickId>)> = Vec::new();
    for chain in txn.map.chains.values() {
        let Some(old) = before.chains.get(&chain.id).filter(|old| old.epoch != chain.epoch) else { continue };
        let previous = active_replicas(old);
        let new: BTreeSet<BrickId> = active_replicas(chain).difference(&previous).copied().collect();
        let truncating: BTreeSet<BrickId> =
            previous.into_iter().filter(|brick| txn.counters.pending.contains_key(brick)).collect();
        if !new.is_empty() && !truncating.is_empty() {
            joined.push((chain.id, truncating, new));
        }
    }
    if joined.is_empty() {
        return Ok(());
    }
    for (key, value) in txn.all(b"T")? {
        let truncation: PendingTruncation = crate::store::records::decode(&key, &value)?;
        let Some(ino) = keys::first(&key).map(Ino) else { continue };
        // Copied chunks cannot bring a deleted file back.
        let Some(owner) = layers::owner(txn, ino)? else { continue };
        let Placement::Replicated(layout) = owner.placement() else { continue };
        let Some(table) = txn.map.table(layout.table).map(<[_]>::to_vec) else { continue };
        for (_, truncating, new) in joined.iter().filter(|(chain, ..)| table.contains(chain)) {
            let least = truncating.iter().filter_map(|brick| truncation.pending.get(brick)).min();
            if let Some(size) = least {
                add_pending(txn, ino, truncation.chunk_bytes, *size, new.clone())?;
            }
        }
    }
    Ok(())
}

/// Deletes the pending truncations of a brick whose disk was replaced or removed.
pub fn forget_brick(txn: &mut Txn<'_>, brick: BrickId) -> TxnResult<()> {
    for (key, value) in txn.all(b"T")? {
        let before: PendingTruncation = crate::store::records::decode(&key, &value)?;
        if let Some(ino) = keys::first(&key)
            && before.pending.contains_key(&brick)
        {
            let mut after = before.clone();
            after.pending.remove(&brick);
            store(txn, Ino(ino), Some(before), after)?;
        }
    }
    txn.effects.truncation_progress = true;
    Ok(())
}

/// Records the pending truncations again after the adoption of a map with other bricks and chains. If a file still ends
/// at the truncated size, all bricks must truncate it, because data beyond that size is obsolete everywhere. If it has
/// grown, the truncation is dropped. It was pending only on bricks outside the file's chains, and those have been or
/// will be resynced.
pub fn renew(txn: &mut Txn<'_>) -> TxnResult<()> {
    let all: BTreeSet<BrickId> = txn.map.bricks.keys().copied().collect();
    for (key, value) in txn.all(b"T")? {
        let before: PendingTruncation = crate::store::records::decode(&key, &value)?;
        let Some(ino) = keys::first(&key).map(Ino) else { continue };
        let least = before.pending.values().min().copied().unwrap_or_default();
        let chunk_bytes = before.chunk_bytes;
        store(txn, ino, Some(before), PendingTruncation { chunk_bytes, pending: BTreeMap::new() })?;
        let size = match layers::owner(txn, ino)? {
            None => 0,
            Some(owner) if owner.size() > least || owner.may_grow(txn)? => continue,
            Some(owner) => owner.size(),
        };
        if !all.is_empty() {
            add_pending(txn, ino, chunk_bytes, size, all.clone())?;
        }
    }
    txn.effects.truncation_progress = true;
    Ok(())
}

/// Writes a pending truncation, or deletes it if it names no brick, and updates the counters.
fn store(
    txn: &mut Txn<'_>,
    ino: Ino,
    before: Option<PendingTruncation>,
    after: PendingTruncation,
) -> TxnResult<()> {
    let empty = BTreeMap::new();
    let old = before.as_ref().map_or(&empty, |t| &t.pending);
    for brick in old.keys().filter(|b| !after.pending.contains_key(b)) {
        if let Some(count) = txn.counters.pending.get_mut(brick) {
            *count = count.saturating_sub(1);
            if *count == 0 {
                txn.counters.pending.remove(brick);
            }
        }
    }
    for brick in after.pending.keys().filter(|b| !old.contains_key(b)) {
        *txn.counters.pending.entry(*brick).or_default() += 1;
    }
    if !after.pending.keys().any(|brick| txn.map.is_alive(*brick)) {
        expect_nothing(txn, ino)?;
    }
    match (before.is_some(), after.pending.is_empty()) {
        (false, false) => txn.counters.truncations += 1,
        (true, true) => txn.counters.truncations = txn.counters.truncations.saturating_sub(1),
        _ => {}
    }
    let key = keys::pending_truncation(ino);
    if after.pending.is_empty() {
        if before.is_some() {
            txn.delete(key);
        }
        if txn.get(&keys::fence(ino))?.is_some() {
            txn.delete(keys::fence(ino));
        }
        Ok(())
    } else {
        txn.put(key, &after)
    }
}
