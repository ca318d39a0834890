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
//!    (`one_session_at_a_time_puts_it_on_bricks`). If that session ends, the next move overwrites all that it has left
//!    there, with a hole up to [`MAX_INLINE_BYTES`].
//! 2. A session stores inline data only if it is the file's only writer and knows all of its contents
//!    (`only_who_has_it_alone_brings_it`).

use std::ops::ControlFlow;

use bytes::Bytes;
use wire::chunk::BLOCK_BYTES;
use wire::id::{Ino, MapEpoch, SessionId};
use wire::meta::{
    FileKind, FsReply, InlineData, LateChanges, MAX_INLINE_BATCH, MAX_KEPT_BYTES, Timestamp, WriteReport,
};
use wire::status::{FsError, Status};

use crate::store::records::{Content, Inode, KEPT};
use crate::store::{Read, keys};
use crate::tree::replicated::files;
use crate::txn::{Do, Txn, load};

/// A session's writes to a small file.
#[derive(Debug, Clone, Copy)]
pub struct Brought<'a> {
    /// The whole contents of the file.
    pub bytes: &'a Bytes,
    /// The ctime of the version to which the session applied its writes.
    pub of: Timestamp,
    /// The time of the last write.
    pub mtime: Timestamp,
    /// The attributes that were changed after the writes.
    pub then: Option<&'a LateChanges>,
    /// Whether the session releases its write lease.
    pub closes: bool,
}

/// Whether another session holds the file's write lease.
pub fn others_write(txn: &Txn<'_>, session: SessionId, ino: Ino) -> Do<bool> {
    let (prefix, mut others) = (keys::writers(ino), false);
    txn.scan(&prefix, &keys::after(&prefix), &mut |key, _| {
        others = keys::second(key) != Some(session.0);
        Ok(if others { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(others)
}

/// Checks invariant 2 for contents that a session has derived from the version at `base_ctime`.
pub fn may_keep(
    txn: &Txn<'_>,
    session: SessionId,
    ino: Ino,
    inode: &Inode,
    base_ctime: Timestamp,
) -> Do<bool> {
    let is_current = if inode.is_kept() {
        inode.ctime == base_ctime
    } else {
        inode.size == 0 && !inode.dirty_tail && txn.get(&keys::cut(ino))?.is_none()
    };
    Ok(is_current && !others_write(txn, session, ino)?)
}

/// Stores a file's contents inline, if invariant 2 allows it.
pub fn keep(txn: &mut Txn<'_>, session: SessionId, ino: Ino, write: &Brought<'_>) -> Do<FsReply> {
    let Brought { bytes, of: base_ctime, mtime, then, closes } = *write;
    let mut inode = txn.inode(ino)?;
    if inode.kind != FileKind::File || bytes.is_empty() || bytes.len() > MAX_KEPT_BYTES {
        return Err(FsError::Invalid.into());
    }
    if !may_keep(txn, session, ino, &inode, base_ctime)? {
        return Ok(FsReply::NotKept(inode.attr(ino)));
    }
    let moved_by = txn.load::<Content>(&keys::content(ino))?.and_then(|content| content.taken_by);
    txn.put(keys::content(ino), &Content { bytes: bytes.clone(), taken_by: moved_by })?;
    if !inode.is_kept() && inode.ctime == inode.btime {
        // The file is unchanged since its creation, so the bricks have nothing to free.
        inode.written = false;
    }
    inode.target = Bytes::from_static(KEPT);
    inode.size = bytes.len() as u64;
    inode.allocated_bytes = u64::from(BLOCK_BYTES);
    txn.put_inode(ino, &inode)?;
    let report = WriteReport { end: inode.size, mtime, allocated_delta_bytes: 0, knew: base_ctime };
    files::report(txn, session, ino, &report, then, closes)
}

/// The inline data of a file, or only its attributes if it is not inline.
pub fn get(state: &dyn Read, ino: Ino) -> Do<FsReply> {
    let inode: Inode = load(state, &keys::inode(ino))?.ok_or(FsError::Stale)?;
    reply(state, ino, &inode, MapEpoch(0))
}

/// The inline data of those files that have some. `state` must not change meanwhile.
pub fn get_many(state: &dyn Read, files: &[Ino]) -> Do<FsReply> {
    if files.len() > MAX_INLINE_BATCH {
        return Err(Status::Malformed.into());
    }
    let mut found = Vec::with_capacity(files.len());
    for &ino in files {
        if let Some(inode) = load::<Inode>(state, &keys::inode(ino))?.filter(Inode::is_kept)
            && let Some(content) = load::<Content>(state, &keys::content(ino))?
        {
            found.push(InlineData { ino, ctime: inode.ctime, bytes: content.bytes });
        }
    }
    Ok(FsReply::Inline(found))
}

fn reply(state: &dyn Read, ino: Ino, inode: &Inode, map: MapEpoch) -> Do<FsReply> {
    let attr = inode.attr(ino);
    Ok(match load::<Content>(state, &keys::content(ino))? {
        Some(Content { bytes, taken_by: moved_by }) if inode.is_kept() => {
            FsReply::Content { attr, content: bytes, taken_by: moved_by, map }
        }
        _ => FsReply::Attr(attr),
    })
}

/// Lets a session move the data to the bricks, unless another session is moving it.
pub fn take(txn: &mut Txn<'_>, session: SessionId, ino: Ino) -> Do<FsReply> {
    let mut inode = txn.inode(ino)?;
    if let Some(content) = txn.load::<Content>(&keys::content(ino))?
        && content.taken_by.is_none()
    {
        // The session becomes a writer, so that its end also abandons the move.
        files::add_writer(txn, session, ino, &mut inode)?;
        if !inode.written {
            // From now on the bricks may have some of the data.
            inode.written = true;
            txn.put_inode(ino, &inode)?;
        }
        txn.put(keys::content(ino), &Content { taken_by: Some(session), ..content })?;
    }
    reply(txn, ino, &inode, txn.map.epoch)
}

/// Completes a session's move, if the file is still the version at `base_ctime`.
pub fn put_on_bricks(txn: &mut Txn<'_>, session: SessionId, ino: Ino, base_ctime: Timestamp) -> Do<FsReply> {
    let mut inode = txn.inode(ino)?;
    let content: Option<Content> = txn.load(&keys::content(ino))?;
    if inode.is_kept() && inode.ctime == base_ctime && content.is_some_and(|c| c.taken_by == Some(session)) {
        forget(txn, ino, &mut inode);
        // The new ctime supersedes every reply that shows the file as inline.
        inode.ctime = inode.ctime.next();
        txn.put_inode(ino, &inode)?;
    }
    Ok(FsReply::Attr(inode.attr(ino)))
}

/// Deletes the inline data. The bricks store the file from now on. The caller writes the inode.
pub fn forget(txn: &mut Txn<'_>, ino: Ino, inode: &mut Inode) {
    txn.delete(keys::content(ino));
    inode.target = Bytes::new();
    inode.written = true;
}

/// Changes the size of an inline file. The caller writes the inode.
pub fn resize(txn: &mut Txn<'_>, ino: Ino, inode: &mut Inode, size: u64) -> Do<()> {
    let Some(content) = txn.load::<Content>(&keys::content(ino))? else { return Ok(()) };
    // If the bricks may have old data, an empty file stays inline until a move has punched a hole over that data.
    if size == 0 && content.taken_by.is_none() && !inode.written {
        inode.allocated_bytes = 0;
        forget(txn, ino, inode);
    } else if size < content.bytes.len() as u64 {
        // The cast is safe, because the size is less than the length of the inline data.
        txn.put(keys::content(ino), &Content { bytes: content.bytes.slice(..size as usize), ..content })?;
    }
    Ok(())
}

/// Abandons the session's move, if it has one in progress.
pub fn let_go(txn: &mut Txn<'_>, session: SessionId, ino: Ino) -> Do<()> {
    match txn.load::<Content>(&keys::content(ino))? {
        Some(content) if content.taken_by == Some(session) => {
            txn.put(keys::content(ino), &Content { taken_by: None, ..content })
        }
        _ => Ok(()),
    }
}
