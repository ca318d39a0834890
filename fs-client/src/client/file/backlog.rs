//! Files that were created under a delegation and closed without waiting. The client writes them back in batches.
//!
//! 1. A `close` waits as usual unless the write-back is expected to succeed, because no program may see a later error
//!    (`close_waits_when_a_brick_is_nearly_full`).
//! 2. The namespace knows the size of such a file before the file loses a link. The trash keeps no empty file
//!    (`a_file_that_was_just_closed_goes_to_the_trash`).

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use wire::id::Ino;

use super::Files;
use super::inode::Inode;
use crate::error::Error;
use crate::locked;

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
pub(crate) struct Backlog {
    batches: Mutex<Batches>,
    added: Notify,
    written: Notify,
}

impl Backlog {
    /// Returns false if the backlog is too long.
    fn add(&self, inode: &Arc<Inode>) -> bool {
        let mut batches = locked(&self.batches);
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

    pub(crate) fn is_empty(&self) -> bool {
        locked(&self.batches).all().next().is_none()
    }

    /// A file, if it is in the backlog.
    pub(crate) fn get(&self, ino: Ino) -> Option<Arc<Inode>> {
        locked(&self.batches).all().find_map(|batch| batch.inodes.get(&ino)).cloned()
    }

    /// Waits for the files that are in the backlog now, but not for bricks that are down.
    pub(super) async fn until_written(&self) {
        let now = Instant::now();
        let all = async {
            loop {
                let written = self.written.notified();
                if locked(&self.batches).all().all(|batch| batch.since > now) {
                    return;
                }
                written.await;
            }
        };
        if timeout(MAX_LAG, all).await.is_err() {
            tracing::debug!("a delegation is released before its closed files are written back");
        }
    }
}

impl Files {
    /// Puts a file that is being closed into the backlog, if rule 1 allows that. Returns whether it did.
    pub(crate) fn write_back_after_close(&self, inode: &Arc<Inode>) -> bool {
        let is_plain = {
            let state = inode.state();
            state.is_exclusive() && state.guards.is_empty() && !state.is_full
        };
        is_plain
            && self.rpc.has_room()
            && !self.locks.is_any(inode.ino)
            && self.namespace.works_here()
            && self.namespace.is_own(inode.ino)
            && self.backlog.add(inode)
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
                let mut batches = locked(&backlog.batches);
                batches.running = batches.gathering.take();
                batches.running.iter().flat_map(|batch| batch.inodes.values().cloned()).collect()
            };
            // The flushes start together, so that the namespace stores them with one write to its log.
            self.for_each(&inodes, |files, inode| async move { files.send(&inode).await.map(drop) }).await;
            self.for_each(&inodes, |files, inode| async move { files.write_back(&inode).await }).await;
            locked(&backlog.batches).running = None;
            backlog.written.notify_waiters();
        }
    }

    async fn for_each<F>(self: &Arc<Self>, inodes: &[Arc<Inode>], step: impl Fn(Arc<Self>, Arc<Inode>) -> F)
    where
        F: Future<Output = Result<(), Error>> + Send + 'static,
    {
        let mut steps = JoinSet::new();
        for inode in inodes {
            let (rpc, ino, step) = (self.rpc.clone(), inode.ino, step(self.clone(), inode.clone()));
            steps.spawn(async move {
                if let Err(error) = rpc.operations.run("write-behind", ino, step).await {
                    tracing::debug!(inode = %ino, %error, "a closed file is written back later");
                }
            });
        }
        while steps.join_next().await.is_some() {}
    }
}
