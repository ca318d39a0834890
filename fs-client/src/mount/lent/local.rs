//! Follows the changes of names that this kernel makes. The kernel applies them to its cache itself, but only when the
//! calling thread runs again. Other machines can see them before that.
//!
//! 1. A rename takes the loan along. The new name is checked, because no lease may cover its directory
//!    (`tests`: `a_renamed_name_stays_coherent`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::time::Instant;
use wire::id::Ino;
use wire::meta::{Name, Place};

use super::Lent;
use super::names::{Loan, Target};
use crate::mount::kernel::{Observer, Reply};
use crate::timing::LOAN_MARGIN;

/// What a request does to its entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::mount) enum Effect {
    Adds,
    Removes,
    Moves,
    Exchanges,
}

/// A change of a lent name that the kernel may not have applied yet.
#[derive(Debug)]
struct Unapplied {
    thread: u32,
    dir: Ino,
    obstacle: u64,
    until: Instant,
}

/// The changes whose threads have made no further request.
#[derive(Debug, Default)]
pub(super) struct Returning {
    has_any: AtomicBool,
    changes: Mutex<Vec<Unapplied>>,
}

impl Returning {
    fn change<T>(&self, change: impl FnOnce(&mut Vec<Unapplied>) -> T) -> T {
        let mut changes = self.changes.lock();
        let result = change(&mut changes);
        self.has_any.store(!changes.is_empty(), Ordering::Release);
        result
    }

    pub(super) fn sweep(&self, now: Instant) {
        self.change(|changes| changes.retain(|change| now < change.until));
    }
}

#[derive(Debug)]
struct Entry {
    dir: Ino,
    name: Name,
    /// The loan of the name when the request began.
    loan: Option<Loan>,
}

/// A request that changes one entry, or renames the first to the second. It is dropped just before the reply.
#[derive(Debug)]
struct LocalChange {
    lent: Arc<Lent>,
    thread: u32,
    obstacle: u64,
    entries: Vec<Entry>,
    effect: Effect,
    is_applied: bool,
}

impl LocalChange {
    /// The loan that the kernel has for an entry after the reply.
    fn loan_after(&self, index: usize) -> Option<Loan> {
        let moved = |from: &Entry| from.loan.filter(|loan| loan.target != Target::Absent);
        match (&self.entries[..], index) {
            (entries, _) if !self.is_applied => entries[index].loan,
            ([source, _], 1) => moved(source),
            ([_, target], _) if self.effect == Effect::Exchanges => moved(target),
            _ => None,
        }
    }
}

impl Observer for LocalChange {
    fn succeeded(&mut self) {
        self.is_applied = true;
        let place = |entry: &Entry| Place { parent: entry.dir, name: entry.name.clone() };
        let mut places = self.lent.places.lock();
        let removed = match (&self.entries[..], self.effect) {
            ([source, target], effect) => {
                places.rename(place(source), place(target), effect == Effect::Exchanges)
            }
            ([entry], Effect::Removes) => places.vacate(&place(entry)),
            _ => None,
        };
        removed.into_iter().for_each(|ino| self.lent.held.expect_forget(ino));
    }
}

impl Drop for LocalChange {
    fn drop(&mut self) {
        let (lent, thread, obstacle, now) = (&self.lent, self.thread, self.obstacle, Instant::now());
        let was_lent = self.entries.iter().any(|entry| entry.loan.is_some());
        let mut is_awaited = was_lent;
        for (index, Entry { dir, name, .. }) in self.entries.iter().enumerate() {
            if let Some(loan) = self.loan_after(index) {
                lent.lookups.lent((*dir, name.as_bytes()));
                lent.change_names(*dir, |names| names.add_unchecked(name.clone(), loan));
            }
        }
        for Entry { dir, .. } in &self.entries {
            // Threads outside the mount's PID namespace all have the number 0.
            if was_lent && self.is_applied && thread != 0 {
                let change = Unapplied { thread, dir: *dir, obstacle, until: now + LOAN_MARGIN };
                lent.returning.change(|changes| changes.push(change));
            }
            lent.change_names(*dir, |names| {
                names.end_change(obstacle, self.is_applied, now);
                is_awaited |= !names.is_open();
            });
        }
        if is_awaited {
            lent.changed.notify_waiters();
        }
    }
}

impl Lent {
    /// Follows a request that changes these entries until its reply.
    pub(in crate::mount) fn follow_change(
        self: &Arc<Self>,
        (thread, reply): (u32, Reply),
        entries: &[(Ino, &[u8])],
        effect: Effect,
    ) -> Reply {
        let (now, obstacle) = (Instant::now(), self.next_obstacle());
        let begin = |(dir, name): &(Ino, &[u8])| {
            // The handler rejects an invalid name.
            let name = Name::new(name.to_vec()).ok()?;
            let loan =
                self.shard(*dir).directories.entry(*dir).or_default().begin_change(obstacle, &name, now);
            Some(Entry { dir: *dir, name, loan })
        };
        let entries: Vec<Entry> = entries.iter().filter_map(begin).collect();
        // A rename also closes the directory to which it takes a loan.
        if let Some(until) = entries.iter().filter_map(|entry| Some(entry.loan?.until)).max() {
            for entry in &entries {
                self.change_names(entry.dir, |names| names.close_for_change(obstacle, until));
            }
        }
        let lent = self.clone();
        reply.observed_by(Box::new(LocalChange {
            lent,
            thread,
            obstacle,
            entries,
            effect,
            is_applied: false,
        }))
    }

    /// A thread has made a request, so the kernel has applied its last change.
    pub(in crate::mount) fn note_request(&self, thread: u32) {
        if self.returning.has_any.load(Ordering::Acquire) {
            let is_over = |change: &mut Unapplied| change.thread == thread;
            let over: Vec<Unapplied> =
                self.returning.change(|changes| changes.extract_if(.., is_over).collect());
            over.into_iter().for_each(|change| self.clear_obstacle(change.dir, change.obstacle));
        }
    }
}
