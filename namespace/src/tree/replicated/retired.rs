//! The commands and records of protocol 1 that write leases replace.
//!
//! A log can hold such commands that some servers applied before an upgrade and others apply after it. They must have
//! the same effect on both, so this code is frozen. No client can send them, see [`FsRequest::is_retired`].

use std::ops::Range;

use wire::chunk::MAX_FILE_BYTES;
use wire::id::{Ino, SessionId};
use wire::meta::{Access, FileKind, FsReply, FsRequest, LegacyFlush, Timestamp};
use wire::status::{FsError, Status};

use crate::bricks::replicated::truncations;
use crate::store::records::{Inode, LegacyTruncation};
use crate::store::{Read, keys};
use crate::tree::replicated::files;
use crate::tree::replicated::inline_data::{self, InlineWrite};
use crate::txn::{Txn, TxnResult};

/// Applies a retired command.
pub fn apply(txn: &mut Txn<'_>, session: SessionId, request: &FsRequest) -> TxnResult<FsReply> {
    use FsRequest as F;
    match request {
        F::Open { ino, .. } => {
            let mut inode = files::regular(txn, *ino)?;
            files::add_writer(txn, session, *ino, &mut inode)?;
            Ok(FsReply::Attr(inode.attr(*ino)))
        }
        F::Close { ino, .. } => files::close_for_write(txn, session, *ino),
        F::CloseAll(closes) => {
            for (ino, _) in closes.iter().filter(|(_, access)| *access == Access::Write) {
                files::close_for_write(txn, session, *ino)?;
            }
            Ok(FsReply::Done)
        }
        F::ReportWrite { ino, report, then, closes } => match reject_flush(txn, session, *ino, report)? {
            Some(rejection) => Ok(rejection),
            None => files::apply_flush(txn, session, *ino, report, then.as_ref(), *closes),
        },
        F::StoreInline { ino, content, of, mtime, then, closes } => {
            let (of, mtime, then, closes) = (*of, *mtime, then.as_ref(), *closes);
            inline_data::store(
                txn,
                session,
                *ino,
                &InlineWrite { bytes: content, base_ctime: of, mtime, then, closes },
            )
        }
        F::BeginInlineMove { ino } => inline_data::begin_move(txn, session, *ino),
        F::EndInlineMove { ino, of } => inline_data::end_move(txn, session, *ino, *of),
        F::RecordHole { ino, bytes, known_ctime: knew } => answer_hole(txn, *ino, bytes, *knew),
        _ => Err(Status::Malformed.into()),
    }
}

/// Whether a retired command is answered with [`FsReply::Full`] once a quota of its file is used up.
pub fn reports_quota(request: &FsRequest) -> bool {
    use FsRequest as F;
    matches!(request, F::ReportWrite { .. } | F::StoreInline { .. } | F::Open { access: Access::Write, .. })
}

/// The command stores only its reply.
fn answer_hole(txn: &Txn<'_>, ino: Ino, bytes: &Range<u64>, knew: Timestamp) -> TxnResult<FsReply> {
    if txn.inode(ino)?.kind != FileKind::File || bytes.is_empty() || bytes.end > MAX_FILE_BYTES {
        return Err(FsError::Invalid.into());
    }
    files::valid(knew)?;
    Ok(FsReply::HoleRecorded(txn.map.epoch))
}

/// Records a truncation that was made without a lease, for [`reject_flush`].
pub fn record_truncation(
    txn: &mut Txn<'_>,
    session: SessionId,
    ino: Ino,
    inode: &Inode,
    size: u64,
) -> TxnResult<()> {
    if size >= inode.size || inode.is_inline() || !files::is_unleased(txn, ino)? {
        return Ok(());
    }
    let before = txn.load::<LegacyTruncation>(&keys::legacy_truncation(ino))?;
    if before.is_some() || txn.any(&keys::writers(ino))? {
        let size = before.map_or(size, |cut| cut.size.min(size));
        txn.put(
            keys::legacy_truncation(ino),
            &LegacyTruncation { size, by: session, at: inode.ctime, completed: None },
        )?;
    }
    Ok(())
}

/// Rejects the attribute flush of writes that may have raced with such a truncation.
fn reject_flush(
    txn: &mut Txn<'_>,
    session: SessionId,
    ino: Ino,
    report: &LegacyFlush,
) -> TxnResult<Option<FsReply>> {
    let Some(cut) = txn.load::<LegacyTruncation>(&keys::legacy_truncation(ino))? else { return Ok(None) };
    if report.end > MAX_FILE_BYTES {
        return Err(FsError::TooLarge.into());
    }
    let knew = |since: Timestamp| report.known_ctime >= since;
    if report.end <= cut.size || cut.completed.is_some_and(knew) || (cut.by == session && knew(cut.at)) {
        return Ok(None);
    }
    let mut inode = txn.inode(ino)?;
    if cut.completed.is_none() && !truncations::is_pending(txn, &txn.map, ino)? {
        files::touch_ctime(&mut inode, txn.at);
        txn.put_inode(ino, &inode)?;
        txn.put(keys::legacy_truncation(ino), &LegacyTruncation { completed: Some(inode.ctime), ..cut })?;
    }
    Ok(Some(FsReply::WasTruncated { attr: inode.attr(ino), size: cut.size }))
}

/// Deletes the records that nothing reads any more. Every leader term begins with this.
pub fn drop_records(txn: &mut Txn<'_>) -> TxnResult<()> {
    for prefix in keys::RETIRED {
        for (key, _) in txn.all(prefix)? {
            txn.delete(key);
        }
    }
    Ok(())
}
