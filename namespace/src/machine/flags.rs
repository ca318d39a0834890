//! Enforces the immutable and append-only flags, as ext4 does.
//!
//! The namespace checks metadata operations and grants. The holder of a write lease checks that writes to an
//! append-only file go to its end.

use std::ops::ControlFlow;

use bytes::Bytes;
use wire::id::Ino;
use wire::meta::{
    AttrChanges, FLAGS_XATTR, FileFlags, FileKind, FsRequest, LeaseRequest, Name, RenameMode, SetTime,
};
use wire::status::FsError;

use crate::error::Error;
use crate::machine::txn::{Do, Txn, load};
use crate::store::records::{Entry, Inode, Place, decode};
use crate::store::{Read, keys};

/// The flags of an inode.
///
/// # Errors
/// The state cannot be read.
pub fn of(state: &dyn Read, ino: Ino, inode: &Inode) -> Result<FileFlags, Error> {
    let value: Option<Bytes> =
        if inode.xattrs == 0 { None } else { load(state, &keys::xattr(ino, FLAGS_XATTR))? };
    Ok(value.and_then(|value| FileFlags::decode(&value)).unwrap_or_default())
}

fn of_number(txn: &Txn<'_>, ino: Ino) -> Do<FileFlags> {
    let inode: Option<Inode> = txn.load(&keys::inode(ino))?;
    Ok(inode.map(|inode| of(txn, ino, &inode)).transpose()?.unwrap_or_default())
}

/// Whether any inode has ever had flags. Other clusters skip all checks.
fn are_in_use(txn: &Txn<'_>) -> Do<bool> {
    Ok(txn.get(keys::FLAGS_USED)?.is_some())
}

/// Checks new flags, and recalls the delegations under which a client could remove the inode without asking.
pub fn before_set(txn: &mut Txn<'_>, ino: Ino, inode: &Inode, value: &[u8]) -> Do<()> {
    if FileFlags::decode(value).is_none() || !matches!(inode.kind, FileKind::File | FileKind::Directory) {
        return Err(FsError::NotSupported.into());
    }
    txn.put(keys::FLAGS_USED.to_vec(), &())?;
    let newest = txn.load::<Place>(&keys::place(ino))?.map(|place| place.parent);
    let others = txn.all(&keys::other_places(ino))?;
    for parent in others.iter().filter_map(|(key, _)| keys::second(key).map(Ino)).chain(newest) {
        // A command that writes another session's delegated directory is refused until that session has released it.
        let dir = txn.inode(parent)?;
        txn.put_inode(parent, &dir)?;
    }
    Ok(())
}

/// Whether a directory or one of its entries has flags. Such a directory is not delegated.
pub fn any_in(txn: &Txn<'_>, dir: Ino) -> Do<bool> {
    if !are_in_use(txn)? {
        return Ok(false);
    }
    let (prefix, mut inodes) = (keys::names(dir), vec![dir]);
    txn.scan(&prefix, &keys::after(&prefix), &mut |key, value| {
        inodes.push(decode::<Entry>(key, value)?.ino);
        Ok(ControlFlow::Continue(()))
    })?;
    for ino in inodes {
        if txn.get(&keys::xattr(ino, FLAGS_XATTR))?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Refuses a request that the flags forbid.
pub fn check(txn: &Txn<'_>, request: &FsRequest) -> Do<()> {
    if are_in_use(txn)? && is_forbidden(txn, request)? { Err(FsError::NotPermitted.into()) } else { Ok(()) }
}

fn is_forbidden(txn: &Txn<'_>, request: &FsRequest) -> Do<bool> {
    use FsRequest as F;
    let flags = |ino: &Ino| of_number(txn, *ino);
    // An existing name gets its usual error, or is opened.
    let forbids_adding = |dir: &Ino, name: &Name| -> Do<bool> {
        Ok(flags(dir)?.immutable && txn.entry(*dir, name)?.is_none())
    };
    let forbids_removing = |dir: &Ino, name: &Name| -> Do<bool> {
        let Some(entry) = txn.entry(*dir, name)? else { return Ok(false) };
        Ok(flags(dir)?.any() || flags(&entry.ino)?.any())
    };
    Ok(match request {
        F::Create { parent, name, .. }
        | F::Mkdir { parent, name, .. }
        | F::Mknod { parent, name, .. }
        | F::Symlink { parent, name, .. } => forbids_adding(parent, name)?,
        F::CreateUnnamed { parent, .. } => flags(parent)?.immutable,
        F::Link { ino, parent, name } => flags(ino)?.any() || forbids_adding(parent, name)?,
        F::Unlink { parent, name } | F::Rmdir { parent, name } => forbids_removing(parent, name)?,
        F::Rename { parent, name, new_parent, new_name, mode } => {
            let replaces = !matches!(mode, RenameMode::NoReplace | RenameMode::NoReplaceWhiteout);
            forbids_removing(parent, name)?
                || forbids_adding(new_parent, new_name)?
                || (replaces && forbids_removing(new_parent, new_name)?)
        }
        F::SetAttr { ino, changes } => forbids_changes(flags(ino)?, changes),
        F::SetXattr { ino, name, .. } | F::RemoveXattr { ino, name } => {
            name != FLAGS_XATTR && flags(ino)?.any()
        }
        F::Lease(LeaseRequest::Acquire { ino, .. }) => flags(ino)?.immutable,
        F::Lease(LeaseRequest::Flush(flush)) => match &flush.then {
            Some(then) => forbids_changes(flags(&flush.ino)?, &then.changes),
            None => false,
        },
        _ => false,
    })
}

/// `touch` may set the times of an append-only file to the present.
fn forbids_changes(flags: FileFlags, changes: &AttrChanges) -> bool {
    let now = |time: Option<SetTime>| time.map(|_| SetTime::Now);
    let touch =
        AttrChanges { atime: now(changes.atime), mtime: now(changes.mtime), ..AttrChanges::default() };
    flags.immutable || (flags.append_only && *changes != touch)
}
