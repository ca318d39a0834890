//! Estates: directories that belong to one session for a while, with all that it makes in them (`docs/internals/caching.md`).
//!
//! 1. Nobody but its session changes an estate or a name in it (`an_estate_is_changed_by_its_session_only`).
//! 2. What was done there is told later and in order. Each step is taken wholly or not at all, and one that was taken is not taken again, in whatever
//!    session it is told (`what_was_done_is_told_once`; [`crate::coherence::replicated::dedup`]).
//! 3. Numbers of inodes that a mount was given are given to nobody else (`numbers_given_ahead_are_given_once`).
//! 4. Who is not heard may lose its estates and nothing else. What it has done there undoes nothing that others have done since
//!    (`a_silent_session_loses_only_its_estates`).
//! 5. What was written to a small file takes the place of nothing that others have written, or are about to, and where it is lost the file takes
//!    no other one's place (`what_was_written_is_told_without_harm`).
//! 6. What comes late and can't have its name gets another one beside it: who has made it may have removed what it is a copy of
//!    (`what_cannot_have_its_name_is_set_aside`).
//!
//! What is made in an estate is nobody else's because nobody else can have found it: no record says so.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use wire::id::{Ino, SessionId};
use wire::layout::FileLayout;
use wire::meta::{
    Deed, FileKind, FsReply, MAX_ESTATE_NAMES, MAX_NUMBERS, MAX_STEPS, MAX_UNTOLD, Name, RenameMode, Step,
    Timestamp,
};
use wire::status::{FsError, Status};

use crate::coherence::replicated::dedup::Telling;
use crate::coherence::replicated::write_leases;
use crate::command::Op;
use crate::error::Error;
use crate::store::records::{Estates, Inode, decode};
use crate::store::{Read, keys};
use crate::tree::replicated::dirs::{self, forget_delegation};
use crate::tree::replicated::inline_data::{self, Brought};
use crate::tree::replicated::{files, flags, inode_numbers, lost_found, rename, trash, usage};
use crate::txn::{Do, Txn};

/// Most estates of all sessions.
const MOST: usize = 4096;
/// Nanoseconds of a second.
const SECOND_NS: u32 = 1_000_000_000;

/// Who has which.
///
/// # Errors
/// If the state can't be read.
pub fn read(state: &(impl Read + ?Sized)) -> Result<Estates, Error> {
    let mut estates = Estates::new();
    for (key, holder) in state.all(keys::ESTATES)? {
        let dir = keys::first(&key).map(Ino).ok_or_else(|| Error::Corrupt {
            key: key.escape_ascii().to_string(),
            detail: "it names no directory".to_owned(),
        })?;
        estates.insert(dir, decode(&key, &holder)?);
    }
    Ok(estates)
}

/// How many inodes may have been made in estates that nobody knows of, if this session has one.
fn unseen(estates: &Estates, session: SessionId) -> u64 {
    let others: BTreeSet<_> = estates.values().filter(|holder| **holder != session).collect();
    (others.len() as u64 + 1) * MAX_UNTOLD as u64
}

/// A session asks for a directory. What may get names by itself, as one that has a trash, belongs to nobody; nor does one where limits are near.
pub fn take(txn: &mut Txn<'_>, session: SessionId, dir: Ino, uid: u32, numbers: u32) -> Do<FsReply> {
    let inode = txn.live_dir(dir)?;
    let holder = txn.estates.get(&dir).copied();
    let unseen = unseen(&txn.estates, session);
    let is_refused = holder.is_some_and(|holder| holder != session)
        || (holder.is_none() && txn.estates.len() >= MOST)
        || inode.size > MAX_ESTATE_NAMES
        || txn.trashes.contains_key(&dir)
        || trash::is_in_trash(txn, dir)?
        || flags::any_in(txn, dir)?
        || usage::is_scarce(txn, &BTreeSet::from([dir]), &BTreeSet::from([uid]), unseen)?;
    if is_refused {
        return Ok(FsReply::Attr(inode.attr(dir)));
    }
    Arc::make_mut(&mut txn.estates).insert(dir, session);
    txn.put(keys::estate(dir), &session)?;
    // As if it had changed: who knows it without asking has to forget it.
    txn.put_inode(dir, &inode)?;
    Ok(FsReply::Estate {
        attr: inode.attr(dir),
        at: txn.at,
        numbers: inode_numbers::give_ahead(txn, session, numbers.min(MAX_NUMBERS))?,
        only_for: usage::limits_users(txn)?.then_some(uid),
    })
}

/// A session does not have a directory for itself, or not any more.
pub fn give(txn: &mut Txn<'_>, session: SessionId, dir: Ino) -> FsReply {
    if txn.estates.get(&dir) == Some(&session) {
        forget_delegation(txn, dir);
    }
    FsReply::Done
}

/// A session is over: what it had is everybody's.
pub fn end(txn: &mut Txn<'_>, session: SessionId) -> Do<()> {
    let had = txn.estates.iter().filter(|(_, holder)| **holder == session);
    let dirs: Vec<Ino> = had.map(|(dir, _)| *dir).collect();
    if dirs.is_empty() {
        return Ok(());
    }
    dirs.into_iter().for_each(|dir| forget_delegation(txn, dir));
    let now = txn.at;
    txn.put(keys::ESTATES_LOST.to_vec(), &now)
}

/// A session is not heard, and others need what it has for itself: all of that is everybody's. Steps that it took before come late.
pub fn lose(txn: &mut Txn<'_>, session: SessionId) -> Do<()> {
    if txn.estates.values().any(|holder| *holder == session) {
        end(txn, session)?;
        let now = txn.at;
        txn.put(keys::lost_estates(session), &now)?;
    }
    Ok(())
}

/// Refuses a command that has changed what belongs to another session, which is to be asked for it.
/// `before`: who had which before it, since one that it has removed is nobody's by now.
pub fn guard(txn: &mut Txn<'_>, before: &Estates, who: Option<SessionId>, op: &Op) -> Do<()> {
    if before.is_empty() || !matches!(op, Op::Fs(_) | Op::Discard { .. }) {
        return Ok(());
    }
    let is_anothers = |dir: &Ino| before.get(dir).is_some_and(|holder| Some(*holder) != who);
    let anothers: Vec<Ino> = txn.changed().filter(is_anothers).collect();
    if anothers.is_empty() {
        return Ok(());
    }
    txn.wanted.extend(anothers);
    Err(Status::Busy.into())
}

/// Takes the steps that a mount has taken in its estates. `telling`: which they are, where that was said.
pub fn follow(
    txn: &mut Txn<'_>,
    session: SessionId,
    telling: Option<Telling>,
    steps: &[Step],
    numbers: u32,
) -> Do<FsReply> {
    // Every member takes what is in the log: nothing there may be more than it can reckon with.
    if steps.len() > MAX_STEPS || steps.iter().any(|step| step.at.nanos >= SECOND_NS) {
        return Err(Status::Malformed.into());
    }
    let now = txn.at;
    let lost: Option<Timestamp> = txn.load(&keys::lost_estates(session))?;
    let (mut layouts, mut failures) = (Vec::new(), Vec::new());
    let (mut parents, mut users) = (BTreeSet::new(), BTreeSet::new());
    let mut used = BTreeSet::new();
    for (number, step) in (0..).zip(steps) {
        // By the clock of this service, as who led then had it: the mount has shown these times already.
        txn.at = step.at;
        let is_late = step.session != session || lost.is_some_and(|lost| step.at <= lost);
        let done = match telling.as_ref().and_then(|telling| telling.answer(number)) {
            None => {
                let done = txn.step(|txn| take_step(txn, session, step, is_late))?;
                match (&done, &step.deed) {
                    (Err(_), Deed::Write { ino, .. }) => leave_to_others(txn, *ino, now)?,
                    (Err(Status::Fs(_)), _) if is_late => set_aside(txn, session, step)?,
                    _ => {}
                }
                done
            }
            Some(Ok(())) => txn.step(|txn| resume_step(txn, session, step))?,
            Some(Err(error)) => Err(Status::Fs(error)),
        };
        match done {
            Ok(layout) => layouts.extend(layout),
            Err(Status::Fs(error)) => failures.push((number, error)),
            Err(status) => return Err(status.into()),
        }
        if let Deed::Create { parent, ino, new, .. }
        | Deed::Mkdir { parent, ino, new, .. }
        | Deed::Symlink { parent, ino, new, .. }
        | Deed::Mknod { parent, ino, new, .. } = &step.deed
        {
            parents.insert(*parent);
            users.insert(new.uid);
            // Also where it could not be made: the mount has given it up.
            used.insert(*ino);
        }
    }
    txn.at = now;
    if let Some(telling) = telling {
        telling.end(txn, steps.len(), &failures)?;
    }
    // What these steps have made is counted after them.
    let unseen = unseen(&txn.estates, session) + steps.len() as u64;
    let is_scarce = usage::is_scarce(txn, &parents, &users, unseen)?;
    inode_numbers::use_up(txn, session, used)?;
    let numbers = inode_numbers::give_ahead(txn, session, numbers.min(MAX_NUMBERS))?;
    Ok(FsReply::Followed { at: now, numbers, layouts, failures, is_scarce })
}

/// Whether others have changed an inode since a step was taken `at` that time.
fn is_anothers(txn: &Txn<'_>, at: Timestamp, ino: Ino) -> Do<bool> {
    /// What was done by the step itself, and by others of the same moment, is a little later.
    const MOMENT_NS: u32 = 1_000_000;
    let Timestamp { secs, nanos } = at;
    let until = match nanos + MOMENT_NS {
        nanos @ ..SECOND_NS => Timestamp { secs, nanos },
        nanos => Timestamp { secs: secs.saturating_add(1), nanos: nanos - SECOND_NS },
    };
    let inode: Option<Inode> = txn.load(&keys::inode(ino))?;
    Ok(inode.is_some_and(|inode| inode.ctime > until))
}

/// Takes one; where the bytes of a file go that was made and is open. `is_late`: the directory was others', too, since it was taken, as its session
/// is over or has lost its estates.
fn take_step(
    txn: &mut Txn<'_>,
    session: SessionId,
    step: &Step,
    is_late: bool,
) -> Do<Option<(Ino, FileLayout)>> {
    let untouched = |txn: &Txn<'_>, ino: Ino| -> Do<()> {
        let is_theirs =
            is_late && (is_anothers(txn, step.at, ino)? || inline_data::others_write(txn, session, ino)?);
        if is_theirs { Err(FsError::Stale.into()) } else { Ok(()) }
    };
    flags::check_delegated(txn, &step.deed)?;
    match &step.deed {
        Deed::Create { parent, name, ino, new, is_open } => {
            if inode_numbers::give_this(txn, *ino)? {
                dirs::make(txn, *parent, name, new, FileKind::File, |_| {})?;
            }
            if !is_open {
                return Ok(None);
            }
            let mut inode = txn.inode(*ino)?;
            write_leases::grant_to_creator(txn, session, *ino, &mut inode)?;
            return Ok(Some((*ino, inode.layout)));
        }
        Deed::Mkdir { parent, name, ino, new } => {
            if inode_numbers::give_this(txn, *ino)? {
                dirs::make(txn, *parent, name, new, FileKind::Directory, |_| {})?;
            }
        }
        Deed::Symlink { parent, name, ino, target, new } => {
            if inode_numbers::give_this(txn, *ino)? {
                dirs::symlink(txn, *parent, name, target, new)?;
            }
        }
        Deed::Unlink { parent, name, ino } => {
            if stands_for(txn, *parent, name, *ino)? {
                untouched(txn, *ino)?;
                dirs::unlink(txn, *parent, name)?;
            }
        }
        Deed::Rmdir { parent, name, ino } => {
            if stands_for(txn, *parent, name, *ino)? {
                untouched(txn, *ino)?;
                dirs::rmdir(txn, *parent, name)?;
            }
        }
        Deed::Rename { parent, name, ino, new_parent, new_name } => {
            if stands_for(txn, *parent, name, *ino)? {
                untouched(txn, *ino)?;
                if let Some(replaced) = txn.entry(*new_parent, new_name)? {
                    untouched(txn, replaced.ino)?;
                }
                rename::rename(txn, (*parent, name), (*new_parent, new_name), RenameMode::Replace)?;
            } else if !stands_for(txn, *new_parent, new_name, *ino)? {
                return Err(FsError::NotFound.into());
            }
        }
        Deed::SetAttr { ino, changes } => {
            if changes.size.is_some() {
                return Err(Status::Malformed.into());
            }
            // What others have set since came later.
            if !(is_late && is_anothers(txn, step.at, *ino)?) {
                files::set_attr(txn, session, *ino, changes)?;
            }
        }
        Deed::Close { ino } => {
            files::close_for_write(txn, session, *ino)?;
        }
        Deed::Link { parent, name, ino } => {
            if !stands_for(txn, *parent, name, *ino)? {
                untouched(txn, *ino)?;
                dirs::link(txn, session, *ino, *parent, name)?;
            }
        }
        Deed::Mknod { parent, name, ino, new, kind } => {
            if inode_numbers::give_this(txn, *ino)? {
                dirs::mknod(txn, *parent, name, new, *kind, 0)?;
            }
        }
        Deed::Write { ino, content, of, mtime } => {
            // Exactly: who has written by a clock that is behind has hardly moved it.
            if is_late && txn.inode(*ino)?.ctime != *of {
                return Err(FsError::Stale.into());
            }
            write(txn, session, *ino, content, *mtime)?;
        }
    }
    Ok(None)
}

/// Gives what a refused step was to give a name another one, see [`Deed::set_aside`]: in the same directory, or in `/lost+found` if others have
/// removed that or made it immutable.
fn set_aside(txn: &mut Txn<'_>, session: SessionId, step: &Step) -> Do<()> {
    let Some(mut deed) = step.deed.set_aside() else { return Ok(()) };
    let done = txn.step(|txn| {
        if let Deed::Create { parent, .. }
        | Deed::Mkdir { parent, .. }
        | Deed::Symlink { parent, .. }
        | Deed::Link { parent, .. } = &mut deed
            && (txn.load::<Inode>(&keys::inode(*parent))?.is_none_or(|dir| dir.nlink == 0)
                || flags::of_number(txn, *parent)?.immutable)
        {
            lost_found::make_lost_found(txn)?;
            *parent = lost_found::lost_found(txn)?.ok_or(FsError::NotFound)?;
        }
        take_step(txn, session, &Step { deed, ..*step }, false)
    })?;
    match done {
        // Others have removed it; or it is a directory, which keeps the name that it has.
        Ok(_) | Err(Status::Fs(_)) => Ok(()),
        Err(status) => Err(status.into()),
    }
}

/// Keeps what was written to a small file, unless others are writing to it.
fn write(txn: &mut Txn<'_>, session: SessionId, ino: Ino, bytes: &Bytes, mtime: Timestamp) -> Do<()> {
    if mtime.nanos >= SECOND_NS {
        return Err(FsError::Invalid.into());
    }
    let of = txn.inode(ino)?.ctime;
    match inline_data::keep(txn, session, ino, &Brought { bytes, of, mtime, then: None, closes: false })? {
        FsReply::Attr(_) => Ok(()),
        _ => Err(FsError::Stale.into()),
    }
}

/// What was written to a file is lost. It counts as changed by others from now on, so that what was done to it later is not done either: it would
/// take the place of another one without its content.
fn leave_to_others(txn: &mut Txn<'_>, ino: Ino, now: Timestamp) -> Do<()> {
    // File flags refuse those later operations anyway.
    if let Some(mut inode) = txn.load::<Inode>(&keys::inode(ino))?
        && !flags::of(txn, ino, &inode)?.any()
    {
        files::changed(&mut inode, now);
        txn.put_inode(ino, &inode)?;
    }
    Ok(())
}

/// One that was taken when it was told in a session that is over: what others have done since stays, and only what belongs to a session is done in
/// this one. Where the bytes of a file go that was made and is open.
fn resume_step(txn: &mut Txn<'_>, session: SessionId, step: &Step) -> Do<Option<(Ino, FileLayout)>> {
    match &step.deed {
        Deed::Create { parent, ino, is_open: true, .. } => {
            if let Some(mut inode) = txn.load::<Inode>(&keys::inode(*ino))? {
                write_leases::grant_to_creator(txn, session, *ino, &mut inode)?;
                return Ok(Some((*ino, inode.layout)));
            }
            // Removed by others since. Who writes to it learns that as with any file: when its bytes have gone somewhere, and that is reported.
            let dir: Option<Inode> = txn.load(&keys::inode(*parent))?;
            let said = dir.map(|dir| dir.layout).unwrap_or_default();
            Ok(Some((*ino, dirs::layout_of(txn, *ino, said))))
        }
        Deed::Close { ino } => {
            files::close_for_write(txn, session, *ino)?;
            Ok(None)
        }
        _ => Ok(None),
    }
}

fn stands_for(txn: &Txn<'_>, parent: Ino, name: &Name, ino: Ino) -> Do<bool> {
    Ok(txn.entry(parent, name)?.is_some_and(|entry| entry.ino == ino))
}
