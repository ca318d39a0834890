//! Acquires the delegations that the removal of an existing tree needs.
//!
//! A directory is removed locally only if the client holds its delegation and that of its parent. Most directories have
//! few entries, so the client asks for them before the program gets there. A program that removes a tree keeps the
//! directories open, which tells it from one that removes single files.
//!
//! 1. The requests grow with the number of directories that programs have removed in a row, and reach below the open
//!    directories only during such a run (`an_existing_tree_is_removed_with_few_requests`).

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

/// Removals that are further apart belong to different runs.
const MAX_PAUSE: Duration = Duration::from_millis(250);
/// During a run, so many subdirectories of an open directory are requested ahead.
const MIN_AHEAD: usize = 4;
/// The most subdirectories of one directory that are requested ahead.
const MAX_AHEAD: usize = 256;
/// The client requests the subdirectories of directories that are not open yet until it holds this many delegations.
const MAX_BELOW: usize = 512;
/// With this many delegations it requests none ahead, because all clients share the namespace's limit.
const MAX_HELD: usize = 768;
/// How many directories are requested ahead for each one that was removed.
const GROWTH: usize = 4;

/// What programs on this client are removing.
#[derive(Debug, Default)]
pub(super) struct Removals {
    /// The handles of each open directory.
    open: HashMap<Ino, usize>,
    /// The time of the last removal, and the length of its run.
    run: Option<(Instant, u32)>,
    /// The directories that the run has removed from open ones.
    removed_dirs: usize,
    /// The delegations in a tree that is being removed whose subdirectories are not requested yet. The next one is last.
    unexplored: Vec<Ino>,
    /// Those that have arrived since the last requests, in order.
    arrived: Vec<Ino>,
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
    /// Whether the directory lies below one that a program is emptying.
    is_doomed: bool,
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
        let open = &mut self.0.delegations.state.lock().removals.open;
        if let Some(handles) = open.remove(&self.1).filter(|handles| *handles > 1) {
            open.insert(self.1, handles - 1);
        }
    }
}

impl State {
    fn held(&self) -> usize {
        self.roots.len() + self.taking.len()
    }

    /// Records a new delegation.
    pub(super) fn note_delegation(&mut self, dir: Ino) {
        let Some(parent) = self.roots.get(&dir).and_then(|root| Some(root.listing.as_ref()?.listed.parent))
        else {
            return;
        };
        let is_doomed = self.removals.is_emptying(parent)
            || self.roots.get(&parent).is_some_and(|root| root.subdirs.is_doomed);
        if let Some(root) = self.roots.get_mut(&dir).filter(|_| is_doomed && self.removals.run_length() > 0) {
            root.subdirs.is_doomed = true;
            self.removals.arrived.push(dir);
        }
    }

    /// Requests the subdirectories of the delegations that the removal of a tree will reach next.
    fn request_below(&mut self) {
        let Removals { unexplored, arrived, removed_dirs, .. } = &mut self.removals;
        unexplored.extend(arrived.drain(..).rev());
        let wanted = (2 * GROWTH * *removed_dirs).min(MAX_BELOW);
        if self.held() > wanted / 2 {
            return;
        }
        while self.held() < wanted
            && let Some(&dir) = self.removals.unexplored.last()
        {
            if let Some(root) = self.roots.get_mut(&dir) {
                root.subdirs.wanted = root.subdirs.wanted.max(root.subdirs.requested + 1);
            }
            match self.next_subdir(dir) {
                Some(subdir) => _ = self.request(subdir, Purpose::Removal),
                None => _ = self.removals.unexplored.pop(),
            }
        }
    }

    /// The next subdirectory of a delegation that is to be requested ahead.
    fn next_subdir(&mut self, dir: Ino) -> Option<Ino> {
        let has_space = self.held() < MAX_HELD;
        let root = self.roots.get_mut(&dir).filter(|_| has_space)?;
        let (entries, subdirs) = (&root.listing.as_ref()?.listed.entries, &mut root.subdirs);
        let least =
            if self.removals.is_emptying(dir) { MIN_AHEAD.max(self.removals.removed_dirs) } else { 0 };
        let ahead = (GROWTH * subdirs.used.saturating_sub(1)).max(least).min(MAX_AHEAD);
        // Requests that go out together share an entry of the namespace's log.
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
        let mut state = self.delegations.state.lock();
        *state.removals.open.entry(dir).or_default() += 1;
        self.request_ahead(&mut state, dir);
        OpenDir(self.clone(), dir)
    }

    /// Announces the removal of an entry. The caller enters the directory next, which waits for a requested delegation.
    pub(crate) fn before_removal(&self, dir: Ino) {
        if !self.delegations.is_wanted.load(Ordering::Relaxed) || guards::is_guarded() {
            return;
        }
        let mut state = self.delegations.state.lock();
        let length = state.removals.run_length();
        if length == 0 {
            state.removals.removed_dirs = 0;
            state.removals.unexplored.clear();
        }
        state.removals.run = Some((Instant::now(), length.saturating_add(1)));
        if state.removals.is_emptying(dir) {
            state.request(dir, Purpose::Removal);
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
            let mut state = self.delegations.state.lock();
            let child = state.trees.look_up(parent, name).flatten();
            let Some(subdir) = child.filter(|child| child.kind == FileKind::Directory) else { return };
            let is_old = state.trees.root_of(subdir.ino) != Some(parent);
            if let Some(root) = state.roots.get_mut(&parent).filter(|_| is_old) {
                root.subdirs.used += 1;
            }
            if is_old && state.removals.is_emptying(parent) {
                state.removals.removed_dirs += 1;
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
        state.request_below();
        if !state.tasks.is_empty() {
            self.delegations.task.notify_one();
        }
    }

    /// Continues below the delegations that have just arrived.
    pub(super) fn after_taking(&self) {
        let mut state = self.delegations.state.lock();
        if state.removals.run_length() > 0 {
            state.request_below();
        }
        if !state.tasks.is_empty() {
            self.delegations.task.notify_one();
        }
    }

    /// Returns when no request for the delegation of a directory is under way, and whether one was.
    pub(in crate::client::lease) async fn until_taken(&self, dir: Ino) -> bool {
        let mut has_waited = false;
        loop {
            let settled = self.delegations.settled.notified();
            if !self.delegations.state.lock().taking.contains(&dir) {
                return has_waited;
            }
            has_waited = true;
            settled.await;
        }
    }
}
