//! The lent names of one directory, and what keeps its gate closed. It does no I/O: the caller passes in the time.
//!
//! 1. The gate is closed while the kernel may have a name that has changed (`a_changed_name_closes_the_gate`).
//! 2. A name that has lost its cover is checked for each call, until it is covered again or has expired
//!    (`names_without_a_cover_are_checked`).
//! 3. A name that this kernel changes keeps the gate closed until the kernel has applied the reply
//!    (`a_local_change_closes_the_gate_until_it_is_applied`).

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;
use wire::id::Ino;
use wire::meta::{Attr, FileKind, Name};

use crate::timing::{LOAN_MARGIN, LOAN_OVERRUN};

/// The longest wait for the invalidation of a name whose loan should have expired.
const PATIENCE: Duration = Duration::from_millis(20);

/// What a name stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    Absent,
    Directory(Ino),
    Other(Ino),
}

impl Target {
    pub(super) fn of(found: Option<&Attr>) -> Target {
        match found {
            None => Target::Absent,
            Some(attr) if attr.kind == FileKind::Directory => Target::Directory(attr.ino),
            Some(attr) => Target::Other(attr.ino),
        }
    }

    pub(super) fn ino(self) -> Option<Ino> {
        match self {
            Target::Absent => None,
            Target::Directory(ino) | Target::Other(ino) => Some(ino),
        }
    }
}

/// A name in the kernel's cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Loan {
    pub(super) target: Target,
    /// The kernel's copy has expired by then.
    pub(super) until: Instant,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Cause {
    /// The name has changed.
    Stale(Name, Target),
    /// A request of this kernel is changing a name.
    Running,
    /// That request has its reply. The kernel holds the directory's lock until it has applied the reply.
    Returning,
    /// The name is that of a directory which the kernel may have under another parent.
    Moved(Name),
    /// An invalidation is under way, or is not possible.
    Expiring,
}

/// A reason for a closed gate. It ends by itself at `until`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Obstacle {
    pub(super) id: u64,
    pub(super) until: Instant,
    pub(super) cause: Cause,
}

/// What a call has to do before it may pass the gate.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Pass,
    /// Wait until then, or until an obstacle changes.
    Wait(Instant),
    /// Start the invalidations that clear these.
    Invalidate(Vec<Obstacle>),
    /// Look these names up, and pass if they are unchanged.
    Check(Vec<(Name, Loan)>),
}

#[derive(Debug, Default)]
pub(super) struct LentNames {
    /// The mount learns of each change of these.
    covered: HashMap<Name, Loan>,
    unchecked: HashMap<Name, Loan>,
    obstacles: Vec<Obstacle>,
    /// The entries that requests of this kernel are changing.
    running: u32,
    /// Counts the losses of an inode's cover. A check that began before one covers no name.
    pub(super) losses: u64,
}

impl LentNames {
    /// Whether the directory's attributes may be lent.
    pub(super) fn is_open(&self) -> bool {
        self.obstacles.is_empty() && self.unchecked.is_empty()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.is_open() && self.covered.is_empty() && self.running == 0
    }

    /// Records a loan, if it may be made. A running rename could take the name elsewhere.
    pub(super) fn lend(&mut self, name: &Name, loan: Loan) -> bool {
        let may_lend = self.is_open() && self.running == 0;
        if may_lend {
            let recorded = self.covered.entry(name.clone()).or_insert(loan);
            *recorded = Loan { until: recorded.until.max(loan.until), ..loan };
        }
        may_lend
    }

    /// The end of a name's loan, if it is covered.
    pub(super) fn lent_until(&self, name: &Name) -> Option<Instant> {
        self.covered.get(name).map(|loan| loan.until)
    }

    fn take(&mut self, name: &Name) -> Option<Loan> {
        self.covered.remove(name).or_else(|| self.unchecked.remove(name))
    }

    /// Rule 1.
    pub(super) fn changed(&mut self, name: &Name, id: impl FnOnce() -> u64) {
        if let Some(Loan { target, until }) = self.take(name) {
            self.obstacles.push(Obstacle { id: id(), until, cause: Cause::Stale(name.clone(), target) });
        }
    }

    /// Rule 2, for all names.
    pub(super) fn uncover(&mut self, now: Instant) {
        self.unchecked.extend(self.covered.drain().filter(|(_, loan)| now < loan.until));
    }

    /// The same for a name whose inode has lost its cover.
    pub(super) fn uncover_name(&mut self, name: &Name, now: Instant) {
        self.losses += 1;
        if self.lent_until(name).is_some_and(|until| now < until) {
            self.unchecked.extend(self.covered.remove_entry(name));
        }
    }

    pub(super) fn add_unchecked(&mut self, name: Name, loan: Loan) {
        self.covered.remove(&name);
        self.unchecked.insert(name, loan);
    }

    /// The name is unchanged, and has a cover for the rest of its loan.
    pub(super) fn cover(&mut self, name: &Name, checked: Loan) {
        if self.unchecked.get(name) == Some(&checked) {
            self.covered.extend(self.unchecked.remove_entry(name));
        }
    }

    /// A request begins to change an entry. Returns the entry's loan, which the request keeps.
    pub(super) fn begin_change(&mut self, id: u64, name: &Name, now: Instant) -> Option<Loan> {
        self.running += 1;
        // The request holds the directory's lock.
        self.obstacles.retain(|obstacle| obstacle.cause != Cause::Returning);
        self.take(name).filter(|loan| now < loan.until).inspect(|loan| self.close_for_change(id, loan.until))
    }

    /// Rule 3.
    pub(super) fn close_for_change(&mut self, id: u64, until: Instant) {
        self.obstacles.push(Obstacle { id, until, cause: Cause::Running });
    }

    /// A lookup has found a directory that the kernel has under another parent.
    pub(super) fn close_for_move(&mut self, id: u64, name: &Name, until: Instant) {
        self.obstacles.push(Obstacle { id, until, cause: Cause::Moved(name.clone()) });
    }

    /// The request is about to get its reply.
    pub(super) fn end_change(&mut self, id: u64, is_applied: bool, now: Instant) {
        self.running -= 1;
        if !is_applied {
            return self.clear(id);
        }
        for obstacle in self.obstacles.iter_mut().filter(|obstacle| obstacle.id == id) {
            (obstacle.cause, obstacle.until) = (Cause::Returning, obstacle.until.min(now + LOAN_MARGIN));
        }
    }

    pub(super) fn clear(&mut self, id: u64) {
        self.obstacles.retain(|obstacle| obstacle.id != id);
    }

    /// Drops what the kernel can no longer have.
    pub(super) fn sweep(&mut self, now: Instant) {
        self.covered.retain(|_, loan| now < loan.until + LOAN_OVERRUN);
        self.drop_expired(now);
    }

    fn drop_expired(&mut self, now: Instant) {
        self.unchecked.retain(|_, loan| now < loan.until);
        self.obstacles.retain(|obstacle| match obstacle.cause {
            // A directory's name is waited out, and nothing is left to wait for.
            Cause::Stale(_, Target::Absent | Target::Other(_)) => now < obstacle.until + LOAN_OVERRUN,
            _ => now < obstacle.until,
        });
    }

    /// The end of the last loan.
    pub(super) fn until(&self) -> Option<Instant> {
        let loans = self.covered.values().chain(self.unchecked.values()).map(|loan| loan.until);
        loans.chain(self.obstacles.iter().map(|obstacle| obstacle.until)).max()
    }

    pub(super) fn next_step(&mut self, now: Instant) -> Step {
        self.drop_expired(now);
        let mut ready = Vec::new();
        // A running request holds the lock that an invalidation needs.
        for obstacle in self.obstacles.iter_mut().filter(|_| self.running == 0) {
            if matches!(obstacle.cause, Cause::Stale(..) | Cause::Returning | Cause::Moved(_)) {
                obstacle.until = obstacle.until.max(now + PATIENCE);
                let cause = std::mem::replace(&mut obstacle.cause, Cause::Expiring);
                ready.push(Obstacle { id: obstacle.id, until: obstacle.until, cause });
            }
        }
        let next_end =
            self.obstacles.iter().map(|obstacle| obstacle.until).filter(|until| now < *until).min();
        match next_end {
            _ if !ready.is_empty() => Step::Invalidate(ready),
            Some(until) => Step::Wait(until),
            None if self.unchecked.is_empty() => Step::Pass,
            None => Step::Check(self.unchecked.iter().map(|(name, loan)| (name.clone(), *loan)).collect()),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use wire::timing::LEASE;

    use super::*;

    fn name(text: &'static str) -> Name {
        Name::new(text).unwrap()
    }

    /// A directory with the lent name `a`.
    fn lent(now: Instant) -> (LentNames, Loan) {
        let (mut names, loan) =
            (LentNames::default(), Loan { target: Target::Other(Ino(5)), until: now + LEASE });
        assert!(names.lend(&name("a"), loan));
        (names, loan)
    }

    /// Rule 1.
    #[test]
    fn a_changed_name_closes_the_gate() {
        let now = Instant::now();
        let (mut names, loan) = lent(now);
        names.changed(&name("b"), || 1);
        assert_eq!(names.next_step(now), Step::Pass, "that name is not lent");
        names.changed(&name("a"), || 2);
        assert!(!names.is_open() && !names.lend(&name("b"), loan));
        let stale = Obstacle { id: 2, until: loan.until, cause: Cause::Stale(name("a"), loan.target) };
        assert_eq!(names.next_step(now), Step::Invalidate(vec![stale]));
        assert_eq!(names.next_step(now), Step::Wait(loan.until));
        names.clear(2);
        assert!(names.is_empty());
    }

    #[test]
    fn a_loan_that_began_late_is_invalidated_too() {
        let now = Instant::now();
        let (mut names, loan) = lent(now);
        let late = loan.until + LOAN_OVERRUN / 2;
        names.sweep(late);
        names.changed(&name("a"), || 1);
        assert!(matches!(names.next_step(late), Step::Invalidate(_)));
        assert_eq!(names.next_step(late), Step::Wait(late + PATIENCE));
        assert_eq!(names.next_step(late + PATIENCE), Step::Pass, "the invalidation may wait for the caller");
        let (mut names, _) = lent(now);
        names.sweep(loan.until + LOAN_OVERRUN);
        assert!(names.is_empty());
    }

    /// Rule 2.
    #[test]
    fn names_without_a_cover_are_checked() {
        let now = Instant::now();
        let (mut names, loan) = lent(now);
        names.uncover(now);
        for _ in 0..2 {
            assert_eq!(names.next_step(now), Step::Check(vec![(name("a"), loan)]));
        }
        names.cover(&name("a"), Loan { target: Target::Absent, ..loan });
        assert!(!names.is_open(), "another loan was checked");
        names.cover(&name("a"), loan);
        assert_eq!((names.next_step(now), names.until()), (Step::Pass, Some(loan.until)));
        names.uncover_name(&name("b"), now);
        assert!(names.is_open());
        names.uncover_name(&name("a"), now);
        assert_eq!(names.next_step(now), Step::Check(vec![(name("a"), loan)]));
        assert_eq!(names.next_step(loan.until), Step::Pass);
    }

    /// Rule 3.
    #[test]
    fn a_local_change_closes_the_gate_until_it_is_applied() {
        let now = Instant::now();
        let (mut names, loan) = lent(now);
        assert_eq!(names.begin_change(1, &name("a"), now), Some(loan));
        assert!(!names.lend(&name("a"), loan));
        assert_eq!(names.next_step(now), Step::Wait(loan.until));
        names.end_change(1, true, now);
        assert!(!names.is_open());
        assert_eq!(names.begin_change(2, &name("b"), now), None);
        assert!(names.is_open(), "the next request has the lock");
        names.close_for_change(2, loan.until);
        names.end_change(2, true, now);
        let returning = Obstacle { id: 2, until: now + LOAN_MARGIN, cause: Cause::Returning };
        assert_eq!(names.next_step(now), Step::Invalidate(vec![returning]));
    }
}
