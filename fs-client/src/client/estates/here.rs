//! What is done in estates without asking. `None`: the namespace has to be asked.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout, timeout_at};
use wire::id::Ino;
use wire::meta::{
    Access, Attr, AttrChanges, Deed, FileKind, MAX_SYMLINK_BYTES, MAX_UNTOLD, Name, NewInode, RenameMode,
    Timestamp,
};
use wire::status::FsError;

use super::super::guards;
use super::super::inode::OpenInode;
use super::super::open::{Created, OpenOptions};
use super::super::table::User;
use super::{Shared, State, When};
use crate::error::Error;
use crate::locked;
use crate::stuck::waiting_for;

/// Names are changed without asking if the namespace has heard this mount within so long. Who is cut off may lose the directory, and others make the
/// same there: no more is lost by that than what was done in this time.
const HEARD: Duration = Duration::from_secs(1);

fn failed<T>(error: FsError) -> Option<Result<T, Error>> {
    Some(Err(error.into()))
}

impl Shared {
    /// Works on an estate, if an inode is in one and it can be relied on.
    fn in_estate<T>(&self, ino: Ino, work: impl FnOnce(&mut State, When) -> Option<T>) -> Option<T> {
        if !self.estates.has_any.load(Ordering::Relaxed) || self.is_leaderless() || self.is_stopping() {
            return None;
        }
        let mut state = locked(&self.estates.state);
        if state.session != self.session.id() {
            return None;
        }
        let root = state.trees.root_of(ino)?;
        state.roots.get_mut(&root)?.used = Instant::now();
        let (before, at) = (state.taken, state.now()?);
        // After the time was read: steps of estates that others have got are known by being older than that.
        if self.session.is_in_jeopardy() {
            return None;
        }
        let done = work(&mut state, (at, before + 1));
        let has_stepped = state.taken != before;
        drop(state);
        if has_stepped {
            self.table.note_report();
            self.estates.untold.notify_one();
        }
        done
    }

    /// The same for a change. A guarded operation goes to the namespace instead ([`guards`], rule 4).
    fn change_in_estate<T>(&self, ino: Ino, work: impl FnOnce(&mut State, When) -> Option<T>) -> Option<T> {
        if guards::is_guarded() { None } else { self.in_estate(ino, work) }
    }

    /// Whether the namespace has heard this mount a moment ago. It is told in time that it is there still, where no steps say so.
    fn is_heard(&self) -> bool {
        let silent = self.session.silent_for();
        if silent >= HEARD / 2 {
            self.session.hurry.notify_one();
        }
        silent < HEARD
    }

    /// Returns when it has, or where nothing is done without asking.
    async fn until_heard(&self) {
        let begun = Instant::now();
        loop {
            let renewed = self.session.renewed.notified();
            // Where answers take longer than that it was heard since this began.
            let is_heard = self.is_heard() || self.session.silent_for() <= begun.elapsed();
            if is_heard || self.session.is_in_jeopardy() || self.is_stopping() {
                return;
            }
            waiting_for(|| "the namespace to say that it hears this machine".to_owned());
            let _ = timeout(HEARD, renewed).await;
        }
    }

    /// Returns when the namespace hears this mount, and there are fewer than [`MAX_UNTOLD`] steps that it does not know of.
    pub(in crate::client) async fn until_fewer_steps(&self) {
        if self.estates.has_any.load(Ordering::Relaxed) {
            self.until_heard().await;
        }
        let upto = {
            let state = locked(&self.estates.state);
            if state.untold() < MAX_UNTOLD {
                return;
            }
            state.taken - (state.untold() / 2) as u64
        };
        waiting_for(|| "the namespace to take in earlier changes of names".to_owned());
        // If that takes too long the namespace is asked, which then takes as long.
        let _ = timeout_at(Instant::now() + self.outside.config.deadline, self.until_told(upto)).await;
    }

    /// Whether something can be done at once.
    fn has_few_steps(&self) -> bool {
        self.untold_steps() < MAX_UNTOLD
    }

    /// Makes a file and opens it. The namespace takes that for writing, also where it is for reading: only so a step can say that it is open, and it is
    /// there until it is closed, whoever removes it.
    pub(in crate::client) fn create_here(
        self: &Arc<Self>,
        (parent, name): (Ino, &Name),
        new: &NewInode,
        is_exclusive: bool,
        options: OpenOptions,
    ) -> Option<Result<Created, Error>> {
        self.change_in_estate(parent, |state, when| {
            let ino = state.next_number_for(parent, new.uid)?;
            // Before anybody else can find it by its name.
            let user = User::enter(self, ino);
            let inode = user.inode.clone();
            let mut told = inode.gate.try_lock().ok()?;
            let made = state.trees.make((parent, name), (ino, FileKind::File), new, 0, when)?;
            let attr = match made {
                Ok(attr) => attr,
                Err(error) if is_exclusive => return failed(error),
                Err(_) => return None,
            };
            state.use_number();
            state.step(
                when,
                Deed::Create { parent, name: name.clone(), ino, new: new.clone(), is_open: true },
            );
            told.write = true;
            inode.told_any.store(true, Ordering::Relaxed);
            {
                let mut known = locked(&inode.state);
                known.attr = attr.clone();
                known.own_mtime = Some(attr.mtime);
                known.kept.is_new = true;
            }
            user.keep();
            Some(Ok(Created { file: self.handle_told_as(Access::Write, &inode, options), attr, new: true }))
        })
    }

    /// Makes a directory.
    pub(in crate::client) fn mkdir_here(
        &self,
        parent: Ino,
        name: &Name,
        new: &NewInode,
    ) -> Option<Result<Attr, Error>> {
        self.change_in_estate(parent, |state, when| {
            let ino = state.next_number_for(parent, new.uid)?;
            let made = state.trees.make((parent, name), (ino, FileKind::Directory), new, 0, when)?;
            if made.is_ok() {
                state.use_number();
                state.step(when, Deed::Mkdir { parent, name: name.clone(), ino, new: new.clone() });
            }
            Some(made.map_err(Error::from))
        })
    }

    /// Makes a regular file without opening it, a pipe or a socket.
    pub(in crate::client) fn mknod_here(
        &self,
        parent: Ino,
        name: &Name,
        new: &NewInode,
        kind: FileKind,
    ) -> Option<Result<Attr, Error>> {
        if !matches!(kind, FileKind::File | FileKind::Fifo | FileKind::Socket) {
            return None;
        }
        self.change_in_estate(parent, |state, when| {
            let ino = state.next_number_for(parent, new.uid)?;
            let made = state.trees.make((parent, name), (ino, kind), new, 0, when)?;
            if made.is_ok() {
                state.use_number();
                let (name, new) = (name.clone(), new.clone());
                let deed = match kind {
                    FileKind::File => Deed::Create { parent, name, ino, new, is_open: false },
                    _ => Deed::Mknod { parent, name, ino, new, kind },
                };
                state.step(when, deed);
            }
            Some(made.map_err(Error::from))
        })
    }

    /// Gives what was made here, and has no data that is not durable, one more name.
    pub(in crate::client) fn link_here(
        &self,
        ino: Ino,
        (parent, name): (Ino, &Name),
    ) -> Option<Result<Attr, Error>> {
        self.change_in_estate(parent, |state, when| {
            let linked = state.trees.link(ino, (parent, name), when)?;
            if linked.is_ok() {
                state.step(when, Deed::Link { parent, name: name.clone(), ino });
            }
            Some(linked.map_err(Error::from))
        })
    }

    /// Makes a symbolic link.
    pub(in crate::client) fn symlink_here(
        &self,
        parent: Ino,
        name: &Name,
        target: &Bytes,
        new: &NewInode,
    ) -> Option<Result<Attr, Error>> {
        if target.is_empty() || target.len() > MAX_SYMLINK_BYTES || target.contains(&0) {
            return None;
        }
        self.change_in_estate(parent, |state, when| {
            let ino = state.next_number_for(parent, new.uid)?;
            let len = target.len() as u64;
            let made = state.trees.make((parent, name), (ino, FileKind::Symlink), new, len, when)?;
            if made.is_ok() {
                state.use_number();
                let (name, target) = (name.clone(), target.clone());
                state.step(when, Deed::Symlink { parent, name, ino, target, new: new.clone() });
            }
            Some(made.map_err(Error::from))
        })
    }

    /// Removes a name that is not a directory's.
    pub(in crate::client) fn unlink_here(&self, parent: Ino, name: &Name) -> Option<Result<(), Error>> {
        self.change_in_estate(parent, |state, when| match state.trees.unlink(parent, name, when)? {
            Ok(ino) => {
                state.step(when, Deed::Unlink { parent, name: name.clone(), ino });
                self.leases.forget_these(&[ino]);
                Some(Ok(()))
            }
            Err(error) => failed(error),
        })
    }

    /// Removes an empty directory.
    pub(in crate::client) fn rmdir_here(&self, parent: Ino, name: &Name) -> Option<Result<(), Error>> {
        self.change_in_estate(parent, |state, when| match state.trees.rmdir(parent, name, when)? {
            Ok(ino) => {
                state.step(when, Deed::Rmdir { parent, name: name.clone(), ino });
                Some(Ok(()))
            }
            Err(error) => failed(error),
        })
    }

    /// Renames what has no data that is not durable.
    pub(in crate::client) fn rename_here(
        &self,
        (parent, name): (Ino, &Name),
        (new_parent, new_name): (Ino, &Name),
        mode: RenameMode,
    ) -> Option<Result<(), Error>> {
        if !matches!(mode, RenameMode::Replace | RenameMode::NoReplace) {
            return None;
        }
        self.change_in_estate(parent, |state, when| {
            let replaced = state.trees.look_up(new_parent, new_name)?;
            if mode == RenameMode::NoReplace && replaced.is_some() {
                let is_there = state.trees.look_up(parent, name)?.is_some();
                return failed(if is_there { FsError::Exists } else { FsError::NotFound });
            }
            match state.trees.rename((parent, name), (new_parent, new_name), when)? {
                Ok(ino) => {
                    let (name, new_name) = (name.clone(), new_name.clone());
                    state.step(when, Deed::Rename { parent, name, ino, new_parent, new_name });
                    self.leases.forget_these(&[ino]);
                    if let Some(replaced) = replaced {
                        // It may have other names, by which it is asked for after this step.
                        state.last_of.insert(replaced.ino, when.1);
                        self.leases.forget_these(&[replaced.ino]);
                    }
                    Some(Ok(()))
                }
                Err(error) => failed(error),
            }
        })
    }

    /// Changes attributes of what was made here, but for its size.
    pub(in crate::client) fn set_attr_here(&self, ino: Ino, changes: &AttrChanges) -> Option<Attr> {
        self.change_in_estate(ino, |state, when| {
            let are_users_limited = state.roots.get(&state.trees.root_of(ino)?)?.only_for.is_some();
            if (changes.uid.is_some() && are_users_limited) || state.untold() >= MAX_UNTOLD {
                return None;
            }
            let attr = state.trees.set_attr(ino, changes, when)?;
            state.step(when, Deed::SetAttr { ino, changes: *changes });
            Some(attr)
        })
    }

    /// Has all that was written to a small file told with other steps, if it was made here. Where somebody holds a lock on it nothing is done: who
    /// loses that with the session changes nothing more.
    pub(in crate::client) fn write_here(&self, inode: &OpenInode) {
        let depends_on_lock = || self.locks.is_any(inode.ino) || inode.guarded.load(Ordering::Acquire);
        if !self.estates.has_any.load(Ordering::Relaxed) || depends_on_lock() {
            return;
        }
        let (ino, most) = (inode.ino, self.most_kept());
        let written = self.in_estate(ino, |state, (at, step)| {
            if state.untold() >= MAX_UNTOLD {
                return None;
            }
            let mut known = locked(&inode.state);
            let (content, mtime) = known.all_written(most).filter(|(_, mtime)| *mtime <= at)?;
            let (of, attr) = state.trees.write(ino, content.len() as u64, (mtime, step))?;
            self.keep_later(&mut known, &attr, content.clone());
            state.step((at, step), Deed::Write { ino, content, of, mtime });
            Some(())
        });
        if written.is_some() {
            inode.changed.notify_waiters();
        }
    }

    /// When something is written to an inode now: by the clock of all that is done in estates, if it was made in one.
    pub(in crate::client) fn time_of_write(&self, ino: Ino) -> Timestamp {
        let now = self.estates.has_any.load(Ordering::Relaxed).then(|| {
            let mut state = locked(&self.estates.state);
            if state.trees.is_own(ino) { state.now() } else { None }
        });
        now.flatten().unwrap_or_else(Timestamp::now)
    }

    /// Notes that a file is closed of which nothing else is to be told. Whether that is told with other steps.
    pub(in crate::client) fn close_here(&self, ino: Ino) -> bool {
        if !self.estates.is_wanted.load(Ordering::Relaxed) || self.is_stopping() {
            return false;
        }
        let mut state = locked(&self.estates.state);
        let Some(last) = state.last_of.get(&ino).copied() else {
            drop(state);
            let closed = self.in_estate(ino, |state, when| {
                state.step(when, Deed::Close { ino });
                Some(())
            });
            return closed.is_some();
        };
        let first = state.taken + 1 - state.steps.len() as u64;
        let step = last.checked_sub(first).and_then(|place| state.steps.get_mut(place as usize));
        if let Some(Deed::Create { is_open, .. }) = step.map(|step| &mut step.deed) {
            // It never was open, as far as anybody knows.
            *is_open = false;
        } else {
            // It comes after them, whosever the directory is by now.
            let when = (state.last_at, state.taken + 1);
            state.step(when, Deed::Close { ino });
        }
        drop(state);
        self.estates.untold.notify_one();
        true
    }

    /// What a name stands for, or that it stands for nothing.
    pub(in crate::client) fn look_up_here(&self, parent: Ino, name: &Name) -> Option<Option<Ino>> {
        self.in_estate(parent, |state, _| Some(state.trees.look_up(parent, name)?.map(|child| child.ino)))
    }

    /// Attributes of what was made here, with what was written since.
    pub(in crate::client) fn attr_here(&self, ino: Ino) -> Option<Attr> {
        let attr = self.in_estate(ino, |state, _| state.trees.attr(ino).cloned())?;
        let Some(inode) = self.in_use(ino).filter(|_| attr.kind == FileKind::File) else { return Some(attr) };
        let mut state = locked(&inode.state);
        state.absorb(&attr);
        Some(state.view())
    }

    /// Whether what is done in estates is done at once.
    pub(in crate::client) fn works_here(&self) -> bool {
        self.estates.has_any.load(Ordering::Relaxed) && self.is_heard() && self.has_few_steps()
    }
}

impl State {
    /// The number for what a user makes in a directory, if nobody has to look at limits for that.
    fn next_number_for(&self, parent: Ino, uid: u32) -> Option<Ino> {
        let root = self.roots.get(&self.trees.root_of(parent)?)?;
        // Programs that come at the same moment have all found that there was room for one more step.
        let is_asked = root.only_for.is_some_and(|only| only != uid) || self.untold() >= MAX_UNTOLD;
        if is_asked { None } else { self.next_number() }
    }
}
