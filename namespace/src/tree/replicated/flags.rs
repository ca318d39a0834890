//! Enforces the immutable and append-only flags, as ext4 does.
//!
//! The namespace checks metadata operations and grants. The holder of a write lease checks that writes to an
//! append-only file go to its end.
//!
//! 1. Every other session's grant carries the present flags (`flags_are_not_set_while_another_session_holds_the_lease`).
//! 2. Delegated operations and the trash obey the flags too (`delegated_operations_obey_the_flags`,
//!    `trash_expiry_keeps_files_that_flags_protect`).

use std::ops::ControlFlow;

use bytes::Bytes;
use wire::id::{Ino, SessionId};
use wire::meta::{
    AttrChanges, DelegatedOp, FLAGS_XATTR, FileFlags, FileKind, FsRequest, LeaseRequest, Name, RenameMode,
    SetTime,
};
use wire::status::{FsError, Status};

use crate::error::Error;
use crate::store::records::{BackLink, Entry, Inode, decode};
use crate::store::{Read, keys};
use crate::tree::replicated::inline_data;
use crate::txn::{Txn, TxnResult, load};

/// The flags of an inode.
///
/// # Errors
/// The state cannot be read.
pub fn of(state: &dyn Read, ino: Ino, inode: &Inode) -> Result<FileFlags, Error> {
    if inode.xattrs == 0 { Ok(FileFlags::default()) } else { of_ino(state, ino) }
}

/// The flags of an inode that the caller has not read. A missing inode has none.
///
/// # Errors
/// The state cannot be read.
pub fn of_ino(state: &dyn Read, ino: Ino) -> Result<FileFlags, Error> {
    let value: Option<Bytes> = load(state, &keys::xattr(ino, FLAGS_XATTR))?;
    Ok(value.and_then(|value| FileFlags::decode(&value)).unwrap_or_default())
}

/// Whether flags forbid removing the entry of `ino` from `dir`.
///
/// # Errors
/// The state cannot be read.
pub fn protect_entry(state: &dyn Read, dir: Ino, ino: Ino) -> Result<bool, Error> {
    Ok(of_ino(state, dir)?.any() || of_ino(state, ino)?.any())
}

/// Whether any inode has ever had flags. Other clusters skip the checks of requests.
fn are_in_use(txn: &Txn<'_>) -> TxnResult<bool> {
    Ok(txn.get(keys::FLAGS_USED)?.is_some())
}

/// Checks new flags, and recalls the delegations under which a client could change the inode without a request.
pub fn before_set(
    txn: &mut Txn<'_>,
    session: SessionId,
    ino: Ino,
    inode: &Inode,
    value: &[u8],
) -> TxnResult<()> {
    if FileFlags::decode(value).is_none() || !matches!(inode.kind, FileKind::File | FileKind::Directory) {
        return Err(FsError::NotSupported.into());
    }
    if inline_data::others_write(txn, session, ino)? {
        // The leader recalls the write lease before it proposes this, and does so again on the retry.
        return Err(Status::Busy.into());
    }
    txn.put(keys::FLAGS_USED.to_vec(), &())?;
    let newest = txn.load::<BackLink>(&keys::back_link(ino))?.map(|link| link.parent);
    let others = txn.all(&keys::other_back_links(ino))?;
    let parents = others.iter().filter_map(|(key, _)| keys::second(key).map(Ino)).chain(newest);
    for dir in parents.chain([ino]) {
        match txn.delegations.get(&dir).copied() {
            Some(holder) if holder == session => txn.needed_delegations.push(dir),
            // A command that writes another session's delegated directory is rejected until that session has released
            // it.
            Some(_) => txn.put_inode(dir, &txn.inode(dir)?)?,
            None => {}
        }
    }
    Ok(())
}

/// Whether a directory or one of its entries has flags. Such a directory is not delegated.
pub fn any_in(txn: &Txn<'_>, dir: Ino) -> TxnResult<bool> {
    if !are_in_use(txn)? {
        return Ok(false);
    }
    let (prefix, mut inodes) = (keys::names(dir), vec![dir]);
    txn.scan(&prefix, &keys::after(&prefix), &mut |key, value| {
        inodes.push(decode::<Entry>(key, value)?.ino);
        Ok(ControlFlow::Continue(()))
    })?;
    for ino in inodes {
        if of_ino(txn, ino)?.any() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Rejects a request that the flags forbid.
pub fn check(txn: &Txn<'_>, request: &FsRequest) -> TxnResult<()> {
    if are_in_use(txn)? && forbid_request(txn, request)? { Err(FsError::NotPermitted.into()) } else { Ok(()) }
}

/// Rejects a delegated operation that the flags forbid. They may have been set after the client applied it.
pub fn check_delegated(txn: &Txn<'_>, op: &DelegatedOp) -> TxnResult<()> {
    if are_in_use(txn)? && forbid_delegated(txn, op)? { Err(FsError::NotPermitted.into()) } else { Ok(()) }
}

fn forbid_request(txn: &Txn<'_>, request: &FsRequest) -> TxnResult<bool> {
    use FsRequest as F;
    let flags = |ino: &Ino| of_ino(txn, *ino);
    Ok(match request {
        F::Create { parent, name, .. }
        | F::Mkdir { parent, name, .. }
        | F::Mknod { parent, name, .. }
        | F::Symlink { parent, name, .. } => forbid_adding(txn, *parent, name)?,
        F::CreateUnnamed { parent, .. } => flags(parent)?.immutable,
        F::Link { ino, parent, name, .. } => forbid_linking(txn, *ino, *parent, name)?,
        F::Unlink { parent, name, .. } | F::Rmdir { parent, name, .. } => match txn.entry(*parent, name)? {
            Some(entry) => protect_entry(txn, *parent, entry.ino)?,
            None => false,
        },
        F::Rename { parent, name, new_parent, new_name, mode, .. } => {
            forbid_renaming(txn, (*parent, name), (*new_parent, new_name), *mode)?
        }
        F::SetAttr { ino, changes, .. } => forbid_changes(flags(ino)?, changes),
        F::SetXattr { ino, name, .. } | F::RemoveXattr { ino, name, .. } => {
            name != FLAGS_XATTR && flags(ino)?.any()
        }
        F::SetTrash { ino, .. } => flags(ino)?.any(),
        F::Lease(LeaseRequest::Acquire { ino, .. }) => flags(ino)?.immutable,
        F::Lease(LeaseRequest::CloneFile(clone)) => flags(&clone.0.to)?.any(),
        F::Lease(LeaseRequest::Flush(flush)) => match &flush.then {
            Some(then) => forbid_changes(flags(&flush.ino)?, &then.changes),
            None => false,
        },
        _ => false,
    })
}

fn forbid_delegated(txn: &Txn<'_>, op: &DelegatedOp) -> TxnResult<bool> {
    // An operation on an entry that now names another inode changes nothing.
    let names = |dir: &Ino, name: &Name, ino: &Ino| -> TxnResult<bool> {
        Ok(txn.entry(*dir, name)?.is_some_and(|entry| entry.ino == *ino))
    };
    Ok(match op {
        DelegatedOp::Create { parent, name, .. }
        | DelegatedOp::Mkdir { parent, name, .. }
        | DelegatedOp::Mknod { parent, name, .. }
        | DelegatedOp::Symlink { parent, name, .. } => forbid_adding(txn, *parent, name)?,
        DelegatedOp::Link { parent, name, ino } => forbid_linking(txn, *ino, *parent, name)?,
        DelegatedOp::Unlink { parent, name, ino } | DelegatedOp::Rmdir { parent, name, ino } => {
            names(parent, name, ino)? && protect_entry(txn, *parent, *ino)?
        }
        DelegatedOp::Rename { parent, name, ino, new_parent, new_name } => {
            names(parent, name, ino)?
                && forbid_renaming(txn, (*parent, name), (*new_parent, new_name), RenameMode::Replace)?
        }
        DelegatedOp::SetAttr { ino, changes } => forbid_changes(of_ino(txn, *ino)?, changes),
        DelegatedOp::Write { ino, .. } => of_ino(txn, *ino)?.any(),
        DelegatedOp::Close { .. } => false,
    })
}

/// An existing name gets its usual error, or is opened.
fn forbid_adding(txn: &Txn<'_>, dir: Ino, name: &Name) -> TxnResult<bool> {
    Ok(of_ino(txn, dir)?.immutable && txn.entry(dir, name)?.is_none())
}

fn forbid_linking(txn: &Txn<'_>, ino: Ino, dir: Ino, name: &Name) -> TxnResult<bool> {
    Ok((of_ino(txn, ino)?.any() || of_ino(txn, dir)?.immutable) && txn.entry(dir, name)?.is_none())
}

/// A rename that fails because of its names, or that changes nothing, gets its usual result.
fn forbid_renaming(txn: &Txn<'_>, from: (Ino, &Name), to: (Ino, &Name), mode: RenameMode) -> TxnResult<bool> {
    let Some(source) = txn.entry(from.0, from.1)? else { return Ok(false) };
    let protects_target = match (txn.entry(to.0, to.1)?, mode) {
        (None, RenameMode::Exchange) | (Some(_), RenameMode::NoReplace | RenameMode::NoReplaceWhiteout) => {
            return Ok(false);
        }
        (Some(target), _) if target.ino == source.ino => return Ok(false),
        (Some(target), _) => protect_entry(txn, to.0, target.ino)?,
        (None, _) => of_ino(txn, to.0)?.immutable,
    };
    Ok(protects_target || protect_entry(txn, from.0, source.ino)?)
}

/// `touch` may set both times of an append-only inode to the present, but not one of them alone.
fn forbid_changes(flags: FileFlags, changes: &AttrChanges) -> bool {
    let nothing = AttrChanges::default();
    let touch = AttrChanges { atime: Some(SetTime::Now), mtime: Some(SetTime::Now), ..nothing };
    flags.immutable || (flags.append_only && ![nothing, touch].contains(changes))
}
