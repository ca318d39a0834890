//! Repairs directory entries, listings and back links, and recreates missing directories.

use bytes::Bytes;
use wire::id::{DirCookie, Ino};
use wire::layout::FileLayout;
use wire::meta::{FileKind, Name, Timestamp, What};
use wire::status::FsError;

use super::counts::xattr_sums;
use super::{
    MAX_COOKIE, Repairs, ensure_free_cookie, link_into_lost_found, remove_entry, report, unmark_orphan,
};
use crate::command::inconsistency::{EntryName, LostDir};
use crate::store::records::{BackLink, Entry, Inode, Listed};
use crate::store::{Read, keys};
use crate::tree::replicated::dirs::FIRST_COOKIE;
use crate::tree::replicated::files::{touch_ctime, touch_mtime};
use crate::tree::replicated::{inode_numbers, journal};
use crate::txn::{Txn, TxnResult};

/// Repairs an entry whose inode is missing, or whose file type or cookie is wrong.
pub fn entry(txn: &mut Txn<'_>, parent: Ino, name: &Name, repairs: &mut Repairs) -> TxnResult<()> {
    let Some(entry) = txn.entry(parent, name)? else { return Ok(()) };
    let Some(dir) = txn.load::<Inode>(&keys::inode(parent))? else { return Ok(()) };
    if dir.kind != FileKind::Directory {
        return Ok(());
    }
    let Some(inode) = txn.load::<Inode>(&keys::inode(entry.ino))? else {
        // `recreate_dir` repairs a missing directory.
        return if entry.kind == FileKind::Directory {
            Ok(())
        } else {
            remove(txn, (parent, dir), name, &entry, repairs)
        };
    };
    if inode.kind != entry.kind && inode.kind != FileKind::Directory && txn.any(&keys::names(entry.ino))? {
        // The inode has entries, so its own file type may be the wrong one.
        return Ok(());
    }
    relist(txn, (parent, dir), name, Entry { kind: inode.kind, ..entry }, entry, repairs)
}

/// Removes an entry whose inode does not exist.
fn remove(
    txn: &mut Txn<'_>,
    (parent, mut dir): (Ino, Inode),
    name: &Name,
    entry: &Entry,
    repairs: &mut Repairs,
) -> TxnResult<()> {
    let ino = entry.ino;
    remove_entry(txn, parent, &mut dir, name, entry)?;
    touch_mtime(&mut dir, txn.at);
    txn.put_inode(parent, &dir)?;
    if entry.kind == FileKind::File {
        // Bricks keep the file's chunks until the administrator frees them.
        inode_numbers::mark_lost(txn, ino, ino)?;
    }
    journal::record(txn, parent, name, (ino, entry.kind), What::Unlink)?;
    report(
        repairs,
        parent,
        format!("removed the entry {parent}/{name} of inode {ino}, which does not exist"),
    );
    Ok(())
}

/// Rewrites an entry as `after`, and lists it under a cookie that no other entry has.
fn relist(
    txn: &mut Txn<'_>,
    (parent, mut dir): (Ino, Inode),
    name: &Name,
    mut after: Entry,
    before: Entry,
    repairs: &mut Repairs,
) -> TxnResult<()> {
    let listed = |entry: &Entry| Listed { name: name.clone(), ino: entry.ino, kind: entry.kind };
    let there: Option<Listed> = txn.load(&keys::listed(parent, before.cookie))?;
    let was_given = (FIRST_COOKIE..dir.next_cookie).contains(&before.cookie);
    if after == before && was_given && there == Some(listed(&after)) {
        return Ok(());
    }
    let is_own = there.as_ref().is_some_and(|there| there.name == *name);
    let is_sane = (FIRST_COOKIE.0..MAX_COOKIE).contains(&before.cookie.0);
    let is_taken = match &there {
        Some(there) if !is_own => {
            let owner = txn.entry(parent, &there.name)?;
            owner.is_some_and(|owner| owner.cookie == before.cookie)
        }
        _ => false,
    };
    if is_sane && !is_taken {
        dir.next_cookie = dir.next_cookie.max(DirCookie(before.cookie.0 + 1));
    } else {
        if is_own {
            txn.delete(keys::listed(parent, before.cookie));
        }
        ensure_free_cookie(txn, parent, &mut dir)?;
        after.cookie = dir.next_cookie;
        dir.next_cookie = DirCookie(after.cookie.0 + 1);
    }
    txn.put(keys::entry(parent, name), &after)?;
    txn.put(keys::listed(parent, after.cookie), &listed(&after))?;
    let link: Option<BackLink> = txn.load(&keys::back_link(after.ino))?;
    let (old, new) = (BackLink { parent, cookie: before.cookie }, BackLink { parent, cookie: after.cookie });
    if link.is_none_or(|link| link == old) {
        txn.put(keys::back_link(after.ino), &new)?;
    } else if old != new {
        txn.delete(keys::other_back_link(after.ino, old));
        txn.put(keys::other_back_link(after.ino, new), &())?;
    }
    touch_mtime(&mut dir, txn.at);
    txn.put_inode(parent, &dir)?;
    if after.kind == before.kind {
        report(repairs, after.ino, format!("{parent}/{name} was restored in the listing"));
    } else {
        report(
            repairs,
            after.ino,
            format!("the entry {parent}/{name} now has its inode's type, {:?}", after.kind),
        );
    }
    Ok(())
}

/// Repairs a listing record whose entry is missing or has another cookie. It recreates a missing entry if the inode
/// refers to it, and otherwise deletes the record.
pub fn listed(
    txn: &mut Txn<'_>,
    parent: Ino,
    cookie: DirCookie,
    short: Option<Timestamp>,
    repairs: &mut Repairs,
) -> TxnResult<()> {
    let Some(listed) = txn.load::<Listed>(&keys::listed(parent, cookie))? else { return Ok(()) };
    let name = &listed.name;
    let dir = txn.load::<Inode>(&keys::inode(parent))?.filter(|dir| dir.kind == FileKind::Directory);
    let of_name = txn.entry(parent, name)?;
    if of_name.is_some_and(|entry| entry.cookie == cookie) {
        return Ok(());
    }
    let inode = txn.load::<Inode>(&keys::inode(listed.ino))?;
    if let (None, Some(mut dir), Some(mut inode)) = (of_name, dir.clone(), inode)
        && is_named_here(txn, (parent, cookie), listed.ino, &inode, short)?
    {
        let entry = Entry { ino: listed.ino, kind: inode.kind, cookie };
        crate::tree::replicated::dirs::put_entry(txn, parent, name, entry)?;
        // The directory's counts still include the entry, or a later phase corrects them.
        dir.next_cookie = dir.next_cookie.max(DirCookie(cookie.0 + 1));
        touch_mtime(&mut dir, txn.at);
        txn.put_inode(parent, &dir)?;
        touch_ctime(&mut inode, txn.at);
        txn.put_inode(listed.ino, &inode)?;
        let what = if inode.kind == FileKind::Directory { What::Mkdir } else { What::Link };
        journal::record(txn, parent, name, (listed.ino, inode.kind), what)?;
        report(
            repairs,
            listed.ino,
            format!("recreated the entry {parent}/{name} of inode {} from the listing", listed.ino),
        );
        return Ok(());
    }
    txn.delete(keys::listed(parent, cookie));
    if let Some(mut dir) = dir {
        touch_mtime(&mut dir, txn.at);
        txn.put_inode(parent, &dir)?;
    }
    report(repairs, parent, format!("removed {parent}/{name} from the listing: it has no matching entry"));
    Ok(())
}

/// Whether an inode's own records show that it has a name at this cookie of `parent`.
fn is_named_here(
    txn: &Txn<'_>,
    (parent, cookie): (Ino, DirCookie),
    ino: Ino,
    inode: &Inode,
    short: Option<Timestamp>,
) -> TxnResult<bool> {
    let is_sane = (FIRST_COOKIE.0..MAX_COOKIE).contains(&cookie.0);
    if !is_sane || ino == Ino::ROOT || txn.get(&keys::orphan(ino))?.is_some() {
        return Ok(false);
    }
    let link: Option<BackLink> = txn.load(&keys::back_link(ino))?;
    if link == Some(BackLink { parent, cookie }) {
        return Ok(true);
    }
    Ok(match inode.kind {
        FileKind::Directory => link.is_none() && inode.parent == parent,
        _ => short == Some(inode.ctime),
    })
}

/// Repairs the back link of an inode's newest name.
pub fn back_link(
    txn: &mut Txn<'_>,
    ino: Ino,
    named: Option<&EntryName>,
    repairs: &mut Repairs,
) -> TxnResult<()> {
    let Some(link) = txn.load::<BackLink>(&keys::back_link(ino))? else { return Ok(()) };
    let is_there =
        txn.load::<Listed>(&keys::listed(link.parent, link.cookie))?.is_some_and(|listed| listed.ino == ino);
    if is_there && txn.load::<Inode>(&keys::inode(ino))?.is_some() {
        return Ok(());
    }
    let entry = match named {
        Some((parent, name)) => txn.entry(*parent, name)?.map(|entry| (*parent, entry)),
        None => None,
    };
    match entry.filter(|(_, entry)| entry.ino == ino) {
        Some((parent, entry)) => txn.put(keys::back_link(ino), &BackLink { parent, cookie: entry.cookie })?,
        None => txn.delete(keys::back_link(ino)),
    }
    report(repairs, ino, format!("inode {ino}: corrected its back link"));
    Ok(())
}

/// Recreates a directory whose inode is missing, but that still has entries or a name.
pub fn recreate_dir(txn: &mut Txn<'_>, lost: &LostDir, repairs: &mut Repairs) -> TxnResult<()> {
    let ino = lost.ino;
    if txn.get(&keys::inode(ino))?.is_some() || ino.0 >= txn.counters.next_ino {
        return Ok(());
    }
    let is_root = ino == Ino::ROOT;
    let parent = match &lost.named {
        Some((parent, name)) => {
            let entry = txn.entry(*parent, name)?;
            if !entry.is_some_and(|entry| entry.ino == ino && entry.kind == FileKind::Directory) {
                return Ok(());
            }
            Some(*parent)
        }
        None if is_root => Some(ino),
        None if !txn.any(&keys::names(ino))? => return Ok(()),
        None => None,
    };
    let layout = match parent {
        Some(parent) => txn.load::<Inode>(&keys::inode(parent))?.map(|dir| dir.layout),
        None => None,
    };
    let (xattrs, xattr_list_bytes) = xattr_sums(txn, ino)?;
    let at = txn.at;
    let mut inode = Inode {
        kind: FileKind::Directory,
        mode: if is_root { 0o755 } else { 0o700 },
        nlink: lost.subdirs.checked_add(2).ok_or(FsError::TooManyLinks)?,
        uid: 0,
        gid: 0,
        rdev: 0,
        size: lost.entries,
        allocated_bytes: 0,
        atime: at,
        mtime: at,
        ctime: at,
        btime: at,
        mtime_set: None,
        layout: layout.unwrap_or_else(FileLayout::default),
        xattrs,
        xattr_list_bytes,
        written: false,
        dirty_tail: false,
        reserved: Default::default(),
        layered: false.into(),
        is_volume: txn.get(&keys::volume(ino))?.is_some().into(),
        data: Default::default(),
        known_holes: Default::default(),
        epochs: Default::default(),
        overwrites: Default::default(),
        quota: Default::default(),
        changes: Default::default(),
        creator: Default::default(),
        parent: parent.unwrap_or(Ino::ROOT),
        next_cookie: lost.next_cookie.max(FIRST_COOKIE),
        target: Bytes::new(),
    };
    txn.counters.inodes += 1;
    unmark_orphan(txn, ino)?;
    report(
        repairs,
        ino,
        format!(
            "directory {ino}, with {} entries, was recreated with owner root, mode {:o} and the current time",
            lost.entries, inode.mode
        ),
    );
    if parent.is_none() {
        link_into_lost_found(txn, ino, &mut inode, repairs)?;
    }
    txn.put_inode(ino, &inode)
}
