//! Creates, links and removes directory entries, and maintains the back links from inodes to their entries.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use wire::id::{DirCookie, Ino, SessionId};
use wire::meta::{FileKind, FsReply, MAX_LINKS, MAX_SYMLINK_BYTES, Move, Name, NewInode, What};
use wire::status::FsError;

use crate::store::records::{BackLink, Entry, Inode, Listed, encode};
use crate::store::{Read, keys};
use crate::tree::replicated::files::{touch_ctime, touch_mtime};
use crate::tree::replicated::{acl, classes, inode_numbers, journal, trash, volumes};
use crate::txn::{Txn, TxnResult};

/// The first cookie of a directory. Clients use the lower ones, for `.` and `..`.
pub const FIRST_COOKIE: DirCookie = DirCookie(16);

/// The most links of a directory, to which each subdirectory adds one. [`MAX_LINKS`] limits only the links of files.
pub const MAX_DIR_LINKS: u32 = u32::MAX;

/// Adds an entry at the end of a directory's listing. The caller writes `dir`.
pub fn add_entry(
    txn: &mut Txn<'_>,
    parent: Ino,
    dir: &mut Inode,
    name: &Name,
    ino: Ino,
    kind: FileKind,
) -> TxnResult<()> {
    let cookie = dir.next_cookie;
    dir.next_cookie = DirCookie(cookie.0 + 1);
    dir.size += 1;
    put_entry(txn, parent, name, Entry { ino, kind, cookie })
}

/// Writes an entry, its position in the listing, and the back link of its inode.
pub fn put_entry(txn: &mut Txn<'_>, parent: Ino, name: &Name, entry: Entry) -> TxnResult<()> {
    txn.put(keys::entry(parent, name), &entry)?;
    let listed = Listed { name: name.clone(), ino: entry.ino, kind: entry.kind };
    txn.put(keys::listed(parent, entry.cookie), &listed)?;
    add_back_link(txn, entry.ino, BackLink { parent, cookie: entry.cookie })
}

/// Records a back link as the inode's newest.
fn add_back_link(txn: &mut Txn<'_>, ino: Ino, link: BackLink) -> TxnResult<()> {
    let key = keys::back_link(ino);
    if let Some(older) = txn.load::<BackLink>(&key)?.filter(|older| *older != link) {
        txn.put(keys::other_back_link(ino, older), &())?;
    }
    txn.put(key, &link)
}

/// Removes an entry. The caller writes `dir`.
pub fn remove_entry(
    txn: &mut Txn<'_>,
    parent: Ino,
    dir: &mut Inode,
    name: &Name,
    entry: &Entry,
) -> TxnResult<()> {
    txn.delete(keys::entry(parent, name));
    txn.delete(keys::listed(parent, entry.cookie));
    dir.size = dir.size.saturating_sub(1);
    remove_back_link(txn, parent, entry)
}

/// Removes the back link of an entry. If it was the inode's newest, another back link becomes the newest.
pub fn remove_back_link(txn: &mut Txn<'_>, parent: Ino, entry: &Entry) -> TxnResult<()> {
    let (ino, link) = (entry.ino, BackLink { parent, cookie: entry.cookie });
    let key = keys::back_link(ino);
    let is_newest = txn.load::<BackLink>(&key)? == Some(link);
    if entry.kind == FileKind::Directory || txn.load::<Inode>(&keys::inode(ino))?.is_none_or(|i| i.nlink < 2)
    {
        // The inode had no other entry.
        if is_newest {
            txn.delete(key);
        }
        return Ok(());
    }
    if !is_newest {
        txn.delete(keys::other_back_link(ino, link));
        return Ok(());
    }
    match older_back_link(txn, ino)? {
        Some(other) => {
            txn.delete(keys::other_back_link(ino, other));
            txn.put(key, &other)
        }
        None => {
            txn.delete(key);
            Ok(())
        }
    }
}

/// One of an inode's back links other than the newest.
fn older_back_link(txn: &Txn<'_>, ino: Ino) -> TxnResult<Option<BackLink>> {
    let prefix = keys::other_back_links(ino);
    let mut found = None;
    txn.scan(&prefix, &keys::after(&prefix), &mut |key, _| {
        if let (Some(parent), Some(cookie)) = (keys::second(key), keys::third(key)) {
            found = Some(BackLink { parent: Ino(parent), cookie: DirCookie(cookie) });
        }
        Ok(ControlFlow::Break(()))
    })?;
    Ok(found)
}

/// Builds an inode that inherits its group, layout and ACLs from a directory. The caller writes it, and adds its entry.
pub fn new_inode(
    txn: &mut Txn<'_>,
    (parent, dir): (Ino, &Inode),
    new: &NewInode,
    kind: FileKind,
    finish: impl FnOnce(&mut Inode),
) -> TxnResult<(Ino, Inode)> {
    let is_dir = kind == FileKind::Directory;
    let ino = inode_numbers::allocate(txn);
    txn.counters.inodes += 1;
    let group_inherits = dir.mode & 0o2000 != 0;
    let (mode, acls) = acl::inherit(txn, (parent, dir), new, kind)?;
    let layout =
        if kind == FileKind::File { classes::layout_of(txn, parent, ino, dir.layout)? } else { dir.layout };
    let mut inode = Inode {
        kind,
        mode: mode | if is_dir && group_inherits { 0o2000 } else { 0 },
        nlink: if is_dir { 2 } else { 1 },
        uid: new.uid,
        gid: if group_inherits { dir.gid } else { new.gid },
        rdev: 0,
        size: 0,
        allocated_bytes: 0,
        atime: txn.at,
        mtime: txn.at,
        ctime: txn.at,
        btime: txn.at,
        mtime_set: None,
        layout,
        xattrs: 0,
        xattr_list_bytes: 0,
        written: false,
        dirty_tail: false,
        reserved: Default::default(),
        layered: false.into(),
        is_volume: false.into(),
        data: Default::default(),
        known_holes: Default::default(),
        epochs: Default::default(),
        overwrites: Default::default(),
        quota: dir.quota,
        changes: Default::default(),
        creator: new.creator.filter(|_| kind == FileKind::File).into(),
        parent,
        next_cookie: FIRST_COOKIE,
        target: Bytes::new(),
    };
    finish(&mut inode);
    if let Some(creator) = *inode.creator {
        txn.put(keys::job_file(creator.job, ino), &())?;
    }
    acl::store_inherited(txn, ino, &mut inode, acls)?;
    Ok((ino, inode))
}

/// Creates an inode and its entry, and writes both and the directory.
pub fn make(
    txn: &mut Txn<'_>,
    parent: Ino,
    name: &Name,
    new: &NewInode,
    kind: FileKind,
    finish: impl FnOnce(&mut Inode),
) -> TxnResult<(Ino, Inode)> {
    let mut dir = txn.live_dir(parent)?;
    if txn.entry(parent, name)?.is_some() {
        return Err(FsError::Exists.into());
    }
    journal::check_name(name)?;
    trash::check_name(txn, parent, name)?;
    volumes::check_name(&dir, name)?;
    if kind == FileKind::Directory {
        if dir.nlink == MAX_DIR_LINKS {
            return Err(FsError::TooManyLinks.into());
        }
        dir.nlink += 1;
    }
    let (ino, inode) = new_inode(txn, (parent, &dir), new, kind, finish)?;
    add_entry(txn, parent, &mut dir, name, ino, kind)?;
    touch_mtime(&mut dir, txn.at);
    txn.put_inode(parent, &dir)?;
    txn.put_inode(ino, &inode)?;
    let what = match kind {
        FileKind::File => What::Create,
        FileKind::Directory => What::Mkdir,
        FileKind::Symlink => What::Symlink,
        _ => What::Mknod,
    };
    journal::record(txn, parent, name, (ino, kind), what)?;
    Ok((ino, inode))
}

/// The value of the orphan record of an inode that has never had an entry.
const NEVER_NAMED: bool = true;

/// Marks an inode as an orphan, which is freed when no session has it open. If it is `never_named`, it can be linked
/// until then.
pub fn mark_orphan(txn: &mut Txn<'_>, ino: Ino, never_named: bool) -> TxnResult<()> {
    if never_named {
        txn.put(keys::orphan(ino), &NEVER_NAMED)?;
    } else {
        txn.put(keys::orphan(ino), &())?;
        txn.effects.removed.push(ino);
    }
    txn.counters.orphans += 1;
    txn.effects.orphans = true;
    Ok(())
}

/// `mkdir`.
pub fn mkdir(txn: &mut Txn<'_>, parent: Ino, name: &Name, new: &NewInode) -> TxnResult<FsReply> {
    let (ino, inode) = make(txn, parent, name, new, FileKind::Directory, |_| {})?;
    Ok(FsReply::Attr(inode.attr(ino)))
}

/// `mknod`.
pub fn mknod(
    txn: &mut Txn<'_>,
    parent: Ino,
    name: &Name,
    new: &NewInode,
    kind: FileKind,
    rdev: u32,
) -> TxnResult<FsReply> {
    let rdev = match kind {
        FileKind::Directory | FileKind::Symlink => return Err(FsError::Invalid.into()),
        FileKind::CharDevice | FileKind::BlockDevice => rdev,
        FileKind::File | FileKind::Fifo | FileKind::Socket => 0,
    };
    let (ino, inode) = make(txn, parent, name, new, kind, |inode| inode.rdev = rdev)?;
    Ok(FsReply::Attr(inode.attr(ino)))
}

/// `symlink`.
pub fn symlink(
    txn: &mut Txn<'_>,
    parent: Ino,
    name: &Name,
    target: &Bytes,
    new: &NewInode,
) -> TxnResult<FsReply> {
    if target.is_empty() {
        return Err(FsError::NotFound.into());
    }
    if target.len() > MAX_SYMLINK_BYTES {
        return Err(FsError::NameTooLong.into());
    }
    if target.contains(&0) {
        return Err(FsError::Invalid.into());
    }
    let (ino, inode) = make(txn, parent, name, new, FileKind::Symlink, |inode| {
        inode.mode = 0o777;
        inode.size = target.len() as u64;
        inode.target = target.clone();
    })?;
    Ok(FsReply::Attr(inode.attr(ino)))
}

/// `link`. A session can link an `O_TMPFILE` file that it writes. A file that has lost its last link cannot be linked.
pub fn link(txn: &mut Txn<'_>, session: SessionId, ino: Ino, parent: Ino, name: &Name) -> TxnResult<FsReply> {
    let mut dir = txn.live_dir(parent)?;
    if txn.entry(parent, name)?.is_some() {
        return Err(FsError::Exists.into());
    }
    journal::check_name(name)?;
    trash::check_name(txn, parent, name)?;
    volumes::check_name(&dir, name)?;
    let mut inode = txn.inode(ino)?;
    if inode.kind == FileKind::Directory {
        return Err(FsError::NotPermitted.into());
    }
    if let Some(link) = txn.load::<BackLink>(&keys::back_link(ino))? {
        volumes::check_edge(txn, link.parent, parent)?;
    }
    if inode.nlink == 0 {
        let never_named = txn.get(&keys::orphan(ino))? == Some(encode(&NEVER_NAMED)?);
        if !never_named || txn.get(&keys::writer(ino, session))?.is_none() {
            return Err(FsError::NotFound.into());
        }
        txn.delete(keys::orphan(ino));
        txn.counters.orphans = txn.counters.orphans.saturating_sub(1);
    }
    if inode.nlink >= MAX_LINKS {
        return Err(FsError::TooManyLinks.into());
    }
    inode.nlink += 1;
    touch_ctime(&mut inode, txn.at);
    add_entry(txn, parent, &mut dir, name, ino, inode.kind)?;
    touch_mtime(&mut dir, txn.at);
    txn.put_inode(parent, &dir)?;
    txn.put_inode(ino, &inode)?;
    journal::record(txn, parent, name, (ino, inode.kind), What::Link)?;
    Ok(FsReply::Attr(inode.attr(ino)))
}

/// Removes one link of an inode. After the last link, the inode is an orphan.
pub fn drop_link(txn: &mut Txn<'_>, ino: Ino) -> TxnResult<()> {
    let mut inode = txn.inode(ino)?;
    inode.nlink = match inode.kind {
        FileKind::Directory => {
            // Wakes the watches, so that they report the removal of the directory.
            txn.effects.changed.push(ino);
            txn.effects.moves.push(Move { dir: ino, is_removed: true });
            trash::forget(txn, ino, inode.parent);
            classes::forget(txn, ino)?;
            forget_delegation(txn, ino);
            if *inode.is_volume {
                volumes::dissolve(txn, ino, &mut inode)?;
            }
            0
        }
        _ => inode.nlink.saturating_sub(1),
    };
    touch_ctime(&mut inode, txn.at);
    if inode.nlink == 0 {
        mark_orphan(txn, ino, false)?;
    }
    txn.put_inode(ino, &inode)
}

/// `unlink`. A file that loses its last link may move to a trash.
pub fn unlink(txn: &mut Txn<'_>, parent: Ino, name: &Name) -> TxnResult<FsReply> {
    let mut dir = txn.dir(parent)?;
    let entry = txn.entry(parent, name)?.ok_or(FsError::NotFound)?;
    if entry.kind == FileKind::Directory {
        return Err(FsError::IsDirectory.into());
    }
    remove_entry(txn, parent, &mut dir, name, &entry)?;
    let removed = trash::Removed { parent, name, parent_mtime: dir.mtime };
    touch_mtime(&mut dir, txn.at);
    txn.put_inode(parent, &dir)?;
    if !trash::move_to_trash(txn, removed, entry)? {
        drop_link(txn, entry.ino)?;
        journal::record(txn, parent, name, (entry.ino, entry.kind), What::Unlink)?;
    }
    Ok(FsReply::Done)
}

/// `rmdir`.
pub fn rmdir(txn: &mut Txn<'_>, parent: Ino, name: &Name) -> TxnResult<FsReply> {
    let mut dir = txn.dir(parent)?;
    let entry = txn.entry(parent, name)?.ok_or(FsError::NotFound)?;
    if entry.kind != FileKind::Directory {
        return Err(FsError::NotDirectory.into());
    }
    if txn.inode(entry.ino)?.size > 0 {
        return Err(FsError::NotEmpty.into());
    }
    remove_entry(txn, parent, &mut dir, name, &entry)?;
    dir.nlink = dir.nlink.saturating_sub(1);
    let removed = trash::Removed { parent, name, parent_mtime: dir.mtime };
    touch_mtime(&mut dir, txn.at);
    txn.put_inode(parent, &dir)?;
    trash::keep_directory(txn, removed, entry.ino)?;
    drop_link(txn, entry.ino)?;
    journal::record(txn, parent, name, (entry.ino, entry.kind), What::Rmdir)?;
    Ok(FsReply::Done)
}

/// Removes the delegation of a directory, if it has one.
pub fn forget_delegation(txn: &mut Txn<'_>, dir: Ino) {
    if txn.delegations.contains_key(&dir) {
        Arc::make_mut(&mut txn.delegations).remove(&dir);
        txn.delete(keys::delegation(dir));
    }
}
