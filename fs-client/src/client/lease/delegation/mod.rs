//! Delegations: directories that belong to this mount for a while, with all that is made in them. Names are made, changed and removed there without
//! waiting for the namespace, which is told a little later, many steps at a time (`docs/internals/caching.md`).
//!
//! ```text
//!              three changes of names                      another machine looks, or nothing is made there for IDLE
//!   everybody's ───────────────────────> taken: it is ours ─────────────────────────────────────────────> all is told, given up
//!                    (`hold`)              (`local`, `trees`)                                            (`flush`)
//! ```
//!
//! 1. Nobody sees anything of a delegation before the namespace knows all that was done there (`another_machine_sees_all_that_was_done`).
//! 2. Whatever else is asked of the namespace comes after the steps that it may depend on (`before` in `hold`).
//! 3. `fsync` of a file or a directory returns when all steps before it are durable (`what_was_synced_survives_the_mount`).
//! 4. Where the session may be over nothing is done without asking.
//! 5. All that was written to a small file is a step, too, taken when the file is closed, synced, renamed or given attributes
//!    (`small_files_are_closed_at_once`). It is of the time that was seen before, and what is done to the file next comes after it: so a file that
//!    takes the place of another one brings its content (`small_files_that_were_synced_survive_the_mount`).
//!
//! Locks: the one here is taken before those of the table and of inodes.

mod flush;
mod grants;
mod hold;
mod local;
mod losses;
mod removals;
mod trees;

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use wire::id::{BootId, Ino, SessionId};
use wire::meta::{
    DelegatedOp, DelegatedStep, DirEntry, FsReply, FsRequest, MAX_RESERVED_INODES, ReservedInodes,
    SessionClass, Timestamp,
};

use super::Namespace;
use crate::error::Error;
use crate::locked;
use hold::{Changes, Root, Task};
use losses::Losses;
pub(crate) use losses::SeenLosses;
pub(crate) use removals::OpenDir;
use removals::Removals;
use trees::{Trees, When};

#[derive(Debug, Default)]
struct State {
    /// In which all of this is so.
    session: SessionId,
    trees: Trees,
    roots: HashMap<Ino, Root>,
    /// What the namespace is yet to be told, in order.
    steps: VecDeque<DelegatedStep>,
    /// How many more it is being told at this moment.
    telling: usize,
    /// How many steps there were in all.
    taken: u64,
    /// How many operations there were. One step can stand for several.
    operations: u64,
    /// The last step that was about an inode, as long as it is not told.
    last_of: HashMap<Ino, u64>,
    /// Somebody waits for them.
    is_urgent: bool,
    /// For new inodes.
    numbers: VecDeque<ReservedInodes>,
    /// In which reign they were given (`ClusterMap::reign`): in the next one others take their place.
    numbers_of: u64,
    /// What the namespace's clock said, and when that was heard.
    clock: Option<(Timestamp, Instant)>,
    /// When the last step was taken.
    last_at: Timestamp,
    /// Who changes names where.
    changing: HashMap<Ino, Changes>,
    /// Directories that are being taken.
    taking: HashSet<Ino>,
    /// Those of them that were changed from here since they were asked for: what was heard of them may be older.
    spoiled: HashSet<Ino>,
    /// Those that are being given up, and by how many tasks.
    giving: HashMap<Ino, u32>,
    /// Nothing is taken before.
    not_before: Option<Instant>,
    tasks: Vec<Task>,
    removals: Removals,
}

/// See the module's head.
#[derive(Debug)]
pub(crate) struct Delegations {
    /// Drawn anew by each client: numbers of steps are its own.
    life: BootId,
    /// Whether directories are taken.
    is_wanted: AtomicBool,
    /// Whether there is one.
    has_any: AtomicBool,
    state: Mutex<State>,
    pub(crate) losses: Losses,
    /// How many steps the namespace knows of.
    told: watch::Sender<u64>,
    /// There are some that it does not.
    untold: Notify,
    /// Somebody waits for them.
    hurry: Notify,
    /// Something is to be taken or given up.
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
            untold: Notify::new(),
            hurry: Notify::new(),
            task: Notify::new(),
            settled: Notify::new(),
        }
    }
}

impl State {
    /// The namespace's present, never ahead of it.
    fn now(&mut self) -> Option<Timestamp> {
        let (said, heard) = self.clock?;
        let now = Timestamp::from(SystemTime::from(said).checked_add(heard.elapsed())?);
        // What is made later is never older.
        self.last_at = self.last_at.max(now);
        Some(self.last_at)
    }

    /// The namespace has said what time it is: that it is at least so late.
    fn hear_clock(&mut self, at: Timestamp) {
        /// Clocks do not run alike.
        const OLD: std::time::Duration = std::time::Duration::from_secs(60);
        let is_old = self.clock.is_none_or(|(_, heard)| heard.elapsed() > OLD);
        if is_old || self.now().is_none_or(|now| now < at) {
            self.clock = Some((at, Instant::now()));
        }
        if is_old && at.secs.saturating_add(OLD.as_secs() as i64) < self.last_at.secs {
            // Who led then had a wrong clock, as before a machine has asked others for the time.
            self.last_at = at;
        }
    }

    /// Notes what was done.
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
        self.steps.len() + self.telling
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

    /// Takes numbers that were `asked` for in a reign, unless another one has begun by `now`.
    fn add_numbers(&mut self, numbers: ReservedInodes, asked: u64, now: u64) {
        if numbers.count == 0 || asked != now {
            return;
        }
        if self.numbers_of != now {
            // A namespace that was set back since knows of those only as of what it may have lost.
            self.numbers.clear();
            self.numbers_of = now;
        }
        self.numbers.push_back(numbers);
    }

    /// Whether there are numbers of another reign.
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
            locked(&self.delegations.state).session = self.rpc.session.id();
            self.rpc.run_until_stopped(self.clone().keep_delegations());
            self.rpc.run_until_stopped(self.clone().keep_telling_steps());
            // The reply says whether the bricks have room.
            self.rpc.session.hurry.notify_one();
        }
    }

    /// Whether an inode was made here, and no other machine can have found it yet.
    pub(crate) fn is_own(&self, ino: Ino) -> bool {
        self.delegations.has_any.load(Ordering::Relaxed) && locked(&self.delegations.state).trees.is_own(ino)
    }

    /// Whether an inode was created under a delegation that the client still holds.
    pub(crate) fn is_new_here(&self, ino: Ino) -> bool {
        self.delegations.has_any.load(Ordering::Relaxed)
            && locked(&self.delegations.state).trees.root_of(ino).is_some_and(|root| root != ino)
    }

    /// Removes the attributes of listed entries that delegated operations change without a recall.
    pub(super) fn drop_delegated_attrs(&self, entries: &mut [DirEntry]) {
        let state = locked(&self.delegations.state);
        for DirEntry { ino, attr, .. } in entries {
            if state.trees.is_own(*ino) || state.last_of.contains_key(ino) || state.giving.contains_key(ino) {
                *attr = None;
            }
        }
    }

    /// How many steps the namespace may not know of.
    pub(crate) fn untold_steps(&self) -> usize {
        locked(&self.delegations.state).untold()
    }

    /// Another session begins: nothing belongs to this mount any more. What was done is told all the same.
    pub(super) fn lose_delegations(&self, session: SessionId) {
        let mut state = locked(&self.delegations.state);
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
        let last = locked(&self.delegations.state).last_of.get(&ino).copied();
        match last {
            Some(last) => self.until_told_in_time(last).await,
            None => Ok(()),
        }
    }

    /// Whether what the namespace has answered is all there is to know of what it speaks of: it may count on this mount to know better of a directory
    /// that is about to be given up.
    pub(super) fn is_told_all(&self, request: &FsRequest, reply: &FsReply) -> bool {
        if !self.delegations.is_wanted.load(Ordering::Relaxed) {
            return true;
        }
        let found = reply.attr().map(|attr| attr.ino);
        let state = locked(&self.delegations.state);
        let is_doubtful = |ino: Ino| {
            state.giving.contains_key(&ino) || (state.last_of.contains_key(&ino) && !state.trees.is_own(ino))
        };
        !request.changed_dirs().chain(request.inode()).chain(found).any(is_doubtful)
    }

    /// Whether it does.
    pub(crate) fn is_known(&self, ino: Ino) -> bool {
        !self.delegations.is_wanted.load(Ordering::Relaxed)
            || !locked(&self.delegations.state).last_of.contains_key(&ino)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nothing is made in a future that nobody but one leader was in; where clocks only differ a little no time goes back.
    #[tokio::test(start_paused = true)]
    async fn a_wrong_clock_is_forgotten() {
        let at = |secs| Timestamp { secs, nanos: 0 };
        let pause = std::time::Duration::from_secs(61);
        let mut state = State::default();
        state.hear_clock(at(1_000));
        state.hear_clock(at(90_000));
        assert_eq!(state.now(), Some(at(90_000)));
        tokio::time::advance(pause).await;
        state.hear_clock(at(1_061));
        assert_eq!(state.now(), Some(at(1_061)));
        tokio::time::advance(pause).await;
        assert_eq!(state.now(), Some(at(1_122)));
        state.hear_clock(at(1_120));
        assert_eq!(state.now(), Some(at(1_122)));
    }

    /// Those that are left are used until there are others, which were asked for in the reign that has begun.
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
