//! The kernel attribute cache: directory attributes that the kernel may cache briefly on a shared mount.
//!
//! For each component of a path, the kernel sends a lookup and then fetches the attributes to check permissions. If the
//! client has them under a lease or a delegation, the lookup's reply lets the kernel cache them, which saves the second
//! request. Entries are never cached. `docs/internals/caching.md` has the reasons and the timing assumptions.
//!
//! 1. The client invalidates the kernel's copy before it drops its own (`tests`: `an_open_directory_is_never_old`). The
//!    invalidation waits for nothing that waits for this process.
//! 2. An invalidation also voids replies in flight, and the kernel then uses the permissions that it had before. The
//!    mount therefore invalidates only cacheable attributes (`a_loan_is_taken_back_once_and_within_its_lease`). It
//!    makes them cacheable only if the kernel already has the same permissions
//!    (`only_rights_that_the_kernel_knows_are_lent`).
//! 3. The kernel's copy expires long before the lease, so the lease's expiry needs no action.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;
use wire::id::Ino;
use wire::meta::{Attr, FileKind, LEASE, Timestamp};

use super::fs::node_of;
use super::kernel::Notifier;
use crate::client::{Borrower, Client};
use crate::locked;

/// How long the kernel may cache attributes. It rounds up to clock ticks, so the real time is up to 20 ms.
const LENT_FOR: Duration = Duration::from_millis(1);
/// The minimum remaining time of the lease. The kernel starts counting only when the requesting program runs again.
const MARGIN: Duration = Duration::from_millis(120);
/// The number of slots. If two directories share a slot, only one is cacheable.
const PLACES: usize = 1024;

/// The kind of the kernel's request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LookupKind {
    /// A lookup. The kernel may not have the inode yet, or may keep stale ACLs.
    ByName,
    /// A request for the attributes of an inode that the kernel has.
    ByNumber,
}

/// The attributes that control access to a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Rights {
    mode: u16,
    owners: (u32, u32),
    /// The ctime, if the directory may have ACLs.
    lists: Option<Timestamp>,
}

impl Rights {
    fn of(dir: &Attr) -> Rights {
        Rights { mode: dir.mode, owners: (dir.uid, dir.gid), lists: (dir.xattrs > 0).then_some(dir.ctime) }
    }
}

/// The last attributes of a directory that the kernel received.
#[derive(Debug, Clone, Copy)]
struct Told {
    ino: Ino,
    rights: Rights,
    at: Instant,
    /// The end of the lease, if the kernel may cache the attributes.
    lent: Option<Instant>,
}

#[derive(Debug)]
struct Loans(Vec<Option<Told>>);

impl Loans {
    fn new() -> Loans {
        Loans(vec![None; PLACES])
    }

    /// Records attributes before the reply, under a lease that lasts until `until`. Returns whether the kernel may
    /// cache them.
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

    /// Marks the attributes as no longer cached, and returns whether the kernel may have cached them.
    fn take_back(&mut self, ino: Ino, now: Instant) -> bool {
        let told = self.0[ino.0 as usize % PLACES].as_mut().filter(|told| told.ino == ino);
        told.and_then(|told| told.lent.take()).is_some_and(|until| now < until)
    }
}

/// Tracks and invalidates the directory attributes that the kernel caches.
#[derive(Debug)]
pub(super) struct Lent {
    kernel: Notifier,
    root: Ino,
    /// Locked after the leases.
    loans: Mutex<Loans>,
}

impl Lent {
    /// An empty table for the mount with this root.
    pub(super) fn new(kernel: Notifier, root: Ino) -> Lent {
        Lent { kernel, root, loans: Mutex::new(Loans::new()) }
    }

    /// Calls `answer` with the time for which the kernel may cache these attributes.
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
            // This process has stalled meanwhile.
            self.kernel.forget_attributes(node_of(attr.ino, self.root));
        }
    }
}

impl Lent {
    /// Invalidates all attributes that the kernel may have cached.
    pub(super) fn take_back_all(&self) {
        let inodes: Vec<Ino> = locked(&self.loans).0.iter().flatten().map(|told| told.ino).collect();
        inodes.into_iter().for_each(|ino| self.forget(ino));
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

    /// Records attributes under a new lease.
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
