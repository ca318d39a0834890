//! Offers cached state to a borrower, which is the kernel's cache of a mount, and takes it back.
//!
//! 1. A borrower records a loan while the cache is locked, and is notified after the cache has dropped the state. It
//!    therefore misses no change (`tests`: `another_mount_sees_every_change_of_what_it_has_lent`).
//! 2. No borrower makes a system call while the cache is locked.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::RwLock;
use tokio::time::Instant;
use wire::id::Ino;
use wire::meta::{Attr, ChangedEntries, DelegatedOp, FsRequest, Name, Timestamp};
use wire::timing::LEASE;

use super::super::Namespace;
use super::Leases;
use crate::metrics::add;

/// The pause between two attempts to take back attributes that are still on their way to a borrower.
const RETRY_PERIOD: Duration = Duration::from_millis(1);

/// A cache that is filled from this one. No method may wait, or call the client.
pub(crate) trait Borrower: Send + Sync {
    /// The attributes of an inode may change.
    fn forget(&self, ino: Ino);

    /// The owner, group and mode of an inode may change unnoticed.
    fn uncover(&self, ino: Ino);

    /// The write lease of a file has ended. It is called under the lock of the inode's state.
    fn disown(&self, ino: Ino);

    /// Another client has changed an inode, or is about to.
    fn recalled(&self, ino: Ino);

    /// An entry changes. Without a name, any entry may change unnoticed.
    fn forget_entry(&self, dir: Ino, name: Option<&Name>);

    /// Anything may change unnoticed.
    fn forget_all(&self);

    /// Repeats what [`Borrower::forget`] could not do yet. Returns whether nothing is left.
    fn settle(&self) -> bool;
}

/// The lease or the delegation that covers an inode, and the entries of a directory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Cover {
    /// Until then, the borrower learns of each change before it gets the directory's attributes again.
    pub(crate) until: Instant,
    /// The inode's ctime.
    pub(crate) changed_at: Timestamp,
    pub(crate) is_delegation: bool,
}

#[derive(Debug, Default)]
pub(super) struct Borrowers(RwLock<Vec<Weak<dyn Borrower>>>);

impl Borrowers {
    fn each(&self, mut notify: impl FnMut(&dyn Borrower)) {
        let all = self.0.read();
        all.iter().filter_map(Weak::upgrade).for_each(|borrower| notify(&*borrower));
    }
}

type Entries<'a> = [Option<(Ino, &'a Name)>; 2];

fn entries_of_request(request: &FsRequest) -> Entries<'_> {
    use FsRequest as F;
    match request {
        F::Create { parent, name, .. }
        | F::Mkdir { parent, name, .. }
        | F::Mknod { parent, name, .. }
        | F::Symlink { parent, name, .. }
        | F::Link { parent, name, .. }
        | F::Unlink { parent, name, .. }
        | F::Rmdir { parent, name, .. } => [Some((*parent, name)), None],
        F::Rename { parent, name, new_parent, new_name, .. } => {
            [Some((*parent, name)), Some((*new_parent, new_name))]
        }
        _ => [None, None],
    }
}

fn entries_of_step(step: &DelegatedOp) -> Entries<'_> {
    use DelegatedOp as D;
    match step {
        D::Create { parent, name, .. }
        | D::Mkdir { parent, name, .. }
        | D::Mknod { parent, name, .. }
        | D::Symlink { parent, name, .. }
        | D::Link { parent, name, .. }
        | D::Unlink { parent, name, .. }
        | D::Rmdir { parent, name, .. } => [Some((*parent, name)), None],
        D::Rename { parent, name, new_parent, new_name, .. } => {
            [Some((*parent, name)), Some((*new_parent, new_name))]
        }
        _ => [None, None],
    }
}

impl Leases {
    fn take_back_with(&self, entries: Entries<'_>, inodes: impl Iterator<Item = Ino>) {
        for (dir, name) in entries.into_iter().flatten() {
            self.borrowers.each(|borrower| borrower.forget_entry(dir, Some(name)));
        }
        self.take_back(inodes);
    }

    /// Takes back the attributes of these inodes. The names in a directory stay lent.
    pub(in crate::client::lease) fn take_back(&self, inodes: impl Iterator<Item = Ino>) {
        inodes.for_each(|ino| self.borrowers.each(|borrower| borrower.forget(ino)));
    }

    /// Reports inodes whose leases the cache has dropped.
    pub(super) fn uncover(&self, inodes: &[Ino]) {
        self.borrowers.each(|borrower| inodes.iter().for_each(|ino| borrower.uncover(*ino)));
    }

    /// Takes back what a request is about to change. The request releases the leases of those inodes.
    pub(super) fn take_back_for(&self, request: &FsRequest, changes: &[Ino]) {
        self.take_back_with(entries_of_request(request), changes.iter().copied());
        self.uncover(changes);
    }

    /// Takes back what a delegated operation has changed.
    pub(in crate::client::lease) fn take_back_step(&self, step: &DelegatedOp) {
        self.take_back_with(entries_of_step(step), step.inodes());
    }

    /// Drops inodes whose lease or delegation ends without a recall.
    pub(in crate::client::lease) fn end_cover(&self, inodes: impl Iterator<Item = Ino>) {
        let inodes: Vec<Ino> = inodes.collect();
        self.forget_these(&inodes);
        self.borrowers.each(|borrower| inodes.iter().for_each(|ino| borrower.forget_entry(*ino, None)));
    }

    /// Drops what the leader has recalled.
    pub(super) fn recall(&self, inodes: &[Ino], entries: &[(Ino, ChangedEntries)]) {
        self.forget_these(inodes);
        self.borrowers.each(|borrower| {
            inodes.iter().for_each(|ino| borrower.recalled(*ino));
            for (dir, changed) in entries {
                match changed {
                    ChangedEntries::Named(names) => {
                        names.iter().for_each(|name| borrower.forget_entry(*dir, Some(name)));
                    }
                    ChangedEntries::All => borrower.forget_entry(*dir, None),
                }
            }
        });
    }

    /// See [`Borrower::disown`].
    pub(crate) fn disown(&self, ino: Ino) {
        self.borrowers.each(|borrower| borrower.disown(ino));
    }

    pub(super) fn take_back_all(&self) {
        self.borrowers.each(|borrower| borrower.forget_all());
    }
}

impl Namespace {
    /// Registers a borrower.
    pub(crate) fn lend_to(&self, borrower: &Arc<impl Borrower + 'static>) {
        let borrower = Arc::downgrade(borrower);
        self.leases.borrowers.0.write().push(borrower);
    }

    /// Offers attributes to a [`Borrower`], with the end of their lease, if they are the cached ones. Returns whether
    /// it took them.
    pub(crate) fn lend(self: &Arc<Self>, attr: &Attr, mut takes: impl FnMut(Instant) -> bool) -> bool {
        let is_lent = self.lend_here(attr, &mut takes).unwrap_or_else(|| {
            let state = self.leases.read();
            let offer = state.known(attr.ino).filter(|known| known.attr == *attr).map(|_| takes(state.until));
            drop(state);
            self.used(offer).unwrap_or(false)
        });
        add(&self.rpc.metrics.attributes_lent, is_lent.into());
        is_lent
    }

    /// The same for an entry that names `ino`, or for its absence.
    pub(crate) fn lend_entry(
        &self,
        (dir, name): (Ino, &Name),
        ino: Option<Ino>,
        mut takes: impl FnMut(Cover) -> bool,
    ) -> bool {
        let is_lent = self.lend_entry_here((dir, name), ino, &mut takes).unwrap_or_else(|| {
            let state = self.leases.read();
            state.known(dir).filter(|_| state.entry(dir, name) == Some(ino)).is_some_and(|known| {
                takes(Cover { until: state.until, changed_at: known.attr.ctime, is_delegation: false })
            })
        });
        add(&self.rpc.metrics.names_lent, is_lent.into());
        is_lent
    }

    /// The cover of an inode, if it shows this mode, owner and group.
    pub(crate) fn cover_of(&self, attr: &Attr) -> Option<Cover> {
        let cover = |known: &Attr, until: Instant, is_delegation: bool| {
            let is_same = (known.mode, known.uid, known.gid) == (attr.mode, attr.uid, attr.gid);
            is_same.then_some(Cover { until, changed_at: known.ctime, is_delegation })
        };
        if let Some(known) = self.attr_here(attr.ino) {
            return cover(&known, Instant::now() + LEASE, true);
        }
        let state = self.leases.read();
        cover(&state.known(attr.ino)?.attr, state.until, false)
    }

    /// Returns when the borrowers have dropped all attributes that were taken back. Other clients may change them then.
    pub(in crate::client::lease) async fn until_taken_back(&self) {
        loop {
            let mut is_settled = true;
            self.leases.borrowers.each(|borrower| is_settled &= borrower.settle());
            if is_settled {
                return;
            }
            tokio::time::sleep(RETRY_PERIOD).await;
        }
    }
}
