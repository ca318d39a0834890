//! Content of small files, kept here: nobody asks bricks for it, and it is durable with the call that brings it.
//!
//! ```text
//!          Storage::Inline                Storage::Moving           Storage::Moved
//!   empty ───────────────> kept (N ino) ───────────────> taken ─────────────────────> on bricks
//!     ^                     │       ^                      │
//!     └── cut to nothing ───┘       └── its session ends ──┘
//! ```
//!
//! 1. As long as it is kept nothing is written to the file on bricks, but the same content by the one session that has taken it
//!    (`one_session_at_a_time_puts_it_on_bricks`). What such a session leaves behind there when it ends is written over whole by the next one,
//!    with a hole up to [`MAX_KEPT_BYTES`].
//! 2. It is only taken in from who has the file alone, and knows all of it (`only_who_has_it_alone_brings_it`).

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

/// What a session has written to a small file.
#[derive(Debug, Clone, Copy)]
pub struct Brought<'a> {
    /// All of it.
    pub bytes: &'a Bytes,
    /// The `ctime` of what it comes from.
    pub of: Timestamp,
    /// Time of the last write.
    pub mtime: Timestamp,
    /// Attributes changed after those writes.
    pub then: Option<&'a LateChanges>,
    /// The session writes to it no more.
    pub closes: bool,
}

/// Whether another session has the file open for writing.
pub fn others_write(txn: &Txn<'_>, session: SessionId, ino: Ino) -> Do<bool> {
    let (prefix, mut others) = (keys::writers(ino), false);
    txn.scan(&prefix, &keys::after(&prefix), &mut |key, _| {
        others = keys::second(key) != Some(session.0);
        Ok(if others { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(others)
}

/// Rule 2, for content that a session has made from the file as it was at the `ctime` `of`.
pub fn may_keep(txn: &Txn<'_>, session: SessionId, ino: Ino, inode: &Inode, of: Timestamp) -> Do<bool> {
    let knows_all = if inode.is_kept() {
        inode.ctime == of
    } else {
        inode.size == 0 && !inode.dirty_tail && txn.get(&keys::cut(ino))?.is_none()
    };
    Ok(knows_all && !others_write(txn, session, ino)?)
}

/// Keeps the content of a file, where rule 2 allows that.
pub fn keep(txn: &mut Txn<'_>, session: SessionId, ino: Ino, brought: &Brought<'_>) -> Do<FsReply> {
    let Brought { bytes, of, mtime, then, closes } = *brought;
    let mut inode = txn.inode(ino)?;
    if inode.kind != FileKind::File || bytes.is_empty() || bytes.len() > MAX_KEPT_BYTES {
        return Err(FsError::Invalid.into());
    }
    if !may_keep(txn, session, ino, &inode, of)? {
        return Ok(FsReply::NotKept(inode.attr(ino)));
    }
    let taken_by = txn.load::<Content>(&keys::content(ino))?.and_then(|content| content.taken_by);
    txn.put(keys::content(ino), &Content { bytes: bytes.clone(), taken_by })?;
    if !inode.is_kept() && inode.ctime == inode.btime {
        // Nobody has ever done anything to it: bricks have nothing to free.
        inode.written = false;
    }
    inode.target = Bytes::from_static(KEPT);
    inode.size = bytes.len() as u64;
    inode.allocated_bytes = u64::from(BLOCK_BYTES);
    txn.put_inode(ino, &inode)?;
    let report = WriteReport { end: inode.size, mtime, allocated_delta_bytes: 0, knew: of };
    files::report(txn, session, ino, &report, then, closes)
}

/// What is kept of a file, if it is.
pub fn get(state: &dyn Read, ino: Ino) -> Do<FsReply> {
    let inode: Inode = load(state, &keys::inode(ino))?.ok_or(FsError::Stale)?;
    told(state, ino, &inode, MapEpoch(0))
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

fn told(state: &dyn Read, ino: Ino, inode: &Inode, map: MapEpoch) -> Do<FsReply> {
    let attr = inode.attr(ino);
    Ok(match load::<Content>(state, &keys::content(ino))? {
        Some(Content { bytes, taken_by }) if inode.is_kept() => {
            FsReply::Content { attr, content: bytes, taken_by, map }
        }
        _ => FsReply::Attr(attr),
    })
}

/// The session is to put it on bricks, if no other one is.
pub fn take(txn: &mut Txn<'_>, session: SessionId, ino: Ino) -> Do<FsReply> {
    let mut inode = txn.inode(ino)?;
    if let Some(content) = txn.load::<Content>(&keys::content(ino))?
        && content.taken_by.is_none()
    {
        // It gives it up with its session, as all that it has open.
        files::add_writer(txn, session, ino, &mut inode)?;
        if !inode.written {
            // From now on bricks may have some of it.
            inode.written = true;
            txn.put_inode(ino, &inode)?;
        }
        txn.put(keys::content(ino), &Content { taken_by: Some(session), ..content })?;
    }
    told(txn, ino, &inode, txn.map.epoch)
}

/// Bricks have what was kept at `of`.
pub fn put_on_bricks(txn: &mut Txn<'_>, session: SessionId, ino: Ino, of: Timestamp) -> Do<FsReply> {
    let mut inode = txn.inode(ino)?;
    let content: Option<Content> = txn.load(&keys::content(ino))?;
    if inode.is_kept() && inode.ctime == of && content.is_some_and(|c| c.taken_by == Some(session)) {
        forget(txn, ino, &mut inode);
        // Later than every answer that says otherwise.
        inode.ctime = inode.ctime.next();
        txn.put_inode(ino, &inode)?;
    }
    Ok(FsReply::Attr(inode.attr(ino)))
}

/// From now on bricks have what there is. The caller writes the inode.
pub fn forget(txn: &mut Txn<'_>, ino: Ino, inode: &mut Inode) {
    txn.delete(keys::content(ino));
    inode.target = Bytes::new();
    inode.written = true;
}

/// The file has another size. The caller writes the inode.
pub fn resize(txn: &mut Txn<'_>, ino: Ino, inode: &mut Inode, size: u64) -> Do<()> {
    let Some(content) = txn.load::<Content>(&keys::content(ino))? else { return Ok(()) };
    // Where bricks may have some of it, an empty file stays here until somebody has made a hole over that.
    if size == 0 && content.taken_by.is_none() && !inode.written {
        inode.allocated_bytes = 0;
        forget(txn, ino, inode);
    } else if size < content.bytes.len() as u64 {
        // Smaller than the content, which is small.
        txn.put(keys::content(ino), &Content { bytes: content.bytes.slice(..size as usize), ..content })?;
    }
    Ok(())
}

/// The session does nothing to it any more.
pub fn let_go(txn: &mut Txn<'_>, session: SessionId, ino: Ino) -> Do<()> {
    match txn.load::<Content>(&keys::content(ino))? {
        Some(content) if content.taken_by == Some(session) => {
            txn.put(keys::content(ino), &Content { taken_by: None, ..content })
        }
        _ => Ok(()),
    }
}
