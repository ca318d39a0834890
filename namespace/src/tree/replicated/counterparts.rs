//! The times and the `user.*` attributes of a directory's counterpart in the trash
//! (`removed_directory_keeps_its_times_and_attributes`).
//!
//! 1. A counterpart has the times that its original had before the removal that created the counterpart. Later times
//!    would be those of `rm -r`.
//! 2. It gets the attributes when its original is removed. Most counterparts stand for directories that still exist.

use crate::gates::TRASH_KEEPS_ATTRIBUTES;
use bytes::Bytes;
use wire::id::Ino;
use wire::meta::{FileKind, MAX_XATTR_LIST_BYTES, What};

use crate::store::records::{Inode, decode};
use crate::store::{Read, keys};
use crate::tree::replicated::files::touch_ctime;
use crate::tree::replicated::{journal, xattrs};
use crate::txn::{Txn, TxnResult};

/// An extended attribute.
#[derive(PartialEq, Eq)]
pub struct Xattr {
    name: Vec<u8>,
    value: Bytes,
}

/// Gives a new counterpart the times of its original.
pub fn copy_times(txn: &mut Txn<'_>, counterpart: Ino, original: &Inode) -> TxnResult<()> {
    if txn.map.version() < TRASH_KEEPS_ATTRIBUTES {
        return Ok(());
    }
    let mut dir = txn.dir(counterpart)?;
    dir.atime = original.atime;
    dir.mtime = original.mtime;
    dir.mtime_set = Some(dir.ctime);
    txn.put_inode(counterpart, &dir)
}

/// Whether a directory in the trash keeps its mtime when it gets an entry.
pub fn keeps_mtime(txn: &Txn<'_>, dir: &Inode) -> bool {
    txn.map.version() >= TRASH_KEEPS_ATTRIBUTES && dir.mtime_set.is_some()
}

/// The `user.*` attributes of a directory, as far as the trash keeps them.
pub fn user_xattrs(txn: &Txn<'_>, dir: Ino) -> TxnResult<Vec<Xattr>> {
    let mut found = Vec::new();
    if txn.map.version() >= TRASH_KEEPS_ATTRIBUTES && txn.inode(dir)?.xattrs > 0 {
        for (key, value) in txn.all(&keys::xattr(dir, b"user."))? {
            found.push(Xattr { name: keys::rest(&key).to_vec(), value: decode(&key, &value)? });
        }
    }
    Ok(found)
}

/// Replaces the attributes `old` of a counterpart, which may have stood for an earlier directory of the same name.
pub fn replace_xattrs(txn: &mut Txn<'_>, counterpart: Ino, old: &[Xattr], new: &[Xattr]) -> TxnResult<()> {
    if old == new {
        return Ok(());
    }
    let mut dir = txn.dir(counterpart)?;
    for xattr in old {
        xattrs::delete(txn, counterpart, &mut dir, &xattr.name)?;
    }
    for xattr in new {
        // Root may have given the counterpart other attributes, and they must not fail the removal.
        if dir.xattr_list_bytes as usize + xattr.name.len() < MAX_XATTR_LIST_BYTES {
            xattrs::put(txn, counterpart, &mut dir, &xattr.name, &xattr.value)?;
        }
    }
    touch_ctime(&mut dir, txn.at);
    txn.put_inode(counterpart, &dir)?;
    journal::record_inode(txn, counterpart, FileKind::Directory, What::SetXattr)
}
