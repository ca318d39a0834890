//! The entries that each thread has looked up last. They show on which inodes the kernel has checked a removal or rename.
//!
//! Those requests carry only names. Unless a name is lent, the calling thread looks it up just before, while it holds
//! the directory's lock, and the kernel checks the permissions on the result. The namespace gets that result as a
//! [`KernelCheck`].
//!
//! 1. A result belongs to one thread and one entry, and is used once (`each_thread_gets_its_own_last_results`).
//! 2. Threads outside the mount's PID namespace all have the number 0. Their result is unknown if their lookups of an
//!    entry disagree (`threads_without_a_number_must_agree`).
//! 3. A forgotten result is unknown, which never permits more (`old_threads_are_forgotten`).
//! 4. A result is unknown once another request has lent the entry. The kernel may have checked that loan instead
//!    (`a_later_loan_makes_a_result_unknown`).

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Once};

use parking_lot::Mutex;
use wire::id::Ino;
use wire::meta::{Attr, FileKind, KernelCheck, SeenEntry};

use super::kernel::Request;
use super::process;

/// The results of at least this many threads are kept, and of at most twice as many.
const THREADS: usize = 8192;
/// The most groups that a request carries.
const MAX_GROUPS: usize = 1024;
/// The number of counters of loans. A loan of one entry counts for all that share its counter.
const LOAN_COUNTERS: usize = 1 << 14;

/// The thread and the user behind a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Caller {
    pub(super) thread: u32,
    pub(super) uid: u32,
    pub(super) gid: u32,
}

impl Caller {
    pub(super) fn of(request: &Request<'_>) -> Caller {
        Caller { thread: request.pid, uid: request.uid, gid: request.gid }
    }

    /// Warns once of a process outside the mount's PID namespace. The kernel's own write-back has no number either.
    pub(super) fn warn_if_unseen(self) {
        static WARNED: Once = Once::new();
        if self.thread == 0 {
            WARNED.call_once(|| {
                tracing::warn!(
                    "a process outside the mount's PID namespace uses it, and cannot be killed while its change waits for \
                     the cluster; run the mount in the host's PID namespace"
                )
            });
        }
    }
}

/// A directory, and a keyed hash of a name in it.
type EntryId = (Ino, u64);
/// A thread. For thread 0, each entry has a key of its own.
type Key = (u32, Option<EntryId>);

fn key(thread: u32, entry: EntryId) -> Key {
    (thread, (thread == 0).then_some(entry))
}

#[derive(Debug, Clone, Copy)]
struct Lookup {
    entry: EntryId,
    seen: SeenEntry,
    is_dir: bool,
    /// The entry's count of loans, if no other request has lent it since this one began.
    loans: u32,
}

/// The last two lookups of each thread, newest first.
#[derive(Debug, Default)]
struct Table {
    young: HashMap<Key, [Option<Lookup>; 2]>,
    old: HashMap<Key, [Option<Lookup>; 2]>,
}

impl Table {
    fn of(&mut self, key: Key) -> &mut [Option<Lookup>; 2] {
        if self.young.len() >= THREADS {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.entry(key).or_insert_with(|| self.old.remove(&key).unwrap_or_default())
    }

    fn record(&mut self, thread: u32, mut lookup: Lookup) {
        let [newest, before] = self.of(key(thread, lookup.entry));
        match newest.filter(|newest| newest.entry == lookup.entry) {
            Some(same) if thread == 0 && same.seen != lookup.seen => lookup.seen = SeenEntry::Unknown,
            // The kernel repeats a lookup that has found another inode than its cache.
            Some(_) => {}
            None => *before = *newest,
        }
        *newest = Some(lookup);
    }

    fn take(&mut self, thread: u32, entry: EntryId) -> Option<Lookup> {
        self.of(key(thread, entry)).iter_mut().find_map(|slot| slot.take_if(|lookup| lookup.entry == entry))
    }
}

/// The last lookups of the threads that use a mount.
#[derive(Debug)]
pub(super) struct Lookups {
    names: RandomState,
    table: Mutex<Table>,
    loans: Box<[AtomicU32]>,
}

impl Default for Lookups {
    fn default() -> Self {
        let loans = (0..LOAN_COUNTERS).map(|_| AtomicU32::new(0)).collect();
        Self { names: RandomState::new(), table: Mutex::default(), loans }
    }
}

/// A lookup whose result is to be recorded before the reply. It is empty if no check will need the result.
#[derive(Default)]
pub(super) struct PendingLookup(Option<(Arc<Lookups>, u32, EntryId, u32)>);

impl PendingLookup {
    /// Records the inode of the entry, or its absence, and whether the reply lends it. After an error, the kernel has no
    /// inode.
    pub(super) fn found(&self, attr: Option<&Attr>, is_lent: bool) {
        let Some((lookups, thread, entry, loans)) = &self.0 else { return };
        let loans = loans.wrapping_add(is_lent.into());
        let seen = attr.map_or(SeenEntry::Absent, |attr| SeenEntry::Inode(attr.ino));
        let is_dir = attr.is_some_and(|attr| attr.kind == FileKind::Directory);
        lookups.table.lock().record(*thread, Lookup { entry: *entry, seen, is_dir, loans });
    }
}

impl Lookups {
    fn id(&self, (parent, name): (Ino, &[u8])) -> EntryId {
        (parent, self.names.hash_one(name))
    }

    fn loans(&self, (parent, name): EntryId) -> &AtomicU32 {
        &self.loans[(parent.0 ^ name) as usize % LOAN_COUNTERS]
    }

    /// Counts a loan of an entry, before its reply.
    pub(super) fn lent(&self, entry: (Ino, &[u8])) {
        self.loans(self.id(entry)).fetch_add(1, Ordering::SeqCst);
    }

    /// Begins a lookup.
    pub(super) fn begin(self: &Arc<Self>, caller: Caller, entry: (Ino, &[u8])) -> PendingLookup {
        let entry = self.id(entry);
        PendingLookup(Some((self.clone(), caller.thread, entry, self.loans(entry).load(Ordering::SeqCst))))
    }

    /// What the kernel has checked for the removal of `source`, or for its rename to `target`.
    pub(super) fn check(
        &self,
        caller: Caller,
        source: (Ino, &[u8]),
        target: Option<(Ino, &[u8])>,
    ) -> KernelCheck {
        let take = |entry| {
            let entry = self.id(entry);
            self.table.lock().take(caller.thread, entry)
        };
        let lookups = [take(source), target.and_then(take)];
        // Only the move of a directory depends on groups, and reading them costs a file of `/proc`.
        let moves_dir = target.is_some_and(|(parent, _)| parent != source.0)
            && lookups.iter().flatten().any(|lookup| lookup.is_dir);
        let groups = moves_dir.then(|| process::supplementary_groups(caller.thread, caller.uid)).flatten();
        let groups =
            groups.filter(|groups| groups.len() < MAX_GROUPS).map(|more| [vec![caller.gid], more].concat());
        let is_last = |lookup: &Lookup| self.loans(lookup.entry).load(Ordering::SeqCst) == lookup.loans;
        let [source, target] =
            lookups.map(|lookup| lookup.filter(is_last).map_or(SeenEntry::Unknown, |lookup| lookup.seen));
        KernelCheck { uid: caller.uid, groups, source, target }
    }
}

#[cfg(test)]
mod tests {
    use wire::meta::SeenEntry::{Absent, Inode, Unknown};

    use super::*;
    use crate::client::blank_attr;

    const DIR: Ino = Ino(2);

    fn caller(thread: u32) -> Caller {
        Caller { thread, uid: 1000, gid: 1000 }
    }

    fn look_up(lookups: &Arc<Lookups>, thread: u32, name: &str, ino: Option<u64>) {
        lookups
            .begin(caller(thread), (DIR, name.as_bytes()))
            .found(ino.map(Ino).map(blank_attr).as_ref(), false);
    }

    /// The results for a rename of `a` to `b`.
    fn rename(lookups: &Lookups, thread: u32) -> [SeenEntry; 2] {
        let check = lookups.check(caller(thread), (DIR, b"a".as_slice()), Some((DIR, b"b".as_slice())));
        [check.source, check.target]
    }

    #[test]
    fn each_thread_gets_its_own_last_results() {
        let lookups = Arc::<Lookups>::default();
        for (name, ino) in [("b", Some(4)), ("a", Some(5)), ("a", Some(6)), ("b", Some(7)), ("b", None)] {
            look_up(&lookups, 1, name, ino);
        }
        look_up(&lookups, 2, "a", Some(8));
        assert_eq!(rename(&lookups, 1), [Inode(Ino(6)), Absent]);
        assert_eq!(rename(&lookups, 1), [Unknown, Unknown]);
        assert_eq!(rename(&lookups, 2), [Inode(Ino(8)), Unknown]);
    }

    #[test]
    fn threads_without_a_number_must_agree() {
        let lookups = Arc::<Lookups>::default();
        for (name, ino) in [("a", 5), ("b", 7), ("a", 6), ("c", 8), ("d", 9), ("a", 6), ("b", 7)] {
            look_up(&lookups, 0, name, Some(ino));
        }
        assert_eq!(rename(&lookups, 0), [Unknown, Inode(Ino(7))]);
        look_up(&lookups, 0, "a", Some(6));
        assert_eq!(rename(&lookups, 0)[0], Inode(Ino(6)), "the kernel's retry starts again");
    }

    #[test]
    fn a_later_loan_makes_a_result_unknown() {
        let (lookups, entry) = (Arc::<Lookups>::default(), (DIR, b"a".as_slice()));
        let lend = |thread, ino| {
            let pending = lookups.begin(caller(thread), entry);
            lookups.lent(entry);
            pending.found(Some(&blank_attr(Ino(ino))), true);
        };
        lend(1, 5);
        lend(2, 6);
        assert_eq!([1, 2].map(|thread| rename(&lookups, thread)[0]), [Unknown, Inode(Ino(6))]);
    }

    #[test]
    fn old_threads_are_forgotten() {
        let (lookups, last) = (Arc::<Lookups>::default(), 2 * THREADS as u32 + 1);
        (1..=last).for_each(|thread| look_up(&lookups, thread, "a", Some(5)));
        assert_eq!(rename(&lookups, last - THREADS as u32)[0], Inode(Ino(5)));
        assert_eq!(rename(&lookups, 1)[0], Unknown);
    }
}
