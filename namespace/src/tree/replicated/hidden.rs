//! Finds the blocks of a sealed layer that no file or snapshot shows any more, because each user has truncated or
//! overwritten them.
//!
//! The invariants are tested by `snapshots_and_clones_equal_their_copies`.
//!
//! 1. Only committed writes count, so no crash shows such a block again.
//! 2. Writes from before a rollback do not count. The lost state may have merged them into the lower layer
//!    (`rollback_forgets_the_overwrites`).
//! 3. A layer is released whenever a user hides more of it, so clients with older lists have their grace.

use std::ops::Range;

use crate::gates::LEAN_LAYERS;
use wire::chunk::BLOCK_BYTES;
use wire::map::ClusterMap;
use wire::meta::MAX_DATA_RANGES;
use wire::ranges::Ranges;

use crate::error::Error;
use crate::store::layers::{LayerId, SealedLayer, USERS_SEARCHED, User, sealed, users};
use crate::store::records::{Inode, Overwrites, load};
use crate::store::{Read, keys};
use crate::tree::replicated::{history, layers};
use crate::txn::{Txn, TxnResult};

/// Fewer hidden bytes of a layer get no job.
const MIN_FREED_BYTES: u64 = 1 << 20;

impl Overwrites {
    /// The bytes, unless the namespace has been rolled back since (invariant 2).
    pub fn valid_in(&self, map: &ClusterMap) -> Ranges {
        if self.rollbacks == map.rollbacks() { self.ranges.clone() } else { Ranges::default() }
    }

    /// The same with these bytes. Only the longest ranges are kept.
    pub fn with(&self, map: &ClusterMap, added: impl IntoIterator<Item = Range<u64>>) -> Overwrites {
        let mut ranges = self.valid_in(map);
        ranges.extend(added);
        ranges.keep_longest(MAX_DATA_RANGES);
        if ranges.is_empty() {
            Overwrites::default()
        } else {
            Overwrites { ranges, rollbacks: map.rollbacks() }
        }
    }
}

/// The bytes of its next lower layer that a user may show.
fn shown_by(state: &dyn Read, map: &ClusterMap, user: User) -> Result<Ranges, Error> {
    let backing = history::references(state, user)?.and_then(|stack| stack.backing);
    let overwrites = match user {
        User::File(ino) => load::<Inode>(state, &keys::inode(ino))?.map(|inode| inode.overwrites.0),
        User::Layer(id) => sealed(state, id)?.map(|layer| layer.overwrites.0),
        User::Snapshot(..) => None,
    };
    let limit = backing.map_or(u64::MAX, |backing| backing.limit);
    Ok(overwrites.unwrap_or_default().valid_in(map).complement(0..limit))
}

/// The longest runs of blocks that no user of a layer shows. A layer without users, or with very many, has none.
///
/// # Errors
/// The state cannot be read.
pub fn blocks(state: &dyn Read, map: &ClusterMap, id: LayerId, layer: &SealedLayer) -> Result<Ranges, Error> {
    let users = if map.version() < LEAN_LAYERS { Vec::new() } else { users(state, id, USERS_SEARCHED)? };
    if users.is_empty() || users.len() == USERS_SEARCHED {
        return Ok(Ranges::default());
    }
    let mut hidden = Ranges::from(0..layer.size.next_multiple_of(BLOCK_BYTES.into()));
    for user in users {
        if !hidden.is_empty() {
            shown_by(state, map, user)?.touched_blocks().iter().for_each(|shown| hidden.remove(shown));
        }
    }
    hidden.keep_longest(MAX_DATA_RANGES);
    Ok(hidden)
}

/// [`blocks`], if enough of them are not freed yet.
///
/// # Errors
/// The state cannot be read.
pub fn to_free(
    state: &dyn Read,
    map: &ClusterMap,
    id: LayerId,
    layer: &SealedLayer,
) -> Result<Option<Ranges>, Error> {
    let hidden = blocks(state, map, id, layer)?;
    let kept_bytes: u64 = hidden.iter().map(|range| layer.pruned.complement(range).bytes()).sum();
    Ok((kept_bytes >= MIN_FREED_BYTES).then_some(hidden))
}

/// Follows a command that has hidden more of a layer from one of its users (invariant 3).
pub fn note(txn: &mut Txn<'_>, id: LayerId) -> TxnResult<()> {
    let Some(layer) = sealed(txn, id)? else { return Ok(()) };
    if to_free(txn, &txn.map, id, &layer)?.is_none() {
        return Ok(());
    }
    let ticket = layers::new_ticket(txn);
    layers::release(txn, id, ticket)
}
