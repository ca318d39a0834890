//! Loans: the names and attributes that the kernel caches under the client's leases and delegations.
//! `docs/internals/loans.md` has the reasons and the timing assumptions.
//!
//! | module | job |
//! |---|---|
//! | `replies` | decides what a reply lends |
//! | `rights` | the permissions that the kernel has |
//! | `refresh` | gives the kernel the permissions that another machine has changed |
//! | `names` | the lent names of one directory; it does no I/O |
//! | `gate` | holds a directory's attributes back while the kernel may have a wrong name in it |
//! | `local` | changes of names by this kernel |
//! | `places` | the entries under which the kernel has each inode; it does no I/O |
//! | `moves` | lets a rename find a directory that another machine has moved |
//! | `follow` | follows such a directory without any call |
//! | `removed` | keeps a removed inode until the kernel forgets it |
//!
//! 1. The mount invalidates lent attributes before the client acknowledges their recall. That waits for no lock of the
//!    kernel (`tests`: `another_mount_sees_every_change_of_what_it_has_lent`).
//! 2. The kernel checks a directory's attributes before it uses a name in it. The mount lends and sends them only while
//!    every lent name is right (the same test, and `slow::coherence::races`).
//! 3. A loan ends before its lease, so a stopped mount needs no action
//!    (`a_stopped_mount_shows_nothing_stale`).
//! 4. The kernel checks ownership without a refresh. A name is therefore right only while the kernel has the permissions
//!    of its inode (`calls_by_path_follow_the_present_owner`).

mod follow;
mod gate;
mod local;
mod moves;
mod names;
mod places;
mod refresh;
mod removed;
mod replies;
mod rights;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;
use wire::id::Ino;
use wire::meta::{Attr, Name};

use super::held::Held;
use super::kernel::{KernelPages, Notifier};
use super::lookups::Lookups;
use super::root::{Root, node_of};
use crate::client::{Borrower, Client, Cover, PageCache};
use crate::timing::LOAN_OVERRUN;
pub(super) use follow::parked;
pub(super) use local::Effect;
use local::Returning;
use names::LentNames;
use places::Places;
pub(super) use places::SavedPlaces;
use refresh::Recalled;
pub(super) use replies::AttrReply;
use rights::KernelRights;
pub(super) use rights::ReplyKind;

/// The pause between two sweeps of the table, while it has loans.
const SWEEP_PERIOD: Duration = Duration::from_secs(1);
const SHARDS: usize = 64;

/// Attributes in the kernel's cache.
#[derive(Debug, Clone, Copy)]
struct AttributeLoan {
    /// The kernel's copy has expired by then.
    until: Instant,
    /// Until then, the reply that gives the kernel this inode may be on its way.
    arrives_by: Option<Instant>,
    is_file: bool,
}

#[derive(Debug, Default)]
struct Shard {
    attributes: HashMap<Ino, AttributeLoan>,
    directories: HashMap<Ino, LentNames>,
    /// The lent names of each inode, each with the end of its loan.
    names_of: HashMap<Ino, HashMap<(Ino, Name), Instant>>,
}

impl Shard {
    fn is_open(&self, dir: Ino) -> bool {
        self.directories.get(&dir).is_none_or(LentNames::is_open)
    }

    /// Returns whether any loan is left.
    fn sweep(&mut self, now: Instant) -> bool {
        self.attributes.retain(|_, loan| now < loan.until + LOAN_OVERRUN);
        self.directories.retain(|_, names| {
            names.sweep(now);
            !names.is_empty()
        });
        self.names_of.retain(|_, names| {
            names.retain(|_, until| now < *until);
            !names.is_empty()
        });
        self.names_of.shrink_to(2 * self.names_of.len());
        self.attributes.shrink_to(2 * self.attributes.len());
        self.directories.shrink_to(2 * self.directories.len());
        !self.attributes.is_empty() || !self.directories.is_empty() || !self.names_of.is_empty()
    }
}

/// The loans of one mount.
pub(super) struct Lent {
    client: Client,
    root: Root,
    pages: Arc<PageCache>,
    /// Makes calls on the mount.
    calls: Arc<KernelPages>,
    lookups: Arc<Lookups>,
    /// Set if the kernel invalidates reliably. Nothing is lent otherwise.
    kernel: OnceLock<Notifier>,
    is_suspended: AtomicBool,
    rights: KernelRights,
    /// Locked before `rights`.
    places: Mutex<Places>,
    pub(super) held: Held,
    /// Locked after the leases and the delegations. An invalidation of attributes runs under this lock, so that a second
    /// recall does not overtake it.
    shards: [Mutex<Shard>; SHARDS],
    is_sweeping: AtomicBool,
    /// The inodes whose invalidation came before the kernel had them, each with [`AttributeLoan::arrives_by`].
    arriving: Mutex<Vec<(Ino, Instant)>>,
    returning: Returning,
    recalled: Recalled,
    /// Counts the obstacles of all gates.
    obstacles: AtomicU64,
    /// Notified when an obstacle changes.
    changed: Notify,
    /// Notified after a gap in the reports of moves.
    has_missed_moves: Notify,
}

impl std::fmt::Debug for Lent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lent").field("root", &self.root).finish_non_exhaustive()
    }
}

impl Lent {
    pub(super) fn new(
        client: Client,
        root: Root,
        pages: Arc<PageCache>,
        calls: Arc<KernelPages>,
        lookups: Arc<Lookups>,
    ) -> Lent {
        Lent {
            held: Held::new(client.clone()),
            places: Mutex::default(),
            client,
            root,
            pages,
            calls,
            lookups,
            kernel: OnceLock::new(),
            is_suspended: AtomicBool::new(false),
            rights: KernelRights::new(),
            shards: std::array::from_fn(|_| Mutex::default()),
            is_sweeping: AtomicBool::new(false),
            arriving: Mutex::default(),
            returning: Returning::default(),
            recalled: Recalled::default(),
            obstacles: AtomicU64::new(0),
            changed: Notify::new(),
            has_missed_moves: Notify::new(),
        }
    }

    /// Begins to lend.
    pub(super) fn begin(&self, kernel: Notifier) {
        self.kernel.get_or_init(|| kernel);
    }

    /// Another process has served this kernel.
    pub(super) fn inherit(&self, places: SavedPlaces) {
        self.rights.inherit();
        self.places.lock().restore(places);
    }

    pub(super) fn save_places(&self) -> SavedPlaces {
        self.places.lock().save()
    }

    /// Records attributes before a reply that does not lend them.
    pub(super) fn note(&self, attr: &Attr, kind: ReplyKind) {
        self.rights.note(attr, kind);
    }

    /// Counts an entry whose attributes the kernel ignores.
    pub(super) fn count_lookup(&self, ino: Ino) {
        self.rights.count_lookup(ino);
    }

    /// The kernel has dropped so many of the entries that it got for an inode.
    pub(super) fn forget_lookups(&self, ino: Ino, lookups: u64) {
        let mut places = self.places.lock();
        if self.rights.forget(ino, lookups) {
            places.forget(ino);
            self.held.forget(ino);
        }
    }

    /// Keeps the inodes that processes hold, and follows their directories. It never returns.
    pub(super) async fn follow_holders(self: Arc<Self>) {
        let own = self.follow_own_removals();
        let all = self.follow_moves();
        tokio::join!(own, all, self.check_holds(), self.restore_paths(), self.check_after_gaps());
    }

    /// Whether the kernel has checked a request that has just arrived against this owner, group and special bits.
    pub(super) fn has_checked(&self, present: &Attr) -> bool {
        self.rights.has_checked(present)
    }

    /// Rule 4. Has a covered name checked again when its inode loses its cover. Returns that cover.
    fn follow_target(
        self: &Arc<Self>,
        (dir, name): (Ino, &Name),
        attr: &Attr,
        until: Instant,
    ) -> Option<Cover> {
        let mut shard = self.shard(attr.ino);
        let end = shard.names_of.entry(attr.ino).or_default().entry((dir, name.clone())).or_insert(until);
        *end = until.max(*end);
        drop(shard);
        self.start_sweeping();
        self.client.cover_of(attr)
    }

    /// Lends nothing until [`Lent::resume`]. Returns the time by which all names have expired.
    pub(super) fn suspend(&self) -> Option<Instant> {
        self.is_suspended.store(true, Ordering::SeqCst);
        self.forget_all_attributes();
        let until =
            |shard: &Mutex<Shard>| shard.lock().directories.values().filter_map(LentNames::until).max();
        let arrivals = self.arriving.lock().iter().map(|(_, arrives_by)| *arrives_by).max();
        self.shards.iter().map(until).fold(arrivals, Option::max)
    }

    pub(super) fn resume(&self) {
        self.is_suspended.store(false, Ordering::SeqCst);
    }

    fn is_lending(&self) -> bool {
        self.kernel.get().is_some() && !self.is_suspended.load(Ordering::SeqCst)
    }

    fn shard(&self, ino: Ino) -> MutexGuard<'_, Shard> {
        self.shards[ino.0 as usize % SHARDS].lock()
    }

    fn next_obstacle(&self) -> u64 {
        self.obstacles.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns false if the kernel does not have the inode.
    fn invalidate_attributes(&self, ino: Ino) -> bool {
        self.kernel.get().is_none_or(|kernel| kernel.forget_attributes(node_of(ino, self.root)))
    }

    /// Invalidates attributes only if they are lent, because that voids the replies in flight.
    fn take_back(&self, shard: &mut Shard, ino: Ino) {
        let Some(loan) = shard.attributes.remove(&ino) else { return };
        if loan.is_file {
            self.pages.voiding(ino);
        }
        if !self.invalidate_attributes(ino)
            && let Some(arrives_by) = loan.arrives_by.filter(|arrives_by| Instant::now() < *arrives_by)
        {
            self.arriving.lock().push((ino, arrives_by));
        }
    }

    fn forget_all_attributes(&self) {
        for shard in &self.shards {
            let mut shard = shard.lock();
            let inodes: Vec<Ino> = shard.attributes.keys().copied().collect();
            inodes.into_iter().for_each(|ino| self.take_back(&mut shard, ino));
        }
    }

    /// Changes the lent names of a directory, if there are any. The kernel then asks for its attributes if it must.
    fn change_names(&self, dir: Ino, change: impl FnOnce(&mut LentNames)) {
        let mut shard = self.shard(dir);
        let Some(names) = shard.directories.get_mut(&dir) else { return };
        change(names);
        if names.is_empty() {
            shard.directories.remove(&dir);
        } else if !names.is_open() {
            self.take_back(&mut shard, dir);
        }
    }

    /// Has the table swept until it is empty.
    fn start_sweeping(self: &Arc<Self>) {
        if self.is_sweeping.load(Ordering::Relaxed) || self.is_sweeping.swap(true, Ordering::SeqCst) {
            return;
        }
        let lent = Arc::downgrade(self);
        self.client.runtime().spawn(async move {
            tokio::time::sleep(SWEEP_PERIOD).await;
            lent.upgrade().iter().for_each(Lent::sweep);
        });
    }

    fn sweep(self: &Arc<Self>) {
        self.is_sweeping.store(false, Ordering::SeqCst);
        let now = Instant::now();
        self.returning.sweep(now);
        self.settle();
        if self.shards.iter().filter(|shard| shard.lock().sweep(now)).count() > 0 {
            self.start_sweeping();
        }
    }
}

impl Borrower for Lent {
    fn forget(&self, ino: Ino) {
        self.take_back(&mut self.shard(ino), ino);
    }

    fn uncover(&self, ino: Ino) {
        self.pages.doubt(ino);
        let names = self.shard(ino).names_of.get(&ino).cloned();
        for (dir, name) in names.into_iter().flat_map(HashMap::into_keys) {
            self.change_names(dir, |names| names.uncover_name(&name, Instant::now()));
        }
    }

    fn disown(&self, ino: Ino) {
        self.pages.doubt(ino);
    }

    fn recalled(&self, ino: Ino) {
        if self.pages.get(ino).is_some() {
            self.recalled.add(ino);
        }
    }

    fn forget_entry(&self, dir: Ino, name: Option<&Name>) {
        self.change_names(dir, |names| match name {
            Some(name) => names.changed(name, || self.next_obstacle()),
            None => names.uncover(Instant::now()),
        });
    }

    fn forget_all(&self) {
        self.pages.doubt_all();
        let now = Instant::now();
        for shard in &self.shards {
            shard.lock().directories.values_mut().for_each(|names| names.uncover(now));
        }
        self.forget_all_attributes();
    }

    fn settle(&self) -> bool {
        let (mut arriving, now) = (self.arriving.lock(), Instant::now());
        arriving.retain(|(ino, arrives_by)| !self.invalidate_attributes(*ino) && now < *arrives_by);
        arriving.is_empty()
    }
}
