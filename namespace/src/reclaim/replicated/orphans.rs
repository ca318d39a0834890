//! Deletes the records of an orphan, and records the truncation of its chunks.

use wire::id::Ino;
use wire::meta::FileKind;

use crate::bricks::replicated::truncations::{Targets, record};
use crate::coherence::replicated::locks;
use crate::store::records::Inode;
use crate::store::{Read, keys};
use crate::tree::replicated::layers;
use crate::txn::{Txn, TxnResult};

/// Frees an orphan, unless a session has it open for writing. Only the leader knows the readers, and it does not
/// propose an orphan that has one.
pub fn reclaim(txn: &mut Txn<'_>, ino: Ino) -> TxnResult<()> {
    if txn.get(&keys::orphan(ino))?.is_none() || txn.any(&keys::writers(ino))? {
        return Ok(());
    }
    txn.delete(keys::orphan(ino));
    txn.counters.orphans = txn.counters.orphans.saturating_sub(1);
    let Some(inode) = txn.load::<Inode>(&keys::inode(ino))? else { return Ok(()) };
    if inode.xattrs > 0 {
        for (key, _) in txn.all(&keys::xattr(ino, &[]))? {
            txn.delete(key);
        }
    }
    if inode.is_inline() {
        txn.delete(keys::inline_data(ino));
    }
    if inode.kind == FileKind::File {
        txn.delete(keys::file_lease(ino));
    }
    if let Some(creator) = *inode.creator {
        txn.delete(keys::job_file(creator.job, ino));
    }
    locks::drop_inode(txn, ino)?;
    txn.delete(keys::inode(ino));
    txn.delete(keys::legacy_truncation(ino));
    txn.counters.inodes = txn.counters.inodes.saturating_sub(1);
    record(txn, ino, &inode, 0, Targets::Range(0, inode.size))?;
    layers::forget_file(txn, ino, &inode)
}
