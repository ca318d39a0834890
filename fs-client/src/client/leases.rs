//! Inodes and names that are known here without asking, by leases of the namespace.
//!
//! 1. Nothing is used for longer than [`LEASE`] after the question was asked whose answer last came under a lease; what was known then is
//!    forgotten as a whole, and so it is where the namespace says that leases began anew (`nothing_outlives_the_lease`).
//! 2. An answer to a question that was asked before an inode was recalled, or before a change from here was answered, is not kept
//!    (`an_old_answer_is_not_kept`).
//! 3. From before a change of an inode is asked for until it is answered nothing is known of it (`a_change_from_here_is_seen_here`). A
//!    change whose end nobody knows may come yet: nothing is kept for [`DOUBT`] (`a_change_in_doubt_ends_all_knowledge`).
//! 4. Other names in a directory that is changed from here are known on, if nobody else has changed anything there meanwhile; so is that there
//!    are no others (`names_are_known_on_after_a_change_from_here`).
//!
//! What was written here to a file and not told yet is not known to the namespace: see [`Client::known_inode`].

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::Notify;
use tokio::time::Instant;
use wire::id::{CallSeq, Ino, SessionId};
use wire::meta::{
    Access, Attr, Beside, FileKind, FsReply, FsRequest, Keeper, LEASE, Leased, MetaCall, MetaReply,
    MetaRequest, Name, RenameMode, TRASH_NAME,
};

use super::{Client, Shared};
use crate::locked;
use crate::metrics::add;

/// Longer than a call can be under way.
const DOUBT: Duration = Duration::from_secs(120);
/// Inodes share places by their number: those that do seem to change together.
const PLACES: usize = 1 << 16;
/// Most inodes and names that are known; then all are forgotten.
const MOST: usize = 50_000;
/// What is in use is known on: a lease that is over within this time is renewed.
const RENEWED: Duration = Duration::from_millis(150);
/// How long the namespace may wait for something to recall, in milliseconds: less than what is taken for silence.
const WAIT_MS: u32 = 800;
/// Less than clocks differ by when they are read one after the other.
const NAP: Duration = Duration::from_millis(10);
/// After a wait that failed.
const PAUSE: Duration = Duration::from_millis(50);

/// How long this machine has slept since it was started.
pub(super) fn slept() -> Duration {
    let read = |clock| Duration::try_from(clock_gettime(clock)).unwrap_or_default();
    read(ClockId::Boottime).saturating_sub(read(ClockId::Monotonic))
}

/// Somebody else who keeps for a moment what is known here: see [`Client::lend`].
pub(crate) trait Borrower: Send + Sync {
    /// Returns when nothing of an inode is used there any more. Nothing here can be asked meanwhile.
    fn forget(&self, ino: Ino);
}

#[derive(Debug, Clone, Copy, Default)]
struct Place {
    /// When something there was forgotten last, as [`State::forgets`] counts.
    forgotten: u64,
    /// Changes from here that are under way.
    changing: u32,
}

/// What is known of the names in a directory.
#[derive(Debug, Default)]
struct Names {
    known: HashMap<Name, Ino>,
    /// There are no others.
    whole: bool,
}

impl Names {
    fn of_empty() -> Self {
        Self { known: HashMap::new(), whole: true }
    }

    /// A name that is not known any more may stand for something.
    fn doubt(&mut self, name: &Name) {
        self.known.remove(name);
        self.whole = false;
    }
}

#[derive(Debug)]
struct State {
    /// Nothing is known from then on.
    until: Instant,
    /// Which leases they are: see [`Leased::row`].
    row: (u64, u64),
    /// How long the machine had slept when the last of them was given: its clock stood still then.
    slept: Duration,
    /// Nothing is kept before.
    doubt_until: Instant,
    forgets: u64,
    places: Vec<Place>,
    inodes: HashMap<Ino, Attr>,
    names: HashMap<Ino, Names>,
    /// Names in directories that are being changed from here, as they were before: of use again if nobody else has changed anything there.
    before: HashMap<Ino, Names>,
    /// How many names and inodes are known.
    count: usize,
    borrowers: Vec<Weak<dyn Borrower>>,
}

impl State {
    fn place(&mut self, ino: Ino) -> &mut Place {
        &mut self.places[ino.0 as usize % PLACES]
    }

    fn forget_all(&mut self) {
        self.inodes.clear();
        self.names.clear();
        self.before.clear();
        self.count = 0;
    }

    fn forget(&mut self, inodes: &[Ino]) {
        self.forgets += 1;
        for ino in inodes {
            self.place(*ino).forgotten = self.forgets;
            self.before.remove(ino);
            self.take_names(*ino);
            self.count -= usize::from(self.inodes.remove(ino).is_some());
            self.borrowers.iter().filter_map(Weak::upgrade).for_each(|borrower| borrower.forget(*ino));
        }
    }

    /// Whether what was asked then may be kept.
    fn may_keep(&mut self, ino: Ino, asked: u64, own_changes: u32) -> bool {
        let place = self.place(ino);
        place.changing == own_changes && place.forgotten <= asked
    }

    fn keep(&mut self, attr: &Attr) {
        if attr.kind == FileKind::Directory && attr.size == 0 && !self.names.contains_key(&attr.ino) {
            self.names.insert(attr.ino, Names::of_empty());
        }
        if self.inodes.insert(attr.ino, attr.clone()).is_none() {
            self.count += 1;
        }
    }

    fn take_names(&mut self, dir: Ino) -> Option<Names> {
        let names = self.names.remove(&dir)?;
        self.count -= names.known.len();
        Some(names)
    }

    fn keep_names(&mut self, dir: Ino, names: Names) {
        self.take_names(dir);
        self.count += names.known.len();
        self.names.insert(dir, names);
    }

    /// An answer came under a lease; whether anything can be kept. One that took too long is under none: the namespace may count on that.
    fn extend(&mut self, row: (u64, u64), asked_at: Instant, now: Instant) -> bool {
        let until = asked_at + LEASE;
        if now >= until {
            return false;
        }
        if now >= self.until || row != self.row || self.count > MOST {
            self.forget_all();
        }
        self.row = row;
        self.slept = slept();
        self.until = self.until.max(until);
        now >= self.doubt_until
    }

    /// Whether what is known may be used.
    fn is_valid(&self) -> bool {
        Instant::now() < self.until && slept() < self.slept + NAP
    }

    fn known(&self, ino: Ino) -> Option<&Attr> {
        self.inodes.get(&ino).filter(|_| self.is_valid())
    }
}

/// See the module's head.
#[derive(Debug)]
pub(crate) struct Leases {
    wanted: AtomicBool,
    state: Mutex<State>,
    /// Something may be recalled from now on.
    given: Notify,
    is_renewing: AtomicBool,
}

impl Default for Leases {
    fn default() -> Self {
        let now = Instant::now();
        let state = State {
            until: now,
            row: (0, 0),
            slept: Duration::ZERO,
            doubt_until: now,
            forgets: 0,
            places: vec![Place::default(); PLACES],
            inodes: HashMap::new(),
            names: HashMap::new(),
            before: HashMap::new(),
            count: 0,
            borrowers: Vec::new(),
        };
        Self {
            wanted: AtomicBool::new(false),
            state: Mutex::new(state),
            given: Notify::new(),
            is_renewing: AtomicBool::new(false),
        }
    }
}

/// A question about inodes, or a change of some, that is under way.
#[derive(Debug)]
pub(super) struct Asking<'a> {
    leases: &'a Leases,
    at: Instant,
    asked: u64,
    /// Inodes that it may change.
    changes: Vec<Ino>,
    is_over: bool,
}

impl Leases {
    /// What goes with a request and its answer; nothing if that has nothing to do with leases.
    pub(super) fn ask(&self, request: &FsRequest) -> Option<Asking<'_>> {
        use FsRequest as F;
        if !self.wanted.load(Ordering::Relaxed) {
            return None;
        }
        let at = Instant::now();
        let mut state = locked(&self.state);
        let child = |parent: &Ino, name: &Name| state.names.get(parent)?.known.get(name).copied();
        let known = |ino: &Ino| state.inodes.contains_key(ino).then_some(*ino);
        let mut changes: Vec<Ino> = match request {
            F::Lookup { .. } | F::GetAttr { .. } => Vec::new(),
            F::Mkdir { parent, .. } | F::Mknod { parent, .. } | F::Symlink { parent, .. } => vec![*parent],
            F::Create { parent, name, .. } | F::Unlink { parent, name } | F::Rmdir { parent, name } => {
                [Some(*parent), child(parent, name)].into_iter().flatten().collect()
            }
            F::Link { ino, parent, .. } => [Some(*parent), known(ino)].into_iter().flatten().collect(),
            F::Rename { parent, name, new_parent, new_name, .. } => {
                let named = [child(parent, name), child(new_parent, new_name)];
                [Some(*parent), Some(*new_parent)].into_iter().chain(named).flatten().collect()
            }
            F::SetAttr { ino, .. }
            | F::SetXattr { ino, .. }
            | F::RemoveXattr { ino, .. }
            | F::ReportWrite { ino, .. }
            | F::KeepContent { ino, .. }
            | F::DropContent { ino, .. }
            | F::TakeContent { ino }
            | F::Open { ino, access: Access::Write } => vec![known(ino)?],
            _ => return None,
        };
        changes.sort_unstable();
        changes.dedup();
        if !changes.is_empty() {
            let is_valid = state.is_valid();
            let mut before = Vec::new();
            for dir in changes.iter().copied().filter(|_| is_valid) {
                if state.place(dir).changing == 0 {
                    before.extend(state.take_names(dir).map(|names| (dir, names)));
                }
            }
            state.forget(&changes);
            state.before.extend(before);
            for ino in &changes {
                state.place(*ino).changing += 1;
            }
        }
        Some(Asking { leases: self, at, asked: state.forgets, changes, is_over: false })
    }

    /// What a name in a directory stands for, or that it stands for nothing, if that is known.
    fn look_up(&self, parent: Ino, name: &Name) -> Option<Option<Attr>> {
        let state = locked(&self.state);
        let names = state.names.get(&parent).filter(|_| state.is_valid())?;
        match names.known.get(name) {
            Some(ino) => state.inodes.get(ino).cloned().map(Some),
            // It may come with anything that is removed.
            None if names.whole && name.as_bytes() != TRASH_NAME => Some(None),
            None => None,
        }
    }

    /// An inode as the namespace has it, if that is known.
    pub(super) fn get(&self, ino: Ino) -> Option<Attr> {
        locked(&self.state).known(ino).cloned()
    }

    /// These have changed otherwise than by asking: somebody else has, or it was done in an estate.
    pub(super) fn forget_these(&self, inodes: &[Ino]) {
        locked(&self.state).forget(inodes);
    }

    /// Who gave the leases is not there any more, or the session is over.
    pub(super) fn forget(&self) {
        let mut state = locked(&self.state);
        state.forgets += 1;
        let forgets = state.forgets;
        state.places.iter_mut().for_each(|place| place.forgotten = forgets);
        state.forget_all();
    }

    /// Whether somebody is to see to it that what is known stays so: the one who is told.
    fn is_to_be_renewed(&self) -> bool {
        let until = locked(&self.state).until;
        until < Instant::now() + RENEWED && !self.is_renewing.swap(true, Ordering::Relaxed)
    }

    fn is_any(&self) -> bool {
        locked(&self.state).is_valid()
    }
}

impl Asking<'_> {
    /// What goes with the request.
    pub(super) fn payload(&self) -> Bytes {
        Keeper { asked: self.asked, given_back: self.changes.clone() }.to_payload()
    }

    /// It was answered, perhaps with a refusal.
    pub(super) fn answered(mut self, request: &FsRequest, reply: Option<&FsReply>, beside: &[u8]) {
        self.is_over = true;
        let leased = Leased::of_payload(beside).unwrap_or_default();
        let now = Instant::now();
        let mut state = locked(&self.leases.state);
        if let Some(leased) = leased {
            if state.extend(leased.row, self.at, now) {
                self.keep(&mut state, request, reply, &leased);
            }
            self.leases.given.notify_one();
        }
        self.end_changes(&mut state);
    }

    fn keep(&self, state: &mut State, request: &FsRequest, reply: Option<&FsReply>, leased: &Leased) {
        if self.changes.is_empty() {
            return self.keep_answer(state, request, reply);
        }
        let made = match reply {
            Some(FsReply::Created { attr, .. } | FsReply::Attr(attr)) => Some(attr.ino),
            _ => None,
        };
        for attr in &leased.inodes {
            let is_changed = self.changes.contains(&attr.ino);
            if (is_changed || made == Some(attr.ino))
                && state.may_keep(attr.ino, self.asked, is_changed.into())
            {
                state.keep(attr);
            }
        }
        let mut before: HashMap<Ino, Names> = HashMap::new();
        for dir in &leased.undisturbed {
            if self.changes.contains(dir) && state.may_keep(*dir, self.asked, 1) {
                before.insert(*dir, state.before.remove(dir).unwrap_or_default());
            }
        }
        follow(&mut before, request, made);
        for (dir, names) in before {
            state.keep_names(dir, names);
        }
    }

    fn keep_answer(&self, state: &mut State, request: &FsRequest, reply: Option<&FsReply>) {
        let Some(FsReply::Attr(attr)) = reply else { return };
        if !state.may_keep(attr.ino, self.asked, 0) {
            return;
        }
        state.keep(attr);
        if let FsRequest::Lookup { parent, name } = request
            && state.may_keep(*parent, self.asked, 0)
        {
            let known = &mut state.names.entry(*parent).or_default().known;
            if known.insert(name.clone(), attr.ino).is_none() {
                state.count += 1;
            }
        }
    }

    fn end_changes(&self, state: &mut State) {
        if self.changes.is_empty() {
            return;
        }
        // What was asked meanwhile may have been answered before the change.
        state.forgets += 1;
        let forgets = state.forgets;
        for ino in &self.changes {
            state.before.remove(ino);
            let place = state.place(*ino);
            place.changing = place.changing.saturating_sub(1);
            place.forgotten = forgets;
        }
    }
}

/// What a change that was made has made of the names that were known in directories before.
fn follow(names: &mut HashMap<Ino, Names>, request: &FsRequest, made: Option<Ino>) {
    use FsRequest as F;
    let mut put = |dir: &Ino, name: &Name, ino: Option<Ino>| {
        let Some(names) = names.get_mut(dir) else { return };
        match ino {
            Some(ino) => _ = names.known.insert(name.clone(), ino),
            None => names.doubt(name),
        }
    };
    match request {
        F::Create { parent, name, .. }
        | F::Mkdir { parent, name, .. }
        | F::Mknod { parent, name, .. }
        | F::Symlink { parent, name, .. }
        | F::Link { parent, name, .. } => put(parent, name, made),
        F::Unlink { parent, name } | F::Rmdir { parent, name } => {
            if let Some(names) = names.get_mut(parent) {
                names.known.remove(name);
            }
        }
        F::Rename {
            parent,
            name,
            new_parent,
            new_name,
            mode: RenameMode::Replace | RenameMode::NoReplace,
        } => {
            let replaced = names.get(new_parent).and_then(|names| match names.known.get(new_name) {
                None if !names.whole => None,
                replaced => Some(replaced.copied()),
            });
            let moved = names.get_mut(parent).and_then(|names| names.known.remove(name));
            if let Some(names) = names.get_mut(new_parent) {
                match moved {
                    Some(ino) => _ = names.known.insert(new_name.clone(), ino),
                    None => names.doubt(new_name),
                }
            }
            // Two names of one file stay as they are.
            let is_gone =
                replaced.is_some_and(|replaced| replaced.is_none() || (moved.is_some() && replaced != moved));
            if let Some(names) = names.get_mut(parent).filter(|_| !is_gone) {
                names.doubt(name);
            }
        }
        F::Rename { parent, name, new_parent, new_name, .. } => {
            put(parent, name, None);
            put(new_parent, new_name, None);
        }
        _ => {}
    }
}

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        if self.is_over || self.changes.is_empty() {
            return;
        }
        let mut state = locked(&self.leases.state);
        state.doubt_until = Instant::now() + DOUBT;
        state.forget_all();
        self.end_changes(&mut state);
    }
}

impl Client {
    /// From now on things are known by leases: for mounts, which live long and are asked the same again and again.
    pub(crate) fn keep_what_is_told(&self) {
        if !self.shared.leases.wanted.swap(true, Ordering::Relaxed) {
            let task = self.runtime().spawn(self.shared.clone().keep_leases());
            locked(&self.shared.tasks).push(task);
        }
    }

    /// From now on somebody is told of each inode that is recalled or given back, before the namespace hears of that.
    pub(crate) fn lend_to(&self, borrower: &Arc<impl Borrower + 'static>) {
        let borrower = Arc::downgrade(borrower);
        locked(&self.shared.leases.state).borrowers.push(borrower);
    }

    /// Offers attributes to a [`Borrower`] if they are known by a lease, with when that ends; nothing is recalled meanwhile. Whether it took them.
    pub(crate) fn lend(&self, attr: &Attr, takes: impl FnOnce(Instant) -> bool) -> bool {
        // What is in an estate changes here without being given back.
        if self.shared.attr_here(attr.ino).is_some() {
            return false;
        }
        let state = locked(&self.shared.leases.state);
        let is_lent = state.known(attr.ino) == Some(attr) && takes(state.until);
        add(&self.shared.outside.metrics.attributes_lent, is_lent.into());
        is_lent
    }

    /// What a name stands for, or that it stands for nothing, if that is known.
    pub(crate) fn known_name(&self, parent: Ino, name: &Name) -> Option<Option<Attr>> {
        if let Some(found) = self.shared.look_up_here(parent, name) {
            return match found {
                Some(ino) => self.known_inode(ino).map(Some),
                None => Some(None),
            };
        }
        let known = self.shared.leases.look_up(parent, name)?;
        if let Some(own) = known.as_ref().and_then(|attr| self.shared.attr_here(attr.ino)) {
            return Some(Some(own));
        }
        if known.as_ref().is_some_and(|attr| self.knows_better(attr)) {
            return None;
        }
        self.use_leases();
        Some(known)
    }

    /// An inode, if it is known; not one of which more may be known here than to the namespace.
    pub(crate) fn known_inode(&self, ino: Ino) -> Option<Attr> {
        if let Some(own) = self.shared.attr_here(ino) {
            return Some(own);
        }
        let known = self.shared.leases.get(ino).filter(|attr| !self.knows_better(attr))?;
        self.use_leases();
        Some(known)
    }

    /// Whether it is of a file that is in use here, and known otherwise from that, or about to be.
    fn knows_better(&self, attr: &Attr) -> bool {
        attr.kind == FileKind::File
            && self.shared.in_use(attr.ino).is_some_and(|inode| {
                let state = locked(&inode.state);
                !state.is_clean() || state.view() != *attr
            })
    }

    /// What is known is of use: it is to stay so.
    fn use_leases(&self) {
        if self.shared.leases.is_to_be_renewed() {
            let shared = self.shared.clone();
            self.runtime().spawn(async move {
                shared.renew_leases().await;
                shared.leases.is_renewing.store(false, Ordering::Relaxed);
            });
        }
    }
}

/// The question what is recalled.
fn await_recall(session: SessionId, (reign, done): (u64, u64), wait_ms: u32) -> MetaCall {
    MetaCall {
        session: Some(session),
        seq: CallSeq(0),
        answered_below: CallSeq(0),
        request: MetaRequest::Fs(FsRequest::AwaitRecall { reign, done, wait_ms }),
    }
}

impl Shared {
    /// Asks whether anything is recalled: if not, all leases go on.
    async fn renew_leases(&self) {
        let asked_at = Instant::now();
        let call = await_recall(self.session.id(), (0, 0), 0);
        let answer = self.outside.members.ask(&self.outside.net, &call, Bytes::new(), asked_at + LEASE).await;
        // Without an answer they are over: what is looked for then is asked for.
        if let Ok((MetaReply::Fs(FsReply::Recalled { .. }), beside)) = answer
            && let Ok(Some(leased)) = Leased::of_payload(&beside)
        {
            locked(&self.leases.state).extend(leased.row, asked_at, Instant::now());
        }
    }

    /// Forgets what is recalled, and says so, until the client stops.
    async fn keep_leases(self: Arc<Self>) {
        let mut stop = self.stopping.subscribe();
        // In which session, whose numbers they are, and how far they have come.
        let mut told = (self.session.id(), 0, 0);
        // It has not been said yet that something is forgotten.
        let mut owes = false;
        loop {
            if !owes && !self.leases.is_any() {
                tokio::select! {
                    () = self.leases.given.notified() => {}
                    _ = stop.wait_for(|stop| *stop) => return,
                }
            }
            let session = self.session.id();
            // What another session was told is no answer to what this one is asked.
            let (reign, done) = if told.0 == session { (told.1, told.2) } else { (0, 0) };
            let call = await_recall(session, (reign, done), WAIT_MS);
            let limit = Duration::from_millis(u64::from(WAIT_MS)) + self.outside.config.attempt_timeout;
            let answer = self.meta_once(&call, Instant::now() + limit);
            let answer = tokio::select! {
                answer = answer => answer,
                _ = stop.wait_for(|stop| *stop) => return,
            };
            match answer {
                Ok(MetaReply::Fs(FsReply::Recalled { reign, number, inodes })) => {
                    self.leases.forget_these(&inodes);
                    told = (session, reign, number);
                    owes = !inodes.is_empty();
                }
                // Another one may lead: it counts anew.
                _ => {
                    self.leases.forget();
                    told = (session, 0, 0);
                    owes = false;
                    if !self.sleep_unless_stopping(PAUSE).await {
                        return;
                    }
                }
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::meta::{AttrChanges, NewInode};

    use super::super::inode::blank_attr;
    use super::*;

    const ROOT: Ino = Ino(1);
    const DIR: Ino = Ino(7);

    fn attr(ino: Ino, size: u64) -> Attr {
        Attr { kind: FileKind::Directory, size, ..blank_attr(ino) }
    }

    fn name() -> Name {
        Name::new(&b"d"[..]).unwrap()
    }

    fn lookup() -> FsRequest {
        FsRequest::Lookup { parent: ROOT, name: name() }
    }

    fn remove() -> FsRequest {
        FsRequest::Rmdir { parent: DIR, name: name() }
    }

    fn leases() -> Leases {
        let leases = Leases::default();
        leases.wanted.store(true, Ordering::Relaxed);
        leases
    }

    fn tell(asking: Asking<'_>, size: u64) {
        asking.answered(&lookup(), Some(&FsReply::Attr(attr(DIR, size))), &Leased::default().to_payload());
    }

    fn known(leases: &Leases) -> Option<u64> {
        let found = leases.look_up(ROOT, &name()).flatten().map(|attr| attr.size);
        assert_eq!(found, leases.get(DIR).map(|attr| attr.size));
        found
    }

    /// Rule 1.
    #[tokio::test(start_paused = true)]
    async fn nothing_outlives_the_lease() {
        let leases = leases();
        tell(leases.ask(&lookup()).unwrap(), 1);
        assert_eq!(known(&leases), Some(1));
        tokio::time::advance(LEASE / 2).await;
        let late = leases.ask(&FsRequest::GetAttr { ino: Ino(8) }).unwrap();
        tokio::time::advance(LEASE / 2).await;
        assert_eq!(known(&leases), None);
        // The namespace may have given it up in between.
        let reply = FsReply::Attr(attr(Ino(8), 0));
        late.answered(&FsRequest::GetAttr { ino: Ino(8) }, Some(&reply), &Leased::default().to_payload());
        assert!(leases.get(Ino(8)).is_some());
        assert_eq!(known(&leases), None);
        // An answer that took too long is not kept by the time of another one.
        let slow = leases.ask(&lookup()).unwrap();
        tokio::time::advance(LEASE).await;
        let again = FsRequest::GetAttr { ino: DIR };
        let asking = leases.ask(&again).unwrap();
        asking.answered(&again, Some(&FsReply::Attr(attr(DIR, 2))), &Leased::default().to_payload());
        tell(slow, 1);
        assert_eq!(leases.get(DIR).unwrap().size, 2);
        // Where leases began anew all that was known is over, though this clock does not say so.
        let other = leases.ask(&FsRequest::GetAttr { ino: Ino(8) }).unwrap();
        let leased = Leased { row: (0, 1), ..Leased::default() };
        let reply = FsReply::Attr(attr(Ino(8), 0));
        other.answered(&FsRequest::GetAttr { ino: Ino(8) }, Some(&reply), &leased.to_payload());
        assert!(leases.get(Ino(8)).is_some() && leases.get(DIR).is_none());
        tokio::time::advance(LEASE).await;
        let refused = leases.ask(&lookup()).unwrap();
        refused.answered(&lookup(), Some(&FsReply::Attr(attr(DIR, 1))), &[]);
        assert_eq!(known(&leases), None, "there was no lease");
    }

    /// Rule 2.
    #[tokio::test(start_paused = true)]
    async fn an_old_answer_is_not_kept() {
        let leases = leases();
        for recalled in [ROOT, DIR] {
            let asking = leases.ask(&lookup()).unwrap();
            leases.forget_these(&[recalled]);
            tell(asking, 1);
            assert!(leases.look_up(ROOT, &name()).is_none(), "{recalled}");
            tell(leases.ask(&lookup()).unwrap(), 2);
            assert_eq!(known(&leases), Some(2));
            leases.forget_these(&[recalled]);
            assert!(leases.look_up(ROOT, &name()).is_none());
        }
        let asking = leases.ask(&lookup()).unwrap();
        leases.forget();
        tell(asking, 3);
        assert_eq!(known(&leases), None);
    }

    /// Rule 3.
    #[tokio::test(start_paused = true)]
    async fn a_change_from_here_is_seen_here() {
        let leases = leases();
        tell(leases.ask(&lookup()).unwrap(), 1);
        let before = leases.ask(&lookup()).unwrap();
        let change = leases.ask(&remove()).unwrap();
        assert_eq!(known(&leases), None);
        tell(before, 1);
        let meanwhile = leases.ask(&lookup()).unwrap();
        let late = leases.ask(&lookup()).unwrap();
        tell(meanwhile, 1);
        assert_eq!(known(&leases), None);
        let leased = Leased { inodes: vec![attr(DIR, 0), attr(Ino(99), 0)], ..Leased::default() };
        change.answered(&remove(), Some(&FsReply::Done), &leased.to_payload());
        assert_eq!(leases.get(DIR).unwrap().size, 0, "as it is after the change");
        assert!(leases.get(Ino(99)).is_none(), "of that nobody has spoken");
        tell(late, 1);
        assert_eq!(leases.get(DIR).unwrap().size, 0);
        // Of two changes at the same time neither answer is the last word.
        let (first, second) = (leases.ask(&remove()).unwrap(), leases.ask(&remove()).unwrap());
        first.answered(&remove(), Some(&FsReply::Done), &leased.to_payload());
        assert!(leases.get(DIR).is_none());
        second.answered(&remove(), Some(&FsReply::Done), &leased.to_payload());
        assert!(leases.get(DIR).is_none());
        let changes = AttrChanges::default();
        assert!(leases.ask(&FsRequest::SetAttr { ino: DIR, changes }).is_none(), "nothing is known of it");
    }

    /// Rule 4.
    #[tokio::test(start_paused = true)]
    async fn names_are_known_on_after_a_change_from_here() {
        let leases = leases();
        let named = |text: &str| Name::new(text.as_bytes().to_vec()).unwrap();
        let look = |dir: Ino, text: &str| {
            leases.look_up(dir, &named(text)).map(|found| found.map(|attr| attr.ino.0))
        };
        let file = |ino| Attr { kind: FileKind::File, ..blank_attr(Ino(ino)) };
        let tell = |request: &FsRequest, reply: FsReply, inodes: &[Attr], undisturbed: &[Ino]| {
            let leased = Leased { inodes: inodes.to_vec(), undisturbed: undisturbed.to_vec(), row: (0, 0) };
            leases.ask(request).unwrap().answered(request, Some(&reply), &leased.to_payload());
        };
        let new = || NewInode { mode: 0o644, umask: 0, uid: 0, gid: 0 };
        let make = |text: &str| FsRequest::Mknod {
            parent: DIR,
            name: named(text),
            new: new(),
            kind: FileKind::File,
            rdev: 0,
        };
        let rename = |from: (Ino, &str), to: (Ino, &str), mode| FsRequest::Rename {
            parent: from.0,
            name: named(from.1),
            new_parent: to.0,
            new_name: named(to.1),
            mode,
        };
        // A directory that was made is empty.
        let mkdir = FsRequest::Mkdir { parent: ROOT, name: name(), new: new() };
        tell(&mkdir, FsReply::Attr(attr(DIR, 0)), &[attr(ROOT, 1), attr(DIR, 0)], &[]);
        assert_eq!((look(DIR, "a"), look(ROOT, "a")), (Some(None), None));
        assert_eq!(leases.look_up(DIR, &Name::new(TRASH_NAME).unwrap()), None, "that comes by itself");
        for (ino, text) in [(10, "a"), (11, "b")] {
            let asking = leases.ask(&make(text)).unwrap();
            assert_eq!((look(DIR, "a"), look(DIR, "c")), (None, None), "while it is changed");
            let leased =
                Leased { inodes: vec![attr(DIR, 1), file(ino)], undisturbed: vec![DIR], row: (0, 0) };
            asking.answered(&make(text), Some(&FsReply::Attr(file(ino))), &leased.to_payload());
        }
        assert_eq!(
            (look(DIR, "a"), look(DIR, "b"), look(DIR, "c")),
            (Some(Some(10)), Some(Some(11)), Some(None))
        );
        tell(
            &rename((DIR, "a"), (DIR, "c"), RenameMode::Replace),
            FsReply::Done,
            &[attr(DIR, 2), file(10)],
            &[DIR],
        );
        assert_eq!((look(DIR, "a"), look(DIR, "c")), (Some(None), Some(Some(10))));
        // Two names of one file: nothing is done.
        let link = FsRequest::Link { ino: Ino(10), parent: DIR, name: named("d") };
        tell(&link, FsReply::Attr(file(10)), &[attr(DIR, 3), file(10)], &[DIR]);
        tell(
            &rename((DIR, "c"), (DIR, "d"), RenameMode::Replace),
            FsReply::Done,
            &[attr(DIR, 3), file(10)],
            &[DIR],
        );
        assert_eq!((look(DIR, "c"), look(DIR, "d"), look(DIR, "e")), (None, Some(Some(10)), None));
        tell(
            &rename((DIR, "d"), (DIR, "b"), RenameMode::Exchange),
            FsReply::Done,
            &[attr(DIR, 3), file(10)],
            &[DIR],
        );
        assert_eq!((look(DIR, "b"), look(DIR, "d")), (None, None));
        tell(&make("e"), FsReply::Attr(file(12)), &[attr(DIR, 4), file(12)], &[DIR]);
        assert_eq!(look(DIR, "e"), Some(Some(12)));
        // Somebody else was there as well.
        tell(&make("f"), FsReply::Attr(file(13)), &[attr(DIR, 6), file(13)], &[]);
        assert_eq!((look(DIR, "e"), look(DIR, "f")), (None, None));
        let unlink = FsRequest::Unlink { parent: DIR, name: named("f") };
        tell(&unlink, FsReply::Done, &[attr(DIR, 0)], &[]);
        assert_eq!(look(DIR, "f"), Some(None), "it is empty");
        // What is recalled while it is changed is not known after it.
        let asking = leases.ask(&make("g")).unwrap();
        leases.forget_these(&[DIR]);
        let leased = Leased { inodes: vec![attr(DIR, 2)], undisturbed: vec![DIR], row: (0, 0) };
        asking.answered(&make("g"), Some(&FsReply::Attr(file(14))), &leased.to_payload());
        assert_eq!((look(DIR, "g"), look(DIR, "h")), (None, None));
    }

    /// Rule 3, the rest of it.
    #[tokio::test(start_paused = true)]
    async fn a_change_in_doubt_ends_all_knowledge() {
        let leases = leases();
        tell(leases.ask(&lookup()).unwrap(), 1);
        drop(leases.ask(&remove()).unwrap());
        assert_eq!(known(&leases), None);
        tell(leases.ask(&lookup()).unwrap(), 1);
        assert_eq!(known(&leases), None, "it may come yet");
        tokio::time::advance(DOUBT).await;
        tell(leases.ask(&lookup()).unwrap(), 1);
        assert_eq!(known(&leases), Some(1));
    }
}
