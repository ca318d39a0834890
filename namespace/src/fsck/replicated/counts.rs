//! Repairs an inode's counts of its names, entries and extended attributes, and the shape of the directory tree.

use std::ops::ControlFlow;

use wire::id::Ino;
use wire::meta::{FileKind, What};

use super::{Repairs, link_into_lost_found, remove_entry, report, report_without_path, unmark_orphan};
use crate::command::inconsistency::{EntryName, InodeCounts};
use crate::store::records::Inode;
use crate::store::{Read, keys};
use crate::tree::replicated::dirs::FIRST_COOKIE;
use crate::tree::replicated::files::{touch_ctime, touch_mtime};
use crate::tree::replicated::{inline_data, journal};
use crate::txn::{Txn, TxnResult};

/// The most ancestors that the search for a cycle follows.
const MAX_DEPTH: usize = 1 << 16;

/// The number of an inode's extended attributes, and the length of the list of their names.
pub fn xattr_sums(txn: &Txn<'_>, ino: Ino) -> TxnResult<(u32, u32)> {
    let prefix = keys::xattr(ino, &[]);
    let mut sums = (0u32, 0u32);
    txn.scan(&prefix, &keys::after(&prefix), &mut |key, _| {
        sums.0 = sums.0.saturating_add(1);
        sums.1 = sums.1.saturating_add(keys::rest(key).len() as u32 + 1);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(sums)
}

/// Deletes the orphan record of an inode that does not exist.
pub fn orphan(txn: &mut Txn<'_>, ino: Ino, repairs: &mut Repairs) -> TxnResult<()> {
    if txn.get(&keys::inode(ino))?.is_none() && unmark_orphan(txn, ino)? {
        report_without_path(
            repairs,
            format!("removed the orphan record of inode {ino}, which does not exist"),
        );
    }
    Ok(())
}

/// Deletes the extended attributes of an inode that does not exist.
pub fn xattrs(txn: &mut Txn<'_>, ino: Ino, repairs: &mut Repairs) -> TxnResult<()> {
    if txn.get(&keys::inode(ino))?.is_some() || txn.any(&keys::names(ino))? {
        return Ok(());
    }
    let pairs = txn.all(&keys::xattr(ino, &[]))?;
    if !pairs.is_empty() {
        report_without_path(
            repairs,
            format!("removed {} extended attributes of inode {ino}, which does not exist", pairs.len()),
        );
    }
    for (key, _) in pairs {
        txn.delete(key);
    }
    Ok(())
}

/// Clears the inline marker of a file whose inline data is missing, or deletes inline data that no file has.
pub fn inline_data(txn: &mut Txn<'_>, ino: Ino, repairs: &mut Repairs) -> TxnResult<()> {
    let inode = txn.load::<Inode>(&keys::inode(ino))?;
    let is_there = txn.get(&keys::inline_data(ino))?.is_some();
    match inode {
        Some(mut inode) if inode.is_inline() && !is_there => {
            inline_data::delete(txn, ino, &mut inode);
            touch_ctime(&mut inode, txn.at);
            txn.put_inode(ino, &inode)?;
            report(repairs, ino, "the file's inline data is lost, and it reads as zeros".to_owned());
        }
        inode if is_there && !inode.as_ref().is_some_and(Inode::is_inline) => {
            txn.delete(keys::inline_data(ino));
            report_without_path(repairs, format!("removed stray inline data of inode {ino}"));
        }
        _ => {}
    }
    Ok(())
}

/// Corrects an inode's count of extended attributes, its times, and a directory's next cookie.
pub fn inode(txn: &mut Txn<'_>, ino: Ino, repairs: &mut Repairs) -> TxnResult<()> {
    let Some(mut inode) = txn.load::<Inode>(&keys::inode(ino))? else { return Ok(()) };
    let before = inode.clone();
    (inode.xattrs, inode.xattr_list_bytes) = xattr_sums(txn, ino)?;
    if (inode.xattrs, inode.xattr_list_bytes) != (before.xattrs, before.xattr_list_bytes) {
        report(
            repairs,
            ino,
            format!(
                "the extended attribute count of inode {ino} is {}, and was {}",
                inode.xattrs, before.xattrs
            ),
        );
    }
    if inode.mtime_set.is_none() && inode.mtime > inode.ctime {
        // Only an explicit `mtime` may be later than `ctime`.
        inode.mtime_set = Some(inode.ctime);
        report(
            repairs,
            ino,
            format!("inode {ino}: its mtime, which is later than its ctime, now counts as set explicitly"),
        );
    }
    if inode.kind == FileKind::Directory && inode.next_cookie < FIRST_COOKIE {
        inode.next_cookie = FIRST_COOKIE;
        report(repairs, ino, format!("directory {ino}: reset its next cookie to {FIRST_COOKIE}"));
    }
    if inode == before {
        return Ok(());
    }
    touch_ctime(&mut inode, txn.at);
    txn.put_inode(ino, &inode)
}

/// Writes the scan's counts of names and entries to the inode, unless the inode has changed since the scan.
pub fn names(txn: &mut Txn<'_>, count: &InodeCounts, repairs: &mut Repairs) -> TxnResult<()> {
    let ino = count.ino;
    let Some(mut inode) = txn.load::<Inode>(&keys::inode(ino))? else { return Ok(()) };
    if inode.ctime != count.ctime {
        return Ok(());
    }
    let (is_dir, is_root) = (inode.kind == FileKind::Directory, ino == Ino::ROOT);
    let is_marked = txn.get(&keys::orphan(ino))?.is_some();
    if count.links == 0 && !is_root && is_marked && inode.nlink == 0 && count.entries == 0 {
        // This is a valid orphan, which is still open or about to be freed.
        if is_dir && inode.size != 0 {
            inode.size = 0;
            touch_ctime(&mut inode, txn.at);
            txn.put_inode(ino, &inode)?;
            report_without_path(repairs, format!("set the size of directory {ino}, which was removed, to 0"));
        }
        return Ok(());
    }
    let before = inode.clone();
    if is_dir {
        inode.nlink = count.subdirs.saturating_add(2);
        inode.size = count.entries;
    } else {
        inode.nlink = count.links;
    }
    if count.links == 0 && !is_root {
        link_into_lost_found(txn, ino, &mut inode, repairs)?;
        return txn.put_inode(ino, &inode);
    }
    if is_dir {
        inode.parent = if is_root { ino } else { count.parent };
    }
    if unmark_orphan(txn, ino)? {
        report(repairs, ino, format!("inode {ino} has a name, and is no longer marked as an orphan"));
    }
    if inode.nlink != before.nlink {
        report(
            repairs,
            ino,
            format!("the link count of inode {ino} is {}, and was {}", inode.nlink, before.nlink),
        );
    }
    if inode.size != before.size {
        report(
            repairs,
            ino,
            format!("the entry count of directory {ino} is {}, and was {}", inode.size, before.size),
        );
    }
    if inode.parent != before.parent {
        report(
            repairs,
            ino,
            format!("the parent of directory {ino} is {}, and was {}", inode.parent, before.parent),
        );
    }
    if inode == before {
        return Ok(());
    }
    touch_ctime(&mut inode, txn.at);
    txn.put_inode(ino, &inode)
}

/// Removes the name `extra` of a directory, if the directory still has the name `kept` or is the root.
pub fn extra(
    txn: &mut Txn<'_>,
    ino: Ino,
    extra: &EntryName,
    kept: Option<&EntryName>,
    repairs: &mut Repairs,
) -> TxnResult<()> {
    let (parent, name) = extra;
    let Some(entry) = txn.entry(*parent, name)?.filter(|entry| entry.ino == ino) else { return Ok(()) };
    let Some(mut inode) = txn.load::<Inode>(&keys::inode(ino))? else { return Ok(()) };
    let has_other = match kept {
        Some((parent, name)) => txn.entry(*parent, name)?.is_some_and(|entry| entry.ino == ino),
        None => ino == Ino::ROOT,
    };
    if inode.kind != FileKind::Directory || kept == Some(extra) || !has_other {
        return Ok(());
    }
    let Some(mut dir) = txn.load::<Inode>(&keys::inode(*parent))? else { return Ok(()) };
    remove_entry(txn, *parent, &mut dir, name, &entry)?;
    touch_mtime(&mut dir, txn.at);
    if *parent == ino {
        inode = dir;
    } else {
        txn.put_inode(*parent, &dir)?;
        touch_ctime(&mut inode, txn.at);
    }
    txn.put_inode(ino, &inode)?;
    journal::record(txn, *parent, name, (ino, FileKind::Directory), What::Rmdir)?;
    report(repairs, ino, format!("directory {ino} had several names: removed {parent}/{name}"));
    Ok(())
}

/// Breaks a cycle: moves a directory that is its own ancestor to `lost+found`.
pub fn cycle(
    txn: &mut Txn<'_>,
    ino: Ino,
    (parent, name): &EntryName,
    repairs: &mut Repairs,
) -> TxnResult<()> {
    let Some(entry) = txn.entry(*parent, name)?.filter(|entry| entry.ino == ino) else { return Ok(()) };
    let mut at = *parent;
    let mut depth = 0;
    while at != ino {
        depth += 1;
        let Some(dir) = txn.load::<Inode>(&keys::inode(at))? else { return Ok(()) };
        if at == Ino::ROOT || depth > MAX_DEPTH || dir.kind != FileKind::Directory {
            return Ok(());
        }
        at = dir.parent;
    }
    let Some(mut dir) = txn.load::<Inode>(&keys::inode(*parent))? else { return Ok(()) };
    remove_entry(txn, *parent, &mut dir, name, &entry)?;
    touch_mtime(&mut dir, txn.at);
    txn.put_inode(*parent, &dir)?;
    journal::record(txn, *parent, name, (ino, FileKind::Directory), What::Rmdir)?;
    // The directory may be its own parent, so it is read only after the parent was written.
    let Some(mut inode) = txn.load::<Inode>(&keys::inode(ino))? else { return Ok(()) };
    report(repairs, ino, format!("directory {ino} was its own ancestor as {parent}/{name}, and unreachable"));
    link_into_lost_found(txn, ino, &mut inode, repairs)?;
    txn.put_inode(ino, &inode)
}
