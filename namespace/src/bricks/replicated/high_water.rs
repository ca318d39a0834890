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
//! 1. A stored mark only grows, and belongs to the disk that the map names (`high_water_mark_grows_and_names_the_current_disk`).
//! 2. A forced admission applies to one disk, once (`force_admit_applies_to_one_disk_once`).

use std::collections::BTreeMap;

use wire::id::{BrickId, StoreId};
use wire::meta::BrickRejection;

use crate::command::bricks::HighWaterMarks;
use crate::error::Error;
use crate::store::{Read, keys};
use crate::txn::{Txn, TxnResult, load};

/// The disks to admit despite a rollback.
type ForceAdmitted = BTreeMap<BrickId, StoreId>;

/// Whether this disk is to be admitted despite a rollback.
///
/// # Errors
/// If the state cannot be read.
pub fn is_force_admitted(state: &dyn Read, brick: BrickId, store: StoreId) -> Result<bool, Error> {
    let allowed: ForceAdmitted = load(state, keys::FORCE_ADMITTED)?.unwrap_or_default();
    Ok(allowed.get(&brick) == Some(&store))
}

/// Allows a brick's rolled-back disk to register. A live brick is rejected, because the permission would apply to a
/// future rollback.
pub fn force_admit(txn: &mut Txn<'_>, brick: BrickId) -> TxnResult<Option<BrickRejection>> {
    let Some(info) = txn.map.bricks.get(&brick) else { return Ok(Some(BrickRejection::Unknown)) };
    if info.alive {
        return Ok(Some(BrickRejection::Alive));
    }
    let store = info.store;
    let mut allowed: ForceAdmitted = txn.load(keys::FORCE_ADMITTED)?.unwrap_or_default();
    allowed.insert(brick, store);
    txn.put(keys::FORCE_ADMITTED.to_vec(), &allowed)?;
    Ok(None)
}

/// Consumes the forced admission of a brick that has registered, if it has one, and deletes its old mark.
pub fn consume_force_admit(txn: &mut Txn<'_>, brick: BrickId) -> TxnResult<()> {
    let mut allowed: ForceAdmitted = txn.load(keys::FORCE_ADMITTED)?.unwrap_or_default();
    if allowed.remove(&brick).is_some() {
        txn.put(keys::FORCE_ADMITTED.to_vec(), &allowed)?;
        let mut known: HighWaterMarks = txn.load(keys::HIGH_WATER_MARKS)?.unwrap_or_default();
        known.remove(&brick);
        txn.put(keys::HIGH_WATER_MARKS.to_vec(), &known)?;
    }
    Ok(())
}

/// Reads the stored marks.
///
/// # Errors
/// If the state cannot be read.
pub fn stored_marks(state: &dyn Read) -> Result<HighWaterMarks, Error> {
    Ok(load(state, keys::HIGH_WATER_MARKS)?.unwrap_or_default())
}

/// Raises the known marks to the reported ones. The mark of another disk replaces the known one.
pub fn merge(known: &mut HighWaterMarks, reported: &HighWaterMarks) {
    for (brick, (store, records)) in reported {
        let entry = known.entry(*brick).or_insert((*store, 0));
        if entry.0 != *store {
            *entry = (*store, 0);
        }
        entry.1 = entry.1.max(*records);
    }
}

/// Stores the reported marks of the disks in the map.
pub fn store_marks(txn: &mut Txn<'_>, reported: &HighWaterMarks) -> TxnResult<()> {
    let map = txn.map.clone();
    let is_in_map =
        |brick: &BrickId, of: &(StoreId, u64)| map.bricks.get(brick).is_some_and(|info| info.store == of.0);
    let mut known: HighWaterMarks = txn.load(keys::HIGH_WATER_MARKS)?.unwrap_or_default();
    let reported: HighWaterMarks =
        reported.iter().filter(|(brick, of)| is_in_map(brick, of)).map(|(brick, of)| (*brick, *of)).collect();
    merge(&mut known, &reported);
    known.retain(|brick, of| is_in_map(brick, of));
    txn.put(keys::HIGH_WATER_MARKS.to_vec(), &known)?;
    Ok(())
}
