//! The fingerprints of recent cluster maps, which show whether the state descends from a map that a brick has seen.
//!
//! 1. A state that was rolled back and continued has other maps with the same epochs. The fingerprints distinguish them
//!    from the lost maps (`rolled_back_state_detects_maps_that_it_lost`).

use wire::fingerprint::MapFingerprint;
use wire::id::MapEpoch;
use wire::map::ClusterMap;
use wire::meta::SeenMap;

use crate::error::Error;
use crate::store::{Read, keys};
use crate::txn::{Txn, load};

/// The number of maps whose fingerprints are kept.
pub const KEPT_FINGERPRINTS: u64 = 1 << 14;

/// Whether the state with this map descends from the map `seen`. A map older than the history counts as known.
///
/// # Errors
/// If the state cannot be read.
pub fn knows(state: &dyn Read, map: &ClusterMap, seen: SeenMap) -> Result<bool, Error> {
    if seen.epoch > map.epoch {
        return Ok(false);
    }
    let ours: Option<MapFingerprint> = load(state, &keys::fingerprint(seen.epoch))?;
    // A state from before the history existed has no stored fingerprint of its current map.
    let ours = ours.or_else(|| (seen.epoch == map.epoch).then(|| MapFingerprint::of(map)));
    Ok(ours.is_none_or(|fingerprint| fingerprint == seen.fingerprint))
}

/// Stores the fingerprint of the current map, and deletes the one that leaves the history.
///
/// # Errors
/// If the encoder fails, which it never does for a fingerprint.
pub fn record(txn: &mut Txn<'_>) -> Result<(), Error> {
    let map = txn.map.clone();
    txn.set(keys::fingerprint(map.epoch), Some(crate::store::records::encode(&MapFingerprint::of(&map))?));
    if let Some(old) = map.epoch.0.checked_sub(KEPT_FINGERPRINTS) {
        txn.delete(keys::fingerprint(MapEpoch(old)));
    }
    Ok(())
}
