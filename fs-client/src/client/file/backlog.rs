//! New files that were closed without waiting. The client sends their data in batches. Such a file was created on an
//! exclusive mount, under a delegation, or as one of many in a directory that other clients use too. A client that reads
//! it recalls its write lease.
//!
//! 1. A `close` waits as usual unless the write-back is expected to succeed, because no program may see a later error
//!    (`close_waits_when_a_brick_is_nearly_full`).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;
use wire::id::{DataVersion, Ino};

use super::Files;
use super::inode::Inode;
use crate::config::Sharing;

/// How long a batch gathers files.
const GATHER: Duration = Duration::from_millis(20);
/// A `close` waits while an older file has been in the backlog for so long.
const MAX_LAG: Duration = Duration::from_secs(1);
/// The most files in one batch.
const MAX_FILES: usize = 256;

#[derive(Debug, Clone)]
struct Batch {
    inodes: HashMap<Ino, Arc<Inode>>,
    since: Instant,
}

#[derive(Debug, Default)]
struct Batches {
    running: Option<Batch>,
    gathering: Option<Batch>,
}

impl Batches {
    /// The oldest first.
    fn all(&self) -> impl Iterator<Item = &Batch> {
        self.running.iter().chain(&self.gathering)
    }
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    batches: Mutex<Batches>,
    added: Notify,
}

impl Backlog {
    /// Returns false if the backlog is too long.
    fn add(&self, inode: &Arc<Inode>) -> bool {
        let mut batches = self.batches.lock();
        if batches.all().any(|batch| batch.since.elapsed() > MAX_LAG) {
            return false;
        }
        let batch = batches.gathering.get_or_insert_with(|| {
            self.added.notify_one();
            Batch { inodes: HashMap::new(), since: Instant::now() }
        });
        let has_room = batch.inodes.len() < MAX_FILES;
        if has_room {
            batch.inodes.insert(inode.ino, inode.clone());
        }
        has_room
    }
}

impl Files {
    /// Puts a file that is being closed into the backlog, if rule 1 allows that. Returns whether it did.
    pub(crate) fn write_back_after_close(&self, inode: &Arc<Inode>) -> bool {
        let (is_plain, has_first_grant, created_in) = {
            let state = inode.state();
            let has_first_grant =
                state.writeback.lease.grant().is_some_and(|grant| grant.version == DataVersion(0));
            (
                state.is_exclusive() && state.guards.is_empty() && !state.is_full,
                has_first_grant,
                state.created_in,
            )
        };
        let is_new = || match self.rpc.config.sharing {
            Sharing::Sole => has_first_grant,
            Sharing::Shared if self.namespace.is_own(inode.ino) => self.namespace.works_here(),
            Sharing::Shared => {
                has_first_grant && created_in.is_some_and(|dir| self.namespace.is_filling(dir))
            }
        };
        let is_taken = is_plain
            && self.rpc.has_room()
            && !self.locks.is_any(inode.ino)
            && is_new()
            && self.backlog.add(inode);
        inode.state().upkeep.is_backlogged |= is_taken;
        is_taken
    }

    pub(super) async fn keep_writing_backlog(self: Arc<Self>) {
        let backlog = &self.backlog;
        loop {
            tokio::select! {
                () = backlog.added.notified() => {}
                () = self.rpc.stopped() => return,
            }
            if !self.rpc.sleep_unless_stopping(GATHER).await {
                return;
            }
            let inodes: Vec<_> = {
                let mut batches = backlog.batches.lock();
                batches.running = batches.gathering.take();
                batches.running.iter().flat_map(|batch| batch.inodes.values().cloned()).collect()
            };
            let mut sends = JoinSet::new();
            for inode in inodes {
                sends.spawn(self.clone().send_closed(inode));
            }
            while sends.join_next().await.is_some() {}
            backlog.batches.lock().running = None;
        }
    }

    async fn send_closed(self: Arc<Self>, inode: Arc<Inode>) {
        if let Err(error) = self.rpc.operations.run("write-behind", inode.ino, self.send(&inode)).await {
            tracing::debug!(inode = %inode.ino, %error, "a closed file is sent later");
        }
        self.update(&inode, |state| self.write_back_later(&inode, state));
    }
}
