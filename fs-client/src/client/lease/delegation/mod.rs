//! Directory delegations. The client holds a directory for a while, with everything that it creates there. It creates,
//! changes and removes entries locally, and flushes them to the namespace in batches (`docs/internals/caching.md`).
//!
//! ```text
//!        three metadata operations           another client needs it, or it is unused for IDLE
//! none ─────────────────────────────> held ─────────────────────────────────────────────────────> flushed, released
//!                (`hold`)      (`local`, `trees`)                                                     (`flush`)
//! ```
//!
//! 1. No other client sees a delegated directory before all its operations are flushed
//!    (`another_machine_sees_all_that_was_done`).
//! 2. Every other request follows the flush of the steps that it may depend on (`before_call` in `hold`).
//! 3. `fsync` of a file or a directory returns when all steps before it are durable (`what_was_synced_survives_the_mount`).
//! 4. No operation runs locally while the session may have ended.
//! 5. The data of a small file is a step too. It is queued when the file is closed, synced, renamed or given attributes
//!    (`small_files_are_closed_at_once`). It keeps the time that programs have seen, and precedes later operations on
//!    the file. A file that replaces another therefore has its data (`small_files_that_were_synced_survive_the_mount`).
//!
//! Locks: the one here is taken before those of the table and of inodes.

mod deposit;
mod flush;
mod grants;
mod hold;
mod local;
mod losses;
mod removals;
mod saved;
mod trees;

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use wire::id::{BootId, Ino, SessionId};
use wire::meta::{
    DelegatedOp, DelegatedStep, DirEntry, FsReply, FsRequest, MAX_DROPPED_LEASES, MAX_RESERVED_INODES, Page,
    ReservedInodes, SessionClass,
};

use super::Namespace;
use crate::error::Error;
use hold::{Changes, Root, Task};
use losses::Losses;
pub(crate) use losses::SeenLosses;
pub(crate) use removals::OpenDir;
use removals::Removals;
pub(super) use saved::SavedDelegations;
use trees::{Trees, When};

#[derive(Debug, Default)]
struct State {
    /// In which all of this is so.
    session: SessionId,
    trees: Trees,
    roots: HashMap<Ino, Root>,
    /// The unflushed steps, in order.
    steps: VecDeque<DelegatedStep>,
    /// The earlier steps that are being flushed now.
    telling: Vec<DelegatedStep>,
    /// The leader may have the steps up to this one, so no later operation is merged into them.
    sealed: u64,
    /// How many steps there were in all.
    taken: u64,
    /// How many operations there were. One step can stand for several.
    operations: u64,
    /// The last unflushed step of each inode.
    last_of: HashMap<Ino, u64>,
    /// Whether a caller waits for the flush.
    is_urgent: bool,
    /// For new inodes.
    numbers: VecDeque<ReservedInodes>,
    /// The leader term that reserved the numbers (`ClusterMap::reign`). The next term's numbers replace them.
    numbers_of: u64,
    /// The metadata operations in each directory.
    changing: HashMap<Ino, Changes>,
    /// Directories that are being taken.
    taking: HashSet<Ino>,
    /// Those of them that this client has changed since the request. The reply may be stale.
    spoiled: HashSet<Ino>,
    /// The delegations that are being released, each with its number of tasks.
    giving: HashMap<Ino, u32>,
    /// Nothing is taken before.
    not_before: Option<Instant>,
    tasks: Vec<Task>,
    removals: Removals,
    /// The read leases that the next flush reports as [dropped](wire::meta::ReadLeaseRequest::dropped).
    dropped: Vec<(Ino, u64)>,
}

/// The delegations of a client.
#[derive(Debug)]
pub(crate) struct Delegations {
    /// A random id of this client's run. Step numbers are relative to it.
    life: BootId,
    /// Whether directories are taken.
    is_wanted: AtomicBool,
    /// Whether there is one.
    has_any: AtomicBool,
    state: Mutex<State>,
    pub(crate) losses: Losses,
    /// How many steps the namespace knows of.
    told: watch::Sender<u64>,
    /// How many the leader has at least in its memory. Locked while a deposit is in flight.
    deposited: tokio::sync::Mutex<u64>,
    /// There are some that it does not.
    untold: Notify,
    /// Notified when a caller waits for a flush.
    hurry: Notify,
    /// Notified when a delegation is to be acquired or released.
    task: Notify,
    /// Something was, or a change of names was answered.
    settled: Notify,
}

impl Default for Delegations {
    fn default() -> Self {
        Self {
            life: BootId(RandomState::new().hash_one(SystemTime::now())),
            is_wanted: AtomicBool::new(false),
            has_any: AtomicBool::new(false),
            state: Mutex::default(),
            losses: Losses::default(),
            told: watch::Sender::new(0),
            deposited: tokio::sync::Mutex::default(),
            untold: Notify::new(),
            hurry: Notify::new(),
            task: Notify::new(),
            settled: Notify::new(),
        }
    }
}

impl State {
    /// Queues a delegated operation.
    fn step(&mut self, (at, number): When, deed: DelegatedOp) {
        self.taken = number;
        self.operations += 1;
        for ino in deed.inodes() {
            self.last_of.insert(ino, number);
        }
        self.steps.push_back(DelegatedStep { at, session: self.session, op: deed });
    }

    /// How many steps the namespace may not know of.
    fn untold(&self) -> usize {
        self.steps.len() + self.telling.len()
    }

    /// The number that the next new inode would get.
    fn next_number(&self) -> Option<Ino> {
        self.numbers.front().map(|numbers| numbers.first)
    }

    fn use_number(&mut self) {
        let Some(numbers) = self.numbers.front_mut() else { return };
        numbers.first.0 += 1;
        numbers.count -= 1;
        if numbers.count == 0 {
            self.numbers.pop_front();
        }
    }

    /// Adds inode numbers that were reserved in the leader term `asked`, unless the current term `now` differs.
    fn add_numbers(&mut self, numbers: ReservedInodes, asked: u64, now: u64) {
        if numbers.count == 0 || asked != now {
            return;
        }
        if self.numbers_of != now {
            // A namespace that was rolled back since knows the old numbers only as possibly lost.
            self.numbers.clear();
            self.numbers_of = now;
        }
        self.numbers.push_back(numbers);
    }

    /// Whether there are numbers from another leader term.
    fn has_old_numbers(&self, reign: u64) -> bool {
        !self.numbers.is_empty() && self.numbers_of != reign
    }

    /// How many numbers are to be asked for.
    fn wanted_numbers(&self, reign: u64) -> u32 {
        let left: u32 = self.numbers.iter().map(|numbers| numbers.count).sum();
        if left < MAX_RESERVED_INODES / 2 || self.numbers_of != reign { MAX_RESERVED_INODES } else { 0 }
    }
}

impl Namespace {
    /// From now on the client asks for a delegation of each directory in which it changes many entries.
    pub(crate) fn take_delegations(self: &Arc<Self>) {
        // A failover client needs its metadata operations to be durable at once.
        let is_patient = self.rpc.config.class == SessionClass::Standard;
        if is_patient && !self.delegations.is_wanted.swap(true, Ordering::Relaxed) {
            self.delegations.state.lock().session = self.rpc.session.id();
            self.rpc.run_until_stopped(self.clone().keep_delegations());
            self.rpc.run_until_stopped(self.clone().keep_telling_steps());
        }
    }

    /// Whether the client holds a delegation, or did within the last second.
    pub(crate) fn has_delegations(&self) -> bool {
        self.delegations.has_any.load(Ordering::Relaxed)
    }

    /// Whether an inode was made here, and no other machine can have found it yet.
    pub(crate) fn is_own(&self, ino: Ino) -> bool {
        self.delegations.has_any.load(Ordering::Relaxed) && self.delegations.state.lock().trees.is_own(ino)
    }

    /// Whether an inode was created under a delegation that the client still holds.
    pub(crate) fn is_new_here(&self, ino: Ino) -> bool {
        self.delegations.has_any.load(Ordering::Relaxed)
            && self.delegations.state.lock().trees.root_of(ino).is_some_and(|root| root != ino)
    }

    /// Drops the read lease of an inode that delegated operations change. Their flush then needs no recall of it.
    fn drop_lease(&self, state: &mut State, ino: Ino) {
        if state.dropped.len() < MAX_DROPPED_LEASES {
            state.dropped.push((ino, self.leases.invalidations()));
        }
        self.leases.forget_these(&[ino]);
    }

    /// Removes the attributes of listed entries that delegated operations change without a recall.
    pub(super) fn drop_delegated_attrs(&self, reply: &mut FsReply) {
        let pages: Vec<&mut Page> = match reply {
            FsReply::Page(page) => vec![&mut **page],
            FsReply::Pages(pages) => pages.0.iter_mut().map(|leased| &mut leased.page).collect(),
            FsReply::Delegations(dirs) => dirs.0.pages.iter_mut().map(|leased| &mut leased.page).collect(),
            _ => return,
        };
        let state = self.delegations.state.lock();
        for DirEntry { ino, attr, .. } in pages.into_iter().flat_map(|page| &mut page.entries) {
            if state.trees.is_own(*ino) || state.last_of.contains_key(ino) || state.giving.contains_key(ino) {
                *attr = None;
            }
        }
    }

    /// How many steps the namespace may not know of.
    pub(crate) fn untold_steps(&self) -> usize {
        self.delegations.state.lock().untold()
    }

    /// Drops all delegations, because a new session begins. Their steps are still flushed.
    pub(super) fn lose_delegations(&self, session: SessionId) {
        let mut state = self.delegations.state.lock();
        state.session = session;
        state.trees = Trees::default();
        state.roots.clear();
        state.tasks.clear();
        state.taking.clear();
        state.giving.clear();
        self.delegations.has_any.store(false, Ordering::Relaxed);
        drop(state);
        self.delegations.settled.notify_waiters();
    }

    /// Returns when the namespace knows all that was done here to an inode.
    ///
    /// # Errors
    /// [`Error::Deadline`].
    pub(crate) async fn until_known(&self, ino: Ino) -> Result<(), Error> {
        if !self.delegations.is_wanted.load(Ordering::Relaxed) {
            return Ok(());
        }
        let last = self.delegations.state.lock().last_of.get(&ino).copied();
        match last {
            Some(last) => self.until_told_in_time(last).await,
            None => Ok(()),
        }
    }

    /// Whether a reply is complete. The namespace may rely on this client's newer state of a directory whose delegation
    /// is being released.
    pub(super) fn is_told_all(&self, request: &FsRequest, reply: &FsReply) -> bool {
        if !self.delegations.is_wanted.load(Ordering::Relaxed) {
            return true;
        }
        let found = reply.attr().map(|attr| attr.ino);
        let state = self.delegations.state.lock();
        let is_doubtful = |ino: Ino| {
            state.giving.contains_key(&ino) || (state.last_of.contains_key(&ino) && !state.trees.is_own(ino))
        };
        !request.changed_dirs().chain(request.inode()).chain(found).any(is_doubtful)
    }

    /// Whether it does.
    pub(crate) fn is_known(&self, ino: Ino) -> bool {
        !self.delegations.is_wanted.load(Ordering::Relaxed)
            || !self.delegations.state.lock().last_of.contains_key(&ino)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The remaining numbers are used until the new leader term has reserved others.
    #[test]
    fn numbers_of_another_reign_are_replaced() {
        let batch = |first| ReservedInodes { first: Ino(first), count: MAX_RESERVED_INODES };
        let mut state = State::default();
        state.add_numbers(batch(10), 1, 1);
        state.use_number();
        assert_eq!((state.next_number(), state.wanted_numbers(1)), (Some(Ino(11)), 0));
        assert!(state.has_old_numbers(2) && !state.has_old_numbers(1));
        assert_eq!(state.wanted_numbers(2), MAX_RESERVED_INODES);
        state.add_numbers(batch(50_000), 1, 2);
        assert_eq!(state.next_number(), Some(Ino(11)), "nobody knows in which one these were given");
        state.add_numbers(batch(90_000), 2, 2);
        assert_eq!((state.next_number(), state.wanted_numbers(2)), (Some(Ino(90_000)), 0));
        assert!(!state.has_old_numbers(2));
    }
}
