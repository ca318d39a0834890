//! The permissions that the kernel has for each inode.
//!
//! Taking a loan back voids the replies in flight, and the kernel then checks a call against the permissions that it had
//! before. It also keeps its cached ACLs when a lookup finds an inode under a new name.
//!
//! 1. Attributes are lent only if the kernel has the same permissions already, or has never had the inode
//!    (`only_rights_that_the_kernel_knows_are_lent`).
//! 2. An inode that has lost its slot has unknown permissions (`a_shared_slot_permits_nothing`).

use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};

use wire::meta::Attr;

const SLOTS: usize = 1 << 17;
/// The kernel has had no inode of this slot. Fingerprints are odd.
const EMPTY: u64 = 0;
const UNKNOWN: u64 = 2;

/// The kind of a reply with attributes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::mount) enum LookupKind {
    /// A directory entry. The kernel may not have the inode yet, or may keep stale ACLs.
    ByName,
    /// The attributes of an inode that the kernel has.
    ByNumber,
}

/// Each slot has a keyed hash of an inode's number and permissions.
pub(super) struct KernelRights {
    hasher: RandomState,
    slots: Box<[AtomicU64]>,
}

impl KernelRights {
    pub(super) fn new() -> Self {
        Self { hasher: RandomState::new(), slots: (0..SLOTS).map(|_| AtomicU64::new(EMPTY)).collect() }
    }

    /// The kernel may have any permissions, because another process has served it.
    pub(super) fn forget(&self) {
        self.slots.iter().for_each(|slot| slot.store(UNKNOWN, Ordering::Relaxed));
    }

    /// Records attributes before their reply. Returns whether they may be lent.
    pub(super) fn note(&self, attr: &Attr, kind: LookupKind) -> bool {
        // The ctime stands for the ACLs.
        let acls = (attr.xattrs > 0).then_some((attr.ctime.secs, attr.ctime.nanos));
        let rights = self.hasher.hash_one((attr.ino, attr.mode, attr.uid, attr.gid, acls)) | 1;
        let slot = &self.slots[attr.ino.0 as usize % SLOTS];
        let before = slot.compare_exchange(EMPTY, rights, Ordering::AcqRel, Ordering::Acquire);
        let is_known = before.err().is_none_or(|before| before == rights);
        if !is_known {
            slot.store(if kind == LookupKind::ByNumber { rights } else { UNKNOWN }, Ordering::Release);
        }
        is_known
    }
}

#[cfg(test)]
mod tests {
    use wire::id::Ino;
    use wire::meta::Timestamp;

    use super::LookupKind::{ByName, ByNumber};
    use super::*;
    use crate::client::blank_attr;

    fn attr(mode: u16, uid: u32, xattrs: u32, secs: i64) -> Attr {
        Attr { mode, uid, xattrs, ctime: Timestamp { secs, nanos: 0 }, ..blank_attr(Ino(7)) }
    }

    /// Rule 1.
    #[test]
    fn only_rights_that_the_kernel_knows_are_lent() {
        let rights = KernelRights::new();
        assert!(rights.note(&attr(7, 0, 0, 1), ByName), "the kernel has never had it");
        for changed in
            [attr(5, 0, 0, 2), attr(5, 9, 0, 3), attr(5, 9, 1, 4), attr(5, 9, 1, 5), attr(5, 9, 0, 6)]
        {
            let lent = [ByName, ByName, ByNumber, ByName, ByNumber].map(|kind| rights.note(&changed, kind));
            assert_eq!(lent, [false, false, false, true, true]);
        }
        assert!(rights.note(&attr(5, 9, 0, 7), ByName), "only its content has changed");
        assert!(!rights.note(&attr(7, 9, 0, 8), ByName) && !rights.note(&attr(5, 9, 0, 9), ByName));
    }

    /// Rule 2.
    #[test]
    fn a_shared_slot_permits_nothing() {
        let (rights, first) = (KernelRights::new(), attr(7, 0, 0, 1));
        let second = Attr { ino: Ino(7 + SLOTS as u64), ..first.clone() };
        let lent = [&first, &second, &second, &first].map(|attr| rights.note(attr, ByNumber));
        assert_eq!(lent, [true, false, true, false]);
        rights.forget();
        assert!(!rights.note(&first, ByName) && !rights.note(&blank_attr(Ino(8)), ByName));
    }
}
