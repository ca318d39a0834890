//! Attributes of directories that the kernel keeps for a moment, beside other mounts.
//!
//! The kernel asks for each name in a path, and then for the attributes of what it stands for, to see who may pass. Where those are known here
//! under a lease or a delegation they are lent to it with the name, and the second question is not asked. Names themselves are not lent. Why, and what this
//! assumes of time: `docs/internals/caching.md`.
//!
//! 1. What is forgotten here is taken from the kernel first (`tests`: `an_open_directory_is_never_old`). That waits for nothing that waits
//!    for this process.
//! 2. It also voids the answers that are on their way, and the kernel then judges by the rights that it knew before. So it is done only for what
//!    is lent (`a_loan_is_taken_back_once_and_within_its_lease`), and that is only what the kernel has, with the same rights
//!    (`only_rights_that_the_kernel_knows_are_lent`).
//! 3. A loan is over long before its lease, so nothing has to be done when that runs out.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;
use wire::id::Ino;
use wire::meta::{Attr, FileKind, LEASE, Timestamp};

use super::fs::node_of;
use super::kernel::Notifier;
use crate::client::{Borrower, Client};
use crate::locked;

/// For how long. The kernel counts in ticks of its clock, so it is up to 20 ms.
const LENT_FOR: Duration = Duration::from_millis(1);
/// The lease has to last so much longer: the kernel counts from when the program that asked runs again.
const MARGIN: Duration = Duration::from_millis(120);
/// Directories that can be lent at a time; where two share a place, the kernel asks for one of them.
const PLACES: usize = 1024;

/// How the kernel has asked for an inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LookupKind {
    /// For a name: it may not have the inode yet, or keep old access lists.
    ByName,
    /// For the attributes of an inode that it has.
    ByNumber,
}

/// What says who may pass a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Rights {
    mode: u16,
    owners: (u32, u32),
    /// When it was changed, if it may have access lists.
    lists: Option<Timestamp>,
}

impl Rights {
    fn of(dir: &Attr) -> Rights {
        Rights { mode: dir.mode, owners: (dir.uid, dir.gid), lists: (dir.xattrs > 0).then_some(dir.ctime) }
    }
}

/// What the kernel was told last of a directory.
#[derive(Debug, Clone, Copy)]
struct Told {
    ino: Ino,
    rights: Rights,
    at: Instant,
    /// When the lease ends under which it is lent, if it is.
    lent: Option<Instant>,
}

#[derive(Debug)]
struct Loans(Vec<Option<Told>>);

impl Loans {
    fn new() -> Loans {
        Loans(vec![None; PLACES])
    }

    /// Notes what the kernel is about to be told under a lease that lasts `until` then. Whether it is lent.
    fn tell(&mut self, dir: &Attr, asked: LookupKind, until: Instant, now: Instant) -> bool {
        let told = Told { ino: dir.ino, rights: Rights::of(dir), at: now, lent: None };
        let place = &mut self.0[dir.ino.0 as usize % PLACES];
        match place.filter(|before| now < before.at + LEASE) {
            Some(before) if before.ino != told.ino => false,
            Some(before) if before.rights == told.rights && now + MARGIN < until => {
                *place = Some(Told { lent: Some(until), ..told });
                true
            }
            Some(before) if before.rights == told.rights => false,
            _ => {
                if asked == LookupKind::ByNumber {
                    *place = Some(told);
                }
                false
            }
        }
    }

    /// Whether it was lent; it is not any more.
    fn take_back(&mut self, ino: Ino, now: Instant) -> bool {
        let told = self.0[ino.0 as usize % PLACES].as_mut().filter(|told| told.ino == ino);
        told.and_then(|told| told.lent.take()).is_some_and(|until| now < until)
    }
}

/// See the module's head.
#[derive(Debug)]
pub(super) struct Lent {
    kernel: Notifier,
    root: Ino,
    /// Locked after the leases.
    loans: Mutex<Loans>,
}

impl Lent {
    /// Nothing yet, to the kernel of a mount with this root.
    pub(super) fn new(kernel: Notifier, root: Ino) -> Lent {
        Lent { kernel, root, loans: Mutex::new(Loans::new()) }
    }

    /// Has the kernel told these attributes by `answer`, which is given how long it may keep them.
    pub(super) fn tell(
        &self,
        client: &Client,
        attr: &Attr,
        asked: LookupKind,
        answer: impl FnOnce(Duration),
    ) {
        let begun = Instant::now();
        let is_lent = attr.kind == FileKind::Directory
            && client.lend(attr, |until| locked(&self.loans).tell(attr, asked, until, begun));
        answer(if is_lent { LENT_FOR } else { Duration::ZERO });
        if is_lent && begun.elapsed() > MARGIN / 2 {
            // This process has stood still meanwhile.
            self.kernel.forget_attributes(node_of(attr.ino, self.root));
        }
    }
}

impl Borrower for Lent {
    fn forget(&self, ino: Ino) {
        if locked(&self.loans).take_back(ino, Instant::now()) {
            self.kernel.forget_attributes(node_of(ino, self.root));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::LookupKind::{ByName, ByNumber};
    use super::*;
    use crate::client::blank_attr;

    const DIR: Ino = Ino(7);

    /// Under a new lease.
    fn lends(loans: &mut Loans, dir: &Attr, asked: LookupKind, now: Instant) -> bool {
        loans.tell(dir, asked, now + LEASE, now)
    }

    /// Rule 2.
    #[test]
    fn only_rights_that_the_kernel_knows_are_lent() {
        let (mut loans, now) = (Loans::new(), Instant::now());
        let dir = |mode, uid, xattrs, secs| Attr {
            mode,
            uid,
            xattrs,
            ctime: Timestamp { secs, nanos: 0 },
            ..blank_attr(DIR)
        };
        for changed in [
            dir(7, 0, 0, 1),
            dir(5, 0, 0, 2),
            dir(5, 9, 0, 3),
            dir(5, 9, 1, 4),
            dir(5, 9, 1, 5),
            dir(5, 9, 0, 6),
        ] {
            let lent = [ByName, ByName, ByNumber, ByName, ByNumber]
                .map(|asked| lends(&mut loans, &changed, asked, now));
            assert_eq!(lent, [false, false, false, true, true]);
        }
        assert!(lends(&mut loans, &dir(5, 9, 0, 7), ByName, now), "only what is in it has changed");
        assert!(
            !lends(&mut loans, &dir(5, 9, 0, 7), ByName, now + LEASE),
            "the kernel may not have it any more"
        );
    }

    /// Rules 2 and 3.
    #[test]
    fn a_loan_is_taken_back_once_and_within_its_lease() {
        let (mut loans, dir, now) = (Loans::new(), blank_attr(DIR), Instant::now());
        assert!(!lends(&mut loans, &dir, ByNumber, now) && !loans.take_back(DIR, now));
        assert!(!loans.tell(&dir, ByName, now + MARGIN, now), "its lease is nearly over");
        assert!(lends(&mut loans, &dir, ByName, now) && !loans.tell(&dir, ByNumber, now + MARGIN, now));
        assert!(loans.take_back(DIR, now) && !loans.take_back(DIR, now));
        assert!(lends(&mut loans, &dir, ByName, now) && !loans.take_back(DIR, now + LEASE));
    }

    #[test]
    fn a_loan_is_not_pushed_out_while_it_counts() {
        let (mut loans, now) = (Loans::new(), Instant::now());
        let [first, second] = [DIR, Ino(DIR.0 + PLACES as u64)].map(blank_attr);
        let lent = [&first, &first, &second, &second].map(|dir| lends(&mut loans, dir, ByNumber, now));
        assert_eq!(lent, [false, true, false, false]);
        assert!(!loans.take_back(second.ino, now) && loans.take_back(first.ino, now));
        assert_eq!([(); 2].map(|()| lends(&mut loans, &second, ByNumber, now + LEASE)), [false, true]);
    }
}
