//! Operations that run locally under a delegation. `None` means that the operation must go to the namespace.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use tokio::time::{Instant, timeout, timeout_at};
use wire::id::{DirCookie, Ino, SessionId};
use wire::meta::{
    Attr, AttrChanges, DelegatedOp, DiskSpace, FileKind, KernelCheck, MAX_SYMLINK_BYTES, MAX_UNFLUSHED_STEPS,
    Name, NewInode, RenameMode, SeenEntry, SetTime, Timestamp,
};
use wire::status::FsError;
use wire::timing::LEASE;

use super::super::{Cover, Listed, guards};
use super::{Namespace, State, When};
use crate::error::Error;
use crate::metrics::add;
use crate::stuck::waiting_for;
use crate::timing::DELEGATION_USED_UNHEARD_FOR;

fn failed<T>(error: FsError) -> Option<Result<T, Error>> {
    Some(Err(error.into()))
}

impl Namespace {
    /// Works on a delegation, if an inode is in one and it can be relied on.
    fn in_delegation<T>(&self, ino: Ino, work: impl FnOnce(&mut State, When) -> Option<T>) -> Option<T> {
        if !self.delegations.has_any.load(Ordering::Relaxed)
            || self.rpc.is_leaderless()
            || self.rpc.is_stopping()
        {
            return None;
        }
        let mut state = self.delegations.state.lock();
        if state.session != self.rpc.session.id() {
            return None;
        }
        let root = state.trees.root_of(ino)?;
        state.roots.get_mut(&root)?.used = Instant::now();
        let (before, when) = (state.operations, (self.rpc.clock.now(), state.taken + 1));
        // After the time was read: steps of delegations that others have got are known by being older than that.
        if self.rpc.session.is_in_jeopardy() {
            return None;
        }
        let done = work(&mut state, when);
        let has_stepped = state.operations != before;
        if let Some(step) = state.steps.back().filter(|_| has_stepped) {
            self.leases.take_back_step(&step.op);
        }
        drop(state);
        if has_stepped {
            add(&self.rpc.metrics.delegated_operations, 1);
            self.note_change();
            self.delegations.untold.notify_one();
        }
        done
    }

    /// The same for a change. A guarded operation goes to the namespace instead ([`guards`], rule 4).
    fn change_in_delegation<T>(
        &self,
        ino: Ino,
        work: impl FnOnce(&mut State, When) -> Option<T>,
    ) -> Option<T> {
        if guards::is_guarded() { None } else { self.in_delegation(ino, work) }
    }

    /// The same for a change that adds an entry. The leader could not reject it afterwards, so it goes to the leader while
    /// the namespace has no space (`full_namespace_rejects_delegated_creates_and_takes_removals`).
    fn create_in_delegation<T>(
        &self,
        ino: Ino,
        work: impl FnOnce(&mut State, When) -> Option<T>,
    ) -> Option<T> {
        if self.rpc.namespace_space() == DiskSpace::Exhausted {
            None
        } else {
            self.change_in_delegation(ino, work)
        }
    }

    /// Whether the client has reached the namespace recently. If no flush proves that, it triggers a renewal in time.
    pub(super) fn is_heard(&self) -> bool {
        let silent = self.rpc.session.silent_for();
        if silent >= DELEGATION_USED_UNHEARD_FOR / 2 {
            self.rpc.session.hurry.notify_one();
        }
        silent < DELEGATION_USED_UNHEARD_FOR
    }

    /// Returns when it has, or where nothing is done without asking.
    async fn until_heard(&self) {
        let begun = Instant::now();
        loop {
            let renewed = self.rpc.session.renewed.notified();
            // If replies are slower than the limit, contact since the start of this wait is enough.
            let is_heard = self.is_heard() || self.rpc.session.silent_for() <= begun.elapsed();
            if is_heard || self.rpc.session.is_in_jeopardy() || self.rpc.is_stopping() {
                return;
            }
            waiting_for(|| "the namespace to answer a session renewal".to_owned());
            let _ = timeout(DELEGATION_USED_UNHEARD_FOR, renewed).await;
        }
    }

    /// Returns when the client is in contact with the namespace, and fewer than [`MAX_UNFLUSHED_STEPS`] steps are
    /// unflushed.
    pub(crate) async fn until_fewer_steps(&self) {
        if self.delegations.has_any.load(Ordering::Relaxed) {
            self.until_heard().await;
        }
        let upto = {
            let state = self.delegations.state.lock();
            if state.untold() < MAX_UNFLUSHED_STEPS {
                return;
            }
            state.taken - (state.untold() / 2) as u64
        };
        waiting_for(|| "the namespace to apply earlier delegated operations".to_owned());
        // If that takes too long the namespace is asked, which then takes as long.
        let _ = timeout_at(self.rpc.deadline(), self.until_told(upto)).await;
    }

    /// Whether something can be done at once.
    fn has_few_steps(&self) -> bool {
        self.untold_steps() < MAX_UNFLUSHED_STEPS
    }

    /// Creates a file together with its write lease. `open` runs before any other thread can find the file.
    pub(crate) fn create_here<T>(
        &self,
        (parent, name): (Ino, &Name),
        new: &NewInode,
        open: impl FnOnce(Attr, SessionId) -> T,
    ) -> Option<Result<T, Error>> {
        self.create_in_delegation(parent, |state, when| {
            let ino = state.next_number_for(parent, new.uid)?;
            let attr = match state.trees.make((parent, name), (ino, FileKind::File), new, 0, when)? {
                Ok(attr) => attr,
                Err(error) => return failed(error),
            };
            state.use_number();
            state.step(
                when,
                DelegatedOp::Create { parent, name: name.clone(), ino, new: new.clone(), is_open: true },
            );
            Some(Ok(open(attr, state.session)))
        })
    }

    /// Makes a directory.
    pub(crate) fn mkdir_here(&self, parent: Ino, name: &Name, new: &NewInode) -> Option<Result<Attr, Error>> {
        self.create_in_delegation(parent, |state, when| {
            let ino = state.next_number_for(parent, new.uid)?;
            let made = state.trees.make((parent, name), (ino, FileKind::Directory), new, 0, when)?;
            if made.is_ok() {
                state.use_number();
                state.step(when, DelegatedOp::Mkdir { parent, name: name.clone(), ino, new: new.clone() });
            }
            Some(made.map_err(Error::from))
        })
    }

    /// Makes a regular file without opening it, a pipe or a socket.
    pub(crate) fn mknod_here(
        &self,
        parent: Ino,
        name: &Name,
        new: &NewInode,
        kind: FileKind,
    ) -> Option<Result<Attr, Error>> {
        if !matches!(kind, FileKind::File | FileKind::Fifo | FileKind::Socket) {
            return None;
        }
        self.create_in_delegation(parent, |state, when| {
            let ino = state.next_number_for(parent, new.uid)?;
            let made = state.trees.make((parent, name), (ino, kind), new, 0, when)?;
            if made.is_ok() {
                state.use_number();
                let (name, new) = (name.clone(), new.clone());
                let deed = match kind {
                    FileKind::File => DelegatedOp::Create { parent, name, ino, new, is_open: false },
                    _ => DelegatedOp::Mknod { parent, name, ino, new, kind },
                };
                state.step(when, deed);
            }
            Some(made.map_err(Error::from))
        })
    }

    /// Adds a link to an inode that was created locally and has no unstable data.
    pub(crate) fn link_here(&self, ino: Ino, (parent, name): (Ino, &Name)) -> Option<Result<Attr, Error>> {
        self.create_in_delegation(parent, |state, when| {
            let linked = state.trees.link(ino, (parent, name), when)?;
            if linked.is_ok() {
                state.step(when, DelegatedOp::Link { parent, name: name.clone(), ino });
            }
            Some(linked.map_err(Error::from))
        })
    }

    /// Makes a symbolic link.
    pub(crate) fn symlink_here(
        &self,
        parent: Ino,
        name: &Name,
        target: &Bytes,
        new: &NewInode,
    ) -> Option<Result<Attr, Error>> {
        if target.is_empty() || target.len() > MAX_SYMLINK_BYTES || target.contains(&0) {
            return None;
        }
        self.create_in_delegation(parent, |state, when| {
            let ino = state.next_number_for(parent, new.uid)?;
            let len = target.len() as u64;
            let made = state.trees.make((parent, name), (ino, FileKind::Symlink), new, len, when)?;
            if made.is_ok() {
                state.use_number();
                let (name, target) = (name.clone(), target.clone());
                state.step(when, DelegatedOp::Symlink { parent, name, ino, target, new: new.clone() });
            }
            Some(made.map_err(Error::from))
        })
    }

    /// Removes a name that is not a directory's.
    pub(crate) fn unlink_here(
        &self,
        parent: Ino,
        name: &Name,
        checked: Option<&KernelCheck>,
    ) -> Option<Result<(), Error>> {
        self.change_in_delegation(parent, |state, when| {
            if checked.is_some_and(|checked| state.needs_recheck((parent, name), checked.source)) {
                return None;
            }
            if state.is_uncovered(parent, name) {
                return None;
            }
            match state.trees.unlink(parent, name, when)? {
                Ok(ino) => {
                    state.step(when, DelegatedOp::Unlink { parent, name: name.clone(), ino });
                    self.drop_lease(state, ino);
                    Some(Ok(()))
                }
                Err(error) => failed(error),
            }
        })
    }

    /// Removes an empty directory.
    pub(crate) fn rmdir_here(
        &self,
        parent: Ino,
        name: &Name,
        checked: Option<&KernelCheck>,
    ) -> Option<Result<(), Error>> {
        self.change_in_delegation(parent, |state, when| {
            if checked.is_some_and(|checked| state.needs_recheck((parent, name), checked.source)) {
                return None;
            }
            match state.trees.rmdir(parent, name, when)? {
                Ok(ino) => {
                    state.step(when, DelegatedOp::Rmdir { parent, name: name.clone(), ino });
                    // The namespace ends the delegation of a directory that it removes.
                    state.roots.remove(&ino);
                    Some(Ok(()))
                }
                Err(error) => failed(error),
            }
        })
    }

    /// Renames an inode that has no unstable data.
    pub(crate) fn rename_here(
        &self,
        (parent, name): (Ino, &Name),
        (new_parent, new_name): (Ino, &Name),
        mode: RenameMode,
        checked: Option<&KernelCheck>,
    ) -> Option<Result<(), Error>> {
        if !matches!(mode, RenameMode::Replace | RenameMode::NoReplace) {
            return None;
        }
        self.change_in_delegation(parent, |state, when| {
            if let Some(checked) = checked
                && (state.needs_recheck((parent, name), checked.source)
                    || state.needs_recheck((new_parent, new_name), checked.target))
            {
                return None;
            }
            if state.is_uncovered(parent, name) || state.is_uncovered(new_parent, new_name) {
                return None;
            }
            let replaced = state.trees.look_up(new_parent, new_name)?;
            if mode == RenameMode::NoReplace && replaced.is_some() {
                let is_there = state.trees.look_up(parent, name)?.is_some();
                return failed(if is_there { FsError::Exists } else { FsError::NotFound });
            }
            match state.trees.rename((parent, name), (new_parent, new_name), when)? {
                Ok(ino) => {
                    let (name, new_name) = (name.clone(), new_name.clone());
                    state.step(when, DelegatedOp::Rename { parent, name, ino, new_parent, new_name });
                    self.drop_lease(state, ino);
                    if let Some(replaced) = replaced {
                        // It may have other names, by which it is asked for after this step.
                        state.last_of.insert(replaced.ino, when.1);
                        self.drop_lease(state, replaced.ino);
                    }
                    Some(Ok(()))
                }
                Err(error) => failed(error),
            }
        })
    }

    /// Changes the attributes of a locally created inode, except its size.
    pub(crate) fn set_attr_here(&self, ino: Ino, changes: &AttrChanges) -> Option<Attr> {
        self.change_in_delegation(ino, |state, when| {
            let are_users_limited = state.roots.get(&state.trees.root_of(ino)?)?.only_for.is_some();
            if (changes.uid.is_some() && are_users_limited) || state.untold() >= MAX_UNFLUSHED_STEPS {
                return None;
            }
            let merged = state.merge_with_last(ino, changes);
            let number = if merged.is_some() { state.taken } else { when.1 };
            let attr = state.trees.set_attr(ino, changes, (when.0, number))?;
            if let Some(changes) = merged {
                state.steps.pop_back();
                // With this time the namespace arrives at the same ctime in one step.
                state.step((attr.ctime, number), DelegatedOp::SetAttr { ino, changes });
            } else {
                state.step(when, DelegatedOp::SetAttr { ino, changes: *changes });
            }
            Some(attr)
        })
    }

    /// Stores the inline data of a file that was created here. `offer` gets a function that takes the data and its
    /// mtime, and returns the new attributes if it accepts them.
    pub(crate) fn write_here(
        &self,
        ino: Ino,
        offer: impl FnOnce(&mut dyn FnMut(Bytes, Timestamp) -> Option<Attr>),
    ) {
        self.in_delegation(ino, |state, (at, step)| {
            offer(&mut |content, mtime| {
                if state.untold() >= MAX_UNFLUSHED_STEPS || mtime > at {
                    return None;
                }
                let (of, attr) = state.trees.write(ino, content.len() as u64, (mtime, step))?;
                state.step((at, step), DelegatedOp::Write { ino, data: content, base_ctime: of, mtime });
                Some(attr)
            });
            Some(())
        });
    }

    /// Releases a file's write lease as a delegated operation, if possible. Returns whether it did.
    pub(crate) fn release_here(&self, ino: Ino) -> bool {
        if !self.delegations.is_wanted.load(Ordering::Relaxed) || self.rpc.is_stopping() {
            return false;
        }
        let mut state = self.delegations.state.lock();
        let Some(last) = state.last_of.get(&ino).copied() else {
            drop(state);
            let closed = self.in_delegation(ino, |state, when| {
                state.step(when, DelegatedOp::Close { ino });
                Some(())
            });
            return closed.is_some();
        };
        if let Some(is_open) = state.queued_creation(ino, last) {
            // No other party has seen the file open.
            *is_open = false;
        } else {
            // It comes after them, whosever the directory is by now.
            let when = (self.rpc.clock.now(), state.taken + 1);
            state.step(when, DelegatedOp::Close { ino });
        }
        drop(state);
        self.delegations.untold.notify_one();
        true
    }

    /// Looks up an entry. `Some(None)` means that it does not exist.
    pub(crate) fn look_up_here(&self, parent: Ino, name: &Name) -> Option<Option<Ino>> {
        self.in_delegation(parent, |state, _| Some(state.trees.look_up(parent, name)?.map(|child| child.ino)))
    }

    /// The regular files below a directory, if all of them were created here. No other client can write to those.
    pub(crate) fn own_files_below(&self, dir: Ino) -> Option<Vec<Ino>> {
        self.in_delegation(dir, |state, _| {
            state
                .trees
                .files_below(dir)?
                .into_iter()
                .map(|ino| state.trees.is_own(ino).then_some(ino))
                .collect()
        })
    }

    /// A page of a delegated directory that has not changed since the grant.
    pub(crate) fn list_here(&self, dir: Ino, after: DirCookie) -> Option<Listed> {
        self.in_delegation(dir, |state, _| {
            let ctime = state.trees.attr(dir)?.ctime;
            state.roots.get(&dir)?.listing.as_ref().filter(|listing| listing.ctime == ctime)?.page(after)
        })
    }

    /// The attributes of an inode that was created here, without unflushed writes.
    pub(crate) fn attr_here(&self, ino: Ino) -> Option<Attr> {
        self.in_delegation(ino, |state, _| state.trees.attr(ino).cloned())
    }

    /// Offers the attributes of a delegated inode to a borrower. `None`: the inode is not delegated.
    pub(crate) fn lend_here(&self, attr: &Attr, takes: impl FnOnce(Instant) -> bool) -> Option<bool> {
        // A session that is not in jeopardy outlasts a read lease.
        self.in_delegation(attr.ino, |state, _| {
            Some(state.trees.attr(attr.ino)? == attr && takes(Instant::now() + LEASE))
        })
    }

    /// The same for an entry of a delegated directory that names `ino`, or for its absence.
    pub(crate) fn lend_entry_here(
        &self,
        (dir, name): (Ino, &Name),
        ino: Option<Ino>,
        takes: impl FnOnce(Cover) -> bool,
    ) -> Option<bool> {
        self.in_delegation(dir, |state, _| {
            let (found, changed_at) = (state.trees.look_up(dir, name)?, state.trees.attr(dir)?.ctime);
            let cover = Cover { until: Instant::now() + LEASE, changed_at, is_delegation: true };
            Some(found.map(|child| child.ino) == ino && takes(cover))
        })
    }

    /// Whether delegated operations can run without waiting.
    pub(crate) fn works_here(&self) -> bool {
        self.delegations.has_any.load(Ordering::Relaxed) && self.is_heard() && self.has_few_steps()
    }
}

impl State {
    /// Whether an entry of a sticky directory has changed since the kernel checked it, which may have been before the
    /// delegation. The other rule that the namespace checks again is for moves of directories, and those are never local.
    fn needs_recheck(&self, (parent, name): (Ino, &Name), seen: SeenEntry) -> bool {
        const STICKY: u16 = 0o1000;
        let present = self.trees.look_up(parent, name).flatten();
        present.is_some_and(|child| seen != SeenEntry::Inode(child.ino))
            && self.trees.attr(parent).is_none_or(|dir| dir.mode & STICKY != 0)
    }

    /// Whether an entry names a file whose attributes another client can read without a recall of the delegation.
    pub(super) fn is_uncovered(&self, parent: Ino, name: &Name) -> bool {
        let child = self.trees.look_up(parent, name).flatten();
        self.roots.get(&parent).is_some_and(|root| !root.covers_files)
            && child.is_some_and(|child| child.kind != FileKind::Directory && !self.trees.is_own(child.ino))
    }

    /// The flag `is_open` of the step that creates a file, if that is still queued. `last` is the file's last step.
    fn queued_creation(&mut self, ino: Ino, last: u64) -> Option<&mut bool> {
        let first = self.taken + 1 - self.steps.len() as u64;
        let queued = self.steps.iter_mut().take((last + 1).saturating_sub(first) as usize);
        queued.rev().find_map(|step| match &mut step.op {
            DelegatedOp::Create { ino: created, is_open, .. } if *created == ino => Some(is_open),
            _ => None,
        })
    }

    /// The changes of the last queued step together with `newer` ones, if one step can make both.
    fn merge_with_last(&self, ino: Ino, newer: &AttrChanges) -> Option<AttrChanges> {
        let last =
            self.steps.back().filter(|step| step.session == self.session && self.sealed < self.taken)?;
        let DelegatedOp::SetAttr { ino: same, changes: older } = last.op else { return None };
        let needs_its_time =
            [older.atime, older.mtime, newer.atime, newer.mtime].contains(&Some(SetTime::Now));
        (same == ino && !needs_its_time).then(|| AttrChanges {
            mode: newer.mode.or(older.mode),
            uid: newer.uid.or(older.uid),
            gid: newer.gid.or(older.gid),
            size: None,
            atime: newer.atime.or(older.atime),
            mtime: newer.mtime.or(older.mtime),
        })
    }

    /// The inode number for a user's new entry in a directory, unless the namespace must check quotas for it.
    fn next_number_for(&self, parent: Ino, uid: u32) -> Option<Ino> {
        let root = self.roots.get(&self.trees.root_of(parent)?)?;
        // Concurrent programs may all have passed the earlier check of the limit on steps.
        let is_asked = root.only_for.is_some_and(|only| only != uid) || self.untold() >= MAX_UNFLUSHED_STEPS;
        if is_asked { None } else { self.next_number() }
    }
}
