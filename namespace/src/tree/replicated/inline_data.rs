//! Inline data: the contents of small files, stored in the namespace. It is read without a brick, and is durable with
//! the request that stores it.
//!
//! ```text
//!          Storage::Inline                  Storage::Moving            Storage::Moved
//!   empty ───────────────> inline (N ino) ───────────────> moving ─────────────────────> on bricks
//!     ^                     │         ^                      │
//!     └── truncated to 0 ───┘         └── its session ends ──┘
//! ```
//!
//! 1. While a file is inline, only the session that moves it writes to the bricks, and only the same data
//!    (`one_session_at_a_time_moves_inline_data_to_bricks`). If that session ends, the next move overwrites all that it has left
//!    there, with a hole up to [`MAX_INLINE_BYTES`].
//! 2. A session stores inline data only if it is the file's only writer and knows all of its contents
//!    (`only_an_exclusive_holder_stores_inline_data`).

use std::ops::ControlFlow;

use bytes::Bytes;
use wire::chunk::BLOCK_BYTES;
use wire::id::{Ino, MapEpoch, SessionId};
use wire::meta::{
    DeferredSetAttr, FileKind, FsReply, InlineData, LegacyFlush, MAX_INLINE_BATCH, MAX_INLINE_BYTES,
    Timestamp,
};
use wire::status::{FsError, Status};

use crate::store::records::{INLINE_MARKER, InlineRecord, Inode};
use crate::store::{Read, keys};
use crate::tree::replicated::files;
use crate::txn::{Txn, TxnResult, load};

/// A session's writes to a small file.
#[derive(Debug, Clone, Copy)]
pub struct InlineWrite<'a> {
    /// The whole contents of the file.
    pub bytes: &'a Bytes,
    /// The ctime of the version to which the session applied its writes.
    pub base_ctime: Timestamp,
    /// The time of the last write.
    pub mtime: Timestamp,
    /// The attributes that were changed after the writes.
    pub then: Option<&'a DeferredSetAttr>,
    /// Whether the session releases its write lease.
    pub closes: bool,
}

/// Whether another session holds the file's write lease.
pub fn others_write(txn: &Txn<'_>, session: SessionId, ino: Ino) -> TxnResult<bool> {
    let (prefix, mut others) = (keys::writers(ino), false);
    txn.scan(&prefix, &keys::after(&prefix), &mut |key, _| {
        others = keys::second(key) != Some(session.0);
        Ok(if others { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(others)
}

/// Checks invariant 2 for contents that a session has derived from the version at `base_ctime`.
pub fn may_store(
    txn: &Txn<'_>,
    session: SessionId,
    ino: Ino,
    inode: &Inode,
    base_ctime: Timestamp,
) -> TxnResult<bool> {
    let is_current = if inode.is_inline() {
        inode.ctime == base_ctime
    } else {
        inode.size == 0 && !inode.dirty_tail && txn.get(&keys::legacy_truncation(ino))?.is_none()
    };
    Ok(is_current && !others_write(txn, session, ino)?)
}

/// Stores a file's contents inline, if invariant 2 allows it.
pub fn store(txn: &mut Txn<'_>, session: SessionId, ino: Ino, write: &InlineWrite<'_>) -> TxnResult<FsReply> {
    let InlineWrite { bytes, base_ctime, mtime, then, closes } = *write;
    let mut inode = txn.inode(ino)?;
    if inode.kind != FileKind::File || bytes.is_empty() || bytes.len() > MAX_INLINE_BYTES {
        return Err(FsError::Invalid.into());
    }
    if !may_store(txn, session, ino, &inode, base_ctime)? {
        return Ok(FsReply::NotInline(inode.attr(ino)));
    }
    let moved_by = txn.load::<InlineRecord>(&keys::inline_data(ino))?.and_then(|content| content.moved_by);
    txn.put(keys::inline_data(ino), &InlineRecord { bytes: bytes.clone(), moved_by })?;
    if !inode.is_inline() && inode.ctime == inode.btime {
        // The file is unchanged since its creation, so the bricks have nothing to free.
        inode.written = false;
    }
    inode.target = Bytes::from_static(INLINE_MARKER);
    inode.size = bytes.len() as u64;
    inode.allocated_bytes = u64::from(BLOCK_BYTES);
    txn.put_inode(ino, &inode)?;
    let report = LegacyFlush { end: inode.size, mtime, allocated_delta_bytes: 0, known_ctime: base_ctime };
    files::apply_flush(txn, session, ino, &report, then, closes)
}

/// The inline data of a file, or only its attributes if it is not inline.
pub fn get(state: &dyn Read, ino: Ino) -> TxnResult<FsReply> {
    let inode: Inode = load(state, &keys::inode(ino))?.ok_or(FsError::Stale)?;
    reply(state, ino, &inode, MapEpoch(0))
}

/// The inline data of those files that have some. `state` must not change meanwhile.
pub fn get_many(state: &dyn Read, files: &[Ino]) -> TxnResult<FsReply> {
    if files.len() > MAX_INLINE_BATCH {
        return Err(Status::Malformed.into());
    }
    let mut found = Vec::with_capacity(files.len());
    for &ino in files {
        if let Some(inode) = load::<Inode>(state, &keys::inode(ino))?.filter(Inode::is_inline)
            && let Some(content) = load::<InlineRecord>(state, &keys::inline_data(ino))?
        {
            found.push(InlineData { ino, ctime: inode.ctime, bytes: content.bytes });
        }
    }
    Ok(FsReply::Inline(found))
}

fn reply(state: &dyn Read, ino: Ino, inode: &Inode, map: MapEpoch) -> TxnResult<FsReply> {
    let attr = inode.attr(ino);
    Ok(match load::<InlineRecord>(state, &keys::inline_data(ino))? {
        Some(InlineRecord { bytes, moved_by }) if inode.is_inline() => {
            FsReply::InlineFile { attr, data: bytes, moved_by, map }
        }
        _ => FsReply::Attr(attr),
    })
}

/// Lets a session move the data to the bricks, unless another session is moving it.
pub fn begin_move(txn: &mut Txn<'_>, session: SessionId, ino: Ino) -> TxnResult<FsReply> {
    let mut inode = txn.inode(ino)?;
    if let Some(content) = txn.load::<InlineRecord>(&keys::inline_data(ino))?
        && content.moved_by.is_none()
    {
        // The session becomes a writer, so that its end also abandons the move.
        files::add_writer(txn, session, ino, &mut inode)?;
        if !inode.written {
            // From now on the bricks may have some of the data.
            inode.written = true;
            txn.put_inode(ino, &inode)?;
        }
        txn.put(keys::inline_data(ino), &InlineRecord { moved_by: Some(session), ..content })?;
    }
    reply(txn, ino, &inode, txn.map.epoch)
}

/// Completes a session's move, if the file is still the version at `base_ctime`.
pub fn end_move(
    txn: &mut Txn<'_>,
    session: SessionId,
    ino: Ino,
    base_ctime: Timestamp,
) -> TxnResult<FsReply> {
    let mut inode = txn.inode(ino)?;
    let content: Option<InlineRecord> = txn.load(&keys::inline_data(ino))?;
    let is_current = inode.is_inline() && inode.ctime == base_ctime;
    if let Some(content) = content.filter(|content| is_current && content.moved_by == Some(session)) {
        delete(txn, ino, &mut inode);
        if txn.map.version() >= crate::gates::LOSS_DETECTION {
            inode.data.insert(0..inode.size.min(content.bytes.len() as u64));
            let tail = content.bytes.len() as u64..inode.size;
            files::add_hole(txn, &mut inode, tail);
            inode.epochs = txn.map.written_now(&inode.attr(ino).plain_layer(), 0).into();
        }
        // This supersedes every reply that shows the file as inline.
        files::count_change(txn, &mut inode);
        txn.put_inode(ino, &inode)?;
    }
    Ok(FsReply::Attr(inode.attr(ino)))
}

/// Deletes the inline data. The bricks store the file from now on. The caller writes the inode.
pub fn delete(txn: &mut Txn<'_>, ino: Ino, inode: &mut Inode) {
    txn.delete(keys::inline_data(ino));
    inode.target = Bytes::new();
    inode.written = true;
}

/// Changes the size of an inline file. The caller writes the inode.
pub fn resize(txn: &mut Txn<'_>, ino: Ino, inode: &mut Inode, size: u64) -> TxnResult<()> {
    let Some(content) = txn.load::<InlineRecord>(&keys::inline_data(ino))? else { return Ok(()) };
    // If the bricks may have old data, an empty file stays inline until a move has punched a hole over that data.
    if size == 0 && content.moved_by.is_none() && !inode.written {
        inode.allocated_bytes = 0;
        delete(txn, ino, inode);
    } else if size < content.bytes.len() as u64 {
        // The cast is safe, because the size is less than the length of the inline data.
        txn.put(
            keys::inline_data(ino),
            &InlineRecord { bytes: content.bytes.slice(..size as usize), ..content },
        )?;
    }
    Ok(())
}

/// Abandons the session's move, if it has one in progress.
pub fn abandon_move(txn: &mut Txn<'_>, session: SessionId, ino: Ino) -> TxnResult<()> {
    match txn.load::<InlineRecord>(&keys::inline_data(ino))? {
        Some(content) if content.moved_by == Some(session) => {
            txn.put(keys::inline_data(ino), &InlineRecord { moved_by: None, ..content })
        }
        _ => Ok(()),
    }
}
