//! Write leases in the replicated state: grants, attribute flushes and releases (`docs/internals/leases.md`).
//!
//! A `W ino session` record makes a session a holder, and shows that the bricks may have bytes past the size. The `v
//! ino` record has the versions and the grants. A file whose only holder was its creator has no such record.
//!
//! 1. A flush or release under a grant that the session does not hold changes nothing (`late_flush_changes_nothing`).
//! 2. Every grant writes the inode, so the leader recalls the read leases on it (`grant_recalls_read_leases`).
//! 3. A lease that ends with its session changes the ctime, because the bricks may have writes that no flush has
//!    reported (`lost_writer_changes_the_ctime`). For the same reason the file forgets its known holes
//!    (`lost_writer_leaves_no_known_hole`).

use crate::gates::{LOSS_DETECTION, ORDERED_DATA};
use wire::id::{DataVersion, Ino, MapEpoch, SessionId};
use wire::layer::Layer;
use wire::meta::{
    Attr, Denial, FileLease, FileState, Flush, FsReply, LeaseRequest, LegacyFlush, MAX_DATA_RANGES,
    MAX_FLUSHED_RANGES, MAX_LEASE_BATCH, Storage, Timestamp, WriteMode, Written,
};
use wire::status::{FsError, Status};
use wire::version::{Added, LAST_WRITER};

use crate::bricks::replicated::truncations;
use crate::error::Error;
use crate::store::layers::{holes_of, stack_of};
use crate::store::records::{InlineRecord, Inode};
use crate::store::{Read, keys};
use crate::tree::replicated::files::{self, is_unleased, regular};
use crate::tree::replicated::inline_data::{self, InlineWrite};
use crate::tree::replicated::{flags, history, layers};
use crate::txn::{Txn, TxnResult, load};

/// The write lease of a file.
///
/// # Errors
/// The state cannot be read.
pub fn get(state: &dyn Read, ino: Ino) -> Result<FileLease, Error> {
    let stored: FileLease = load(state, &keys::file_lease(ino))?.unwrap_or_default();
    let holders = state.all(&keys::writers(ino))?;
    let holders = holders.iter().filter_map(|(key, _)| keys::second(key).map(SessionId));
    let grants =
        holders.map(|holder| (holder, stored.grants.get(&holder).copied().unwrap_or_default())).collect();
    Ok(FileLease { grants, ..stored })
}

/// Grants the lease for a delegated create, unless the create is repeated and the file has had another grant since.
pub fn grant_to_creator(txn: &mut Txn<'_>, session: SessionId, ino: Ino, inode: &mut Inode) -> TxnResult<()> {
    if !is_unleased(txn, ino)? {
        return Ok(());
    }
    // The creator writes under the inode number, so a file that has been sealed needs a grant with its layers.
    history::preserve_data(txn, ino, inode)?;
    if *inode.layered {
        return Ok(());
    }
    files::add_writer(txn, session, ino, inode)?;
    txn.put_inode(ino, inode)
}

/// Invariant 3.
pub fn note_lost_holder(txn: &mut Txn<'_>, ino: Ino, inode: &mut Inode) -> TxnResult<()> {
    let ctime = get(txn, ino)?.ctime_without_holder(&inode.attr(ino));
    if txn.map.version() < ORDERED_DATA || ctime == inode.ctime {
        return Ok(());
    }
    inode.ctime = ctime;
    inode.known_holes = Default::default();
    txn.put_inode(ino, inode)
}

/// The state of a regular file, as a session sees it. `state` must not change meanwhile.
pub fn describe(state: &dyn Read, session: SessionId, ino: Ino, map: MapEpoch) -> TxnResult<FileState> {
    let (inode, lease) = (regular(state, ino)?, get(state, ino)?);
    let content: Option<InlineRecord> =
        if inode.is_inline() { load(state, &keys::inline_data(ino))? } else { None };
    let layers = layers::of_file(state, ino, &inode)?;
    Ok(FileState {
        attr: inode.attr(ino),
        versions: lease.versions,
        mode: lease.mode,
        others_write: !lease.others(Some(session)).is_empty(),
        inline: inode.is_inline().then(|| content.map(|content| content.bytes).unwrap_or_default()),
        flags: flags::of(state, ino, &inode)?,
        is_full: false,
        reserved: inode.reserved.clone(),
        has_quota: false.into(),
        holes: holes_of(state, &layers)?.into(),
        layers: layers.into(),
        is_open_elsewhere: false.into(),
        map,
    })
}

/// The mode that a client gets: only one holder can move inline data to the bricks.
pub fn mode_for(inode: &Inode, wanted: WriteMode) -> WriteMode {
    if inode.is_inline() { WriteMode::Exclusive } else { wanted }
}

/// Applies a request from the log.
pub fn apply(txn: &mut Txn<'_>, session: SessionId, request: &LeaseRequest) -> TxnResult<FsReply> {
    match request {
        LeaseRequest::Acquire { ino, mode, resume } => acquire(txn, session, *ino, *mode, *resume),
        LeaseRequest::Flush(parts) => flush(txn, session, parts),
        LeaseRequest::Release(grants) if grants.len() <= MAX_LEASE_BATCH => {
            for (ino, grant) in grants {
                if get(txn, *ino)?.holds(session, *grant) {
                    files::close_for_write(txn, session, *ino)?;
                }
            }
            Ok(FsReply::Done)
        }
        _ => Err(Status::Malformed.into()),
    }
}

/// The reply that describes a file after the current command.
pub fn reply(txn: &Txn<'_>, session: SessionId, ino: Ino) -> TxnResult<FsReply> {
    Ok(FsReply::File(Box::new(describe(txn, session, ino, txn.map.epoch)?)))
}

fn acquire(
    txn: &mut Txn<'_>,
    session: SessionId,
    ino: Ino,
    mode: WriteMode,
    resume: Option<DataVersion>,
) -> TxnResult<FsReply> {
    let (mut inode, mut lease) = (regular(txn, ino)?, get(txn, ino)?);
    if txn.map.version() >= LAST_WRITER && !lease.grants.contains_key(&session) {
        *lease.versions.writer = (inode.size > 0).then_some(session);
    }
    match lease.grant(session, mode_for(&inode, mode), resume) {
        Ok(_) => {}
        Err(Denial::Superseded) => return Ok(FsReply::Superseded),
        // The leader recalls conflicting grants before it proposes this, and does so again on the retry.
        Err(Denial::Conflict(_)) => return Err(Status::Busy.into()),
    }
    if txn.map.version() >= ORDERED_DATA {
        lease.granted_at = txn.at.into();
    }
    txn.put(keys::file_lease(ino), &lease)?;
    // A client that resumes its grant can have chunks beyond the size.
    if resume.is_none() {
        layers::leave_lost_chains(txn, ino, &mut inode)?;
    }
    files::add_writer(txn, session, ino, &mut inode)?;
    txn.put_inode(ino, &inode)?;
    // Requests that wait for an earlier grant of this session now have to recall this one.
    txn.effects.released = true;
    reply(txn, session, ino)
}

fn flush(txn: &mut Txn<'_>, session: SessionId, flush: &Flush) -> TxnResult<FsReply> {
    let Flush { ino, grant, ref storage, written, ref data, ref holes, ref then, release } = *flush;
    let (inode, mut lease) = (regular(txn, ino)?, get(txn, ino)?);
    if !lease.holds(session, grant) {
        return Ok(FsReply::Superseded);
    }
    let truncates = then.is_some_and(|then| then.changes.size.is_some());
    let needs_exclusive = truncates || storage.is_some();
    let most_ranges = data.len().max(holes.untouched.len()).max(holes.punched.len());
    if (needs_exclusive && lease.mode == WriteMode::Shared) || most_ranges > MAX_FLUSHED_RANGES {
        return Err(Status::Malformed.into());
    }
    if matches!(storage, Some(Storage::Inline(_)))
        && !inline_data::may_store(txn, session, ino, &inode, inode.ctime)?
    {
        return Ok(FsReply::NotInline(inode.attr(ino)));
    }
    if truncates || matches!(storage, Some(Storage::Forget(_))) {
        lease.versions.truncations += 1;
        txn.put(keys::file_lease(ino), &lease)?;
    }
    match storage {
        Some(Storage::Inline(bytes)) => {
            let mtime = written.map_or(txn.at, |written| written.mtime);
            let write =
                InlineWrite { bytes, base_ctime: inode.ctime, mtime, then: then.as_ref(), closes: release };
            inline_data::store(txn, session, ino, &write)?;
            return reply(txn, session, ino);
        }
        Some(Storage::Reserve(change)) => files::change_reservation(txn, ino, change.0)?,
        Some(Storage::Moving) => drop(inline_data::begin_move(txn, session, ino)?),
        Some(Storage::Moved) => {
            // The client may have begun the move in an earlier session, under the grant that it has resumed.
            inline_data::begin_move(txn, session, ino)?;
            inline_data::end_move(txn, session, ino, inode.ctime)?;
        }
        Some(Storage::Layout(layout)) => {
            // Another pool would give the file other copies than its class has.
            let fits = layout.is_valid() && layout.pool() == inode.layout.pool();
            // Only the top's chunks are dropped. An emptied file has dropped its other layers.
            let stack = stack_of(txn, ino, &inode)?;
            if inode.is_inline() || stack.backing.is_some() || !fits || layout.chains(&txn.map).is_none() {
                return Err(FsError::Invalid.into());
            }
            if inode.size > 0 {
                // The holder has found only zeros, whose chunks would be on the wrong chains.
                truncations::expect_nothing(txn, stack.top.unwrap_or(ino))?;
                truncations::record(txn, ino, &inode, 0, truncations::Targets::AllBricks)?;
            }
            let emptied = Inode { data: Default::default(), epochs: Default::default(), ..inode.clone() };
            txn.put_inode(ino, &Inode { layout: *layout, allocated_bytes: 0, ..emptied })?;
        }
        Some(Storage::Forget(Added((start, end)))) => {
            let mut inode = inode.clone();
            inode.data.remove(*start..*end);
            // This supersedes every reply that still has the range.
            files::count_change(txn, &mut inode);
            txn.put_inode(ino, &inode)?;
        }
        None => {}
    }
    if let Some(written) = written.filter(|_| txn.map.version() >= LOSS_DETECTION) {
        record_writes(txn, flush, written.end)?;
    }
    let report = written.map_or(LegacyFlush::NOTHING, |written| to_legacy_flush(written, inode.ctime));
    files::apply_flush(txn, session, ino, &report, then.as_ref(), release)?;
    reply(txn, session, ino)
}

/// Records where the bricks have committed data, under which map, and which holes are left. The file is about to grow to
/// `end`.
fn record_writes(txn: &mut Txn<'_>, flush: &Flush, end: u64) -> TxnResult<()> {
    let Flush { ino, ref data, ref holes, .. } = *flush;
    let mut inode = txn.inode(ino)?;
    if inode.is_inline() {
        return Ok(());
    }
    let size = inode.size.max(end);
    inode.data.extend(data.iter().map(|range| range.start..range.end.min(size)));
    inode.data.keep_longest(MAX_DATA_RANGES);
    // A dead writer may have left data past the size.
    let growth = if inode.dirty_tail { size..size } else { inode.size..size };
    inode.known_holes = holes.applied_to(&inode.known_holes, growth).into();
    inode.known_holes.keep_longest(Attr::MAX_KNOWN_HOLES);
    let top = Layer { written: inode.epochs, ..Layer::base(ino, inode.layout) };
    inode.epochs = txn.map.written_now(&top, inode.size).into();
    layers::note_overwrites(txn, ino, &mut inode, data)
}

/// A change of the mtime recalls the lease, so a holder's writes came after every such change up to `ctime`.
fn to_legacy_flush(written: Written, ctime: Timestamp) -> LegacyFlush {
    let Written { end, mtime, allocated_delta_bytes } = written;
    LegacyFlush { end, mtime, allocated_delta_bytes, known_ctime: ctime }
}
