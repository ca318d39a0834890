//! The removed inodes that the kernel still has. The mount reports them as open, so that the namespace does not free them.
//! `lent/removed.rs` decides which they are.

use std::collections::{HashMap, HashSet};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use wire::id::Ino;

use crate::client::Client;
use crate::timing::HOLD_AFTER;

#[derive(Debug, Default)]
struct Table {
    /// The inodes that the kernel is expected to forget, each with the time since which that is so.
    leaving: HashMap<Ino, Instant>,
    holds: HashSet<Ino>,
}

/// The holds of one mount.
#[derive(Debug)]
pub(super) struct Held {
    client: Client,
    table: Mutex<Table>,
    is_any_leaving: Notify,
}

impl Held {
    pub(super) fn new(client: Client) -> Self {
        Self { client, table: Mutex::default(), is_any_leaving: Notify::new() }
    }

    /// A call of this kernel has removed an entry of an inode, or has closed a removed file.
    pub(super) fn expect_forget(&self, ino: Ino) {
        self.table.lock().leaving.entry(ino).or_insert_with(Instant::now);
        self.is_any_leaving.notify_one();
    }

    /// Waits for inodes that the kernel has not forgotten as expected.
    pub(super) async fn next_unforgotten(&self) -> Vec<Ino> {
        while self.table.lock().leaving.is_empty() {
            self.is_any_leaving.notified().await;
        }
        sleep(HOLD_AFTER).await;
        let is_due = |_: &Ino, since: &mut Instant| since.elapsed() >= HOLD_AFTER;
        self.table.lock().leaving.extract_if(is_due).map(|(ino, _)| ino).collect()
    }

    /// The kernel has dropped an inode.
    pub(super) fn forget(&self, ino: Ino) {
        let mut table = self.table.lock();
        table.leaving.remove(&ino);
        if table.holds.remove(&ino) {
            self.client.release_inode(ino);
        }
    }

    /// Holds inodes until the kernel drops them.
    pub(super) fn hold(&self, inodes: impl IntoIterator<Item = Ino>) {
        let mut table = self.table.lock();
        inodes.into_iter().filter(|ino| table.holds.insert(*ino)).for_each(|ino| self.client.hold_inode(ino));
    }

    pub(super) fn has(&self, ino: Ino) -> bool {
        self.table.lock().holds.contains(&ino)
    }

    /// The inodes that are held, or are about to be.
    pub(super) fn all(&self) -> Vec<Ino> {
        let Table { leaving, holds } = &*self.table.lock();
        holds.iter().chain(leaving.keys()).copied().collect()
    }
}

impl Drop for Held {
    /// The client can outlive the mount.
    fn drop(&mut self) {
        self.table.lock().holds.iter().for_each(|ino| self.client.release_inode(*ino));
    }
}
