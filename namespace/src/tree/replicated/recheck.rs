//! Repeats the kernel's permission check of a removal or rename whose entry has changed since that check, and
//! rejects a change of an inode whose ownership has changed.
//!
//! Two rules of POSIX depend on the inode of an entry. In a sticky directory, only its owner or the directory's may
//! remove it. A directory that moves to another parent must be writable.
//!
//! 1. No change of an entry gets a user past these rules (`swapped_entry_of_a_sticky_directory_is_protected`,
//!    `swapped_directory_is_moved_only_if_writable`).
//! 2. A changed entry fails only where the kernel would have rejected it (`permitted_races_succeed`). If the request
//!    lacks the facts to decide, the error is [`FsError::Stale`], after which the kernel checks again.
//! 3. A request that names an [`Ownership`](wire::meta::Ownership) applies only to an inode that has it
//!    (`change_needs_the_checked_ownership`, `clearing_of_set_id_bits_undoes_no_chmod`).

use wire::id::Ino;
use wire::meta::{FileKind, FsRequest, KernelCheck, Name, RenameMode, SeenEntry};
use wire::status::{FsError, Status};
use wire::version::Added;

use crate::tree::replicated::acl;
use crate::txn::{Txn, TxnResult};

const STICKY: u16 = 0o1000;
const WRITE: u16 = 2;

/// Rejects a request that the caller's kernel would have rejected, had it seen the present state.
pub fn check(txn: &Txn<'_>, request: &FsRequest) -> TxnResult<()> {
    use FsRequest as F;
    match request {
        F::Unlink { parent, name, checked } | F::Rmdir { parent, name, checked } => {
            let Some(checked) = checked.0.as_deref() else { return Ok(()) };
            check_entry(txn, checked, (*parent, name), checked.source, false).map(drop)
        }
        F::Rename { parent, name, new_parent, new_name, mode, checked } => {
            let Some(checked) = checked.0.as_deref() else { return Ok(()) };
            let moves = parent != new_parent;
            let has_source = check_entry(txn, checked, (*parent, name), checked.source, moves)?;
            if has_source && !matches!(mode, RenameMode::NoReplace | RenameMode::NoReplaceWhiteout) {
                let moves = moves && *mode == RenameMode::Exchange;
                check_entry(txn, checked, (*new_parent, new_name), checked.target, moves)?;
            }
            Ok(())
        }
        F::SetAttr { ino, checked, .. }
        | F::SetXattr { ino, checked, .. }
        | F::RemoveXattr { ino, checked, .. }
        | F::Link { ino, checked, .. } => {
            let Some(checked) = checked.0 else { return Ok(()) };
            let inode = txn.inode(*ino)?;
            if !checked.is_met_by(inode.uid, inode.gid, inode.mode) {
                return Err(FsError::OwnershipChanged(Added(())).into());
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Returns whether the entry exists. `moves` is set if its inode goes to another directory.
fn check_entry(
    txn: &Txn<'_>,
    caller: &KernelCheck,
    (parent, name): (Ino, &Name),
    seen: SeenEntry,
    moves: bool,
) -> TxnResult<bool> {
    let Some(entry) = txn.entry(parent, name)? else { return Ok(false) };
    if seen == SeenEntry::Inode(entry.ino) {
        return Ok(true);
    }
    // The entry may be unchanged, and the caller may have a capability that only its kernel knows.
    let refusal = |status: Status| if seen == SeenEntry::Unknown { FsError::Stale.into() } else { status };
    let (dir, inode) = (txn.dir(parent)?, txn.inode(entry.ino)?);
    if dir.mode & STICKY != 0 && caller.uid != dir.uid && caller.uid != inode.uid {
        return Err(refusal(FsError::NotPermitted.into()).into());
    }
    if moves && inode.kind == FileKind::Directory {
        let acl = acl::of_inode(txn, entry.ino, &inode)?;
        match acl.permits((inode.uid, inode.gid), caller.uid, caller.groups.as_deref(), WRITE) {
            Some(true) => {}
            Some(false) => return Err(refusal(Status::Denied).into()),
            None => return Err(FsError::Stale.into()),
        }
    }
    Ok(true)
}
