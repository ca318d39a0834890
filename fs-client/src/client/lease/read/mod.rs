//! Read leases: the client's cache of attributes, extended attributes and directory entries.
//!
//! 1. The cache is used only within [`LEASE`] of the last request that the namespace answered under a lease. It becomes
//!    valid again if a later reply resumes the same leases, and is dropped otherwise (`nothing_outlives_the_lease`).
//! 2. A reply is not cached if its request preceded a recall of the inode, or the reply to this client's own change
//!    (`an_old_answer_is_not_kept`).
//! 3. An inode is not cached while this client's change to it is in flight (`a_change_from_here_is_seen_here`). A
//!    change with an unknown outcome may still be applied, so nothing is cached for [`REQUEST_APPLIED_WITHIN`] after it
//!    (`a_change_in_doubt_ends_all_knowledge`).
//! 4. When this client changes a directory, its other entries stay cached unless another client has changed it
//!    meanwhile. So does the fact that they are complete (`names_are_known_on_after_a_change_from_here`).
//! 5. The cache is bounded. It evicts the inodes that it has had longest (`oldest_inodes_are_evicted`).
//!
//! The cache has no unflushed writes. The file layer adds them.

mod access;
mod eviction;
mod lending;
mod listing;
mod names;
mod random_lookups;
mod saved;
mod scans;
#[cfg(test)]
mod tests;
mod walks;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::Notify;
use tokio::time::Instant;
use wire::id::Ino;
use wire::meta::volume::SNAPSHOTS_NAME;
use wire::meta::{
    Attr, ChangeId, FileKind, FileVersions, FsReply, FsRequest, LeasePayload, LeaseRequest, Name,
    ReadLeaseGrant, ReadLeaseRequest, TRASH_NAME,
};
use wire::timing::{LEASE, LEASE_AT_LEADER, LEASE_RESUMABLE, REQUEST_APPLIED_WITHIN};

use crate::client::rpc::slept;
use crate::timing::{RENEW_BEFORE, SUSPEND_NOTICED_ABOVE};
use lending::Borrowers;
pub(crate) use lending::{Borrower, Cover};
use listing::Position;
pub(crate) use listing::{Listed, ListedEntry, Listing};
use names::{Names, follow};
pub(super) use saved::SavedLeases;
use scans::Scans;
use walks::Walks;

/// The number of hash buckets. A change of one inode counts as a change of all inodes in its bucket.
const BUCKETS: usize = 1 << 16;
/// The most extended attributes that are cached for one inode.
const MAX_XATTRS: usize = 16;
/// The longest value that is cached, in bytes.
const MAX_XATTR_BYTES: usize = 1024;
/// The most absent names that are cached for a directory whose listing is not.
const MAX_ABSENT_NAMES: usize = 1024;

#[derive(Debug, Clone, Copy, Default)]
struct Bucket {
    /// When something there was forgotten last, as [`State::forgets`] counts.
    forgotten: u64,
    /// Changes from here that are under way.
    changing: u32,
}

/// What is cached of an inode.
#[derive(Debug)]
struct Known {
    attr: Attr,
    /// Only a regular file has them.
    versions: Option<FileVersions>,
    /// `None` stands for an attribute that is absent.
    xattrs: BTreeMap<Bytes, Option<Bytes>>,
    /// Names that a directory does not have.
    absent: BTreeSet<Name>,
    /// The first entries of a directory.
    listing: Option<Box<Listing>>,
    /// Where a listing has shown a regular file.
    position: Option<Position>,
    /// [`State::replies`] when it was cached.
    kept: u64,
}

impl Known {
    /// Its share of [`State::count`].
    fn weight(&self) -> usize {
        let of_xattr =
            |value: &Option<Bytes>| 1 + value.as_ref().map_or(0, Bytes::len) / eviction::ITEM_BYTES;
        let listed = self.listing.as_ref().map_or(0, |listing| listing.listed.entries.len());
        1 + self.xattrs.values().map(of_xattr).sum::<usize>()
            + self.absent.len()
            + listed / eviction::LISTED_PER_ITEM
    }
}

/// The state of a cached inode at a request whose reply brings no lease, and is cached under the inode's.
#[derive(Debug, Clone, Copy)]
struct AskedUnder {
    ino: Ino,
    change_id: ChangeId,
    forgets: u64,
}

#[derive(Debug)]
struct State {
    /// Nothing is known from then on.
    until: Instant,
    /// Which leases they are: see [`ReadLeaseGrant::generation`].
    row: (u64, u64),
    /// How long the machine had slept when the last of them was given: its clock stood still then.
    slept: Duration,
    /// Nothing is kept before.
    doubt_until: Instant,
    forgets: u64,
    buckets: Vec<Bucket>,
    /// The values are boxed so that a large table grows quickly.
    inodes: HashMap<Ino, Box<Known>>,
    names: HashMap<Ino, Names>,
    /// The earlier entries of directories that this client is changing. They are restored if no other client has
    /// changed them.
    before: HashMap<Ino, Names>,
    /// How many names and inodes are known.
    count: usize,
    /// Counts the replies that came under a lease.
    replies: u64,
    /// When this process took over the leases of a predecessor.
    inherited: Option<Instant>,
}

impl State {
    fn bucket(&mut self, ino: Ino) -> &mut Bucket {
        &mut self.buckets[ino.0 as usize % BUCKETS]
    }

    fn forget_all(&mut self) {
        // New tables return the memory of large ones.
        (self.inodes, self.names) = Default::default();
        self.before.clear();
        self.count = 0;
    }

    fn forget(&mut self, inodes: &[Ino]) {
        self.forgets += 1;
        for ino in inodes {
            self.bucket(*ino).forgotten = self.forgets;
            self.before.remove(ino);
            self.remove(*ino);
        }
    }

    /// Removes an inode and its entries together, because a complete listing implies that all its names are cached.
    fn remove(&mut self, ino: Ino) {
        self.take_names(ino);
        self.count -= self.inodes.remove(&ino).map_or(0, |known| known.weight());
    }

    /// Whether the reply to a request from the time `asked` may be cached.
    fn may_keep(&mut self, ino: Ino, asked: u64, own_changes: u32) -> bool {
        let bucket = self.bucket(ino);
        bucket.changing == own_changes && bucket.forgotten <= asked
    }

    fn keep(&mut self, attr: &Attr, versions: Option<FileVersions>) -> &mut Known {
        if attr.kind == FileKind::Directory && attr.size == 0 && !self.names.contains_key(&attr.ino) {
            self.names.insert(attr.ino, Names::of_empty());
        }
        let before = self.inodes.remove(&attr.ino);
        self.count -= before.as_deref().map_or(0, Known::weight);
        let (xattrs, absent, listing, position) = before
            .filter(|known| known.attr.change_id() == attr.change_id())
            .map(|known| (known.xattrs, known.absent, known.listing, known.position))
            .unwrap_or_default();
        let kept = self.replies;
        let known = Box::new(Known { attr: attr.clone(), versions, xattrs, absent, listing, position, kept });
        self.count += known.weight();
        self.inodes.entry(attr.ino).insert_entry(known).into_mut()
    }

    fn keep_name(&mut self, dir: Ino, name: &Name, ino: Ino) {
        self.add_names(dir, [(name, ino)].into_iter());
    }

    fn add_names<'a>(&mut self, dir: Ino, entries: impl Iterator<Item = (&'a Name, Ino)>) -> &mut Names {
        let names = self.names.entry(dir).or_default();
        let before = names.known.len();
        names.known.extend(entries.map(|(name, ino)| (name.clone(), ino)));
        names.kept = self.replies;
        self.count += names.known.len() - before;
        names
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
        if row != self.row {
            self.forget_all();
        }
        self.replies += 1;
        self.evict_above(eviction::MAX_ITEMS);
        self.row = row;
        self.slept = slept();
        self.until = self.until.max(until);
        now >= self.doubt_until
    }

    /// Whether the cache may be used.
    fn is_valid(&self) -> bool {
        Instant::now() < self.until && slept() < self.slept + SUSPEND_NOTICED_ABOVE
    }

    fn known(&self, ino: Ino) -> Option<&Known> {
        self.inodes.get(&ino).filter(|_| self.is_valid()).map(Box::as_ref)
    }

    /// A cached entry, whether the cache is valid or not. `Some(None)` means that it does not exist.
    fn entry(&self, dir: Ino, name: &Name) -> Option<Option<Ino>> {
        let names = self.names.get(&dir);
        if let Some(ino) = names.and_then(|names| names.known.get(name)) {
            return Some(Some(*ino));
        }
        let is_absent = names.is_some_and(|names| names.whole)
            || self.inodes.get(&dir).is_some_and(|known| known.absent.contains(name));
        // The trash may come with anything that is removed, and no listing has the snapshot directory.
        (is_absent && ![TRASH_NAME, SNAPSHOTS_NAME].contains(&name.as_bytes())).then_some(None)
    }

    fn asked_under(&self, ino: Ino) -> Option<AskedUnder> {
        self.inodes.get(&ino).map(|known| AskedUnder {
            ino,
            change_id: known.attr.change_id(),
            forgets: self.forgets,
        })
    }

    /// Adds a reply to a cached inode, unless the inode has changed since the request.
    fn add_under(&mut self, asked: AskedUnder, add: impl FnOnce(&mut Known)) {
        if self.may_keep(asked.ino, asked.forgets, 0)
            && let Some(known) =
                self.inodes.get_mut(&asked.ino).filter(|known| known.attr.change_id() == asked.change_id)
        {
            let before = known.weight();
            add(known);
            self.count = self.count + known.weight() - before;
        }
    }
}

/// The read leases of a client.
#[derive(Debug)]
pub(crate) struct Leases {
    wanted: AtomicBool,
    /// Lookups share it.
    state: RwLock<State>,
    borrowers: Borrowers,
    /// Something may be recalled from now on.
    given: Notify,
    is_renewing: AtomicBool,
    scans: Mutex<Scans>,
    walks: Mutex<Walks>,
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
            buckets: vec![Bucket::default(); BUCKETS],
            inodes: HashMap::new(),
            names: HashMap::new(),
            before: HashMap::new(),
            count: 0,
            replies: 0,
            inherited: None,
        };
        Self {
            wanted: AtomicBool::new(false),
            state: RwLock::new(state),
            borrowers: Borrowers::default(),
            given: Notify::new(),
            is_renewing: AtomicBool::new(false),
            scans: Mutex::default(),
            walks: Mutex::default(),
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
    /// The cached directory in which it looks a name up.
    dir: Option<AskedUnder>,
    is_over: bool,
}

impl Leases {
    fn read(&self) -> RwLockReadGuard<'_, State> {
        self.state.read()
    }

    fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write()
    }

    /// Whether the client asks for read leases.
    pub(super) fn are_wanted(&self) -> bool {
        self.wanted.load(Ordering::Relaxed)
    }

    /// Begins the lease part of a request. Returns `None` if leases do not concern the request.
    pub(super) fn ask(&self, request: &FsRequest) -> Option<Asking<'_>> {
        use FsRequest as F;
        if !self.wanted.load(Ordering::Relaxed) {
            return None;
        }
        let at = Instant::now();
        let mut state = self.write();
        let child = |parent: &Ino, name: &Name| state.names.get(parent)?.known.get(name).copied();
        let known = |ino: &Ino| state.inodes.contains_key(ino).then_some(*ino);
        let mut changes: Vec<Ino> = match request {
            F::Lookup { .. } | F::GetAttr { .. } | F::List(_) | F::ListDirs(_) | F::TakeDelegations(_) => {
                Vec::new()
            }
            F::Lease(LeaseRequest::Open { .. } | LeaseRequest::Read { .. }) => Vec::new(),
            F::Mkdir { parent, .. } | F::Mknod { parent, .. } | F::Symlink { parent, .. } => vec![*parent],
            F::Create { parent, name, .. }
            | F::Unlink { parent, name, .. }
            | F::Rmdir { parent, name, .. } => {
                [Some(*parent), child(parent, name)].into_iter().flatten().collect()
            }
            F::Link { ino, parent, .. } => [Some(*parent), known(ino)].into_iter().flatten().collect(),
            F::Rename { parent, name, new_parent, new_name, .. } => {
                let named = [child(parent, name), child(new_parent, new_name)];
                [Some(*parent), Some(*new_parent)].into_iter().chain(named).flatten().collect()
            }
            F::SetAttr { ino, .. } | F::SetXattr { ino, .. } | F::RemoveXattr { ino, .. } => {
                vec![known(ino)?]
            }
            F::Lease(LeaseRequest::RecallTree(_) | LeaseRequest::Layers(_) | LeaseRequest::DropPages(_)) => {
                return None;
            }
            F::Lease(request) => vec![known(&request.inode()?)?],
            _ => return None,
        };
        changes.sort_unstable();
        changes.dedup();
        if !changes.is_empty() {
            let is_valid = state.is_valid();
            let mut before = Vec::new();
            for dir in changes.iter().copied().filter(|_| is_valid) {
                if state.bucket(dir).changing == 0 {
                    before.extend(state.take_names(dir).map(|names| (dir, names)));
                }
            }
            state.forget(&changes);
            state.before.extend(before);
            for ino in &changes {
                state.bucket(*ino).changing += 1;
            }
        }
        let dir = if let F::Lookup { parent, .. } = request { state.asked_under(*parent) } else { None };
        let asked = state.forgets;
        drop(state);
        self.take_back_for(request, &changes);
        Some(Asking { leases: self, at, asked, changes, dir, is_over: false })
    }

    /// Looks up a cached entry. `Some(None)` means that it is known not to exist.
    fn look_up(&self, parent: Ino, name: &Name) -> Option<Option<Attr>> {
        let state = self.read();
        match state.entry(parent, name).filter(|_| state.is_valid())? {
            Some(ino) => state.inodes.get(&ino).map(|known| Some(known.attr.clone())),
            None => Some(None),
        }
    }

    /// An inode as the namespace has it, if that is known.
    fn get(&self, ino: Ino) -> Option<Attr> {
        self.read().known(ino).map(|known| known.attr.clone())
    }

    /// The value or the absence of an extended attribute, if that is known.
    fn xattr(&self, ino: Ino, name: &[u8]) -> Option<Option<Bytes>> {
        let state = self.read();
        let known = state.known(ino)?;
        if known.attr.xattrs == 0 { Some(None) } else { known.xattrs.get(name).cloned() }
    }

    fn before_xattr(&self, ino: Ino) -> Option<AskedUnder> {
        let state = self.read();
        state.asked_under(ino).filter(|_| state.is_valid())
    }

    fn keep_xattr(&self, asked: AskedUnder, name: Bytes, value: Option<Bytes>) {
        let is_short = value.as_ref().is_none_or(|value| value.len() <= MAX_XATTR_BYTES);
        self.write().add_under(asked, |known| {
            if is_short && known.xattrs.len() < MAX_XATTRS {
                known.xattrs.insert(name, value);
            }
        });
    }

    /// Drops inodes that another client or a delegated operation has changed. The names in a directory stay lent.
    pub(super) fn forget_these(&self, inodes: &[Ino]) {
        self.write().forget(inodes);
        self.take_back(inodes.iter().copied());
        self.uncover(inodes);
    }

    /// The count of invalidations. The cache drops every lease that was requested by now at the next invalidation of its
    /// inode.
    pub(super) fn invalidations(&self) -> u64 {
        self.read().forgets
    }

    /// Drops the whole cache, because the granting leader is gone or the session has ended.
    pub(super) fn forget(&self) {
        let mut state = self.write();
        state.forgets += 1;
        let forgets = state.forgets;
        state.buckets.iter_mut().for_each(|bucket| bucket.forgotten = forgets);
        state.forget_all();
        drop(state);
        self.take_back_all();
    }

    /// Whether the caller must renew the leases. Only one caller gets `true`.
    fn is_to_be_renewed(&self) -> bool {
        let until = self.read().until;
        until < Instant::now() + RENEW_BEFORE && !self.is_renewing.swap(true, Ordering::Relaxed)
    }

    /// Whether the leader may have leases of this session that are valid, or that it can make valid again.
    fn is_resumable(&self) -> bool {
        let state = self.read();
        let has_inherited =
            state.inherited.is_some_and(|at| at.elapsed() < LEASE_AT_LEADER + LEASE_RESUMABLE);
        has_inherited
            || state.is_valid()
            || (state.count > 0 && Instant::now() < state.until + LEASE_RESUMABLE)
    }
}

impl Asking<'_> {
    /// The payload of the request.
    pub(super) fn payload(&self) -> Bytes {
        ReadLeaseRequest { invalidations: self.asked, released: self.changes.clone(), ..Default::default() }
            .to_payload()
    }

    /// Records that a lookup has found no entry.
    pub(super) fn not_found(&self, request: &FsRequest) {
        let (Some(dir), FsRequest::Lookup { name, .. }) = (self.dir, request) else { return };
        self.leases.write().add_under(dir, |known| {
            if known.absent.len() < MAX_ABSENT_NAMES {
                known.absent.insert(name.clone());
            }
        });
    }

    /// Records the reply, which may be a rejection.
    pub(super) fn answered(mut self, request: &FsRequest, reply: Option<&FsReply>, beside: &[u8]) {
        self.is_over = true;
        let leased = ReadLeaseGrant::of_payload(beside).unwrap_or_default();
        let now = Instant::now();
        let mut state = self.leases.write();
        if let Some(leased) = leased {
            if state.extend(leased.generation, self.at, now) {
                self.keep(&mut state, request, reply, &leased);
            }
            self.leases.given.notify_one();
        }
        self.end_changes(&mut state);
    }

    fn keep(&self, state: &mut State, request: &FsRequest, reply: Option<&FsReply>, leased: &ReadLeaseGrant) {
        if self.changes.is_empty() {
            return self.keep_answer(state, request, reply, leased);
        }
        let made = reply.and_then(FsReply::attr).map(|attr| attr.ino);
        for attr in &leased.inodes {
            let is_changed = self.changes.contains(&attr.ino);
            if (is_changed || made == Some(attr.ino))
                && state.may_keep(attr.ino, self.asked, is_changed.into())
            {
                state.keep(attr, leased.versions_of(attr.ino));
            }
        }
        let mut before: HashMap<Ino, Names> = HashMap::new();
        for dir in &leased.unchanged_dirs {
            if self.changes.contains(dir) && state.may_keep(*dir, self.asked, 1) {
                before.insert(*dir, state.before.remove(dir).unwrap_or_default());
            }
        }
        follow(&mut before, request, made);
        for (dir, names) in before {
            state.keep_names(dir, names);
        }
    }

    fn keep_answer(
        &self,
        state: &mut State,
        request: &FsRequest,
        reply: Option<&FsReply>,
        leased: &ReadLeaseGrant,
    ) {
        match reply {
            Some(FsReply::Page(page)) => return state.keep_page(page, leased, self.asked),
            Some(FsReply::Pages(pages)) => return state.keep_pages(&pages.0, self.asked),
            Some(FsReply::Delegations(delegated)) => return state.keep_pages(&delegated.0.pages, self.asked),
            _ => {}
        }
        let Some(attr) = reply.and_then(FsReply::attr) else { return };
        if !leased.entry_only.0 && state.may_keep(attr.ino, self.asked, 0) {
            state.keep(attr, leased.versions_of(attr.ino));
        }
        if let FsRequest::Lookup { parent, name } = request
            && state.may_keep(*parent, self.asked, 0)
        {
            state.keep_name(*parent, name, attr.ino);
        }
    }

    fn end_changes(&self, state: &mut State) {
        if self.changes.is_empty() {
            return;
        }
        // A concurrent request may have been answered before the change.
        state.forgets += 1;
        let forgets = state.forgets;
        for ino in &self.changes {
            state.before.remove(ino);
            let bucket = state.bucket(*ino);
            bucket.changing = bucket.changing.saturating_sub(1);
            bucket.forgotten = forgets;
        }
    }
}

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        if self.is_over || self.changes.is_empty() {
            return;
        }
        let mut state = self.leases.write();
        state.doubt_until = Instant::now() + REQUEST_APPLIED_WITHIN;
        state.forget_all();
        self.end_changes(&mut state);
    }
}
