//! Keeps a removed inode for as long as the kernel has it: for a pipe, a working directory, `O_PATH` or a bind mount.
//!
//! FUSE does not tell such an inode from one that the kernel only caches. The mount therefore holds it and invalidates its
//! entries. The kernel sends `FORGET` at once if nothing uses the inode, and otherwise at its last release.
//!
//! 1. The namespace frees no inode of which the kernel has a lookup (`tests`: `slow::coherence::held`).
//! 2. No cached entry keeps a removed file's space (`a_cached_entry_keeps_no_removed_file`).

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::sleep;
use wire::id::Ino;
use wire::meta::{Name, Place};

use super::Lent;
use crate::mount::kernel::{PRIVATE_NODE, StaleEntry};
use crate::mount::root::node_of;
use crate::timing::LOAN_MARGIN;

/// An entry that is not invalidated by then stays until a lookup or the lack of memory drops it.
const INVALIDATED_WITHIN: Duration = Duration::from_secs(600);
/// The pause between two checks of the held inodes.
const CHECK_HOLDS_EVERY: Duration = Duration::from_secs(5);

impl Lent {
    /// Records an entry of an inode other than a directory, after the count of its lookup and before the reply.
    pub(in crate::mount) fn link(&self, ino: Ino, parent: Ino, name: &Name) {
        self.places.lock().link(ino, Place { parent, name: name.clone() });
    }

    /// A handle of a file is closed. The mount's own calls on it may have left an entry.
    pub(in crate::mount) fn closed(&self, ino: Ino, links: u32) {
        if links == 0 || self.held.has(ino) {
            self.held.expect_forget(ino);
        }
    }

    /// Holds those of these inodes that the kernel has, and moves them to the result.
    pub(super) fn hold_known(&self, inodes: &mut Vec<Ino>) -> Vec<Ino> {
        let places = self.places.lock();
        let is_known = |ino: &mut Ino| places.has(*ino) || self.rights.has(*ino) == Some(true);
        let known: Vec<Ino> = inodes.extract_if(.., is_known).collect();
        self.held.hold(known.iter().copied());
        known
    }

    /// Invalidates the entries of removed inodes. A reply that gives the kernel one of the `others` can still be on its way.
    pub(super) async fn retire(self: Arc<Self>, held: Vec<Ino>, mut others: Vec<Ino>) {
        self.drop_links(&held);
        sleep(LOAN_MARGIN).await;
        self.drop_links(&[held, self.hold_known(&mut others)].concat());
    }

    fn drop_links(self: &Arc<Self>, inodes: &[Ino]) {
        let mut by_parent: BTreeMap<Ino, Vec<(Ino, Place)>> = BTreeMap::new();
        let places = self.places.lock();
        for (ino, place) in inodes.iter().flat_map(|ino| places.links(*ino).iter().map(|place| (*ino, place)))
        {
            by_parent.entry(place.parent).or_default().push((ino, place.clone()));
        }
        drop(places);
        if by_parent.is_empty() {
            return;
        }
        let lent = self.clone();
        self.client.runtime().spawn_blocking(move || {
            for (dir, links) in by_parent {
                if let Err(error) = lent.drop_links_in(dir, &links) {
                    tracing::warn!(%dir, %error, "could not invalidate the entries of removed files, which keep their space");
                }
            }
        });
    }

    /// Blocks.
    fn drop_links_in(&self, dir: Ino, links: &[(Ino, Place)]) -> io::Result<()> {
        let Some(kernel) = self.calls.notifier.get() else { return Ok(()) };
        let node = node_of(dir, self.root);
        // A call that holds the lock may be about to put another inode in one of the places.
        kernel.wait_for_locks(&[node])?;
        let until = Instant::now() + INVALIDATED_WITHIN;
        let stale =
            |place: &Place| StaleEntry { name: place.name.as_bytes().to_vec(), is_absent: false, until };
        let mut places = self.places.lock();
        let links: Vec<&Place> =
            links.iter().filter(|(ino, place)| places.unlink(*ino, place)).map(|(_, place)| place).collect();
        drop(places);
        kernel.forget_entries(node, &Vec::from_iter(links.iter().copied().map(stale)))?;
        links.into_iter().for_each(|place| self.places.lock().doubt(place));
        Ok(())
    }

    /// Holds the inodes that this kernel still has after it has removed or closed them. It never returns.
    pub(super) async fn follow_own_removals(self: &Arc<Self>) {
        loop {
            let mut inodes = self.held.next_unforgotten().await;
            // The leader reports the removal of the last link.
            inodes.retain(|ino| {
                self.places.lock().links(*ino).iter().all(|place| place.parent.0 == PRIVATE_NODE)
            });
            self.drop_links(&self.hold_known(&mut inodes));
        }
    }

    /// Ends the holds for which no `FORGET` will come, because a killed process never got a reply. It never returns.
    pub(super) async fn check_holds(&self) {
        loop {
            sleep(CHECK_HOLDS_EVERY).await;
            let Some(kernel) = self.calls.notifier.get() else { continue };
            for ino in self.held.all() {
                self.pages.voiding(ino);
                if !kernel.forget_attributes(node_of(ino, self.root)) {
                    self.forget_lookups(ino, u64::MAX);
                }
            }
        }
    }
}
