//! The directory `/lost+found`. Repairs and late delegated operations put inodes there that have no other directory.

use wire::id::Ino;
use wire::meta::{FileKind, Name, NewInode};
use wire::status::Status;

use crate::error::Error;
use crate::store::records::Entry;
use crate::store::{Read, keys};
use crate::tree::replicated::dirs;
use crate::txn::{Txn, TxnResult};

/// The name of the directory, in the root.
pub const LOST_FOUND: &[u8] = b"lost+found";

/// [`LOST_FOUND`] as a [`Name`].
fn lost_found_name() -> TxnResult<Name> {
    Ok(Name::new(LOST_FOUND).map_err(|_| Status::Malformed)?)
}

/// The inode of the directory, if it exists.
///
/// # Errors
/// The state cannot be read.
pub fn lost_found(state: &dyn Read) -> Result<Option<Ino>, Error> {
    let Ok(name) = Name::new(LOST_FOUND) else { return Ok(None) };
    let entry: Option<Entry> = crate::txn::load(state, &keys::entry(Ino::ROOT, &name))?;
    Ok(entry.filter(|entry| entry.kind == FileKind::Directory).map(|entry| entry.ino))
}

/// Creates the directory, accessible only to root. Returns `None` if its name is taken.
pub fn make_lost_found(txn: &mut Txn<'_>) -> TxnResult<Option<Ino>> {
    let name = lost_found_name()?;
    if txn.entry(Ino::ROOT, &name)?.is_some() {
        return Ok(None);
    }
    let new = NewInode { mode: 0o700, umask: 0, uid: 0, gid: 0 };
    let (ino, _) = dirs::make(txn, Ino::ROOT, &name, &new, FileKind::Directory, |_| {})?;
    Ok(Some(ino))
}
