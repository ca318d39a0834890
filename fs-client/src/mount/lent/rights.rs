//! The permissions that the kernel has for each of its inodes. It does no I/O.
//!
//! The kernel ignores a reply that crosses another reply or a notification, and checks the call against the permissions
//! that it had before. It also keeps its cached ACLs when a lookup finds an inode under a new name.
//!
//! 1. Attributes are lent only if the kernel has had the same permissions, or does not have the inode
//!    (`only_rights_that_the_kernel_knows_are_lent`).
//! 2. Other permissions count as applied only after a confirmation, or after the kernel's own change
//!    (`new_rights_need_a_confirmation`).
//! 3. The kernel's checks of ownership are doubted from a change until a minute after its confirmation
//!    (`checks_are_doubted_after_a_change_of_owner`).
//! 4. An inode is listed until the kernel has forgotten all its lookups (`an_inode_is_listed_while_the_kernel_has_it`).

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use wire::id::Ino;
use wire::meta::{Attr, Ownership};

use super::SHARDS;
use crate::timing::REQUEST_ARRIVES_WITHIN;

/// The kind of a reply with attributes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::mount) enum ReplyKind {
    /// A directory entry. The kernel may not have the inode yet, or may keep stale ACLs.
    ByName,
    /// The attributes of an inode that the kernel has.
    ByNumber,
    /// The reply to `SETATTR`, which the kernel always applies.
    Set,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Rights {
    mode: u16,
    uid: u32,
    gid: u32,
}

impl Rights {
    fn of(attr: &Attr) -> Rights {
        Rights { mode: attr.mode, uid: attr.uid, gid: attr.gid }
    }

    /// The part that the kernel uses without a refresh.
    fn ownership(self) -> Ownership {
        Ownership::new(self.uid, self.gid, self.mode)
    }
}

#[derive(Debug)]
struct KernelInode {
    /// The entries that the kernel has got and not forgotten.
    lookups: u64,
    /// Those of the last reply.
    rights: Rights,
    /// The kernel has `rights`, and no reply with others can take effect.
    is_applied: bool,
    /// Identifies the ACLs that the kernel may have cached, if those are known.
    acls: Option<u64>,
    /// The last change of [`Rights::ownership`] that this kernel has not made, or its confirmation.
    changed_at: Option<Instant>,
}

impl KernelInode {
    fn show(&mut self, rights: Rights) {
        if self.rights.ownership() != rights.ownership() {
            self.changed_at = Some(Instant::now());
        }
        self.is_applied &= self.rights == rights;
        self.rights = rights;
    }

    fn confirm(&mut self) {
        self.is_applied = true;
        self.changed_at = self.changed_at.map(|_| Instant::now());
    }
}

/// The inodes that the kernel has.
pub(super) struct KernelRights {
    shards: [Mutex<HashMap<Ino, KernelInode>>; SHARDS],
    /// Another process has served the kernel, so it has inodes that are not listed.
    is_inherited: AtomicBool,
}

impl KernelRights {
    pub(super) fn new() -> Self {
        Self { shards: std::array::from_fn(|_| Mutex::default()), is_inherited: AtomicBool::new(false) }
    }

    fn shard(&self, ino: Ino) -> MutexGuard<'_, HashMap<Ino, KernelInode>> {
        self.shards[ino.0 as usize % SHARDS].lock()
    }

    pub(super) fn inherit(&self) {
        self.is_inherited.store(true, Ordering::Relaxed);
    }

    /// Records attributes before their reply. Returns whether they may be lent.
    pub(super) fn note(&self, attr: &Attr, kind: ReplyKind) -> bool {
        // The ctime stands for the ACLs.
        let ctime = (attr.ctime.secs.cast_unsigned() << 30) | u64::from(attr.ctime.nanos);
        let (rights, acls) = (Rights::of(attr), if attr.xattrs > 0 { ctime } else { 0 });
        let (mut shard, is_new) = (self.shard(attr.ino), !self.is_inherited.load(Ordering::Relaxed));
        let inode = shard.entry(attr.ino).or_insert(KernelInode {
            lookups: 0,
            rights,
            is_applied: is_new || kind == ReplyKind::ByName,
            acls: is_new.then_some(acls),
            changed_at: None,
        });
        let is_known = inode.rights == rights && inode.acls == Some(acls);
        if !is_known {
            inode.acls = (kind != ReplyKind::ByName).then_some(acls);
        }
        match kind {
            ReplyKind::Set => (inode.rights, inode.is_applied) = (rights, true),
            ReplyKind::ByName | ReplyKind::ByNumber => inode.show(rights),
        }
        inode.lookups += u64::from(kind == ReplyKind::ByName);
        is_known
    }

    /// Counts an entry whose attributes the kernel ignores.
    pub(super) fn count_lookup(&self, ino: Ino) {
        self.shard(ino).entry(ino).and_modify(|inode| inode.lookups += 1);
    }

    /// The kernel has forgotten so many entries. Returns whether it has dropped the inode.
    pub(super) fn forget(&self, ino: Ino, lookups: u64) -> bool {
        let mut shard = self.shard(ino);
        if let Some(inode) = shard.get_mut(&ino).filter(|inode| inode.lookups > lookups) {
            inode.lookups -= lookups;
            return false;
        }
        shard.remove(&ino);
        let len = shard.len();
        if shard.capacity() > 8 * len.max(16) {
            shard.shrink_to(2 * len);
        }
        true
    }

    /// Whether the kernel has an inode. `None` if only the kernel knows.
    pub(super) fn has(&self, ino: Ino) -> Option<bool> {
        let is_listed = self.shard(ino).contains_key(&ino);
        (is_listed || !self.is_inherited.load(Ordering::Relaxed)).then_some(is_listed)
    }

    /// Whether the kernel has these permissions or lacks the inode. `None` if only the kernel knows.
    pub(super) fn are_applied(&self, attr: &Attr) -> Option<bool> {
        match self.shard(attr.ino).get(&attr.ino) {
            Some(inode) => Some(inode.is_applied && inode.rights == Rights::of(attr)),
            None => (!self.is_inherited.load(Ordering::Relaxed)).then_some(true),
        }
    }

    /// The kernel has this mode, owner and group. Returns false if a later reply has had others.
    pub(super) fn confirm(&self, ino: Ino, (mode, uid, gid): (u16, u32, u32)) -> bool {
        let (mut shard, rights) = (self.shard(ino), Rights { mode, uid, gid });
        shard.get_mut(&ino).filter(|inode| inode.rights == rights).map(KernelInode::confirm).is_some()
    }

    /// The next reply has to do without a confirmation. It lends nothing.
    pub(super) fn assume(&self, attr: &Attr) {
        if let Some(inode) = self.shard(attr.ino).get_mut(&attr.ino) {
            inode.show(Rights::of(attr));
            inode.confirm();
            inode.acls = None;
        }
    }

    /// Whether the kernel has checked a request that has just arrived against this owner, group and special bits.
    pub(super) fn has_checked(&self, present: &Attr) -> bool {
        self.shard(present.ino).get(&present.ino).is_some_and(|inode| {
            inode.rights.ownership() == Ownership::of(present)
                && inode
                    .changed_at
                    .is_none_or(|at| inode.is_applied && at.elapsed() >= REQUEST_ARRIVES_WITHIN)
        })
    }
}

#[cfg(test)]
mod tests {
    use wire::meta::Timestamp;

    use super::ReplyKind::{ByName, ByNumber, Set};
    use super::*;
    use crate::client::blank_attr;

    const INO: Ino = Ino(7);

    fn attr(mode: u16, uid: u32, xattrs: u32, secs: i64) -> Attr {
        Attr { mode, uid, xattrs, ctime: Timestamp { secs, nanos: 0 }, ..blank_attr(INO) }
    }

    /// Rule 1.
    #[test]
    fn only_rights_that_the_kernel_knows_are_lent() {
        let rights = KernelRights::new();
        assert!(rights.note(&attr(7, 0, 0, 1), ByName), "the kernel does not have it");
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
    fn new_rights_need_a_confirmation() {
        let (rights, old, new) = (KernelRights::new(), attr(7, 0, 0, 1), attr(5, 0, 0, 2));
        let applied = || [&old, &new].map(|attr| rights.are_applied(attr) == Some(true));
        rights.note(&old, ByName);
        assert_eq!(applied(), [true, false]);
        rights.note(&new, ByNumber);
        assert_eq!(applied(), [false, false]);
        assert!(!rights.confirm(INO, (7, 0, 0)) && rights.confirm(INO, (5, 0, 0)));
        assert_eq!(applied(), [false, true]);
        rights.note(&old, Set);
        assert_eq!(applied(), [true, false]);
    }

    /// Rule 3.
    #[tokio::test(start_paused = true)]
    async fn checks_are_doubted_after_a_change_of_owner() {
        let (rights, new) = (KernelRights::new(), attr(7, 0, 0, 4));
        rights.note(&attr(7, 8, 0, 1), ByName);
        rights.note(&attr(7, 9, 0, 2), Set);
        assert!(rights.has_checked(&attr(5, 9, 0, 3)), "the kernel refreshes the permission bits itself");
        assert!(!rights.has_checked(&new) && !rights.has_checked(&attr(0o1007, 9, 0, 3)));
        rights.note(&new, ByNumber);
        tokio::time::advance(REQUEST_ARRIVES_WITHIN).await;
        assert!(!rights.has_checked(&new), "the kernel may have ignored the reply");
        rights.confirm(INO, (7, 0, 0));
        assert!(!rights.has_checked(&new), "the check may have preceded the refresh");
        tokio::time::advance(REQUEST_ARRIVES_WITHIN).await;
        assert!(rights.has_checked(&new));
    }

    /// Rule 4.
    #[test]
    fn an_inode_is_listed_while_the_kernel_has_it() {
        let (rights, old, new) = (KernelRights::new(), attr(7, 0, 0, 1), attr(5, 0, 0, 2));
        for kind in [ByName, ByNumber, ByName] {
            rights.note(&old, kind);
        }
        rights.count_lookup(INO);
        assert_eq!((rights.forget(INO, 2), rights.are_applied(&new)), (false, Some(false)));
        assert_eq!((rights.forget(INO, 1), rights.are_applied(&new)), (true, Some(true)));
        rights.inherit();
        assert_eq!(rights.are_applied(&new), None);
        assert!(!rights.note(&new, ByNumber));
        assert_eq!(rights.are_applied(&new), Some(false));
    }
}
