//! The commands and records of protocol 1 that write leases replace.
//!
//! A log can hold such commands that some servers applied before an upgrade and others apply after it. They must have
//! the same effect on both, so this code is frozen. No client can send them, see [`FsRequest::is_retired`].

use std::ops::Range;

use wire::chunk::MAX_FILE_BYTES;
use wire::id::{Ino, SessionId};
use wire::meta::{Access, FileKind, FsReply, FsRequest, Timestamp, WriteReport};
use wire::status::{FsError, Status};

use crate::bricks::replicated::truncations;
use crate::store::records::{Cut, Inode};
use crate::store::{Read, keys};
use crate::tree::replicated::files;
use crate::tree::replicated::inline_data::{self, Brought};
use crate::txn::{Do, Txn};

/// Applies a retired command.
pub fn apply(txn: &mut Txn<'_>, session: SessionId, request: &FsRequest) -> Do<FsReply> {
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
            None => files::report(txn, session, *ino, report, then.as_ref(), *closes),
        },
        F::KeepContent { ino, content, of, mtime, then, closes } => {
            let (of, mtime, then, closes) = (*of, *mtime, then.as_ref(), *closes);
            inline_data::keep(txn, session, *ino, &Brought { bytes: content, of, mtime, then, closes })
        }
        F::TakeContent { ino } => inline_data::take(txn, session, *ino),
        F::DropContent { ino, of } => inline_data::put_on_bricks(txn, session, *ino, *of),
        F::NoteHole { ino, bytes, knew } => answer_hole(txn, *ino, bytes, *knew),
        _ => Err(Status::Malformed.into()),
    }
}

/// Whether a retired command is answered with [`FsReply::Full`] once a quota of its file is used up.
pub fn reports_quota(request: &FsRequest) -> bool {
    use FsRequest as F;
    matches!(request, F::ReportWrite { .. } | F::KeepContent { .. } | F::Open { access: Access::Write, .. })
}

/// The command stores only its reply.
fn answer_hole(txn: &Txn<'_>, ino: Ino, bytes: &Range<u64>, knew: Timestamp) -> Do<FsReply> {
    if txn.inode(ino)?.kind != FileKind::File || bytes.is_empty() || bytes.end > MAX_FILE_BYTES {
        return Err(FsError::Invalid.into());
    }
    files::valid(knew)?;
    Ok(FsReply::Noted(txn.map.epoch))
}

/// Records a truncation that was made without a lease, for [`reject_flush`].
pub fn note_truncation(txn: &mut Txn<'_>, session: SessionId, ino: Ino, inode: &Inode, size: u64) -> Do<()> {
    if size >= inode.size || inode.is_kept() || !files::is_unleased(txn, ino)? {
        return Ok(());
    }
    let before = txn.load::<Cut>(&keys::cut(ino))?;
    if before.is_some() || txn.any(&keys::writers(ino))? {
        let size = before.map_or(size, |cut| cut.size.min(size));
        txn.put(keys::cut(ino), &Cut { size, by: session, at: inode.ctime, over: None })?;
    }
    Ok(())
}

/// Rejects the attribute flush of writes that may have raced with such a truncation.
fn reject_flush(
    txn: &mut Txn<'_>,
    session: SessionId,
    ino: Ino,
    report: &WriteReport,
) -> Do<Option<FsReply>> {
    let Some(cut) = txn.load::<Cut>(&keys::cut(ino))? else { return Ok(None) };
    if report.end > MAX_FILE_BYTES {
        return Err(FsError::TooLarge.into());
    }
    let knew = |since: Timestamp| report.knew >= since;
    if report.end <= cut.size || cut.over.is_some_and(knew) || (cut.by == session && knew(cut.at)) {
        return Ok(None);
    }
    let mut inode = txn.inode(ino)?;
    if cut.over.is_none() && !truncations::is_under_way(txn, &txn.map, ino)? {
        files::changed(&mut inode, txn.at);
        txn.put_inode(ino, &inode)?;
        txn.put(keys::cut(ino), &Cut { over: Some(inode.ctime), ..cut })?;
    }
    Ok(Some(FsReply::BeenCut { attr: inode.attr(ino), size: cut.size }))
}

/// Deletes the records that nothing reads any more. Every leader term begins with this.
pub fn drop_records(txn: &mut Txn<'_>) -> Do<()> {
    for prefix in keys::RETIRED {
        for (key, _) in txn.all(prefix)? {
            txn.delete(key);
        }
    }
    Ok(())
}
