//! Changes attributes, creates and truncates files, and applies the attribute flushes of writers.

use std::ops::Range;

use crate::gates::LOSS_DETECTION;
use wire::chunk::{BLOCK_BYTES, MAX_FILE_BYTES};
use wire::id::{Ino, SessionId};
use wire::meta::{
    Access, Attr, AttrChanges, DeferredSetAttr, FileKind, FileLease, FsReply, LegacyFlush, Name, NewInode,
    ReservationChange, SetTime, Timestamp, What,
};
use wire::status::FsError;
use wire::version::CHANGE_COUNTER;

use crate::bricks::replicated::truncations::{self, Targets};
use crate::store::layers::stack_of;
use crate::store::records::{ExpectedFree, Inode};
use crate::store::{Read, keys};
use crate::tree::replicated::{acl, dirs, history, inline_data, journal, layers, retired};
use crate::txn::{Txn, TxnResult, load};

/// Advances the ctime to `at`, and by at least one tick.
pub fn touch_ctime(inode: &mut Inode, at: Timestamp) {
    inode.ctime = at.max(inode.ctime.next());
}

/// Advances the ctime and sets the mtime to it. The mtime thus grows strictly too, unless a program has set it.
pub fn touch_mtime(inode: &mut Inode, at: Timestamp) {
    touch_ctime(inode, at);
    inode.mtime = inode.ctime;
    inode.mtime_set = None;
}

/// Gives an inode a new [change id](Attr::change_id) for a change that no program has just made.
pub fn count_change(txn: &Txn<'_>, inode: &mut Inode) {
    if txn.map.version() >= CHANGE_COUNTER {
        *inode.changes += 1;
    } else {
        inode.ctime = inode.ctime.next();
    }
}

/// Sets the ctime for the flush of writes of time `at`. Programs have seen the later of both times, and the flush is no
/// change of theirs. A ctime from before the grant always rises, because a writer's slow clock would hide its writes.
fn touch_for_flush(txn: &Txn<'_>, ino: Ino, inode: &mut Inode, at: Timestamp) -> TxnResult<()> {
    let lease: FileLease = txn.load(&keys::file_lease(ino))?.unwrap_or_default();
    let is_under_grant = inode.btime.max(*lease.granted_at) < inode.ctime && inode.ctime <= txn.at;
    let covers_mtime = inode.mtime_set.is_some() || inode.mtime <= inode.ctime;
    if at <= inode.ctime && is_under_grant && covers_mtime {
        count_change(txn, inode);
    } else {
        touch_ctime(inode, at);
    }
    Ok(())
}

/// `setattr`.
pub fn set_attr(
    txn: &mut Txn<'_>,
    session: SessionId,
    ino: Ino,
    changes: &AttrChanges,
) -> TxnResult<FsReply> {
    let mut inode = txn.inode(ino)?;
    let at = txn.at;
    touch_ctime(&mut inode, at);
    set_attr_at(txn, session, ino, inode, changes, at)
}

/// Applies a `setattr` of time `at`, which may be in the past. The caller has advanced the ctime.
fn set_attr_at(
    txn: &mut Txn<'_>,
    session: SessionId,
    ino: Ino,
    mut inode: Inode,
    changes: &AttrChanges,
    at: Timestamp,
) -> TxnResult<FsReply> {
    if let Some(size) = changes.size {
        retired::record_truncation(txn, session, ino, &inode, size)?;
        resize(txn, session, ino, &mut inode, size)?;
    }
    if let Some(mode) = changes.mode {
        inode.mode = mode & 0o7777;
        acl::apply_mode(txn, ino, &mut inode)?;
    }
    inode.uid = changes.uid.unwrap_or(inode.uid);
    inode.gid = changes.gid.unwrap_or(inode.gid);
    match changes.atime {
        Some(SetTime::Now) => inode.atime = at,
        Some(SetTime::To(time)) => inode.atime = valid(time)?,
        None => {}
    }
    match changes.mtime {
        Some(SetTime::Now) => {
            inode.mtime = inode.ctime;
            inode.mtime_set = None;
        }
        Some(SetTime::To(time)) => {
            inode.mtime = valid(time)?;
            inode.mtime_set = Some(inode.ctime);
        }
        None => {}
    }
    txn.put_inode(ino, &inode)?;
    let what = if changes.size.is_some() { What::Truncate } else { What::SetAttr };
    journal::record_inode(txn, ino, inode.kind, what)?;
    Ok(FsReply::Attr(inode.attr(ino)))
}

/// Rejects a time whose nanoseconds are a second or more.
pub fn valid(time: Timestamp) -> Result<Timestamp, FsError> {
    if time.nanos < 1_000_000_000 { Ok(time) } else { Err(FsError::Invalid) }
}

/// Changes the size. A smaller size records a pending truncation for the bricks.
fn resize(txn: &mut Txn<'_>, session: SessionId, ino: Ino, inode: &mut Inode, size: u64) -> TxnResult<()> {
    match inode.kind {
        FileKind::File => {}
        FileKind::Directory => return Err(FsError::IsDirectory.into()),
        _ => return Err(FsError::Invalid.into()),
    }
    if size > MAX_FILE_BYTES {
        return Err(FsError::TooLarge.into());
    }
    if size <= inode.size {
        inode.reserved.release(size..u64::MAX);
        inode.data.remove(size..u64::MAX);
        inode.known_holes.remove(size..u64::MAX);
    } else {
        let growth = inode.size..size;
        add_hole(txn, inode, growth);
    }
    if size == 0 {
        inode.epochs = Default::default();
    }
    if inode.is_inline() {
        inline_data::resize(txn, ino, inode, size)?;
    } else if size < inode.size {
        let targets = if inode.dirty_tail || txn.any(&keys::writers(ino))? {
            Targets::AllBricks
        } else {
            Targets::Range(size, inode.size)
        };
        let stack = stack_of(txn, ino, inode)?;
        let data = stack.top.unwrap_or(ino);
        truncations::record(txn, ino, inode, size, targets)?;
        layers::hide_from(txn, ino, inode, size)?;
        let block = u64::from(BLOCK_BYTES);
        let taken = inode.allocated_bytes.saturating_sub(size.next_multiple_of(block));
        inode.allocated_bytes -= taken;
        // An evicted writer may not have flushed all the bytes that the bricks are about to free. A truncation needs the
        // exclusive lease, so only a retired command can meet another live writer.
        let is_unreported = inode.dirty_tail || inline_data::others_write(txn, session, ino)?;
        // The bricks do not report the bytes of sealed layers that the truncation hides.
        if inode.allocated_bytes == 0 || is_unreported || stack.backing.is_some() {
            truncations::expect_nothing(txn, data)?;
        } else {
            let most = inode.size.next_multiple_of(block) - size / block * block;
            truncations::expect_freed(txn, data, ExpectedFree { deducted: taken, max: most })?;
        }
    }
    inode.size = size;
    inode.mtime = inode.ctime;
    inode.mtime_set = None;
    Ok(())
}

/// Records a hole at the end of a file, unless a dead writer may have left data there. The caller writes the inode.
pub fn add_hole(txn: &Txn<'_>, inode: &mut Inode, hole: Range<u64>) {
    if txn.map.version() >= LOSS_DETECTION && !inode.is_inline() && !inode.dirty_tail {
        inode.known_holes.insert(hole);
        inode.known_holes.keep_longest(Attr::MAX_KNOWN_HOLES);
    }
}

/// Reserves or releases a range of a file.
pub fn change_reservation(txn: &mut Txn<'_>, ino: Ino, change: ReservationChange) -> TxnResult<()> {
    let (mut inode, range) = (txn.inode(ino)?, change.start..change.end);
    if !change.reserves {
        inode.reserved.release(range);
    } else {
        if inode.allocated_bytes >= inode.size {
            // The file has no holes. Reserving its data too makes the new range count in addition to that data.
            inode.reserved.reserve(0..inode.size);
        }
        inode.reserved.reserve(range);
    }
    txn.put_inode(ino, &inode)
}

/// `open` with `O_CREAT`: creates a file, or opens the existing one.
pub fn create(
    txn: &mut Txn<'_>,
    session: SessionId,
    parent: Ino,
    name: &Name,
    new: &NewInode,
    exclusive: bool,
    access: Access,
) -> TxnResult<FsReply> {
    if let Some(entry) = txn.entry(parent, name)? {
        match entry.kind {
            _ if exclusive => return Err(FsError::Exists.into()),
            FileKind::File => {}
            FileKind::Directory => return Err(FsError::IsDirectory.into()),
            _ => return Err(FsError::Exists.into()),
        }
        let mut inode = txn.inode(entry.ino)?;
        if access == Access::Write {
            add_writer(txn, session, entry.ino, &mut inode)?;
        }
        return Ok(FsReply::Created { attr: inode.attr(entry.ino), new: false });
    }
    let (ino, mut inode) = dirs::make(txn, parent, name, new, FileKind::File, |_| {})?;
    if access == Access::Write {
        add_writer(txn, session, ino, &mut inode)?;
    }
    Ok(FsReply::Created { attr: inode.attr(ino), new: true })
}

/// `open` with `O_TMPFILE`. The file has no entry, and is freed at its close unless it has been linked.
pub fn create_unnamed(
    txn: &mut Txn<'_>,
    session: SessionId,
    parent: Ino,
    new: &NewInode,
) -> TxnResult<FsReply> {
    let dir = txn.live_dir(parent)?;
    let (ino, mut inode) =
        dirs::new_inode(txn, (parent, &dir), new, FileKind::File, |inode| inode.nlink = 0)?;
    txn.put_inode(ino, &inode)?;
    dirs::mark_orphan(txn, ino, true)?;
    add_writer(txn, session, ino, &mut inode)?;
    Ok(FsReply::Created { attr: inode.attr(ino), new: true })
}

/// Makes a session a holder of the write lease. A file whose data a snapshot or a clone shares gets a new layer.
pub fn add_writer(txn: &mut Txn<'_>, session: SessionId, ino: Ino, inode: &mut Inode) -> TxnResult<()> {
    history::preserve_data(txn, ino, inode)?;
    layers::ensure_top(txn, ino, inode)?;
    txn.put(keys::writer(ino, session), &())?;
    if !inode.written && !inode.is_inline() {
        inode.written = true;
        txn.put_inode(ino, inode)?;
    }
    Ok(())
}

/// Releases the write lease of a session that has flushed all its writes.
pub fn close_for_write(txn: &mut Txn<'_>, session: SessionId, ino: Ino) -> TxnResult<FsReply> {
    let key = keys::writer(ino, session);
    if txn.get(&key)?.is_none() {
        return Ok(FsReply::Done);
    }
    txn.delete(key);
    txn.effects.released = true;
    if txn.get(&keys::orphan(ino))?.is_some() {
        txn.effects.orphans = true;
    }
    if txn.get(&keys::legacy_truncation(ino))?.is_some() && !txn.any(&keys::writers(ino))? {
        txn.delete(keys::legacy_truncation(ino));
    }
    match txn.load::<Inode>(&keys::inode(ino))? {
        Some(inode) if inode.is_inline() => inline_data::abandon_move(txn, session, ino)?,
        Some(mut inode) if inode.dirty_tail && !txn.any(&keys::writers(ino))? => {
            truncate_tail(txn, ino, &mut inode, Targets::AllBricks)?;
        }
        _ => {}
    }
    Ok(FsReply::Done)
}

/// Truncates the bytes that evicted writers may have left past the size.
pub fn truncate_tail(txn: &mut Txn<'_>, ino: Ino, inode: &mut Inode, targets: Targets) -> TxnResult<()> {
    let data = stack_of(txn, ino, inode)?.top.unwrap_or(ino);
    truncations::expect_nothing(txn, data)?;
    truncations::record(txn, ino, inode, inode.size, targets)?;
    truncations::mark_as_fence(txn, ino, data)?;
    if inode.dirty_tail {
        inode.dirty_tail = false;
        txn.put_inode(ino, inode)?;
    }
    Ok(())
}

/// Applies an attribute flush, which can only increase the size. The writes invalidate other clients' caches, so the
/// change id rises. The mtime does too, unless a program has set it after the writes. `then` is a `setattr` that
/// followed the writes.
pub fn apply_flush(
    txn: &mut Txn<'_>,
    session: SessionId,
    ino: Ino,
    report: &LegacyFlush,
    then: Option<&DeferredSetAttr>,
    closes: bool,
) -> TxnResult<FsReply> {
    let mut inode = txn.inode(ino)?;
    if inode.kind != FileKind::File {
        return Err(FsError::Invalid.into());
    }
    if report.end > MAX_FILE_BYTES {
        return Err(FsError::TooLarge.into());
    }
    let before = inode.clone();
    let is_written = *report != LegacyFlush { known_ctime: report.known_ctime, ..LegacyFlush::NOTHING };
    inode.size = inode.size.max(report.end);
    inode.allocated_bytes = inode.allocated_bytes.saturating_add_signed(report.allocated_delta_bytes);
    if *inode.layered {
        // A brick cannot see that a write replaces blocks of a layer on other chains.
        inode.allocated_bytes = inode.allocated_bytes.min(inode.size.next_multiple_of(BLOCK_BYTES.into()));
    }
    inode.written |= !inode.is_inline();
    // The writer's clock may be ahead of the leader's, but no write is in the future.
    let written_at = report.mtime.min(txn.at);
    // A writer that knew the explicit mtime wrote after it was set, even if its clock is slow. The maximum of
    // `known_ctime` means unknown.
    let writer_knew =
        |set: Timestamp| is_written && (set..LegacyFlush::NOTHING.known_ctime).contains(&report.known_ctime);
    match inode.mtime_set {
        Some(set) if written_at > set || writer_knew(set) => {
            inode.mtime = written_at.max(set.next());
            inode.mtime_set = None;
        }
        Some(_) => {}
        None if written_at > inode.mtime => inode.mtime = written_at,
        None if is_written => inode.mtime = inode.mtime.next(),
        None => {}
    }
    if is_written || inode != before {
        touch_for_flush(txn, ino, &mut inode, after_late_steps(txn, written_at)?)?;
        txn.put_inode(ino, &inode)?;
        journal::record_inode(txn, ino, inode.kind, What::Write)?;
    }
    if let Some(late) = then {
        // As for the writes, the time cannot be in the future.
        let at = late.at.min(txn.at);
        if inode == before {
            touch_ctime(&mut inode, at);
        } else {
            // The writes and the `setattr` count as one change, at the later of their times.
            inode.ctime = inode.ctime.max(at);
        }
        set_attr_at(txn, session, ino, inode.clone(), &late.changes, at)?;
    }
    if closes {
        close_for_write(txn, session, ino)?;
    }
    if then.is_some() || closes {
        inode = txn.inode(ino)?;
    }
    Ok(FsReply::Attr(inode.attr(ino)))
}

/// The ctime for a write at time `at` by the writer's clock. However slow that clock is, the result is no earlier than
/// any late delegated step (`late_unlink_spares_files_that_others_write`).
pub fn after_late_steps(txn: &Txn<'_>, at: Timestamp) -> TxnResult<Timestamp> {
    let lost: Option<Timestamp> = txn.load(keys::DELEGATIONS_REVOKED)?;
    Ok(lost.filter(|lost| (at..=txn.at).contains(lost)).unwrap_or(at))
}

/// Whether a file has had no grant but that to its creator.
pub fn is_unleased(txn: &Txn<'_>, ino: Ino) -> TxnResult<bool> {
    Ok(txn.get(&keys::file_lease(ino))?.is_none())
}

/// The inode of a regular file.
pub fn regular(state: &dyn Read, ino: Ino) -> TxnResult<Inode> {
    let inode: Inode = load(state, &keys::inode(ino))?.ok_or(FsError::Stale)?;
    match inode.kind {
        FileKind::File => Ok(inode),
        FileKind::Directory => Err(FsError::IsDirectory.into()),
        _ => Err(FsError::Invalid.into()),
    }
}
