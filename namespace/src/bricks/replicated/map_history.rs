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

/// Marks that are remembered: of so many maps.
pub const MARKS: u64 = 1 << 14;

/// Whether a state with this map comes after a map that somebody has seen. Of those that are older than the marks go back it does.
///
/// # Errors
/// If the state can't be read.
pub fn knows(state: &dyn Read, map: &ClusterMap, saw: MapMemory) -> Result<bool, Error> {
    if saw.epoch > map.epoch {
        return Ok(false);
    }
    let ours: Option<MapMark> = load(state, &keys::mark(saw.epoch))?;
    // A state of before there were marks has none of its own map either.
    let ours = ours.or_else(|| (saw.epoch == map.epoch).then(|| MapMark::of(map)));
    Ok(ours.is_none_or(|mark| mark == saw.mark))
}

/// Remembers the mark of the map, and forgets an old one.
///
/// # Errors
/// Never for a map; the encoder's signature allows it.
pub fn note(txn: &mut Txn<'_>) -> Result<(), Error> {
    let map = txn.map.clone();
    txn.set(keys::mark(map.epoch), Some(crate::store::records::encode(&MapMark::of(&map))?));
    if let Some(old) = map.epoch.0.checked_sub(MARKS) {
        txn.delete(keys::mark(MapEpoch(old)));
    }
    Ok(())
}
