//! The stored high-water mark of each brick's disk. A disk below its mark was rolled back. The marks also reveal a
//! rollback within one incarnation, which the disk's list of incarnations does not.
//!
//! The records of a brick's journal have increasing numbers. A brick reports the number of its last durable record when
//! it registers and in every heartbeat. The leader keeps that mark in memory, and stores it here periodically and when
//! a brick dies or stops.
//!
//! The administrator can force the admission of a rolled-back disk, because snapshots of several hosts are rarely
//! simultaneous and may be the only data left. The disk's reported mark then counts, and the brick is treated like one
//! that was down.
//!
//! 1. A stored mark only grows, and belongs to the disk that the map names (`only_the_right_disk_counts`).
//! 2. A forced admission applies to one disk, once (`a_disk_is_taken_back_once`).

use std::collections::BTreeMap;

use wire::id::{BrickId, StoreId};
use wire::meta::BrickRefusal;

use crate::command::bricks::Records;
use crate::error::Error;
use crate::store::{Read, keys};
use crate::txn::{Do, Txn, load};

/// The disks to admit despite a rollback.
type ForceAdmitted = BTreeMap<BrickId, StoreId>;

/// Whether this disk is to be admitted despite a rollback.
///
/// # Errors
/// If the state cannot be read.
pub fn is_taken_back(state: &dyn Read, brick: BrickId, store: StoreId) -> Result<bool, Error> {
    let allowed: ForceAdmitted = load(state, keys::TAKEN_BACK)?.unwrap_or_default();
    Ok(allowed.get(&brick) == Some(&store))
}

/// Allows a brick's rolled-back disk to register. A live brick is rejected, because the permission would apply to a
/// future rollback.
pub fn take_back(txn: &mut Txn<'_>, brick: BrickId) -> Do<Option<BrickRefusal>> {
    let Some(info) = txn.map.bricks.get(&brick) else { return Ok(Some(BrickRefusal::Unknown)) };
    if info.alive {
        return Ok(Some(BrickRefusal::Alive));
    }
    let store = info.store;
    let mut allowed: ForceAdmitted = txn.load(keys::TAKEN_BACK)?.unwrap_or_default();
    allowed.insert(brick, store);
    txn.put(keys::TAKEN_BACK.to_vec(), &allowed)?;
    Ok(None)
}

/// Consumes the forced admission of a brick that has registered, if it has one, and deletes its old mark.
pub fn let_in(txn: &mut Txn<'_>, brick: BrickId) -> Do<()> {
    let mut allowed: ForceAdmitted = txn.load(keys::TAKEN_BACK)?.unwrap_or_default();
    if allowed.remove(&brick).is_some() {
        txn.put(keys::TAKEN_BACK.to_vec(), &allowed)?;
        let mut known: Records = txn.load(keys::RECORDS)?.unwrap_or_default();
        known.remove(&brick);
        txn.put(keys::RECORDS.to_vec(), &known)?;
    }
    Ok(())
}

/// Reads the stored marks.
///
/// # Errors
/// If the state cannot be read.
pub fn noted(state: &dyn Read) -> Result<Records, Error> {
    Ok(load(state, keys::RECORDS)?.unwrap_or_default())
}

/// Raises the known marks to the reported ones. The mark of another disk replaces the known one.
pub fn merge(known: &mut Records, reported: &Records) {
    for (brick, (store, records)) in reported {
        let entry = known.entry(*brick).or_insert((*store, 0));
        if entry.0 != *store {
            *entry = (*store, 0);
        }
        entry.1 = entry.1.max(*records);
    }
}

/// Stores the reported marks of the disks in the map.
pub fn note(txn: &mut Txn<'_>, reported: &Records) -> Do<()> {
    let map = txn.map.clone();
    let is_in_map =
        |brick: &BrickId, of: &(StoreId, u64)| map.bricks.get(brick).is_some_and(|info| info.store == of.0);
    let mut known: Records = txn.load(keys::RECORDS)?.unwrap_or_default();
    let reported: Records =
        reported.iter().filter(|(brick, of)| is_in_map(brick, of)).map(|(brick, of)| (*brick, *of)).collect();
    merge(&mut known, &reported);
    known.retain(|brick, of| is_in_map(brick, of));
    txn.put(keys::RECORDS.to_vec(), &known)?;
    Ok(())
}
