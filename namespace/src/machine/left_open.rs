//! How long files were when a session ended that had them open for writing.
//!
//! A mount that comes back may never have heard whether its last report was taken. The bytes in the file do not tell: another machine may have appended
//! the same. But nobody else appended before its session was over, so the size of that moment does.
//!
//! 1. It is the size of that moment, whatever comes later (`who_comes_back_hears_where_it_left_the_file`).
//! 2. Of more than [`MOST`] sessions the one that ended first is forgotten.

use std::collections::BTreeMap;

use wire::id::{Ino, SessionId};

use crate::error::Error;
use crate::machine::txn::{Do, Txn, load};
use crate::store::records::LeftOpen;
use crate::store::{Read, keys};

/// Most sessions that are remembered: each of 500 machines may lose two.
const MOST: usize = 1024;

/// A session is over that did not say goodbye, and these are the sizes of what it was writing, in bytes.
pub fn note(txn: &mut Txn<'_>, session: SessionId, sizes: BTreeMap<Ino, u64>) -> Do<()> {
    if sizes.is_empty() {
        return Ok(());
    }
    txn.make_room(keys::LEFT_OPEN, MOST, |left: LeftOpen| left.at)?;
    txn.put(keys::left_open(session), &LeftOpen { at: txn.at, sizes })
}

/// The size in bytes at which a session left a file; none if it lives, had closed the file, or is forgotten.
///
/// # Errors
/// If the state can't be read.
pub fn size(state: &(impl Read + ?Sized), session: SessionId, ino: Ino) -> Result<Option<u64>, Error> {
    let left: Option<LeftOpen> = load(state, &keys::left_open(session))?;
    Ok(left.and_then(|left| left.sizes.get(&ino).copied()))
}
