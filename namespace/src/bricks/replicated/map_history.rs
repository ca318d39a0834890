//! The fingerprints of recent cluster maps, which show whether the state descends from a map that a brick has seen.
//!
//! 1. A state that was rolled back and continued has other maps with the same epochs. The fingerprints distinguish them
//!    from the lost maps (`a_state_that_was_set_back_and_went_on_knows_what_it_does_not`).

use wire::id::MapEpoch;
use wire::map::ClusterMap;
use wire::mark::MapMark;
use wire::meta::MapMemory;

use crate::error::Error;
use crate::store::{Read, keys};
use crate::txn::{Txn, load};

/// The number of maps whose fingerprints are kept.
pub const MARKS: u64 = 1 << 14;

/// Whether the state with this map descends from the map `seen`. A map older than the history counts as known.
///
/// # Errors
/// If the state cannot be read.
pub fn knows(state: &dyn Read, map: &ClusterMap, seen: MapMemory) -> Result<bool, Error> {
    if seen.epoch > map.epoch {
        return Ok(false);
    }
    let ours: Option<MapMark> = load(state, &keys::mark(seen.epoch))?;
    // A state from before the history existed has no stored fingerprint of its current map.
    let ours = ours.or_else(|| (seen.epoch == map.epoch).then(|| MapMark::of(map)));
    Ok(ours.is_none_or(|fingerprint| fingerprint == seen.mark))
}

/// Stores the fingerprint of the current map, and deletes the one that leaves the history.
///
/// # Errors
/// If the encoder fails, which it never does for a fingerprint.
pub fn note(txn: &mut Txn<'_>) -> Result<(), Error> {
    let map = txn.map.clone();
    txn.set(keys::mark(map.epoch), Some(crate::store::records::encode(&MapMark::of(&map))?));
    if let Some(old) = map.epoch.0.checked_sub(MARKS) {
        txn.delete(keys::mark(MapEpoch(old)));
    }
    Ok(())
}
