//! `rename` as one command, including the check for directory cycles, exchange and no-replace.
//!
//! A replaced or exchanged name keeps its position in the listing. A file that gets a new name in the same directory
//! keeps its position too. A listing in progress thus shows each name that exists throughout it exactly once, and a
//! program that renames every entry that it lists terminates.

use wire::id::Ino;
use wire::meta::{FileKind, FsReply, Move, Name, NewInode, RenameMode, What};
use wire::status::FsError;

use crate::store::records::{Entry, Inode};
use crate::tree::replicated::ascent::Ascent;
use crate::tree::replicated::dirs::{
    self, MAX_DIR_LINKS, add_entry, drop_link, put_entry, remove_back_link, remove_entry,
};
use crate::tree::replicated::files::{touch_ctime, touch_mtime};
use crate::tree::replicated::{journal, trash, volumes};
use crate::txn::{Txn, TxnResult};

/// `rename`.
pub fn rename(
    txn: &mut Txn<'_>,
    from: (Ino, &Name),
    to: (Ino, &Name),
    mode: RenameMode,
) -> TxnResult<FsReply> {
    txn.dir(from.0)?;
    let to_dir = txn.live_dir(to.0)?;
    volumes::check_edge(txn, from.0, to.0)?;
    let source = txn.entry(from.0, from.1)?.ok_or(FsError::NotFound)?;
    journal::check_name(to.1)?;
    trash::check_name(txn, to.0, to.1)?;
    volumes::check_name(&to_dir, to.1)?;
    if trash::is_trash_dir(txn, source.ino, from.0) {
        return Err(FsError::NotPermitted.into());
    }
    let target = txn.entry(to.0, to.1)?;
    match (mode, &target) {
        (RenameMode::NoReplace | RenameMode::NoReplaceWhiteout, Some(_)) => {
            return Err(FsError::Exists.into());
        }
        (RenameMode::Exchange, None) => return Err(FsError::NotFound.into()),
        _ => {}
    }
    if source.kind == FileKind::Directory && is_within(txn, to.0, source.ino)? {
        return Err(FsError::Invalid.into());
    }
    match target {
        Some(target) if target.ino == source.ino => {}
        Some(target) if mode == RenameMode::Exchange => exchange(txn, from, source, to, target)?,
        Some(target) => replace(txn, from, source, to, target)?,
        None => move_to_new_name(txn, from, source, to)?,
    }
    let leaves_whiteout = matches!(mode, RenameMode::Whiteout | RenameMode::NoReplaceWhiteout);
    if leaves_whiteout && txn.entry(from.0, from.1)?.is_none() {
        let new = NewInode { mode: 0, umask: 0, uid: 0, gid: 0, creator: None.into() };
        dirs::make(txn, from.0, from.1, &new, FileKind::CharDevice, |_| {})?;
    }
    Ok(FsReply::Done)
}

/// Records the change event for the old name of a renamed inode.
pub fn record_from(txn: &mut Txn<'_>, from: (Ino, &Name), source: Entry, to: (Ino, &Name)) -> TxnResult<()> {
    let what = What::RenameFrom { dir: to.0, name: to.1.clone() };
    journal::record(txn, from.0, from.1, (source.ino, source.kind), what)
}

/// Records the change event for the new name of a renamed inode.
pub fn record_to(txn: &mut Txn<'_>, from: (Ino, &Name), source: Entry, to: (Ino, &Name)) -> TxnResult<()> {
    if source.kind == FileKind::Directory {
        txn.effects.moves.push(Move { dir: source.ino, is_removed: false });
    }
    let what = What::RenameTo { dir: from.0, name: from.1.clone() };
    journal::record(txn, to.0, to.1, (source.ino, source.kind), what)
}

/// Whether `dir` is `top` or below it.
fn is_within(txn: &Txn<'_>, mut dir: Ino, top: Ino) -> TxnResult<bool> {
    let mut ascent = Ascent::default();
    while dir != top {
        ascent.visit(dir)?;
        if dir == Ino::ROOT {
            return Ok(false);
        }
        dir = txn.dir(dir)?.parent;
    }
    Ok(true)
}

/// Updates the times of the source and target directories, and writes them. `to_dir` is `None` if they are the same.
fn write_dirs(
    txn: &mut Txn<'_>,
    from: Ino,
    mut from_dir: Inode,
    to: Ino,
    to_dir: Option<Inode>,
) -> TxnResult<()> {
    touch_mtime(&mut from_dir, txn.at);
    txn.put_inode(from, &from_dir)?;
    if let Some(mut to_dir) = to_dir {
        touch_mtime(&mut to_dir, txn.at);
        txn.put_inode(to, &to_dir)?;
    }
    Ok(())
}

/// Advances the ctime of the moved inode, and sets the parent of a directory.
fn update_moved_inode(txn: &mut Txn<'_>, ino: Ino, parent: Ino) -> TxnResult<()> {
    let mut inode = txn.inode(ino)?;
    if inode.kind == FileKind::Directory {
        inode.parent = parent;
    }
    touch_ctime(&mut inode, txn.at);
    txn.put_inode(ino, &inode)
}

/// Moves the link of a subdirectory from `from_dir` to `to_dir`.
fn move_link(from_dir: &mut Inode, to_dir: &mut Inode) -> Result<(), FsError> {
    if to_dir.nlink == MAX_DIR_LINKS {
        return Err(FsError::TooManyLinks);
    }
    from_dir.nlink = from_dir.nlink.saturating_sub(1);
    to_dir.nlink += 1;
    Ok(())
}

/// Renames to a name that does not exist.
fn move_to_new_name(txn: &mut Txn<'_>, from: (Ino, &Name), source: Entry, to: (Ino, &Name)) -> TxnResult<()> {
    let mut from_dir = txn.dir(from.0)?;
    remove_entry(txn, from.0, &mut from_dir, from.1, &source)?;
    if from.0 == to.0 {
        put_entry(txn, to.0, to.1, source)?;
        from_dir.size += 1;
        write_dirs(txn, from.0, from_dir, to.0, None)?;
    } else {
        let mut to_dir = txn.dir(to.0)?;
        if source.kind == FileKind::Directory {
            move_link(&mut from_dir, &mut to_dir)?;
        }
        add_entry(txn, to.0, &mut to_dir, to.1, source.ino, source.kind)?;
        write_dirs(txn, from.0, from_dir, to.0, Some(to_dir))?;
    }
    record_from(txn, from, source, to)?;
    record_to(txn, from, source, to)?;
    update_moved_inode(txn, source.ino, to.0)
}

/// Renames over the entry of another inode.
fn replace(
    txn: &mut Txn<'_>,
    from: (Ino, &Name),
    source: Entry,
    to: (Ino, &Name),
    target: Entry,
) -> TxnResult<()> {
    let source_is_dir = source.kind == FileKind::Directory;
    match (source_is_dir, target.kind == FileKind::Directory) {
        (true, false) => return Err(FsError::NotDirectory.into()),
        (false, true) => return Err(FsError::IsDirectory.into()),
        (true, true) if txn.inode(target.ino)?.size > 0 => return Err(FsError::NotEmpty.into()),
        _ => {}
    }
    let mut from_dir = txn.dir(from.0)?;
    remove_entry(txn, from.0, &mut from_dir, from.1, &source)?;
    if source_is_dir {
        // The moved directory takes over the replaced directory's link in `to`, so only `from` loses a link.
        from_dir.nlink = from_dir.nlink.saturating_sub(1);
    }
    remove_back_link(txn, to.0, &target)?;
    put_entry(txn, to.0, to.1, Entry { cookie: target.cookie, ..source })?;
    let to_dir = if from.0 == to.0 { None } else { Some(txn.dir(to.0)?) };
    let parent_mtime = to_dir.as_ref().unwrap_or(&from_dir).mtime;
    write_dirs(txn, from.0, from_dir, to.0, to_dir)?;
    if !trash::move_to_trash(txn, trash::Removed { parent: to.0, name: to.1, parent_mtime }, target)? {
        drop_link(txn, target.ino)?;
    }
    record_from(txn, from, source, to)?;
    record_to(txn, from, source, to)?;
    update_moved_inode(txn, source.ino, to.0)
}

/// Swaps the inodes of two entries.
fn exchange(
    txn: &mut Txn<'_>,
    from: (Ino, &Name),
    source: Entry,
    to: (Ino, &Name),
    target: Entry,
) -> TxnResult<()> {
    if target.kind == FileKind::Directory && is_within(txn, from.0, target.ino)? {
        return Err(FsError::Invalid.into());
    }
    remove_back_link(txn, from.0, &source)?;
    remove_back_link(txn, to.0, &target)?;
    put_entry(txn, from.0, from.1, Entry { cookie: source.cookie, ..target })?;
    put_entry(txn, to.0, to.1, Entry { cookie: target.cookie, ..source })?;
    let mut from_dir = txn.dir(from.0)?;
    let to_dir = if from.0 == to.0 {
        None
    } else {
        let mut to_dir = txn.dir(to.0)?;
        match (source.kind == FileKind::Directory, target.kind == FileKind::Directory) {
            (true, false) => move_link(&mut from_dir, &mut to_dir)?,
            (false, true) => move_link(&mut to_dir, &mut from_dir)?,
            _ => {}
        }
        Some(to_dir)
    };
    write_dirs(txn, from.0, from_dir, to.0, to_dir)?;
    record_to(txn, from, source, to)?;
    record_to(txn, to, target, from)?;
    update_moved_inode(txn, source.ino, to.0)?;
    update_moved_inode(txn, target.ino, from.0)
}
