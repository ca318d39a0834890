//! Directory write delegations. A delegated directory, and everything that its holder creates in it, belongs to one
//! session for a while (`docs/internals/caching.md`).
//!
//! A step is *late* if its session has ended or lost its delegations between the step and its flush.
//!
//! 1. Only the holder changes a delegated directory or its entries (`only_the_holder_changes_a_delegated_directory`).
//! 2. The holder flushes its steps later and in order. Each step is applied atomically and at most once, in whatever
//!    session it is flushed (`delegated_operations_are_applied_once`; [`crate::coherence::replicated::dedup`]).
//! 3. An inode number that a client has reserved is allocated to no other inode (`reserved_inode_numbers_are_allocated_once`).
//! 4. An unresponsive session can lose its delegations and keep everything else. Its late steps undo nothing that other
//!    clients have done since (`unresponsive_session_loses_only_its_delegations`).
//! 5. A delegated write to a small file replaces no data that other clients have written or are about to write. If the
//!    write is lost, the file replaces no other file (`delegated_write_overwrites_no_later_change`).
//! 6. A late step that cannot create its entry creates one with another name, because the program may have deleted the
//!    source of a copy (`late_step_with_a_taken_name_gets_a_lost_name`).
//! 7. A late link or rename fails if another client has made the same one, because the name may be a lock
//!    (`late_step_fails_if_another_client_has_done_the_same`).
//!
//! Inodes that the holder creates need no record of their own, because no other client can have looked them up.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use crate::gates::DIRECTORY_BATCHES;
use bytes::Bytes;
use wire::id::{Ino, SessionId};
use wire::layout::FileLayout;
use wire::meta::{
    DelegatedDirs, DelegatedOp, DelegatedStep, Deposit, FileKind, FsReply, MAX_DELEGATED_ENTRIES,
    MAX_DIRECTORY_BATCH, MAX_FLUSH_STEPS, MAX_RESERVED_INODES, MAX_UNFLUSHED_STEPS, Name, RenameMode,
    Timestamp,
};
use wire::status::{FsError, Status};
use wire::version::{Added, DEPOSITS};

use crate::coherence::replicated::dedup::NumberedFlush;
use crate::coherence::replicated::write_leases;
use crate::command::Op;
use crate::error::Error;
use crate::store::records::{BackLink, DelegationHolders, Entry, Inode, decode};
use crate::store::{Read, keys};
use crate::tree::replicated::dirs::{self, forget_delegation};
use crate::tree::replicated::inline_data::{self, InlineWrite};
use crate::tree::replicated::{classes, files, flags, inode_numbers, lost_found, rename, trash, usage};
use crate::txn::{Txn, TxnResult};

/// The most delegations of all sessions together.
const MAX_DELEGATIONS: usize = 4096;
/// The nanoseconds in a second.
const SECOND_NS: u32 = 1_000_000_000;

/// The holder of each delegated directory.
///
/// # Errors
/// The state cannot be read.
pub fn read(state: &(impl Read + ?Sized)) -> Result<DelegationHolders, Error> {
    let mut delegations = DelegationHolders::new();
    for (key, holder) in state.all(keys::DELEGATIONS)? {
        let dir = keys::first(&key).map(Ino).ok_or_else(|| Error::Corrupt {
            key: key.escape_ascii().to_string(),
            detail: "the key has no inode number".to_owned(),
        })?;
        delegations.insert(dir, decode(&key, &holder)?);
    }
    Ok(delegations)
}

/// The inodes in a directory, except its subdirectories.
///
/// # Errors
/// The disk fails.
pub fn files_in(state: &dyn Read, dir: Ino) -> Result<Vec<Ino>, Error> {
    let prefix = keys::names(dir);
    let mut files = Vec::new();
    state.scan(&prefix, &keys::after(&prefix), &mut |key, value| {
        // An invalid entry must not prevent a leader term. `check` reports it.
        if let Ok(entry) = decode::<Entry>(key, value)
            && entry.kind != FileKind::Directory
        {
            files.push(entry.ino);
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(files)
}

/// The most inodes that the holders of delegations, including this session, can create without a flush.
fn max_unflushed_inodes(delegations: &DelegationHolders, session: SessionId) -> u64 {
    let others: BTreeSet<_> = delegations.values().filter(|holder| **holder != session).collect();
    (others.len() as u64 + 1) * MAX_UNFLUSHED_STEPS as u64
}

/// Delegates a directory to a session, and returns whether it did. A directory is not delegated if the namespace may
/// add entries to it, as for a trash, or if a quota is nearly used up. Nor is the root of a volume, so no delegation
/// spans an edge. `unflushed` is the result of [`max_unflushed_inodes`].
fn delegate(
    txn: &mut Txn<'_>,
    session: SessionId,
    dir: Ino,
    inode: &Inode,
    uid: u32,
    unflushed: u64,
) -> TxnResult<bool> {
    let holder = txn.delegations.get(&dir).copied();
    let is_denied = holder.is_some_and(|holder| holder != session)
        || (holder.is_none() && txn.delegations.len() >= MAX_DELEGATIONS)
        || inode.size > MAX_DELEGATED_ENTRIES
        || *inode.is_volume
        || txn.trashes.contains_key(&dir)
        || trash::is_in_trash(txn, dir)?
        || flags::any_in(txn, dir)?
        || usage::is_near_quota(txn, &BTreeSet::from([dir]), &BTreeSet::from([uid]), unflushed)?;
    if !is_denied {
        Arc::make_mut(&mut txn.delegations).insert(dir, session);
        txn.put(keys::delegation(dir), &session)?;
    }
    Ok(!is_denied)
}

/// Delegates a directory to a session, or replies with only its attributes. The leader recalls the read leases of other
/// sessions before it replies.
pub fn grant(txn: &mut Txn<'_>, session: SessionId, dir: Ino, uid: u32, reserve: u32) -> TxnResult<FsReply> {
    let inode = txn.live_dir(dir)?;
    let unflushed = max_unflushed_inodes(&txn.delegations, session);
    if !delegate(txn, session, dir, &inode, uid, unflushed)? {
        return Ok(FsReply::Attr(inode.attr(dir)));
    }
    if txn.map.version() < DIRECTORY_BATCHES {
        // Writing the inode recalls the requester's read lease too.
        txn.put_inode(dir, &inode)?;
    }
    Ok(FsReply::Delegation {
        attr: inode.attr(dir),
        at: txn.at,
        reserved: inode_numbers::reserve(txn, session, reserve.min(MAX_RESERVED_INODES))?,
        only_uid: usage::has_user_quotas(txn)?.then_some(uid),
    })
}

/// Delegates those directories that exist and may be delegated.
pub fn grant_many(txn: &mut Txn<'_>, session: SessionId, wanted: &[Ino]) -> TxnResult<FsReply> {
    if wanted.len() > MAX_DIRECTORY_BATCH {
        return Err(Status::Malformed.into());
    }
    let unflushed = max_unflushed_inodes(&txn.delegations, session);
    let mut dirs = Vec::new();
    for &dir in wanted {
        if let Some(inode) = txn.load::<Inode>(&keys::inode(dir))?
            && inode.kind == FileKind::Directory
            && inode.nlink > 0
            && !dirs.contains(&dir)
            && delegate(txn, session, dir, &inode, 0, unflushed)?
        {
            dirs.push(dir);
        }
    }
    let has_user_quotas = usage::has_user_quotas(txn)?;
    Ok(FsReply::Delegations(Added(Box::new(DelegatedDirs { dirs, has_user_quotas, pages: Vec::new() }))))
}

/// Releases a delegation, if the session holds it.
pub fn release(txn: &mut Txn<'_>, session: SessionId, dir: Ino) -> FsReply {
    if txn.delegations.get(&dir) == Some(&session) {
        forget_delegation(txn, dir);
    }
    FsReply::Done
}

/// Removes all delegations of a session, and records the time.
pub fn end(txn: &mut Txn<'_>, session: SessionId) -> TxnResult<()> {
    let held = txn.delegations.iter().filter(|(_, holder)| **holder == session);
    let dirs: Vec<Ino> = held.map(|(dir, _)| *dir).collect();
    if dirs.is_empty() {
        return Ok(());
    }
    dirs.into_iter().for_each(|dir| forget_delegation(txn, dir));
    let now = txn.at;
    txn.put(keys::DELEGATIONS_REVOKED.to_vec(), &now)
}

/// Revokes all delegations of an unresponsive session. The steps that it has not flushed become late.
pub fn revoke(txn: &mut Txn<'_>, session: SessionId) -> TxnResult<()> {
    if txn.delegations.values().any(|holder| *holder == session) {
        end(txn, session)?;
        let now = txn.at;
        txn.put(keys::revoked_delegations(session), &now)?;
    }
    Ok(())
}

/// Rejects a command that has changed a directory delegated to another session, and has that delegation recalled.
/// `before` has the holders before the command, because removing a directory also removes its delegation.
pub fn reject_conflicts(
    txn: &mut Txn<'_>,
    before: &DelegationHolders,
    caller: Option<SessionId>,
    op: &Op,
) -> TxnResult<()> {
    let caller = match op {
        _ if before.is_empty() => return Ok(()),
        Op::Fs(_) | Op::Discard { .. } => caller,
        Op::FlushDeposit(Added((session, _))) => Some(*session),
        _ => return Ok(()),
    };
    let is_foreign = |dir: &Ino| before.get(dir).is_some_and(|holder| Some(*holder) != caller);
    let foreign: Vec<Ino> = txn.changed().filter(is_foreign).collect();
    if foreign.is_empty() {
        return Ok(());
    }
    txn.needed_delegations.extend(foreign);
    Err(Status::Busy.into())
}

/// Applies the steps of a flush. `flush` numbers them for deduplication, and is `None` for a legacy request.
pub fn apply_flush(
    txn: &mut Txn<'_>,
    session: SessionId,
    flush: Option<NumberedFlush>,
    steps: &[DelegatedStep],
    reserve: u32,
) -> TxnResult<FsReply> {
    // Every server applies the log, so a command must not hold values that would overflow.
    if steps.len() > MAX_FLUSH_STEPS || steps.iter().any(|step| step.at.nanos >= SECOND_NS) {
        return Err(Status::Malformed.into());
    }
    let now = txn.at;
    let lost: Option<Timestamp> = txn.load(&keys::revoked_delegations(session))?;
    let (mut layouts, mut failures) = (Vec::new(), Vec::new());
    let (mut parents, mut users) = (BTreeSet::new(), BTreeSet::new());
    let mut used = BTreeSet::new();
    for (number, step) in (0..).zip(steps) {
        // The client has already shown this time to programs. It is the client's estimate of the leader's clock.
        txn.at = step.at;
        let is_late = step.session != session || lost.is_some_and(|lost| step.at <= lost);
        let done = match flush.as_ref().and_then(|flush| flush.earlier_result(number)) {
            None if is_late && is_done_by_another(txn, &step.op)? => Err(FsError::Exists.into()),
            None => {
                let done = txn.step(|txn| apply_step(txn, session, step, is_late))?;
                match (&done, &step.op) {
                    (Err(_), DelegatedOp::Write { ino, .. }) => mark_write_lost(txn, *ino, now)?,
                    (Err(Status::Fs(_)), _) if is_late => apply_with_lost_name(txn, session, step)?,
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
        if let DelegatedOp::Create { parent, ino, new, .. }
        | DelegatedOp::Mkdir { parent, ino, new, .. }
        | DelegatedOp::Symlink { parent, ino, new, .. }
        | DelegatedOp::Mknod { parent, ino, new, .. } = &step.op
        {
            parents.insert(*parent);
            users.insert(new.uid);
            // The client does not use the number again, even if the step has failed.
            used.insert(*ino);
        }
    }
    txn.at = now;
    if let Some(flush) = flush {
        flush.end(txn, steps.len(), &failures)?;
    }
    // The usage totals include the inodes of these steps only after the command.
    let unflushed = max_unflushed_inodes(&txn.delegations, session) + steps.len() as u64;
    let is_near_quota = usage::is_near_quota(txn, &parents, &users, unflushed)?;
    inode_numbers::mark_used(txn, session, used)?;
    let reserved = inode_numbers::reserve(txn, session, reserve.min(MAX_RESERVED_INODES))?;
    Ok(FsReply::Flushed { at: now, reserved, layouts, failures, is_near_quota })
}

/// Applies the steps of a deposit that no flush has had. Only the client's own flush gives it the write leases of its new
/// files, because it may have closed them since.
pub fn apply_deposit(txn: &mut Txn<'_>, session: SessionId, deposit: &Deposit) -> TxnResult<()> {
    let flush = NumberedFlush::begin(txn, session, deposit.incarnation, deposit.first)?;
    let flushed =
        (0..).zip(&deposit.steps).take_while(|(number, _)| flush.earlier_result(*number).is_some()).count();
    let mut steps = deposit.steps[flushed..].to_vec();
    if steps.is_empty() {
        return Ok(());
    }
    for step in &mut steps {
        if let DelegatedOp::Create { is_open, .. } = &mut step.op {
            *is_open = false;
        }
    }
    let flush = NumberedFlush::begin(txn, session, deposit.incarnation, deposit.first + flushed as u64)?;
    apply_flush(txn, session, Some(flush), &steps, 0).map(drop)
}

/// Whether an inode already has the name that a step gives it (invariant 7).
fn is_done_by_another(txn: &Txn<'_>, op: &DelegatedOp) -> TxnResult<bool> {
    match op {
        DelegatedOp::Link { parent, name, ino }
        | DelegatedOp::Rename { new_parent: parent, new_name: name, ino, .. }
            if txn.map.version() >= DEPOSITS =>
        {
            entry_refers_to(txn, *parent, name, *ino)
        }
        _ => Ok(false),
    }
}

/// Whether another client has changed an inode since the step at time `at`.
fn changed_since(txn: &Txn<'_>, at: Timestamp, ino: Ino) -> TxnResult<bool> {
    /// The step itself, and other steps of the same moment, leave a ctime that is slightly later than `at`.
    const TOLERANCE_NS: u32 = 1_000_000;
    let Timestamp { secs, nanos } = at;
    let until = match nanos + TOLERANCE_NS {
        nanos @ ..SECOND_NS => Timestamp { secs, nanos },
        nanos => Timestamp { secs: secs.saturating_add(1), nanos: nanos - SECOND_NS },
    };
    let inode: Option<Inode> = txn.load(&keys::inode(ino))?;
    Ok(inode.is_some_and(|inode| inode.ctime > until))
}

/// Applies one step. Returns the layout of a file that it creates and leaves open. If the step `is_late`, other clients
/// may have used the directory since.
fn apply_step(
    txn: &mut Txn<'_>,
    session: SessionId,
    step: &DelegatedStep,
    is_late: bool,
) -> TxnResult<Option<(Ino, FileLayout)>> {
    let check_unchanged = |txn: &Txn<'_>, ino: Ino| -> TxnResult<()> {
        let is_theirs =
            is_late && (changed_since(txn, step.at, ino)? || inline_data::others_write(txn, session, ino)?);
        if is_theirs { Err(FsError::Stale.into()) } else { Ok(()) }
    };
    flags::check_delegated(txn, &step.op)?;
    match &step.op {
        DelegatedOp::Create { parent, name, ino, new, is_open } => {
            if inode_numbers::use_reserved(txn, *ino)? {
                dirs::make(txn, *parent, name, new, FileKind::File, |_| {})?;
            }
            if !is_open {
                return Ok(None);
            }
            let mut inode = txn.inode(*ino)?;
            write_leases::grant_to_creator(txn, session, *ino, &mut inode)?;
            return Ok(Some((*ino, inode.layout)));
        }
        DelegatedOp::Mkdir { parent, name, ino, new } => {
            if inode_numbers::use_reserved(txn, *ino)? {
                dirs::make(txn, *parent, name, new, FileKind::Directory, |_| {})?;
            }
        }
        DelegatedOp::Symlink { parent, name, ino, target, new } => {
            if inode_numbers::use_reserved(txn, *ino)? {
                dirs::symlink(txn, *parent, name, target, new)?;
            }
        }
        DelegatedOp::Unlink { parent, name, ino } => {
            if entry_refers_to(txn, *parent, name, *ino)? {
                check_unchanged(txn, *ino)?;
                dirs::unlink(txn, *parent, name)?;
            }
        }
        DelegatedOp::Rmdir { parent, name, ino } => {
            if entry_refers_to(txn, *parent, name, *ino)? {
                check_unchanged(txn, *ino)?;
                dirs::rmdir(txn, *parent, name)?;
            }
        }
        DelegatedOp::Rename { parent, name, ino, new_parent, new_name } => {
            if entry_refers_to(txn, *parent, name, *ino)? {
                check_unchanged(txn, *ino)?;
                if let Some(replaced) = txn.entry(*new_parent, new_name)? {
                    check_unchanged(txn, replaced.ino)?;
                }
                rename::rename(txn, (*parent, name), (*new_parent, new_name), RenameMode::Replace)?;
            } else if !entry_refers_to(txn, *new_parent, new_name, *ino)? {
                return Err(FsError::NotFound.into());
            }
        }
        DelegatedOp::SetAttr { ino, changes } => {
            if changes.size.is_some() {
                return Err(Status::Malformed.into());
            }
            // Attributes that other clients have set since are newer, and stay.
            if !(is_late && changed_since(txn, step.at, *ino)?) {
                files::set_attr(txn, session, *ino, changes)?;
            }
        }
        DelegatedOp::Close { ino } => {
            files::close_for_write(txn, session, *ino)?;
        }
        DelegatedOp::Link { parent, name, ino } => {
            if !entry_refers_to(txn, *parent, name, *ino)? {
                check_unchanged(txn, *ino)?;
                dirs::link(txn, session, *ino, *parent, name)?;
            }
        }
        DelegatedOp::Mknod { parent, name, ino, new, kind } => {
            if inode_numbers::use_reserved(txn, *ino)? {
                dirs::mknod(txn, *parent, name, new, *kind, 0)?;
            }
        }
        DelegatedOp::Write { ino, data, base_ctime, mtime } => {
            // The comparison has no tolerance, because a writer with a slow clock barely advances the ctime.
            if is_late && txn.inode(*ino)?.ctime != *base_ctime {
                return Err(FsError::Stale.into());
            }
            write(txn, session, *ino, data, *mtime)?;
        }
    }
    Ok(None)
}

/// Applies a rejected step under another name, see [`DelegatedOp::with_lost_name`]. The entry goes into the same
/// directory, or into `lost+found` if another client has removed the directory or made it immutable.
fn apply_with_lost_name(txn: &mut Txn<'_>, session: SessionId, step: &DelegatedStep) -> TxnResult<()> {
    let Some(mut op) = step.op.with_lost_name() else { return Ok(()) };
    let done = txn.step(|txn| {
        if let DelegatedOp::Create { parent, .. }
        | DelegatedOp::Mkdir { parent, .. }
        | DelegatedOp::Symlink { parent, .. }
        | DelegatedOp::Link { parent, .. } = &mut op
            && (txn.load::<Inode>(&keys::inode(*parent))?.is_none_or(|dir| dir.nlink == 0)
                || flags::of_ino(txn, *parent)?.immutable)
        {
            *parent = lost_found_for(txn, &step.op, *parent)?;
        }
        apply_step(txn, session, &DelegatedStep { op, ..*step }, false)
    })?;
    match done {
        // Another client has removed the inode, or it is a directory, which keeps its present name.
        Ok(_) | Err(Status::Fs(_)) => Ok(()),
        Err(status) => Err(status.into()),
    }
}

/// The `lost+found` for an operation whose directory `dir` cannot take its entry. An inode stays in its volume.
fn lost_found_for(txn: &mut Txn<'_>, op: &DelegatedOp, dir: Ino) -> TxnResult<Ino> {
    let link: Option<BackLink> = match op.inodes().last() {
        Some(ino) => txn.load(&keys::back_link(ino))?,
        None => None,
    };
    if let Some(found) = lost_found::of_volume(txn, link.map_or(dir, |link| link.parent))? {
        return Ok(found);
    }
    lost_found::make_lost_found(txn)?;
    Ok(lost_found::lost_found(txn)?.ok_or(FsError::NotFound)?)
}

/// Stores a delegated write as inline data, unless another session writes to the file.
fn write(txn: &mut Txn<'_>, session: SessionId, ino: Ino, bytes: &Bytes, mtime: Timestamp) -> TxnResult<()> {
    if mtime.nanos >= SECOND_NS {
        return Err(FsError::Invalid.into());
    }
    let base_ctime = txn.inode(ino)?.ctime;
    let write = InlineWrite { bytes, base_ctime, mtime, then: None, closes: false };
    match inline_data::store(txn, session, ino, &write)? {
        FsReply::Attr(_) => Ok(()),
        _ => Err(FsError::Stale.into()),
    }
}

/// Marks a file whose delegated write is lost as changed by another client. Later steps on the file are then rejected
/// too: a rename would replace another file with one that lacks its data.
fn mark_write_lost(txn: &mut Txn<'_>, ino: Ino, now: Timestamp) -> TxnResult<()> {
    // File flags reject those later steps anyway.
    if let Some(mut inode) = txn.load::<Inode>(&keys::inode(ino))?
        && !flags::of(txn, ino, &inode)?.any()
    {
        files::touch_ctime(&mut inode, now);
        txn.put_inode(ino, &inode)?;
    }
    Ok(())
}

/// Handles a step that an earlier session has already flushed. It repeats only the grant or release of the write lease,
/// which belongs to the session. Returns the layout of a file that the step creates and leaves open.
fn resume_step(
    txn: &mut Txn<'_>,
    session: SessionId,
    step: &DelegatedStep,
) -> TxnResult<Option<(Ino, FileLayout)>> {
    match &step.op {
        DelegatedOp::Create { parent, ino, is_open: true, .. } => {
            if let Some(mut inode) = txn.load::<Inode>(&keys::inode(*ino))? {
                write_leases::grant_to_creator(txn, session, *ino, &mut inode)?;
                return Ok(Some((*ino, inode.layout)));
            }
            // Another client has removed the file. As with any file, the writer learns that at its next attribute
            // flush.
            let dir: Option<Inode> = txn.load(&keys::inode(*parent))?;
            let template = dir.map(|dir| dir.layout).unwrap_or_default();
            Ok(Some((*ino, classes::layout_of(txn, *parent, *ino, template)?)))
        }
        DelegatedOp::Close { ino } => {
            files::close_for_write(txn, session, *ino)?;
            Ok(None)
        }
        _ => Ok(None),
    }
}

fn entry_refers_to(txn: &Txn<'_>, parent: Ino, name: &Name, ino: Ino) -> TxnResult<bool> {
    Ok(txn.entry(parent, name)?.is_some_and(|entry| entry.ino == ino))
}
