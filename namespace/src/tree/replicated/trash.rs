//! The trash. Below a directory with a trash rule, a file that would lose its last link is moved instead.
//!
//! ```text
//!   DIR/a/b/name  --unlink, or a rename over it-->  DIR/.trash/2026-12-19/a/b/name
//! ```
//!
//! 1. The trash gives no user more access. Each directory in it has the owner, group, mode and ACLs of its original,
//!    and a day's directory has those of `DIR`. If the original has changed since, a second directory with a numeric
//!    suffix is created (`trash_preserves_directory_permissions`).
//! 2. A removal never fails because of the trash. A file that cannot be moved there is freed
//!    (`file_that_the_trash_cannot_take_is_freed`).
//! 3. A file's path in the trash gives its original path, even if other files have had the same name
//!    (`trash_records_the_path_of_every_removed_file`).
//! 4. Only the state machine creates, renames or replaces `DIR/.trash`, so no user can substitute another directory
//!    (`users_cannot_create_or_replace_the_trash`). A file that is removed from the trash is freed.
//! 5. If no directory has a rule, a removal reads no extra record, because the rules are in memory.
//! 6. A removed directory has a counterpart in the trash, even if it held no file (`removed_directory_is_kept`).
//! 7. A rule above a volume applies inside it, but the files go to a `.trash` in the volume's root
//!    (`volume_has_its_own_trash`).
//!
//! This module does not decide when files expire. [`crate::reclaim`] knows the time and the free space, and proposes
//! [`discard`].

use std::collections::{BTreeMap, BTreeSet};

use crate::gates::TRASH_KEEPS_DIRECTORIES;
use bytes::Bytes;
use wire::id::Ino;
use wire::meta::trash::{Day, numbered_name};
use wire::meta::{
    FLAGS_XATTR, FileKind, FsReply, Name, TRASH_NAME, Timestamp, TrashRule, TrashSetting, What,
};
use wire::status::{FsError, Status};

use crate::command::Outcome;
use crate::config::{TRASH_DEPTH, TRASHES};
use crate::error::Error;
use crate::store::records::{BackLink, Entry, Inode, Listed, Trash, Trashes, decode};
use crate::store::{Read, keys};
use crate::tree::replicated::ascent::Ascent;
use crate::tree::replicated::dirs::{FIRST_COOKIE, MAX_DIR_LINKS, add_entry, drop_link, remove_entry};
use crate::tree::replicated::files::{touch_ctime, touch_mtime};
use crate::tree::replicated::queries::path;
use crate::tree::replicated::{counterparts, flags, inode_numbers, journal, rename, xattrs};
use crate::txn::{Txn, TxnError, TxnResult, load};

/// The permission bits of `.trash`. The directories of the days control access.
const TRASH_DIR_MODE: u16 = 0o755;
/// The prefixes of the extended attributes that control access.
const ACCESS_XATTR_PREFIXES: [&[u8]; 2] = [b"system.", b"security."];
/// The highest numeric suffix that is tried for a name.
const MAX_SUFFIX: u32 = 1 << 20;

/// The trash records of all directories.
///
/// # Errors
/// The state cannot be read.
pub fn read(state: &(impl Read + ?Sized)) -> Result<Trashes, Error> {
    Ok(load(state, keys::TRASHES)?.unwrap_or_default())
}

/// Lists the directories that have a rule of their own, or only the directory `of`.
pub fn list(state: &dyn Read, of: Option<Ino>) -> TxnResult<FsReply> {
    let mut dirs = BTreeMap::new();
    let mut settings = Vec::new();
    for (dir, Trash { rule, .. }) in read(state)? {
        if rule != TrashRule::AsAbove && of.is_none_or(|of| of == dir) {
            let path = path(state, dir, &mut dirs)?.unwrap_or_default().into();
            settings.push(TrashSetting { dir, path, rule });
        }
    }
    Ok(FsReply::Trashes(settings))
}

/// The directories whose trash may lose files early. The trash of a volume without a rule follows the rule above it.
///
/// # Errors
/// The state cannot be read.
pub fn freed_early(state: &dyn Read, trashes: &Trashes) -> Result<BTreeSet<Ino>, Error> {
    let rule_of = |mut dir: Ino| -> Result<TrashRule, Error> {
        for _ in 0..TRASH_DEPTH {
            let rule = trashes.get(&dir).map_or(TrashRule::AsAbove, |trash| trash.rule);
            match load::<Inode>(state, &keys::inode(dir))? {
                Some(inode) if rule == TrashRule::AsAbove && dir != Ino::ROOT => dir = inode.parent,
                _ => return Ok(rule),
            }
        }
        Ok(TrashRule::AsAbove)
    };
    let mut early = BTreeSet::new();
    for dir in trashes.keys() {
        if matches!(rule_of(*dir)?, TrashRule::Keep { frees_early, .. } if *frees_early) {
            early.insert(*dir);
        }
    }
    Ok(early)
}

/// Whether a directory is the `.trash` of its parent.
pub fn is_trash_dir(txn: &Txn<'_>, ino: Ino, parent: Ino) -> bool {
    txn.trashes.get(&parent).is_some_and(|trash| trash.home == ino)
}

/// Rejects the name `.trash` in a directory that has a trash, or a rule that needs one.
pub fn check_name(txn: &Txn<'_>, parent: Ino, name: &Name) -> Result<(), FsError> {
    let has_one = |trash: &Trash| trash.home != Ino(0) || matches!(trash.rule, TrashRule::Keep { .. });
    let is_taken = name.as_bytes() == TRASH_NAME && txn.trashes.get(&parent).is_some_and(has_one);
    if is_taken { Err(FsError::NotPermitted) } else { Ok(()) }
}

/// Drops the rule of a removed directory. If the directory was a `.trash`, its parent no longer has one.
pub fn forget(txn: &mut Txn<'_>, ino: Ino, parent: Ino) {
    let is_home = is_trash_dir(txn, ino, parent);
    if !is_home && !txn.trashes.contains_key(&ino) {
        return;
    }
    let trashes = trashes_mut(txn);
    trashes.remove(&ino);
    if is_home && let Some(trash) = trashes.get_mut(&parent) {
        trash.home = Ino(0);
        if trash.rule == TrashRule::AsAbove {
            trashes.remove(&parent);
        }
    }
}

fn trashes_mut<'a>(txn: &'a mut Txn<'_>) -> &'a mut Trashes {
    std::sync::Arc::make_mut(&mut txn.trashes)
}

/// The result of looking up a directory's `.trash`.
enum TrashDir {
    Exists(Ino),
    /// It has yet to be created.
    Missing,
    /// An inode that cannot serve as the trash has its name.
    NameTaken,
}

/// Looks up a directory's `.trash`. An existing directory of that name is adopted if only root can have written to it.
fn home(txn: &Txn<'_>, dir: Ino) -> TxnResult<TrashDir> {
    let Some(entry) = txn.entry(dir, &trash_name()?)? else { return Ok(TrashDir::Missing) };
    if is_trash_dir(txn, entry.ino, dir) {
        return Ok(TrashDir::Exists(entry.ino));
    }
    let inode = txn.inode(entry.ino)?;
    let is_root_only =
        inode.uid == 0 && inode.mode & 0o022 == 0 && access_xattrs(txn, entry.ino, &inode)?.is_empty();
    let is_usable =
        inode.kind == FileKind::Directory && is_root_only && !txn.trashes.contains_key(&entry.ino);
    Ok(if is_usable { TrashDir::Exists(entry.ino) } else { TrashDir::NameTaken })
}

fn trash_name() -> TxnResult<Name> {
    Ok(Name::new(TRASH_NAME).map_err(|_| Status::Malformed)?)
}

/// The inode from which a directory's `.trash` is copied.
fn trash_dir_template(dir: &Inode) -> Inode {
    Inode { uid: 0, gid: 0, mode: TRASH_DIR_MODE, xattrs: 0, ..dir.clone() }
}

/// Sets the rule for files that lose their last link in a directory or below it.
pub fn set(txn: &mut Txn<'_>, ino: Ino, rule: TrashRule) -> TxnResult<FsReply> {
    txn.live_dir(ino)?;
    if is_in_trash(txn, ino)? {
        return Err(FsError::Invalid.into());
    }
    let before = txn.trashes.get(&ino).copied();
    if before.is_none() && txn.trashes.len() >= TRASHES {
        return Err(FsError::NoSpace.into());
    }
    let mut trash = before.unwrap_or(Trash { rule, for_s: 0, home: Ino(0) });
    trash.rule = rule;
    if let TrashRule::Keep { for_s, .. } = rule {
        if for_s == 0 {
            return Err(Status::Malformed.into());
        }
        trash.for_s = for_s;
        trash.home = match home(txn, ino)? {
            TrashDir::Exists(home) => home,
            TrashDir::Missing => {
                let dir = txn.dir(ino)?;
                if dir.nlink == MAX_DIR_LINKS {
                    return Err(FsError::TooManyLinks.into());
                }
                make(txn, ino, &trash_name()?, (ino, &trash_dir_template(&dir)))?
            }
            TrashDir::NameTaken => return Err(FsError::Exists.into()),
        };
    }
    trashes_mut(txn).insert(ino, trash);
    remove_if_unused(txn, ino)?;
    let mut dir = txn.dir(ino)?;
    touch_ctime(&mut dir, txn.at);
    txn.put_inode(ino, &dir)?;
    journal::record_inode(txn, ino, FileKind::Directory, What::SetXattr)?;
    Ok(FsReply::Done)
}

/// Removes a `.trash` and its record, if it is empty and the rule no longer moves files there.
fn remove_if_unused(txn: &mut Txn<'_>, of: Ino) -> TxnResult<()> {
    let Some(Trash { rule, home, .. }) = txn.trashes.get(&of).copied() else { return Ok(()) };
    if matches!(rule, TrashRule::Keep { .. }) {
        return Ok(());
    }
    let name = trash_name()?;
    match txn.entry(of, &name)? {
        Some(entry) if entry.ino == home => {
            if txn.inode(home)?.size == 0 && !flags::protect_entry(txn, of, home)? {
                free(txn, of, &name, &entry)?;
            }
        }
        _ if rule == TrashRule::AsAbove => drop(trashes_mut(txn).remove(&of)),
        _ if home == Ino(0) => {}
        // The `.trash` has disappeared without an update of its record.
        _ => drop(trashes_mut(txn).insert(of, Trash { rule, for_s: 0, home: Ino(0) })),
    }
    Ok(())
}

/// Removes an entry, bypassing the trash. A directory must be empty.
fn free(txn: &mut Txn<'_>, parent: Ino, name: &Name, entry: &Entry) -> TxnResult<()> {
    let mut dir = txn.dir(parent)?;
    remove_entry(txn, parent, &mut dir, name, entry)?;
    let what = if entry.kind == FileKind::Directory {
        dir.nlink = dir.nlink.saturating_sub(1);
        What::Rmdir
    } else {
        What::Unlink
    };
    touch_mtime(&mut dir, txn.at);
    txn.put_inode(parent, &dir)?;
    drop_link(txn, entry.ino)?;
    journal::record(txn, parent, name, (entry.ino, entry.kind), what)
}

/// Whether a directory is a `.trash` or below one.
pub fn is_in_trash(txn: &Txn<'_>, mut at: Ino) -> TxnResult<bool> {
    let mut ascent = Ascent::default();
    while at != Ino::ROOT {
        ascent.visit(at)?;
        let parent = txn.dir(at)?.parent;
        if is_trash_dir(txn, at, parent) {
            return Ok(true);
        }
        at = parent;
    }
    Ok(false)
}

/// The extended attributes of an inode that control access.
fn access_xattrs(txn: &Txn<'_>, ino: Ino, inode: &Inode) -> TxnResult<Vec<(Vec<u8>, Bytes)>> {
    let mut access_xattrs = Vec::new();
    if inode.xattrs > 0 {
        for prefix in ACCESS_XATTR_PREFIXES {
            for (key, value) in txn.all(&keys::xattr(ino, prefix))? {
                if keys::rest(&key) != FLAGS_XATTR {
                    access_xattrs.push((keys::rest(&key).to_vec(), decode(&key, &value)?));
                }
            }
        }
    }
    Ok(access_xattrs)
}

/// Whether two directories give every user the same access.
fn have_same_access(
    txn: &Txn<'_>,
    (one, of_one): (Ino, &Inode),
    (other, of_other): (Ino, &Inode),
) -> TxnResult<bool> {
    let access = |inode: &Inode| (inode.uid, inode.gid, inode.mode);
    Ok(access(of_one) == access(of_other)
        && access_xattrs(txn, one, of_one)? == access_xattrs(txn, other, of_other)?)
}

/// Creates an empty directory with the owner, mode and access attributes of `model`.
fn make(txn: &mut Txn<'_>, parent: Ino, name: &Name, (like, model): (Ino, &Inode)) -> TxnResult<Ino> {
    let ino = inode_numbers::allocate(txn);
    txn.counters.inodes += 1;
    let mut inode = Inode {
        nlink: 2,
        size: 0,
        allocated_bytes: 0,
        atime: txn.at,
        mtime: txn.at,
        ctime: txn.at,
        btime: txn.at,
        mtime_set: None,
        xattrs: 0,
        xattr_list_bytes: 0,
        parent,
        next_cookie: FIRST_COOKIE,
        is_volume: false.into(),
        data: Default::default(),
        known_holes: Default::default(),
        epochs: Default::default(),
        overwrites: Default::default(),
        ..model.clone()
    };
    for (attribute, value) in access_xattrs(txn, like, model)? {
        xattrs::put(txn, ino, &mut inode, &attribute, &value)?;
    }
    txn.put_inode(ino, &inode)?;
    link_into(txn, parent, name, (ino, FileKind::Directory))?;
    journal::record(txn, parent, name, (ino, FileKind::Directory), What::Mkdir)?;
    Ok(ino)
}

/// Adds an entry to a directory, and writes the directory.
fn link_into(txn: &mut Txn<'_>, parent: Ino, name: &Name, (ino, kind): (Ino, FileKind)) -> TxnResult<()> {
    let mut dir = txn.dir(parent)?;
    if kind == FileKind::Directory {
        dir.nlink += 1;
    }
    add_entry(txn, parent, &mut dir, name, ino, kind)?;
    // The parent of `.trash` is not in the trash.
    if name.as_bytes() != TRASH_NAME && counterparts::keeps_mtime(txn, &dir) {
        touch_ctime(&mut dir, txn.at);
    } else {
        touch_mtime(&mut dir, txn.at);
    }
    txn.put_inode(parent, &dir)
}

/// An entry that the current command has removed or replaced.
#[derive(Debug, Clone, Copy)]
pub struct Removed<'a> {
    /// Its directory.
    pub parent: Ino,
    /// Its name.
    pub name: &'a Name,
    /// The mtime of its directory before the removal.
    pub parent_mtime: Timestamp,
}

/// Moves an inode to the trash if it has just lost its last entry and a rule applies. Its link count must still include
/// that entry. Returns whether it was moved.
pub fn move_to_trash(txn: &mut Txn<'_>, removed: Removed<'_>, entry: Entry) -> TxnResult<bool> {
    if txn.trashes.is_empty() || !matches!(entry.kind, FileKind::File | FileKind::Symlink) {
        return Ok(false);
    }
    let Some(plan) = unless_damaged(plan_file(txn, removed, entry))? else { return Ok(false) };
    let at = make_missing(txn, &plan)?;
    let from = (removed.parent, removed.name);
    let to = (at, plan.slot.name.as_ref().unwrap_or(removed.name));
    link_into(txn, at, to.1, (entry.ino, entry.kind))?;
    let mut inode = txn.inode(entry.ino)?;
    touch_ctime(&mut inode, txn.at);
    txn.put_inode(entry.ino, &inode)?;
    rename::record_from(txn, from, entry, to)?;
    rename::record_to(txn, from, entry, to)?;
    Ok(true)
}

/// Gives a directory that has just lost its entry a counterpart in the trash, if a rule applies. The caller frees the
/// directory itself, so that a process inside it cannot create files in the trash.
pub fn keep_directory(txn: &mut Txn<'_>, removed: Removed<'_>, ino: Ino) -> TxnResult<()> {
    if txn.trashes.is_empty()
        || txn.map.version() < TRASH_KEEPS_DIRECTORIES
        || is_trash_dir(txn, ino, removed.parent)
    {
        return Ok(());
    }
    let Some(plan) = unless_damaged(plan_directory(txn, removed, ino))? else { return Ok(()) };
    let counterpart = make_missing(txn, &plan)?;
    let user_xattrs = |dir| unless_damaged(counterparts::user_xattrs(txn, dir).map(Some));
    match user_xattrs(counterpart)?.zip(user_xattrs(ino)?) {
        Some((old, new)) => counterparts::replace_xattrs(txn, counterpart, &old, &new),
        None => Ok(()),
    }
}

/// Damage in the directories must not fail a removal. `check` reports it.
fn unless_damaged<T>(found: TxnResult<Option<T>>) -> TxnResult<Option<T>> {
    match found {
        Err(TxnError::Status(_) | TxnError::Store(Error::Corrupt { .. })) => Ok(None),
        found => found,
    }
}

/// The destination of a file in the trash, and the directories to create for it.
struct Plan {
    /// The directory that has the trash.
    of: (Ino, Inode),
    /// How long the rule keeps files, in seconds.
    for_s: u32,
    /// The components of the path that have no directory in the trash yet.
    missing: Vec<Component>,
    slot: Slot,
}

/// Decides whether a file moves to the trash, and where.
fn plan_file(txn: &Txn<'_>, removed: Removed<'_>, entry: Entry) -> TxnResult<Option<Plan>> {
    let inode = txn.inode(entry.ino)?;
    if inode.nlink != 1 {
        return Ok(None);
    }
    // An empty file that is open for writing is a lock file or a temporary file. Freeing it loses no data.
    if inode.kind == FileKind::File && inode.size == 0 && txn.any(&keys::writers(entry.ino))? {
        return Ok(None);
    }
    let Some((components, for_s)) = path_components(txn, removed, &inode)? else { return Ok(None) };
    plan(txn, components, for_s, Some(removed.name))
}

/// Decides whether a directory gets a counterpart in the trash, and where.
fn plan_directory(txn: &Txn<'_>, removed: Removed<'_>, ino: Ino) -> TxnResult<Option<Plan>> {
    let inode = txn.inode(ino)?;
    let Some((mut components, for_s)) = path_components(txn, removed, &inode)? else { return Ok(None) };
    components.push(Component { dir: (ino, inode), name: removed.name.clone() });
    plan(txn, components, for_s, None)
}

fn plan(
    txn: &Txn<'_>,
    mut components: Vec<Component>,
    for_s: u32,
    file: Option<&Name>,
) -> TxnResult<Option<Plan>> {
    let Some(slot) = find_slot(txn, &components, file)? else { return Ok(None) };
    let Some(of) = components.first().map(|component| component.dir.clone()) else { return Ok(None) };
    let missing = components.split_off(components.len().saturating_sub(slot.missing.len()));
    Ok(Some(Plan { of, for_s, missing, slot }))
}

/// Creates the missing directories of a plan. Returns the deepest directory of the path.
fn make_missing(txn: &mut Txn<'_>, plan: &Plan) -> TxnResult<Ino> {
    let Plan { of: (of, dir), for_s, missing, slot } = plan;
    let home = match slot.home {
        Some(home) => home,
        None => make(txn, *of, &trash_name()?, (*of, &trash_dir_template(dir)))?,
    };
    // The root of a volume can have a trash without a rule of its own.
    let known = txn.trashes.get(of).copied();
    let trash = Trash { rule: known.map_or(TrashRule::AsAbove, |known| known.rule), for_s: *for_s, home };
    if known != Some(trash) {
        trashes_mut(txn).insert(*of, trash);
    }
    let mut at = slot.at.unwrap_or(home);
    for (name, component) in slot.missing.iter().zip(missing) {
        at = make(txn, at, name, (component.dir.0, &component.dir.1))?;
        // A day's directory has its own times.
        if component.dir.0 != *of {
            counterparts::copy_times(txn, at, &component.dir.1)?;
        }
    }
    Ok(at)
}

/// A directory on the original path of a file.
struct Component {
    dir: (Ino, Inode),
    /// Its name in the trash, without a numeric suffix.
    name: Name,
}

/// The directories from the one with the trash down to that of the entry, and for how many seconds the rule keeps
/// files. The first directory is named after the day. `None` if no rule applies, or the removed inode is too young.
fn path_components(
    txn: &Txn<'_>,
    removed: Removed<'_>,
    inode: &Inode,
) -> TxnResult<Option<(Vec<Component>, u32)>> {
    let mut dirs: Vec<(Ino, Inode)> = Vec::new();
    let mut at = removed.parent;
    while dirs.len() <= TRASH_DEPTH {
        let mut dir = txn.dir(at)?;
        if at == removed.parent {
            dir.mtime = removed.parent_mtime;
        }
        let up = dir.parent;
        if is_trash_dir(txn, at, up) {
            return Ok(None);
        }
        dirs.push((at, dir));
        match txn.trashes.get(&at).map(|trash| trash.rule) {
            Some(TrashRule::Free) => return Ok(None),
            Some(TrashRule::Keep { min_age_s, for_s, .. }) => {
                if txn.at.secs.saturating_sub(inode.btime.secs) < i64::from(min_age_s) {
                    return Ok(None);
                }
                if let Some(root) = dirs.iter().position(|(_, dir)| *dir.is_volume) {
                    dirs.truncate(root + 1);
                }
                return Ok(Some((name_components(txn, dirs)?, for_s)));
            }
            _ if at == Ino::ROOT => return Ok(None),
            _ => at = up,
        }
    }
    Ok(None)
}

/// Turns directories in bottom-up order into named components in top-down order.
fn name_components(txn: &Txn<'_>, dirs: Vec<(Ino, Inode)>) -> TxnResult<Vec<Component>> {
    let day = Day::of(txn.at.secs).to_string();
    let mut name = Name::new(day.into_bytes()).map_err(|_| Status::Malformed)?;
    let mut components = Vec::with_capacity(dirs.len());
    for dir in dirs.into_iter().rev() {
        if !components.is_empty() {
            name = name_of(txn, dir.0)?;
        }
        components.push(Component { dir, name: name.clone() });
    }
    Ok(components)
}

/// The name of a directory, or `#INODE` if the name is unknown.
fn name_of(txn: &Txn<'_>, ino: Ino) -> TxnResult<Name> {
    if let Some(link) = txn.load::<BackLink>(&keys::back_link(ino))?
        && let Some(listed) = txn.load::<Listed>(&keys::listed(link.parent, link.cookie))?
        && listed.ino == ino
    {
        return Ok(listed.name);
    }
    Ok(Name::new(format!("#{ino}").into_bytes()).map_err(|_| Status::Malformed)?)
}

/// A free name in the trash.
struct Slot {
    /// The `.trash` directory, if it exists.
    home: Option<Ino>,
    /// The deepest directory of the path that exists in the trash. `None` stands for `.trash` itself.
    at: Option<Ino>,
    /// The names of the directories to create below it.
    missing: Vec<Name>,
    /// The name of the file. `None` if the path ends with a directory.
    name: Option<Name>,
}

/// Finds directories in the trash that match the originals or can be created, and a free name for a file in the last.
fn find_slot(txn: &Txn<'_>, components: &[Component], file: Option<&Name>) -> TxnResult<Option<Slot>> {
    let Some((first, rest)) = components.split_first() else { return Ok(None) };
    let home = match home(txn, first.dir.0)? {
        TrashDir::Exists(home) => home,
        TrashDir::Missing if !can_add_subdir(txn, first.dir.0, &first.dir.1)? => return Ok(None),
        TrashDir::Missing => {
            let missing =
                components.iter().filter_map(|component| numbered_name(&component.name, 1)).collect();
            let name = file.and_then(|name| numbered_name(name, 1));
            return Ok(Some(Slot { home: None, at: None, missing, name }));
        }
        TrashDir::NameTaken => return Ok(None),
    };
    // If the path does not fit into the day's directory, the day gets another directory with a suffix.
    find_suffix(|number| {
        let Some(day) = numbered_name(&first.name, number) else { return Ok(None) };
        let Some(day) = match_component(txn, home, day, first)? else { return Ok(None) };
        let mut slot = Slot { home: Some(home), at: None, missing: Vec::new(), name: None };
        slot.descend(day);
        for component in rest {
            let found = match slot.at.filter(|_| slot.missing.is_empty()) {
                None => numbered_name(&component.name, 1).map(Found::Free),
                Some(at) => find_suffix(|number| match numbered_name(&component.name, number) {
                    Some(name) => match_component(txn, at, name, component),
                    None => Ok(None),
                })?,
            };
            let Some(found) = found else { return Ok(None) };
            slot.descend(found);
        }
        let Some(name) = file else { return Ok(Some(slot)) };
        let name = match slot.at.filter(|_| slot.missing.is_empty()) {
            None => numbered_name(name, 1),
            Some(at) => find_suffix(|number| {
                let Some(name) = numbered_name(name, number) else { return Ok(None) };
                Ok(txn.entry(at, &name)?.is_none().then_some(name))
            })?,
        };
        Ok(name.map(|name| Slot { name: Some(name), ..slot }))
    })
}

/// The directory in the trash for one component of a path.
enum Found {
    Exists(Ino),
    /// The directory can be created under this name.
    Free(Name),
}

impl Slot {
    fn descend(&mut self, found: Found) {
        match found {
            Found::Exists(ino) => self.at = Some(ino),
            Found::Free(name) => self.missing.push(name),
        }
    }
}

/// Checks whether a name in the trash can serve for a component: it is free, or is a directory with the same access.
fn match_component(
    txn: &Txn<'_>,
    parent: Ino,
    name: Name,
    component: &Component,
) -> TxnResult<Option<Found>> {
    let Some(entry) = txn.entry(parent, &name)? else {
        return Ok(can_add_subdir(txn, parent, &txn.dir(parent)?)?.then_some(Found::Free(name)));
    };
    if entry.kind != FileKind::Directory {
        return Ok(None);
    }
    let inode = txn.dir(entry.ino)?;
    if flags::of(txn, entry.ino, &inode)?.immutable {
        return Ok(None);
    }
    let (ino, model) = &component.dir;
    Ok(have_same_access(txn, (entry.ino, &inode), (*ino, model))?.then_some(Found::Exists(entry.ino)))
}

/// Whether a directory can get another subdirectory.
fn can_add_subdir(txn: &Txn<'_>, ino: Ino, dir: &Inode) -> TxnResult<bool> {
    Ok(dir.nlink < MAX_DIR_LINKS && !flags::of(txn, ino, dir)?.immutable)
}

/// Returns the result of `probe` for suffix 1, or for a suffix whose predecessor has none. An exponential search keeps
/// the probes few, however many suffixes are taken.
fn find_suffix<T>(mut probe: impl FnMut(u32) -> TxnResult<Option<T>>) -> TxnResult<Option<T>> {
    let (mut taken, mut number) = (0, 1);
    let mut found = loop {
        if let Some(found) = probe(number)? {
            break found;
        }
        if number >= MAX_SUFFIX {
            return Ok(None);
        }
        (taken, number) = (number, number * 2);
    };
    while number - taken > 1 {
        let middle = taken + (number - taken) / 2;
        match probe(middle)? {
            Some(earlier) => (found, number) = (earlier, middle),
            None => taken = middle,
        }
    }
    Ok(Some(found))
}

/// Permanently removes entries from the trash of directory `of`. It skips entries that have left the trash, directories
/// that are not empty, and entries that file flags protect.
pub fn discard(txn: &mut Txn<'_>, of: Ino, names: &[(Ino, Name)]) -> TxnResult<Outcome> {
    match discard_all(txn, of, names) {
        // A corrupt record must not stop the state machine, because the command would be retried forever.
        Err(TxnError::Store(Error::Corrupt { .. })) => Err(Status::Malformed.into()),
        done => done,
    }
}

fn discard_all(txn: &mut Txn<'_>, of: Ino, names: &[(Ino, Name)]) -> TxnResult<Outcome> {
    let (mut removed, mut bytes) = (0, 0u64);
    let home = txn.trashes.get(&of).map_or(Ino(0), |trash| trash.home);
    let mut within = BTreeSet::from([home]);
    for (parent, name) in names {
        if home == Ino(0) || !is_within(txn, *parent, &mut within)? {
            continue;
        }
        let Some(entry) = txn.entry(*parent, name)? else { continue };
        let Some(inode) = txn.load::<Inode>(&keys::inode(entry.ino))? else { continue };
        let has_entries = inode.kind == FileKind::Directory && (inode.size > 0 || *inode.is_volume);
        if has_entries || flags::protect_entry(txn, *parent, entry.ino)? {
            continue;
        }
        if inode.nlink == 1 {
            bytes = bytes.saturating_add(inode.allocated_bytes);
        }
        free(txn, *parent, name, &entry)?;
        removed += 1;
    }
    remove_if_unused(txn, of)?;
    Ok(Outcome::Discarded { names: removed, bytes })
}

/// Whether a directory is in `known` or below one that is. If so, the directories in between are added to `known`.
fn is_within(txn: &Txn<'_>, from: Ino, known: &mut BTreeSet<Ino>) -> TxnResult<bool> {
    let (mut at, mut visited, mut ascent) = (from, Vec::new(), Ascent::default());
    while !known.contains(&at) {
        let Some(inode) = txn.load::<Inode>(&keys::inode(at))? else { return Ok(false) };
        if at == Ino::ROOT
            || inode.kind != FileKind::Directory
            || inode.nlink == 0
            || ascent.visit(at).is_err()
        {
            return Ok(false);
        }
        visited.push(at);
        at = inode.parent;
    }
    known.extend(visited);
    Ok(true)
}
