//! Holds the attributes of a directory back while the kernel may have a wrong name in it.
//!
//! 1. No wait outlasts the loans or the move that cause it. An invalidation waits for the directory's lock, and the
//!    holder of that lock may be waiting at the gate (`tests`: `two_mounts_change_lent_names_at_once`).
//! 2. The name of a directory that still exists is not invalidated. That would break `getcwd` below it, and detach
//!    what is mounted there (`a_renamed_directory_keeps_its_users`).

use std::sync::Arc;

use tokio::time::{Instant, sleep_until, timeout_at};
use wire::id::Ino;
use wire::meta::{Attr, Name};
use wire::status::FsError;

use super::Lent;
use super::names::{Cause, Loan, Obstacle, Step, Target};
use crate::client::Borrower;
use crate::error::Error;
use crate::mount::kernel::StaleEntry;
use crate::mount::root::node_of;

/// The most lookups that one call sends to the namespace. It waits out the other loans.
const MAX_LOOKUPS: u32 = 16;
/// Any name will do to wait for the directory's lock.
const BARRIER: &[u8] = b".brickyard.barrier";

impl Lent {
    /// Whether a reply may carry the attributes of an inode at once. They must have been read before.
    pub(in crate::mount) fn is_open(&self, ino: Ino) -> bool {
        self.shard(ino).is_open(ino)
    }

    /// Returns when it may.
    pub(in crate::mount) async fn until_open(self: &Arc<Self>, dir: Ino) {
        loop {
            let (changed, mut step) = (self.changed.notified(), Step::Pass);
            self.change_names(dir, |names| step = names.next_step(Instant::now()));
            match step {
                Step::Pass => return,
                // After a timeout, the next step drops the obstacle.
                Step::Wait(until) => drop(timeout_at(until, changed).await),
                Step::Invalidate(obstacles) => {
                    self.client.runtime().spawn(self.clone().invalidate(dir, obstacles));
                }
                Step::Check(loans) => {
                    if Box::pin(self.are_unchanged(dir, loans)).await {
                        return;
                    }
                }
            }
        }
    }

    pub(super) fn clear_obstacle(&self, dir: Ino, id: u64) {
        self.change_names(dir, |names| names.clear(id));
        self.changed.notify_waiters();
    }

    /// Checks names that have lost their cover. Those that have changed become obstacles. The kernel gets the present
    /// permissions of the others.
    async fn are_unchanged(self: &Arc<Self>, dir: Ino, loans: Vec<(Name, Loan)>) -> bool {
        let (mut are_unchanged, mut lookups) = (true, 0);
        for (name, loan) in loans.into_iter().filter(|(_, loan)| Instant::now() < loan.until) {
            let mut found = self.client.known_name(dir, &name);
            if found.is_none() && lookups < MAX_LOOKUPS {
                lookups += 1;
                found = match timeout_at(loan.until, self.client.lookup(dir, name.clone())).await {
                    Ok(Ok(attr)) => Some(Some(attr)),
                    Ok(Err(Error::Fs(FsError::NotFound))) => Some(None),
                    Ok(Err(_)) | Err(_) => None,
                };
            }
            match found {
                None => sleep_until(loan.until).await,
                Some(found) if Target::of(found.as_ref()) == loan.target => {
                    if let Some(attr) = &found
                        && !timeout_at(loan.until, self.refresh(attr)).await.unwrap_or(false)
                    {
                        sleep_until(loan.until).await;
                    } else {
                        self.cover((dir, &name), found.as_ref(), loan);
                    }
                }
                Some(_) => {
                    self.forget_entry(dir, Some(&name));
                    are_unchanged = false;
                }
            }
        }
        are_unchanged
    }

    /// Spares later calls the check of a name, if leases or delegations cover it and its inode for the rest of its loan.
    fn cover(self: &Arc<Self>, (dir, name): (Ino, &Name), found: Option<&Attr>, loan: Loan) {
        let losses = self.shard(dir).directories.get(&dir).map(|names| names.losses);
        if let Some(attr) = found
            && self.follow_target((dir, name), attr, loan.until).is_none_or(|cover| cover.until < loan.until)
        {
            return;
        }
        self.client.lend_entry((dir, name), loan.target.ino(), |cover| {
            let mut shard = self.shard(dir);
            let names = shard.directories.get_mut(&dir).filter(|names| Some(names.losses) == losses);
            if let Some(names) = names.filter(|_| loan.until <= cover.until) {
                names.cover(name, loan);
            }
            false
        });
    }

    async fn invalidate(self: Arc<Self>, dir: Ino, obstacles: Vec<Obstacle>) {
        let (mut ids, mut entries) = (Vec::new(), Vec::new());
        for Obstacle { id, until, cause } in obstacles {
            let (name, target) = match &cause {
                Cause::Stale(name, target) => (name.as_bytes(), *target),
                Cause::Moved(name) => {
                    let (lent, name) = (self.clone(), name.clone());
                    self.client.runtime().spawn_blocking(move || lent.follow_move((dir, &name), id, until));
                    continue;
                }
                _ => (BARRIER, Target::Absent),
            };
            // Rule 2.
            if let Target::Directory(ino) = target
                && !matches!(timeout_at(until, self.client.getattr(ino)).await, Ok(Err(error)) if error.is_gone())
            {
                continue;
            }
            ids.push(id);
            entries.push(StaleEntry {
                name: name.to_vec(),
                is_absent: target == Target::Absent,
                until: until.into(),
            });
        }
        let Some(kernel) = self.kernel.get().filter(|_| !ids.is_empty()).cloned() else { return };
        let node = node_of(dir, self.root);
        let done = self.client.runtime().spawn_blocking(move || kernel.forget_entries(node, &entries)).await;
        match done.map_err(std::io::Error::other).and_then(|done| done) {
            Ok(()) => ids.into_iter().for_each(|id| self.clear_obstacle(dir, id)),
            Err(error) => {
                tracing::debug!(%dir, %error, "could not invalidate names; waiting until they expire")
            }
        }
    }
}
