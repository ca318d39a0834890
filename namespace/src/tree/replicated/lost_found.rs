//! The directories `lost+found`. Repairs and late delegated operations put inodes there that have no other directory.
//! An inode of a volume goes to the one in the volume's root, and any other inode to the one in the root.

use std::collections::BTreeMap;

use wire::id::Ino;
use wire::meta::{FileKind, Name, NewInode};
use wire::status::{FsError, Status};

use crate::error::Error;
use crate::store::records::Entry;
use crate::store::{Read, keys};
use crate::tree::replicated::volumes::Finder;
use crate::tree::replicated::{dirs, queries};
use crate::txn::{Txn, TxnResult};

/// The name of the directory.
pub const LOST_FOUND: &[u8] = b"lost+found";

/// [`LOST_FOUND`] as a [`Name`].
fn lost_found_name() -> TxnResult<Name> {
    Ok(Name::new(LOST_FOUND).map_err(|_| Status::Malformed)?)
}

/// The inode of the root's directory, if it exists.
///
/// # Errors
/// The state cannot be read.
pub fn lost_found(state: &dyn Read) -> Result<Option<Ino>, Error> {
    find_in(state, Ino::ROOT)
}

fn find_in(state: &dyn Read, top: Ino) -> Result<Option<Ino>, Error> {
    let Ok(name) = Name::new(LOST_FOUND) else { return Ok(None) };
    let entry: Option<Entry> = crate::txn::load(state, &keys::entry(top, &name))?;
    Ok(entry.filter(|entry| entry.kind == FileKind::Directory).map(|entry| entry.ino))
}

/// Creates the root's directory, accessible only to root. Returns `None` if its name is taken.
pub fn make_lost_found(txn: &mut Txn<'_>) -> TxnResult<Option<Ino>> {
    make_in(txn, Ino::ROOT)
}

fn make_in(txn: &mut Txn<'_>, top: Ino) -> TxnResult<Option<Ino>> {
    let name = lost_found_name()?;
    if txn.entry(top, &name)?.is_some() {
        return Ok(None);
    }
    let new = NewInode { mode: 0o700, umask: 0, uid: 0, gid: 0, creator: None.into() };
    let (ino, _) = dirs::make(txn, top, &name, &new, FileKind::Directory, |_| {})?;
    Ok(Some(ino))
}

/// The directory of the volume that contains `dir`, which is created if necessary. `None` outside volumes.
pub fn of_volume(txn: &mut Txn<'_>, dir: Ino) -> TxnResult<Option<Ino>> {
    let Some(root) = Finder::default().of_dir(txn, dir)? else { return Ok(None) };
    if queries::path(txn, root, &mut BTreeMap::new())?.is_none() {
        // The volume is cut off from the root itself.
        return Ok(None);
    }
    make_in(txn, root)?;
    let found = find_in(txn, root)?.ok_or(FsError::NotFound)?;
    // The owner of the volume may have made the directory, and must not get at other users' files.
    let inode = txn.inode(found)?;
    if inode.uid == 0 && inode.mode & 0o077 == 0 { Ok(Some(found)) } else { Err(FsError::NotFound.into()) }
}
