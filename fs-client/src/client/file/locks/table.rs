//! The locks that this client holds or has lost, with the open files that they were taken through.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use wire::id::{Ino, LockHandle, LockOwner};
use wire::meta::{LockKind, LockMode, LockRange, LockRecall, LockRequest};
use wire::timing::RELEASED_WITHIN;

use crate::client::file::File;
use crate::client::lease::guards::HeldLock;

/// A lock that is wanted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lock {
    /// Which kind.
    pub kind: LockKind,
    /// For whom.
    pub owner: LockOwner,
    /// Which bytes.
    pub range: LockRange,
    /// The lock mode.
    pub mode: LockMode,
    /// The process, for people.
    pub pid: u32,
}

impl Lock {
    pub(super) fn wish(&self, file: &File) -> LockRequest {
        let Lock { kind, owner, range, mode, pid } = *self;
        LockRequest { ino: file.ino(), kind, owner, handle: file.handle, range, mode, pid }
    }
}

/// A position in the order of this client's requests for locks, their replies and the releases.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Mark(u64);

/// An owner that may hold locks.
#[derive(Debug)]
pub(super) struct Taken {
    pub(super) kind: LockKind,
    pub(super) owner: LockOwner,
    pub(super) handle: LockHandle,
    pub(super) file: Weak<File>,
    /// Whether the grant has arrived. Otherwise it may be about to.
    granted: bool,
    /// The process that took it, as long as a guard may be set on it.
    guardable_by: Option<u32>,
    /// When a descriptor of the file was closed last.
    flushed: Option<Instant>,
    /// When the owner last sent a request for a lock, or got the reply.
    noted: Mark,
    /// When the record was created, or last kept despite a release. The lock of an earlier request may be gone.
    since: Mark,
}

impl Taken {
    fn on(&self, ino: Ino) -> HeldLock {
        HeldLock { ino, kind: self.kind, owner: self.owner, handle: self.handle }
    }

    /// Whether its file is known to have been open at the time `asked`.
    pub(super) fn is_open(&self, asked: Instant) -> bool {
        let may_be_closed = self.flushed.is_some_and(|at| at.min(asked).elapsed() < RELEASED_WITHIN);
        !may_be_closed && self.file.upgrade().is_some_and(|file| !file.closed.load(Ordering::Acquire))
    }
}

/// An open file that lost a lock.
#[derive(Debug)]
struct Lost {
    handle: LockHandle,
    file: Weak<File>,
}

/// The owners on this client that may hold locks.
#[derive(Debug, Default)]
pub(crate) struct Locks {
    taken: Mutex<HashMap<Ino, Vec<Taken>>>,
    marks: AtomicU64,
    /// The open files that have lost locks.
    lost: Mutex<HashMap<Ino, Vec<Lost>>>,
    /// The broken locks that are being released.
    recalls: Mutex<HashSet<LockRecall>>,
}

impl Locks {
    /// Records that an owner may hold a lock from now on.
    pub(super) fn note(&self, file: &Arc<File>, lock: &Lock) -> Mark {
        let (kind, owner, handle) = (lock.kind, lock.owner, file.handle);
        let mut taken = self.taken.lock();
        let (of_file, now) = (taken.entry(file.ino()).or_default(), self.mark());
        match of_file.iter_mut().find(|t| (t.kind, t.owner, t.handle) == (kind, owner, handle)) {
            Some(known) => known.noted = now,
            None => of_file.push(Taken {
                kind,
                owner,
                handle,
                file: Arc::downgrade(file),
                granted: false,
                guardable_by: None,
                flushed: None,
                noted: now,
                since: now,
            }),
        }
        now
    }

    /// A position after all earlier ones.
    pub(super) fn mark(&self) -> Mark {
        Mark(self.marks.fetch_add(1, Ordering::SeqCst) + 1)
    }

    /// Records the grant of the request that was noted at `asked`. A guard needs a lock that is certainly held.
    pub(super) fn granted(&self, file: &File, lock: &Lock, asked: Mark) {
        let mut taken = self.taken.lock();
        let of_file = taken.get_mut(&file.ino()).into_iter().flatten();
        for own in of_file.filter(|t| (t.kind, t.owner, t.handle) == (lock.kind, lock.owner, file.handle)) {
            own.granted = true;
            if own.since <= asked && !file.is_lost() {
                own.guardable_by = Some(lock.pid);
            }
        }
    }

    /// A lock on a file that a process has taken and is not releasing.
    pub(crate) fn guardable(&self, ino: Ino, pid: u32) -> Option<HeldLock> {
        self.taken.lock().get(&ino)?.iter().find(|t| t.guardable_by == Some(pid)).map(|t| t.on(ino))
    }

    /// Refuses new guards on some locks.
    pub(crate) fn stop_guarding(&self, ino: Ino, which: impl Fn(&HeldLock) -> bool) {
        let mut taken = self.taken.lock();
        let of_file = taken.get_mut(&ino).into_iter().flatten();
        of_file.filter(|t| which(&t.on(ino))).for_each(|t| t.guardable_by = None);
    }

    /// Takes out all that were granted.
    pub(super) fn take_granted(&self) -> Vec<Taken> {
        let mut taken = self.taken.lock();
        let granted = taken.values_mut().flat_map(|of_file| of_file.extract_if(.., |t| t.granted)).collect();
        taken.retain(|_, of_file| !of_file.is_empty());
        granted
    }

    /// Whether an owner that matches `which` may hold a lock on a file.
    pub(super) fn has(&self, ino: Ino, which: impl Fn(&Taken) -> bool) -> bool {
        self.taken.lock().get(&ino).is_some_and(|taken| taken.iter().any(which))
    }

    /// Whether locks may be held through an open file.
    pub(crate) fn are_held_by(&self, file: &File) -> bool {
        self.has(file.ino(), |taken| taken.handle == file.handle)
    }

    /// Whether an owner may hold locks of a kind on a file.
    pub(crate) fn may_hold(&self, ino: Ino, kind: LockKind, owner: LockOwner) -> bool {
        self.has(ino, |taken| (taken.kind, taken.owner) == (kind, owner))
    }

    /// A descriptor of the file is being closed. The kernel does not say whether it is the last one.
    pub(crate) fn note_flush(&self, file: &File) {
        let mut taken = self.taken.lock();
        let of_file = taken.get_mut(&file.ino()).into_iter().flatten();
        of_file.filter(|t| t.handle == file.handle).for_each(|t| t.flushed = Some(Instant::now()));
    }

    /// The open files with locks on an inode that may have been closed at the time `asked`.
    pub(super) fn closing(&self, ino: Ino, asked: Instant) -> HashSet<LockHandle> {
        let taken = self.taken.lock();
        taken.get(&ino).into_iter().flatten().filter(|t| !t.is_open(asked)).map(|t| t.handle).collect()
    }

    /// Whether any owner may hold a lock on a file.
    pub(crate) fn is_any(&self, ino: Ino) -> bool {
        self.has(ino, |_| true)
    }

    /// The open file that a broken lock was taken through, if it is still open.
    pub(crate) fn file_of(&self, recall: LockRecall) -> Option<Arc<File>> {
        let taken = self.taken.lock();
        taken.get(&recall.ino)?.iter().find(|t| t.handle == recall.handle)?.file.upgrade()
    }

    /// Starts the release of a broken lock. Returns `false` if it has already started.
    pub(crate) fn begin_recall(&self, recall: LockRecall) -> bool {
        self.recalls.lock().insert(recall)
    }

    pub(crate) fn end_recall(&self, recall: LockRecall) {
        self.recalls.lock().remove(&recall);
    }

    /// The file takes no change any more; whether it did before.
    pub(crate) fn note_lost(&self, file: &Arc<File>) -> bool {
        // Done first, so that no process reads another owner's token instead.
        let (handle, weak) = (file.handle, Arc::downgrade(file));
        let mut lost = self.lost.lock();
        let is_new = !file.lost.swap(true, Ordering::AcqRel);
        if is_new {
            lost.entry(file.ino()).or_default().push(Lost { handle, file: weak });
            tracing::warn!(inode = %file.ino(), "a lock is lost; nothing more is written through its file");
        }
        is_new
    }

    /// Whether an open file has lost a lock on an inode.
    pub(crate) fn has_lost(&self, ino: Ino, which: impl Fn(LockHandle) -> bool) -> bool {
        let mut lost = self.lost.lock();
        lost.retain(|_, of_file| {
            // A background task can still have a file that is closed.
            of_file
                .retain(|lost| lost.file.upgrade().is_some_and(|file| !file.closed.load(Ordering::Acquire)));
            !of_file.is_empty()
        });
        lost.get(&ino).is_some_and(|of_file| of_file.iter().any(|lost| which(lost.handle)))
    }

    /// Forgets the matching owners after a release that began at `begun`. An owner that was noted since then stays, because
    /// the namespace may have granted its lock after the release.
    pub(super) fn forget(&self, ino: Ino, begun: Mark, which: impl Fn(&Taken) -> bool) {
        let mut taken = self.taken.lock();
        if let Some(of_file) = taken.get_mut(&ino) {
            of_file.retain(|t| t.noted > begun || !which(t));
            for kept in of_file.iter_mut().filter(|t| which(t)) {
                (kept.since, kept.guardable_by) = (self.mark(), None);
            }
            if of_file.is_empty() {
                taken.remove(&ino);
            }
        }
    }
}

/// An owner's locks on their way to a successor process.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SavedLock {
    ino: Ino,
    kind: LockKind,
    owner: LockOwner,
    handle: LockHandle,
    granted: bool,
    guardable_by: Option<u32>,
    /// A descriptor was closed, and the release of the file may still be in the kernel's queue.
    is_flushed: bool,
}

impl Locks {
    /// Whether a broken lock is being released.
    pub(crate) fn is_any_recalled(&self) -> bool {
        !self.recalls.lock().is_empty()
    }

    pub(super) fn of_closed_files(&self) -> HashSet<(Ino, LockHandle)> {
        let taken = self.taken.lock();
        let all = taken.iter().flat_map(|(ino, of_file)| of_file.iter().map(|taken| (*ino, taken)));
        all.filter(|(_, taken)| taken.file.strong_count() == 0)
            .map(|(ino, taken)| (ino, taken.handle))
            .collect()
    }

    pub(crate) fn save(&self) -> Vec<SavedLock> {
        // Each file knows whether it has lost a lock, and the leader repeats its recalls.
        let Locks { taken, marks: _, lost: _, recalls: _ } = self;
        let mut saved = Vec::new();
        for (&ino, of_file) in taken.lock().iter() {
            for &Taken { kind, owner, handle, granted, guardable_by, flushed, file: _, noted: _, since: _ } in
                of_file
            {
                let is_flushed = flushed.is_some();
                saved.push(SavedLock { ino, kind, owner, handle, granted, guardable_by, is_flushed });
            }
        }
        saved
    }

    pub(crate) fn restore(&self, saved: Vec<SavedLock>, files: &[Arc<File>]) {
        let by_handle: HashMap<_, _> = files.iter().map(|file| (file.handle, file)).collect();
        for SavedLock { ino, kind, owner, handle, granted, guardable_by, is_flushed } in saved {
            let file = by_handle.get(&handle).map_or_else(Weak::new, |file| Arc::downgrade(file));
            let taken = Taken {
                kind,
                owner,
                handle,
                file,
                granted,
                guardable_by,
                flushed: is_flushed.then(Instant::now),
                noted: Mark::default(),
                since: Mark::default(),
            };
            self.taken.lock().entry(ino).or_default().push(taken);
        }
        for file in files.iter().filter(|file| file.is_lost()) {
            let lost = Lost { handle: file.handle, file: Arc::downgrade(file) };
            self.lost.lock().entry(file.ino()).or_default().push(lost);
        }
    }
}
