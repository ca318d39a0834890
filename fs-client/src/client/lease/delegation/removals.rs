//! Acquires the delegations that the removal of an existing tree needs.
//!
//! A directory is removed locally only if the client holds its delegation and that of its parent. Most directories have
//! few entries, so the client asks for them before the program gets there. A program that removes a tree keeps the
//! directories open, which tells it from one that removes single files.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;
use wire::id::Ino;
use wire::meta::{FileKind, Name};

use super::super::guards;
use super::grants::Purpose;
use super::hold::MANY;
use super::{Namespace, State};
use crate::locked;

/// Removals that are further apart belong to different runs.
const MAX_PAUSE: Duration = Duration::from_millis(250);
/// During a run, so many subdirectories of an open directory are requested ahead.
const MIN_AHEAD: usize = 4;
/// The most subdirectories of one directory that are requested ahead.
const MAX_AHEAD: usize = 32;

/// What programs on this client are removing.
#[derive(Debug, Default)]
pub(super) struct Removals {
    /// The handles of each open directory.
    open: HashMap<Ino, usize>,
    /// The time of the last removal, and the length of its run.
    run: Option<(Instant, u32)>,
}

impl Removals {
    fn run_length(&self) -> u32 {
        self.run.filter(|(last, _)| last.elapsed() < MAX_PAUSE).map_or(0, |(_, length)| length)
    }

    /// Whether a program seems to be emptying a directory.
    fn is_emptying(&self, dir: Ino) -> bool {
        self.run_length() >= MANY && self.open.contains_key(&dir)
    }
}

/// How far the requests for the subdirectories of a delegation have come.
#[derive(Debug, Default)]
pub(super) struct Subdirs {
    /// The entries of the listing that were considered.
    passed: usize,
    /// The subdirectories among them.
    requested: usize,
    /// How many are to be requested.
    wanted: usize,
    /// The subdirectories that programs have removed or renamed.
    used: usize,
}

/// An open directory.
pub(crate) struct OpenDir(Arc<Namespace>, Ino);

impl std::fmt::Debug for OpenDir {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("OpenDir").field(&self.1).finish()
    }
}

impl Drop for OpenDir {
    fn drop(&mut self) {
        let open = &mut locked(&self.0.delegations.state).removals.open;
        if let Some(handles) = open.remove(&self.1).filter(|handles| *handles > 1) {
            open.insert(self.1, handles - 1);
        }
    }
}

impl State {
    /// The next subdirectory of a delegation that is to be requested ahead.
    fn next_subdir(&mut self, dir: Ino) -> Option<Ino> {
        let root = self.roots.get_mut(&dir)?;
        let (entries, subdirs) = (&root.listing.as_ref()?.listed.entries, &mut root.subdirs);
        let least = if self.removals.is_emptying(dir) { MIN_AHEAD } else { 0 };
        let ahead = (2 * subdirs.used.saturating_sub(1)).clamp(least, MAX_AHEAD);
        // Requests that go out together share a flush of the namespace's log.
        if ahead > 0 && subdirs.requested <= subdirs.used + ahead / 2 {
            subdirs.wanted = subdirs.used + ahead;
        }
        while subdirs.requested < subdirs.wanted {
            let entry = entries.get(subdirs.passed)?;
            subdirs.passed += 1;
            if entry.kind == FileKind::Directory {
                subdirs.requested += 1;
                if self.trees.look_up(dir, &entry.name).flatten().is_some_and(|child| child.ino == entry.ino)
                {
                    return Some(entry.ino);
                }
            }
        }
        None
    }
}

impl Namespace {
    /// Counts a handle of a directory until the result is dropped.
    pub(crate) fn open_dir(self: &Arc<Self>, dir: Ino) -> OpenDir {
        let mut state = locked(&self.delegations.state);
        *state.removals.open.entry(dir).or_default() += 1;
        self.request_ahead(&mut state, dir);
        OpenDir(self.clone(), dir)
    }

    /// Announces the removal of an entry. The caller enters the directory next, which waits for a requested delegation.
    pub(crate) fn before_removal(&self, dir: Ino) {
        if !self.delegations.is_wanted.load(Ordering::Relaxed) || guards::is_guarded() {
            return;
        }
        let mut state = locked(&self.delegations.state);
        state.removals.run = Some((Instant::now(), state.removals.run_length().saturating_add(1)));
        if state.removals.is_emptying(dir) {
            state.request(dir, Purpose::Changes(0));
        }
        self.request_ahead(&mut state, dir);
    }

    /// Acquires the delegation of a subdirectory that is about to be removed or renamed, if its parent is delegated.
    pub(crate) async fn before_subdir_change(&self, parent: Ino, name: &Name) {
        if !self.delegations.is_wanted.load(Ordering::Relaxed) || guards::is_guarded() {
            return;
        }
        self.until_taken(parent).await;
        let subdir = {
            let mut state = locked(&self.delegations.state);
            let child = state.trees.look_up(parent, name).flatten();
            let Some(subdir) = child.filter(|child| child.kind == FileKind::Directory) else { return };
            let is_old = state.trees.root_of(subdir.ino) != Some(parent);
            if let Some(root) = state.roots.get_mut(&parent).filter(|_| is_old) {
                root.subdirs.used += 1;
            }
            state.request(subdir.ino, Purpose::Changes(0));
            self.request_ahead(&mut state, parent);
            subdir.ino
        };
        self.until_taken(subdir).await;
    }

    fn request_ahead(&self, state: &mut State, dir: Ino) {
        while let Some(subdir) = state.next_subdir(dir) {
            state.request(subdir, Purpose::Removal);
        }
        if !state.tasks.is_empty() {
            self.delegations.task.notify_one();
        }
    }

    /// Returns when no request for the delegation of a directory is under way.
    pub(super) async fn until_taken(&self, dir: Ino) {
        loop {
            let settled = self.delegations.settled.notified();
            if !locked(&self.delegations.state).taking.contains(&dir) {
                return;
            }
            settled.await;
        }
    }
}
