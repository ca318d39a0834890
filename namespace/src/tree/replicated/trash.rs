//! The trash: a file that would lose its last name is moved instead, where a directory above it says so.
//!
//! ```text
//!   DIR/a/b/name  --unlink, or another file gets the name-->  DIR/.trash/2026-12-19/a/b/name
//! ```
//!
//! 1. Nobody gets at more by it. A directory of the trash has owner, group, mode and access lists of the one it stands for, that of a day those of DIR;
//!    where the original was changed since, another one with a number is made (`what_was_private_stays_private`).
//! 2. Removing never fails for the trash: what can't be kept is freed (`what_cannot_be_kept_is_freed`).
//! 3. Each file can be told by its place in the trash where it was, whatever others have had its name (`what_is_removed_is_found_where_it_was`).
//! 4. The trash of DIR is made, renamed and replaced by the machine only, so nobody can put another one in its place
//!    (`nobody_takes_the_place_of_a_trash`). What is removed in it is freed.
//! 5. Where no directory says anything, removing reads nothing more than without all this: what they say is in memory.
//!
//! Not here: when something goes for good; that is asked for ([`discard`]) by who knows the time and the room.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use wire::id::Ino;
use wire::meta::trash::{Day, numbered};
use wire::meta::{FLAGS_XATTR, FileKind, FsReply, Name, TRASH_NAME, TrashRule, TrashSetting, What};
use wire::status::{FsError, Status};

use crate::command::Outcome;
use crate::config::{TRASH_DEPTH, TRASHES};
use crate::error::Error;
use crate::store::records::{Entry, Inode, Listed, Place, Trash, Trashes, decode};
use crate::store::{Read, keys};
use crate::tree::replicated::dirs::{FIRST_COOKIE, MAX_DIR_LINKS, add_name, drop_link, remove_name};
use crate::tree::replicated::files::{changed, modified};
use crate::tree::replicated::queries::path;
use crate::tree::replicated::{flags, inode_numbers, journal, rename, xattrs};
use crate::txn::{Do, Fail, Txn, load};

/// Permission bits of a trash. Who may do what in it is said by the days.
const HOME_MODE: u16 = 0o755;
/// Attributes that say who may do what.
const RIGHTS: [&[u8]; 2] = [b"system.", b"security."];
/// Numbers are tried up to this one.
const MOST_NUMBER: u32 = 1 << 20;

/// What directories say.
///
/// # Errors
/// If the state can't be read.
pub fn read(state: &(impl Read + ?Sized)) -> Result<Trashes, Error> {
    Ok(load(state, keys::TRASHES)?.unwrap_or_default())
}

/// Those that say something, or only this one.
pub fn list(state: &dyn Read, of: Option<Ino>) -> Do<FsReply> {
    let mut dirs = BTreeMap::new();
    let mut told = Vec::new();
    for (dir, Trash { rule, .. }) in read(state)? {
        if rule != TrashRule::AsAbove && of.is_none_or(|of| of == dir) {
            let path = path(state, dir, &mut dirs)?.unwrap_or_default().into();
            told.push(TrashSetting { dir, path, rule });
        }
    }
    Ok(FsReply::Trashes(told))
}

/// Whether a directory is the trash of the one it is in.
pub fn is_home(txn: &Txn<'_>, ino: Ino, parent: Ino) -> bool {
    txn.trashes.get(&parent).is_some_and(|trash| trash.home == ino)
}

/// Refuses the name of a trash where there is one, or is to be.
pub fn check_name(txn: &Txn<'_>, parent: Ino, name: &Name) -> Result<(), FsError> {
    let has_one = |trash: &Trash| trash.home != Ino(0) || matches!(trash.rule, TrashRule::Keep { .. });
    let is_taken = name.as_bytes() == TRASH_NAME && txn.trashes.get(&parent).is_some_and(has_one);
    if is_taken { Err(FsError::NotPermitted) } else { Ok(()) }
}

/// A directory was removed: it says nothing any more, and is nobody's trash.
pub fn forget(txn: &mut Txn<'_>, ino: Ino, parent: Ino) {
    let is_home = is_home(txn, ino, parent);
    if !is_home && !txn.trashes.contains_key(&ino) {
        return;
    }
    let trashes = change(txn);
    trashes.remove(&ino);
    if is_home && let Some(trash) = trashes.get_mut(&parent) {
        trash.home = Ino(0);
        if trash.rule == TrashRule::AsAbove {
            trashes.remove(&parent);
        }
    }
}

fn change<'a>(txn: &'a mut Txn<'_>) -> &'a mut Trashes {
    std::sync::Arc::make_mut(&mut txn.trashes)
}

/// Where the trash of a directory is.
enum Home {
    There(Ino),
    /// It is still to be made.
    Missing,
    /// Something else has its name.
    Taken,
}

/// Looks for the trash of a directory. A directory with its name that only root can have filled becomes it.
fn home(txn: &Txn<'_>, dir: Ino) -> Do<Home> {
    let Some(entry) = txn.entry(dir, &home_name()?)? else { return Ok(Home::Missing) };
    if is_home(txn, entry.ino, dir) {
        return Ok(Home::There(entry.ino));
    }
    let inode = txn.inode(entry.ino)?;
    let is_roots = inode.uid == 0 && inode.mode & 0o022 == 0 && rights(txn, entry.ino, &inode)?.is_empty();
    let is_fit = inode.kind == FileKind::Directory && is_roots && !txn.trashes.contains_key(&entry.ino);
    Ok(if is_fit { Home::There(entry.ino) } else { Home::Taken })
}

fn home_name() -> Do<Name> {
    Ok(Name::new(TRASH_NAME).map_err(|_| Status::Malformed)?)
}

/// What the trash of a directory is like.
fn like_home(dir: &Inode) -> Inode {
    Inode { uid: 0, gid: 0, mode: HOME_MODE, xattrs: 0, ..dir.clone() }
}

/// Says what becomes of files that lose their last name in a directory and below it.
pub fn set(txn: &mut Txn<'_>, ino: Ino, rule: TrashRule) -> Do<FsReply> {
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
            Home::There(home) => home,
            Home::Missing => {
                let dir = txn.dir(ino)?;
                if dir.nlink == MAX_DIR_LINKS {
                    return Err(FsError::TooManyLinks.into());
                }
                make(txn, ino, &home_name()?, (ino, &like_home(&dir)))?
            }
            Home::Taken => return Err(FsError::Exists.into()),
        };
    }
    change(txn).insert(ino, trash);
    tidy(txn, ino)?;
    let mut dir = txn.dir(ino)?;
    changed(&mut dir, txn.at);
    txn.put_inode(ino, &dir)?;
    journal::note_inode(txn, ino, FileKind::Directory, What::SetXattr)?;
    Ok(FsReply::Done)
}

/// A trash that gets nothing any more goes when it is empty, and with it what is remembered of it.
fn tidy(txn: &mut Txn<'_>, of: Ino) -> Do<()> {
    let Some(Trash { rule, home, .. }) = txn.trashes.get(&of).copied() else { return Ok(()) };
    if matches!(rule, TrashRule::Keep { .. }) {
        return Ok(());
    }
    let name = home_name()?;
    match txn.entry(of, &name)? {
        Some(entry) if entry.ino == home => {
            if txn.inode(home)?.size == 0 && !flags::protect_entry(txn, of, home)? {
                free(txn, of, &name, &entry)?;
            }
        }
        _ if rule == TrashRule::AsAbove => drop(change(txn).remove(&of)),
        _ if home == Ino(0) => {}
        // It is gone in a way that nobody noticed.
        _ => drop(change(txn).insert(of, Trash { rule, for_s: 0, home: Ino(0) })),
    }
    Ok(())
}

/// Removes a name for good: that of a directory must be empty.
fn free(txn: &mut Txn<'_>, parent: Ino, name: &Name, entry: &Entry) -> Do<()> {
    let mut dir = txn.dir(parent)?;
    remove_name(txn, parent, &mut dir, name, entry)?;
    let what = if entry.kind == FileKind::Directory {
        dir.nlink = dir.nlink.saturating_sub(1);
        What::Rmdir
    } else {
        What::Unlink
    };
    modified(&mut dir, txn.at);
    txn.put_inode(parent, &dir)?;
    drop_link(txn, entry.ino)?;
    journal::note(txn, parent, name, (entry.ino, entry.kind), what)
}

/// Whether a directory is a trash or in one.
pub fn is_in_trash(txn: &Txn<'_>, mut at: Ino) -> Do<bool> {
    while at != Ino::ROOT {
        let parent = txn.dir(at)?.parent;
        if is_home(txn, at, parent) {
            return Ok(true);
        }
        at = parent;
    }
    Ok(false)
}

/// Attributes of an inode that say who may do what.
fn rights(txn: &Txn<'_>, ino: Ino, inode: &Inode) -> Do<Vec<(Vec<u8>, Bytes)>> {
    let mut rights = Vec::new();
    if inode.xattrs > 0 {
        for prefix in RIGHTS {
            for (key, value) in txn.all(&keys::xattr(ino, prefix))? {
                if keys::rest(&key) != FLAGS_XATTR {
                    rights.push((keys::rest(&key).to_vec(), decode(&key, &value)?));
                }
            }
        }
    }
    Ok(rights)
}

/// Whether all may do the same in two directories.
fn are_alike(txn: &Txn<'_>, (one, of_one): (Ino, &Inode), (other, of_other): (Ino, &Inode)) -> Do<bool> {
    let who = |inode: &Inode| (inode.uid, inode.gid, inode.mode);
    Ok(who(of_one) == who(of_other) && rights(txn, one, of_one)? == rights(txn, other, of_other)?)
}

/// Makes a directory like another one, but empty.
fn make(txn: &mut Txn<'_>, parent: Ino, name: &Name, (like, model): (Ino, &Inode)) -> Do<Ino> {
    let ino = inode_numbers::give(txn);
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
        ..model.clone()
    };
    for (attribute, value) in rights(txn, like, model)? {
        xattrs::put(txn, ino, &mut inode, &attribute, &value)?;
    }
    txn.put_inode(ino, &inode)?;
    enter(txn, parent, name, (ino, FileKind::Directory))?;
    journal::note(txn, parent, name, (ino, FileKind::Directory), What::Mkdir)?;
    Ok(ino)
}

/// Gives an inode a name in a directory.
fn enter(txn: &mut Txn<'_>, parent: Ino, name: &Name, (ino, kind): (Ino, FileKind)) -> Do<()> {
    let mut dir = txn.dir(parent)?;
    if kind == FileKind::Directory {
        dir.nlink += 1;
    }
    add_name(txn, parent, &mut dir, name, ino, kind)?;
    modified(&mut dir, txn.at);
    txn.put_inode(parent, &dir)
}

/// An inode has just lost this name, and counts it still. If it was the last one and there is a trash for it, it gets one there. Whether it did.
pub fn keep(txn: &mut Txn<'_>, from: (Ino, &Name), entry: Entry) -> Do<bool> {
    if txn.trashes.is_empty() || !matches!(entry.kind, FileKind::File | FileKind::Symlink) {
        return Ok(false);
    }
    match plan(txn, from, entry) {
        Ok(Some(plan)) => take(txn, from, entry, &plan).map(|()| true),
        // What is damaged above it is for `check` to tell.
        Ok(None) | Err(Fail::Status(_) | Fail::Store(Error::Corrupt { .. })) => Ok(false),
        Err(fail) => Err(fail),
    }
}

/// Where something goes, and the way that leads there.
struct Plan {
    /// The directory that has the trash.
    of: (Ino, Inode),
    /// The steps of the way that have no directory in the trash yet.
    missing: Vec<Step>,
    slot: Slot,
}

/// Looks whether something is kept, and where.
fn plan(txn: &Txn<'_>, from: (Ino, &Name), entry: Entry) -> Do<Option<Plan>> {
    let Some(mut way) = way(txn, from.0, entry)? else { return Ok(None) };
    let Some(slot) = find(txn, &way, from.1)? else { return Ok(None) };
    let Some(of) = way.first().map(|step| step.dir.clone()) else { return Ok(None) };
    let missing = way.split_off(way.len().saturating_sub(slot.missing.len()));
    Ok(Some(Plan { of, missing, slot }))
}

/// Moves what has lost its name to its place in the trash.
fn take(txn: &mut Txn<'_>, from: (Ino, &Name), entry: Entry, plan: &Plan) -> Do<()> {
    let Plan { of: (of, dir), missing, slot } = plan;
    let home = match slot.home {
        Some(home) => home,
        None => make(txn, *of, &home_name()?, (*of, &like_home(dir)))?,
    };
    if let Some(trash) = txn.trashes.get(of).filter(|trash| trash.home != home) {
        let trash = Trash { home, ..*trash };
        change(txn).insert(*of, trash);
    }
    let mut at = slot.at.unwrap_or(home);
    for (name, step) in slot.missing.iter().zip(missing) {
        at = make(txn, at, name, (step.dir.0, &step.dir.1))?;
    }
    enter(txn, at, &slot.name, (entry.ino, entry.kind))?;
    let mut inode = txn.inode(entry.ino)?;
    changed(&mut inode, txn.at);
    txn.put_inode(entry.ino, &inode)?;
    let to = (at, &slot.name);
    rename::note_from(txn, from, entry, to)?;
    rename::note_to(txn, from, entry, to)
}

/// A directory on the way to a file.
struct Step {
    dir: (Ino, Inode),
    /// What it is called in the trash, but for a number.
    name: Name,
}

/// The way to a directory from the one whose trash is for what an inode loses there: that one first, by the name of the day. `None` if there is none, or
/// the inode is not kept.
fn way(txn: &Txn<'_>, parent: Ino, entry: Entry) -> Do<Option<Vec<Step>>> {
    let inode = txn.inode(entry.ino)?;
    if inode.nlink != 1 {
        return Ok(None);
    }
    // Nothing is lost by a lock file that goes, or by a file that is to have no name while it is used.
    if inode.kind == FileKind::File && inode.size == 0 && txn.any(&keys::writers(entry.ino))? {
        return Ok(None);
    }
    let mut dirs = Vec::new();
    let mut at = parent;
    while dirs.len() <= TRASH_DEPTH {
        let dir = txn.dir(at)?;
        let up = dir.parent;
        if is_home(txn, at, up) {
            return Ok(None);
        }
        dirs.push((at, dir));
        match txn.trashes.get(&at).map(|trash| trash.rule) {
            Some(TrashRule::Free) => return Ok(None),
            Some(TrashRule::Keep { min_age_s, .. }) => {
                let lived_s = txn.at.secs.saturating_sub(inode.btime.secs);
                let is_kept = lived_s >= i64::from(min_age_s);
                return if is_kept { name_steps(txn, dirs).map(Some) } else { Ok(None) };
            }
            _ if at == Ino::ROOT => return Ok(None),
            _ => at = up,
        }
    }
    Ok(None)
}

/// Directories from below, as steps from above.
fn name_steps(txn: &Txn<'_>, dirs: Vec<(Ino, Inode)>) -> Do<Vec<Step>> {
    let day = Day::of(txn.at.secs).to_string();
    let mut name = Name::new(day.into_bytes()).map_err(|_| Status::Malformed)?;
    let mut way = Vec::with_capacity(dirs.len());
    for dir in dirs.into_iter().rev() {
        if !way.is_empty() {
            name = name_of(txn, dir.0)?;
        }
        way.push(Step { dir, name: name.clone() });
    }
    Ok(way)
}

/// The name of a directory; by its number where that is not known.
fn name_of(txn: &Txn<'_>, ino: Ino) -> Do<Name> {
    if let Some(place) = txn.load::<Place>(&keys::place(ino))?
        && let Some(listed) = txn.load::<Listed>(&keys::listed(place.parent, place.cookie))?
        && listed.ino == ino
    {
        return Ok(listed.name);
    }
    Ok(Name::new(format!("#{ino}").into_bytes()).map_err(|_| Status::Malformed)?)
}

/// Where in the trash something goes.
struct Slot {
    /// The trash, if there is one.
    home: Option<Ino>,
    /// The last directory of the way that is there; none: the trash.
    at: Option<Ino>,
    /// Names of those that are to be made below it.
    missing: Vec<Name>,
    name: Name,
}

/// Finds a place in the trash: where the directories of the way are as they were, or can be made so, and a name is free.
fn find(txn: &Txn<'_>, way: &[Step], name: &Name) -> Do<Option<Slot>> {
    let Some((first, rest)) = way.split_first() else { return Ok(None) };
    let home = match home(txn, first.dir.0)? {
        Home::There(home) => home,
        Home::Missing if !takes_directories(txn, first.dir.0, &first.dir.1)? => return Ok(None),
        Home::Missing => {
            let missing = way.iter().filter_map(|step| numbered(&step.name, 1)).collect();
            return Ok(numbered(name, 1).map(|name| Slot { home: None, at: None, missing, name }));
        }
        Home::Taken => return Ok(None),
    };
    // Where something does not fit into what there is of the day, another directory is begun for it.
    first_fit(|number| {
        let Some(day) = numbered(&first.name, number) else { return Ok(None) };
        let Some(day) = fits(txn, home, day, first)? else { return Ok(None) };
        let mut slot = Slot { home: Some(home), at: None, missing: Vec::new(), name: name.clone() };
        slot.take(day);
        for step in rest {
            let found = match slot.at.filter(|_| slot.missing.is_empty()) {
                None => numbered(&step.name, 1).map(Found::Free),
                Some(at) => first_fit(|number| match numbered(&step.name, number) {
                    Some(name) => fits(txn, at, name, step),
                    None => Ok(None),
                })?,
            };
            let Some(found) = found else { return Ok(None) };
            slot.take(found);
        }
        let name = match slot.at.filter(|_| slot.missing.is_empty()) {
            None => numbered(name, 1),
            Some(at) => first_fit(|number| {
                let Some(name) = numbered(name, number) else { return Ok(None) };
                Ok(txn.entry(at, &name)?.is_none().then_some(name))
            })?,
        };
        Ok(name.map(|name| Slot { name, ..slot }))
    })
}

/// A directory of the trash that stands for one of the way.
enum Found {
    There(Ino),
    /// By this name it can be made.
    Free(Name),
}

impl Slot {
    fn take(&mut self, found: Found) {
        match found {
            Found::There(ino) => self.at = Some(ino),
            Found::Free(name) => self.missing.push(name),
        }
    }
}

/// Whether what has this name in a directory of the trash, or could get it, can stand for a step of the way.
fn fits(txn: &Txn<'_>, parent: Ino, name: Name, step: &Step) -> Do<Option<Found>> {
    let Some(entry) = txn.entry(parent, &name)? else {
        return Ok(takes_directories(txn, parent, &txn.dir(parent)?)?.then_some(Found::Free(name)));
    };
    if entry.kind != FileKind::Directory {
        return Ok(None);
    }
    let inode = txn.dir(entry.ino)?;
    if flags::of(txn, entry.ino, &inode)?.immutable {
        return Ok(None);
    }
    let (ino, model) = &step.dir;
    Ok(are_alike(txn, (entry.ino, &inode), (*ino, model))?.then_some(Found::There(entry.ino)))
}

/// Whether a directory can get another subdirectory.
fn takes_directories(txn: &Txn<'_>, ino: Ino, dir: &Inode) -> Do<bool> {
    Ok(dir.nlink < MAX_DIR_LINKS && !flags::of(txn, ino, dir)?.immutable)
}

/// What is found by the first number, or by one behind which nothing was found: by few questions, however many numbers are taken.
fn first_fit<T>(mut ask: impl FnMut(u32) -> Do<Option<T>>) -> Do<Option<T>> {
    let (mut taken, mut number) = (0, 1);
    let mut found = loop {
        if let Some(found) = ask(number)? {
            break found;
        }
        if number >= MOST_NUMBER {
            return Ok(None);
        }
        (taken, number) = (number, number * 2);
    };
    while number - taken > 1 {
        let middle = taken + (number - taken) / 2;
        match ask(middle)? {
            Some(earlier) => (found, number) = (earlier, middle),
            None => taken = middle,
        }
    }
    Ok(Some(found))
}

/// Names in the trash of a directory go for good. What was taken out of it meanwhile stays, and so do directories that are not empty.
/// Entries that file flags protect stay too.
pub fn discard(txn: &mut Txn<'_>, of: Ino, names: &[(Ino, Name)]) -> Do<Outcome> {
    match discard_all(txn, of, names) {
        // It must not stop the machine, and would be tried again for ever.
        Err(Fail::Store(Error::Corrupt { .. })) => Err(Status::Malformed.into()),
        done => done,
    }
}

fn discard_all(txn: &mut Txn<'_>, of: Ino, names: &[(Ino, Name)]) -> Do<Outcome> {
    let (mut gone, mut bytes) = (0, 0u64);
    let home = txn.trashes.get(&of).map_or(Ino(0), |trash| trash.home);
    let mut within = BTreeSet::from([home]);
    for (parent, name) in names {
        if home == Ino(0) || !leads_to(txn, *parent, &mut within)? {
            continue;
        }
        let Some(entry) = txn.entry(*parent, name)? else { continue };
        let Some(inode) = txn.load::<Inode>(&keys::inode(entry.ino))? else { continue };
        let has_entries = inode.kind == FileKind::Directory && inode.size > 0;
        if has_entries || flags::protect_entry(txn, *parent, entry.ino)? {
            continue;
        }
        if inode.nlink == 1 {
            bytes = bytes.saturating_add(inode.allocated_bytes);
        }
        free(txn, *parent, name, &entry)?;
        gone += 1;
    }
    tidy(txn, of)?;
    Ok(Outcome::Discarded { names: gone, bytes })
}

/// Whether a directory is one of these or below one; all on the way are, then.
fn leads_to(txn: &Txn<'_>, from: Ino, known: &mut BTreeSet<Ino>) -> Do<bool> {
    let (mut at, mut way) = (from, Vec::new());
    while !known.contains(&at) {
        let Some(inode) = txn.load::<Inode>(&keys::inode(at))? else { return Ok(false) };
        if at == Ino::ROOT || inode.kind != FileKind::Directory || inode.nlink == 0 {
            return Ok(false);
        }
        way.push(at);
        at = inode.parent;
    }
    known.extend(way);
    Ok(true)
}
