//! Decides when the client acquires and releases directory delegations.
//!
//! A directory's entries do not change while its delegation is being acquired. Running changes finish first, and new
//! ones wait ([`Entry`]). An operation that finds no delegation therefore reaches the namespace before the grant.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};
use wire::id::Ino;
use wire::map::ROLLBACK_EPOCH_GAP;
use wire::meta::{Attr, DiskSpace, FLAGS_XATTR, FsReply, FsRequest, LeaseRequest};
use wire::timing::REQUEST_APPLIED_WITHIN;

use super::super::guards;
use super::super::read::Listing;
use super::grants::Purpose;
use super::removals::Subdirs;
use super::{Delegations, Namespace, State};
use crate::client::rpc::{Service, reads_file};
use crate::error::Error;
use crate::stuck::waiting_for;

/// The idle time after which a delegation is released, so that a crash of this machine delays no other client.
const IDLE: Duration = Duration::from_secs(5);
/// The interval of the check for idle delegations.
const LOOK: Duration = Duration::from_secs(1);
/// This many metadata operations in one directory predict more. Replacing one file takes two.
pub(super) const MANY: u32 = 3;
/// If each comes within this time after the one before.
const SOON: Duration = Duration::from_secs(2);
/// How long the client avoids a directory after its second recall. The time grows with each further one. A single recall
/// is only a hand-over.
const SHARED: Duration = Duration::from_secs(10);
const MOST_SHARED: Duration = Duration::from_secs(3600);
/// The same for a directory that was released for an operation that only the namespace can do.
const ASKED: Duration = Duration::from_secs(2);
const MOST_ASKED: Duration = Duration::from_secs(60);
/// Either time starts from its least again if the last one ended this long ago. Hourly snapshots recall every delegation.
const FORGOTTEN: Duration = Duration::from_secs(600);
/// Most names and inodes that are known.
const MOST: usize = 200_000;
/// Directories of which it is remembered how often others needed them.
const REMEMBERED: usize = 4096;

/// A directory that is taken.
#[derive(Debug)]
pub(super) struct Root {
    /// When something was done there last.
    pub(super) used: Instant,
    /// Others than this user ask for each thing they make.
    pub(super) only_for: Option<u32>,
    /// Its entries at the grant.
    pub(super) listing: Option<Box<Listing>>,
    pub(super) subdirs: Subdirs,
    /// Whether the client may also unlink, rename and replace the files that it has not created. Other clients then
    /// recall the delegation before they read the attributes of those files.
    pub(super) covers_files: bool,
}

impl Root {
    pub(super) fn new(only_for: Option<u32>, listing: Option<Box<Listing>>) -> Self {
        Self { used: Instant::now(), only_for, listing, subdirs: Subdirs::default(), covers_files: false }
    }
}

/// Changes of names in a directory from here.
#[derive(Debug)]
pub(super) struct Changes {
    /// By how many programs.
    under_way: u32,
    /// When the namespace was asked for one last.
    last: Instant,
    /// How many have come soon after each other.
    in_a_row: u32,
    /// It is not taken before, and how long it was not taken the last time.
    not_before: Option<(Instant, Duration)>,
}

/// Something to be done about a directory.
#[derive(Debug)]
pub(super) enum Task {
    Take(Ino, Purpose),
    Give(Ino),
}

/// A call that may have to do with delegations, until it is answered.
#[derive(Debug)]
pub(crate) struct Calling<'a> {
    delegations: &'a Delegations,
    /// Directories in which it changes names.
    dirs: Vec<Ino>,
    /// An inode that it changes.
    changes: Option<Ino>,
    /// The user who creates an entry.
    uid: u32,
    /// How many steps there were before.
    asked: u64,
    is_answered: bool,
}

/// A metadata operation in progress in these directories. Their delegations are not acquired until this is dropped.
#[derive(Debug)]
pub(crate) struct Entry<'a> {
    delegations: &'a Delegations,
    dirs: [Ino; 2],
}

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        let mut state = self.delegations.state.lock();
        for dir in self.dirs {
            let changes = state.changes(dir);
            changes.under_way = changes.under_way.saturating_sub(1);
        }
        let is_awaited = self.dirs.iter().any(|dir| state.taking.contains(dir));
        drop(state);
        if is_awaited {
            self.delegations.settled.notify_waiters();
        }
    }
}

/// The user for whom a request creates an inode.
fn maker(request: &FsRequest) -> u32 {
    match request {
        FsRequest::Create { new, .. }
        | FsRequest::Mkdir { new, .. }
        | FsRequest::Mknod { new, .. }
        | FsRequest::Symlink { new, .. } => new.uid,
        _ => 0,
    }
}

/// Whether a request publishes this client's changes to an inode, or lets other clients continue its work. They must
/// not see that without the entries created before it, even if this mount crashes
/// (`content_comes_after_the_names_before_it`).
fn shows_more_than_names(request: &FsRequest) -> bool {
    matches!(
        request,
        FsRequest::Lease(LeaseRequest::Flush(_))
            | FsRequest::SetAttr { .. }
            | FsRequest::SetXattr { .. }
            | FsRequest::RemoveXattr { .. }
            | FsRequest::Unlock { .. }
            | FsRequest::DropLocks { .. }
            | FsRequest::ReturnLocks(_)
    )
}

impl State {
    /// Marks a delegation for release, and decides for how long it is not acquired again.
    pub(super) fn give(&mut self, dir: Ino, others_need_it: bool) {
        let (first, most) = if others_need_it { (SHARED, MOST_SHARED) } else { (ASKED, MOST_ASKED) };
        let changes = self.changes(dir);
        let recent = changes.not_before.filter(|(until, _)| until.elapsed() < FORGOTTEN);
        let wait = match recent {
            Some((_, last)) => (last * 4).clamp(first, most.max(last)),
            None if others_need_it => Duration::ZERO,
            None => first,
        };
        changes.not_before = Some((Instant::now() + wait, wait));
        *self.giving.entry(dir).or_default() += 1;
        self.tasks.push(Task::Give(dir));
    }

    /// Stops using these delegations and marks them for release. Returns those that were held. It scans the cache only
    /// once.
    fn leave(&mut self, roots: &[Ino], others_need_it: bool) -> Vec<Ino> {
        let left: HashSet<Ino> =
            roots.iter().copied().filter(|root| self.roots.remove(root).is_some()).collect();
        if !left.is_empty() {
            for root in &left {
                if self.trees.attr(*root).is_some_and(|attr| attr.xattrs != 0) {
                    // All that is made there has to be asked for: it is not worth taking again soon.
                    self.changes(*root).not_before = Some((Instant::now(), MOST_SHARED));
                }
                self.give(*root, others_need_it);
            }
            self.trees.remove_roots(&left);
        }
        left.into_iter().collect()
    }

    /// Whether directories may be taken by now.
    pub(super) fn may_take(&self) -> bool {
        self.not_before.is_none_or(|until| until <= Instant::now())
    }

    /// Queues the request for a delegation, unless the client has it or has to leave the directory to others. Returns
    /// whether it did.
    pub(super) fn request(&mut self, dir: Ino, purpose: Purpose) -> bool {
        let is_ours = self.trees.is_own(dir) || self.giving.contains_key(&dir);
        let pause = self.changing.get(&dir).and_then(|changes| changes.not_before);
        let is_free = pause.is_none_or(|(until, _)| until <= Instant::now());
        let is_new =
            !is_ours && is_free && self.may_take() && self.trees.count() < MOST && self.taking.insert(dir);
        if is_new {
            self.tasks.push(Task::Take(dir, purpose));
        }
        is_new
    }

    /// Whether no operation is changing the entries of a directory.
    pub(super) fn is_quiet(&self, dir: Ino) -> bool {
        self.changing.get(&dir).is_none_or(|changes| changes.under_way == 0)
    }

    /// An inode may have been changed otherwise than by steps.
    fn spoil(&mut self, ino: Ino) {
        if self.taking.contains(&ino) {
            self.spoiled.insert(ino);
        }
    }

    fn changes(&mut self, dir: Ino) -> &mut Changes {
        if self.changing.len() > REMEMBERED {
            self.changing.retain(|_, changes| changes.under_way > 0);
        }
        let long_ago =
            || Changes { under_way: 0, last: Instant::now() - SOON, in_a_row: 0, not_before: None };
        self.changing.entry(dir).or_insert_with(long_ago)
    }
}

impl Calling<'_> {
    /// Records the reply, which may be a rejection.
    pub(crate) fn answered(mut self, reply: Option<&FsReply>) {
        self.is_answered = true;
        let mut state = self.delegations.state.lock();
        let attr = reply.and_then(FsReply::attr);
        let is_known = |state: &mut State, attr: &Attr| state.trees.learn(attr, self.asked);
        let learned = attr.filter(|attr| is_known(&mut state, attr)).map(|attr| attr.ino);
        if let Some(ino) = self.changes {
            state.spoil(ino);
            if learned != Some(ino) {
                state.trees.doubt(ino);
            }
        }
        if reply.is_some() && !guards::is_guarded() {
            self.note_changes(&mut state);
        }
    }

    /// Has directories taken in which names are changed again and again.
    fn note_changes(&self, state: &mut State) {
        let now = Instant::now();
        for dir in &self.dirs {
            let changes = state.changes(*dir);
            let is_soon = now.saturating_duration_since(changes.last) < SOON;
            changes.last = now;
            changes.in_a_row = if is_soon { changes.in_a_row.saturating_add(1) } else { 1 };
            if changes.in_a_row >= MANY && state.request(*dir, Purpose::Changes(self.uid)) {
                self.delegations.task.notify_one();
            }
        }
    }
}

impl Drop for Calling<'_> {
    fn drop(&mut self) {
        if self.is_answered {
            return;
        }
        let mut state = self.delegations.state.lock();
        if !self.dirs.is_empty() {
            state.not_before = Some(Instant::now() + REQUEST_APPLIED_WITHIN);
        }
        if let Some(ino) = self.changes {
            state.spoil(ino);
            state.trees.doubt(ino);
        }
    }
}

impl Namespace {
    /// Waits until entries in these directories may change, and blocks the acquisition of their delegations meanwhile.
    pub(crate) async fn enter_dirs(&self, dirs: [Ino; 2]) -> Option<Entry<'_>> {
        if !self.delegations.is_wanted.load(Ordering::Relaxed) {
            return None;
        }
        self.until_fewer_steps().await;
        loop {
            let settled = self.delegations.settled.notified();
            {
                let mut state = self.delegations.state.lock();
                if !dirs.iter().any(|dir| state.taking.contains(dir)) {
                    dirs.iter().for_each(|dir| state.changes(*dir).under_way += 1);
                    return Some(Entry { delegations: &self.delegations, dirs });
                }
            }
            settled.await;
        }
    }

    /// Whether programs here create so many entries in a directory that the client would like its delegation.
    pub(crate) fn is_filling(&self, dir: Ino) -> bool {
        let is_busy = |changes: &Changes| changes.in_a_row >= MANY && changes.last.elapsed() < SOON;
        self.delegations.state.lock().changing.get(&dir).is_some_and(is_busy)
            && self.is_heard()
            && self.rpc.namespace_space() != DiskSpace::Exhausted
    }

    /// Flushes the steps that a request may depend on. Returns `None` if delegations do not concern the request, or if
    /// it is a stale read while there is no leader.
    ///
    /// # Errors
    /// [`Error::Deadline`].
    pub(crate) async fn before_call(
        &self,
        request: &FsRequest,
        deadline: Instant,
    ) -> Result<Option<Calling<'_>>, Error> {
        if !self.delegations.is_wanted.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let begun = Instant::now();
        let (calling, upto) = self.enter_call(request);
        let only_reads = request.allows_stale_read() || reads_file(request);
        while upto > *self.delegations.told.borrow() {
            if only_reads && self.rpc.is_leaderless() {
                return Ok(None);
            }
            let now = Instant::now();
            let deadline = self.rpc.overloads.extended(deadline, [Service::Namespace]);
            if now >= deadline {
                return Err(Error::Deadline {
                    what: "the namespace to apply earlier delegated operations".to_owned(),
                    waited_ms: begun.elapsed().as_millis() as u64,
                    last: "it does not answer".to_owned(),
                });
            }
            waiting_for(|| "the namespace to apply earlier delegated operations".to_owned());
            let _ = timeout_at(deadline.min(now + LOOK), self.until_told(upto)).await;
        }
        Ok(Some(calling))
    }

    /// Registers a request, and returns the last step that must be flushed before it.
    fn enter_call(&self, request: &FsRequest) -> (Calling<'_>, u64) {
        let mut dirs: Vec<Ino> = request.changed_dirs().collect();
        // A rename within one directory is one change.
        dirs.dedup();
        let inode = request.inode();
        let mut state = self.delegations.state.lock();
        let last = inode.and_then(|ino| state.last_of.get(&ino)).copied().unwrap_or_default();
        let upto = if dirs.is_empty() && !shows_more_than_names(request) { last } else { state.taken };
        // A request may change the directory in ways that the client cannot mirror. An unnamed file changes nothing
        // there.
        let has_name = !matches!(request, FsRequest::CreateUnnamed { .. });
        let changed = dirs.iter().filter(|_| has_name);
        let mut left: Vec<Ino> = changed.filter_map(|dir| state.trees.root_of(*dir)).collect();
        if matches!(request, FsRequest::Rmdir { .. } | FsRequest::Rename { .. }) {
            // It may be one of them that goes.
            left.extend(state.trees.empty_roots());
        }
        let sets_flags = matches!(request, FsRequest::SetXattr { name, .. } if name == FLAGS_XATTR);
        if sets_flags || matches!(request, FsRequest::SetQuota { .. }) {
            // The namespace checks limits and flags only when it grants a delegation.
            left.extend(state.roots.keys());
        }
        if let FsRequest::Link { ino, .. } = request {
            // By its new name others may find it.
            left.extend(state.trees.root_of(*ino));
        }
        let changes = inode.filter(|_| request.is_mutation());
        if let Some(ino) = changes.filter(|ino| state.trees.is_dir(*ino)) {
            left.extend(state.trees.root_of(ino));
        }
        self.leave_delegations(&mut state, &left, false);
        let asked = state.taken;
        drop(state);
        let uid = maker(request);
        (Calling { delegations: &self.delegations, dirs, changes, uid, asked, is_answered: false }, upto)
    }

    /// As [`State::leave`], and has it done.
    fn leave_delegations(&self, state: &mut State, roots: &[Ino], others_need_it: bool) {
        if !roots.is_empty() {
            self.leases.end_cover(state.trees.inodes_of(roots));
        }
        let left = state.leave(roots, others_need_it);
        if !left.is_empty() {
            // The namespace's replies about them were incomplete meanwhile.
            self.leases.forget_these(&left);
            self.delegations.task.notify_one();
        }
    }

    /// Others need these directories.
    pub(crate) fn want_delegations(&self, dirs: &[Ino]) {
        let mut state = self.delegations.state.lock();
        self.leave_delegations(&mut state, dirs, true);
        for dir in dirs {
            if !state.giving.contains_key(dir) {
                // It may be on its way here.
                state.give(*dir, true);
            }
        }
        drop(state);
        self.delegations.task.notify_one();
    }

    /// Releases all delegations, including those being granted, and acquires none for a while.
    pub(crate) fn give_all_delegations(&self) {
        let mut state = self.delegations.state.lock();
        state.not_before = state.not_before.max(Some(Instant::now() + SHARED));
        drop(state);
        self.release_delegations();
    }

    /// Releases all delegations, including those being granted.
    pub(crate) fn release_delegations(&self) {
        let mut state = self.delegations.state.lock();
        let taking: Vec<Ino> = state.taking.iter().copied().collect();
        taking.into_iter().for_each(|dir| state.give(dir, false));
        let roots: Vec<Ino> = state.roots.keys().copied().collect();
        self.leave_delegations(&mut state, &roots, false);
        self.delegations.task.notify_one();
    }

    /// Acquires and releases delegations until the client stops.
    pub(super) async fn keep_delegations(self: Arc<Self>) {
        let mut maps = self.rpc.session.map_changes();
        let mut epoch = maps.borrow_and_update().epoch;
        loop {
            tokio::select! {
                _ = timeout(LOOK, self.delegations.task.notified()) => {}
                Ok(()) = maps.changed() => {}
                () = self.rpc.stopped() => return,
            }
            let before = std::mem::replace(&mut epoch, maps.borrow_and_update().epoch);
            if epoch.0.saturating_sub(before.0) >= ROLLBACK_EPOCH_GAP {
                // The namespace was rolled back. It may have forgotten these delegations, and the entries that were
                // flushed since.
                self.give_all_delegations();
                self.delegations.state.lock().numbers.clear();
            }
            let tasks = {
                let mut state = self.delegations.state.lock();
                let is_crowded = state.trees.count() > MOST;
                let is_idle = |root: &Root| is_crowded || root.used.elapsed() > IDLE;
                let idle: Vec<Ino> =
                    state.roots.iter().filter(|(_, root)| is_idle(root)).map(|(dir, _)| *dir).collect();
                self.leave_delegations(&mut state, &idle, false);
                self.delegations.has_any.store(!state.roots.is_empty(), Ordering::Relaxed);
                std::mem::take(&mut state.tasks)
            };
            self.start_tasks(tasks);
        }
    }

    fn start_tasks(self: &Arc<Self>, tasks: Vec<Task>) {
        let mut removed = Vec::new();
        for task in tasks {
            let shared = self.clone();
            match task {
                Task::Take(dir, Purpose::Removal) if self.leases.are_wanted() => removed.push(dir),
                Task::Take(dir, purpose) => {
                    self.rpc.runtime.spawn(async move { shared.take_delegation(dir, purpose).await });
                }
                Task::Give(dir) => {
                    self.rpc.runtime.spawn(async move { shared.give_delegation(dir).await });
                }
            }
        }
        for dirs in self.batches(removed) {
            let shared = self.clone();
            self.rpc.runtime.spawn(async move { shared.take_batch(dirs).await });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::super::super::blank_attr;
    use super::*;

    fn with_delegations(attrs: impl IntoIterator<Item = Attr>) -> State {
        let mut state = State::default();
        for attr in attrs {
            state.roots.insert(attr.ino, Root::new(None, None));
            state.trees.add_root(attr, HashMap::new());
        }
        state
    }

    /// Each held delegation is released once and its cache is dropped. The others stay.
    #[tokio::test]
    async fn estates_are_left_together() {
        let mut state = with_delegations([1, 2, 3].map(|ino| blank_attr(Ino(ino))));
        let mut left = state.leave(&[Ino(1), Ino(3), Ino(1), Ino(4)], false);
        left.sort_unstable();
        assert_eq!((left, state.tasks.len()), (vec![Ino(1), Ino(3)], 2));
        assert_eq!([1, 2, 3].map(|ino| state.trees.is_own(Ino(ino))), [false, true, false]);
        assert!(state.leave(&[Ino(1)], true).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn only_frequent_recalls_lengthen_the_wait() {
        let mut state = State::default();
        for (pause, wait) in [
            (SHARED, Duration::ZERO),
            (SHARED, SHARED),
            (SHARED, SHARED * 4),
            (FORGOTTEN * 2, Duration::ZERO),
        ] {
            tokio::time::advance(pause).await;
            state.give(Ino(1), true);
            assert_eq!(state.changes(Ino(1)).not_before.map(|(_, wait)| wait), Some(wait));
        }
    }

    /// Where lists may be inherited nothing is made without asking: such a directory is not taken again and again.
    #[tokio::test(start_paused = true)]
    async fn directories_with_attributes_are_remembered() {
        let with = |ino, xattrs| Attr { xattrs, ..blank_attr(Ino(ino)) };
        let mut state = with_delegations([with(1, 0), with(2, 1)]);
        state.leave(&[Ino(1), Ino(2)], false);
        let waits = [1, 2].map(|ino| state.changes(Ino(ino)).not_before.map(|(_, wait)| wait));
        assert_eq!(waits, [Some(ASKED), Some(MOST_SHARED)]);
    }
}
