//! Keeps the inodes that the kernel holds without an open file: pipes, directories, `O_PATH` descriptors and bind mounts.
//!
//! FUSE does not tell these from the inodes that the kernel only caches, which can be millions. A scan of `/proc` does.
//! The mount reports what the scan finds as open, so that the namespace does not free it.
//!
//! 1. The kernel gets an inode under a lease, whose recall reports a removal until the next scan. An inode that has no
//!    lease is held until that scan (`tests`: `hosts_held`).
//! 2. A hold ends when the kernel forgets the inode, or when a scan that began a second after it misses the inode
//!    (`only_a_later_scan_ends_a_hold`).

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use wire::id::Ino;

use super::kernel::KernelPages;
use crate::client::Client;
use crate::locked;
use crate::timing::{HOLD_AFTER, LOOKUP_USED_WITHIN, SCAN_EVERY};

/// The shortest pause between two scans.
const MIN_SCAN_PAUSE: Duration = Duration::from_secs(1);
/// The pause after a scan is so many times as long as the scan, up to [`SCAN_EVERY`].
const SCAN_PAUSE_FACTOR: u32 = 300;

#[derive(Debug, Default)]
struct Table {
    /// The inodes that may have no lease, each with the time at which that was noticed.
    suspects: HashMap<Ino, Instant>,
    /// The inodes that count as open, each with the last time at which there was a reason for that.
    holds: HashMap<Ino, Instant>,
}

impl Table {
    /// Ends the holds that a scan has not confirmed, and returns them.
    fn end_unconfirmed(&mut self, found: &HashSet<Ino>, scan_begun: Instant) -> Vec<Ino> {
        let ended = self
            .holds
            .extract_if(|ino, since| *since + LOOKUP_USED_WITHIN <= scan_begun && !found.contains(ino));
        ended.map(|(ino, _)| ino).collect()
    }
}

/// The holds of one mount.
#[derive(Debug)]
pub(super) struct Held {
    client: Client,
    table: Mutex<Table>,
    has_suspects: Notify,
    needs_scan: Notify,
}

impl Held {
    pub(super) fn new(client: Client) -> Self {
        Self { client, table: Mutex::default(), has_suspects: Notify::new(), needs_scan: Notify::new() }
    }

    /// The kernel has an inode that may have lost its lease, or its last link.
    pub(super) fn suspect(&self, ino: Ino) {
        locked(&self.table).suspects.entry(ino).or_insert_with(Instant::now);
        self.has_suspects.notify_one();
    }

    /// The kernel has dropped an inode.
    pub(super) fn forget(&self, ino: Ino) {
        let mut table = locked(&self.table);
        table.suspects.remove(&ino);
        if table.holds.remove(&ino).is_some() {
            self.client.release_inode(ino);
        }
    }

    /// Holds inodes until the next scan.
    pub(super) fn hold(&self, inodes: impl IntoIterator<Item = Ino>) {
        let mut table = locked(&self.table);
        for ino in inodes {
            if self.client.can_hold_inodes() && table.holds.insert(ino, Instant::now()).is_none() {
                self.client.hold_inode(ino);
            }
        }
    }

    /// The inodes that a successor process has to hold.
    pub(super) fn save(&self) -> Vec<Ino> {
        let Table { suspects, holds } = &*locked(&self.table);
        holds.keys().chain(suspects.keys()).copied().filter(|_| self.client.can_hold_inodes()).collect()
    }

    /// Holds each suspect that has neither been forgotten nor got a new lease. It never returns.
    pub(super) async fn check_suspects(&self) {
        loop {
            self.has_suspects.notified().await;
            while !locked(&self.table).suspects.is_empty() {
                sleep(HOLD_AFTER).await;
                let is_due = |_: &Ino, since: &mut Instant| since.elapsed() >= HOLD_AFTER;
                let mut due: Vec<Ino> =
                    locked(&self.table).suspects.extract_if(is_due).map(|(ino, _)| ino).collect();
                due.retain(|ino| self.client.known_inode(*ino).is_none_or(|attr| attr.nlink == 0));
                if !due.is_empty() {
                    self.hold(due);
                    self.request_scan();
                }
            }
        }
    }

    /// Has the next scan begin as soon as the pause allows.
    pub(super) fn request_scan(&self) {
        self.needs_scan.notify_one();
    }

    /// Holds what the scans find, and nothing else. `restore` gets the directories that lack a path. It never returns.
    pub(super) async fn keep_scanning(&self, kernel: &Arc<KernelPages>, restore: impl Fn(Vec<Ino>)) {
        loop {
            // After the timeout, the leases of the last lookups are about to end.
            let _ = timeout(SCAN_EVERY, self.needs_scan.notified()).await;
            sleep(LOOKUP_USED_WITHIN).await;
            let begun = Instant::now();
            match kernel.scan().await {
                Ok(found) => {
                    restore(found.iter().filter(|held| held.lacks_path).map(|held| held.ino).collect());
                    let found: HashSet<Ino> = found.iter().map(|held| held.ino).collect();
                    let ended = locked(&self.table).end_unconfirmed(&found, begun);
                    ended.into_iter().for_each(|ino| self.client.release_inode(ino));
                    self.hold(found);
                }
                Err(error) => tracing::debug!(%error, "could not find the inodes that processes hold"),
            }
            sleep((begun.elapsed() * SCAN_PAUSE_FACTOR).clamp(MIN_SCAN_PAUSE, SCAN_EVERY)).await;
        }
    }
}

impl Drop for Held {
    /// The client can outlive the mount.
    fn drop(&mut self) {
        locked(&self.table).holds.keys().for_each(|ino| self.client.release_inode(*ino));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_scan_ends_a_hold() {
        let before = Instant::now();
        let begun = before + LOOKUP_USED_WITHIN;
        let holds = [(Ino(1), before), (Ino(2), before), (Ino(3), before + HOLD_AFTER)].into();
        let mut table = Table { holds, ..Table::default() };
        assert_eq!(table.end_unconfirmed(&[Ino(2)].into(), begun), [Ino(1)]);
        assert_eq!(table.holds.len(), 2);
    }
}
