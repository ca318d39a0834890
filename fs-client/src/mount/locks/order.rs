//! Makes a lock order what the kernel does without a request: loads and stores of mappings, `sendfile` and `splice`.
//!
//! The lock's file need not be the one with the data. The cost is paid only when a lock can move between machines.
//!
//! 1. Before a process gives a lock up, the kernel writes back the stores of its mappings, and of those of its ancestors, for
//!    which `flock(1)` takes locks (`tests`: `slow::coherence::mappings`). It writes back all mappings if the mount cannot see
//!    the process. Under a lock delegation it does so at the return instead.
//! 2. Before a process gets a lock, the kernel has the present pages and sizes of all open files (the same).

use std::sync::Arc;

use futures_util::future::BoxFuture;
use wire::id::Ino;

use super::mappings::{Mapping, mappings};
use super::sqlite::SharedMemoryFiles;
use crate::client::{Client, Mappings, PageCache};
use crate::error::Error;
use crate::mount::kernel::KernelPages;
use crate::mount::process::Process;

/// A thread that takes or releases a lock.
#[derive(Debug, Clone)]
pub(in crate::mount) struct LockOrder {
    pub(in crate::mount) thread: u32,
    pub(in crate::mount) client: Client,
    pub(in crate::mount) pages: Arc<PageCache>,
    pub(in crate::mount) kernel: Arc<KernelPages>,
    pub(in crate::mount) shared_memory: Arc<SharedMemoryFiles>,
}

impl LockOrder {
    /// The mappings of the thread and its ancestors. Reading them can wait for a thread that waits for this mount.
    async fn mappings_of_lineage(&self) -> Option<Vec<Mapping>> {
        let thread = self.thread;
        let kernel = self.kernel.clone();
        let of_all = move || {
            let ancestors = Process::of(thread)?.lineage().skip(1);
            let inherited = ancestors.filter_map(|process| mappings(process.pid, kernel.device())).flatten();
            Some(mappings(thread, kernel.device())?.into_iter().chain(inherited).collect())
        };
        tokio::task::spawn_blocking(of_all).await.ok().flatten()
    }

    /// The thread's mappings of this mount. `None` if they are unknown.
    pub(super) async fn mappings(&self) -> Option<Vec<Mapping>> {
        let thread = self.thread;
        let kernel = self.kernel.clone();
        tokio::task::spawn_blocking(move || mappings(thread, kernel.device())).await.ok().flatten()
    }

    /// Writes the holder's mappings back before it gives up a lock on a file (rule 1).
    pub(in crate::mount) async fn before_release(&self, locked: Ino) -> Result<(), Error> {
        if self.client.has_lock_delegation(locked) { Ok(()) } else { self.write_back().await }
    }

    /// Rule 2, after the grant of a lock on a file.
    pub(in crate::mount) async fn after_grant(&self, locked: Ino) -> Result<(), Error> {
        self.client.after_other_holders(locked, self.pages.catch_up()).await
    }
}

impl Mappings for LockOrder {
    fn write_back(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            // No other machine uses SQLite's shared memory, and each transaction releases locks on it.
            let mut files =
                self.pages.files_that(|file| file.may_have_stores() && !self.shared_memory.has(file.ino()));
            if !files.is_empty()
                && let Some(mappings) = self.mappings_of_lineage().await
            {
                files.retain(|file| mappings.contains(&Mapping { ino: file.ino(), takes_stores: true }));
            }
            for file in files {
                let kernel = self.kernel.clone();
                let ino = file.ino();
                let written = tokio::task::spawn_blocking(move || kernel.write_back(ino)).await;
                if let Err(error) = written.map_err(|_| Error::Stopping)? {
                    tracing::debug!(%ino, %error, "could not write a mapping back; dropping its pages instead");
                    file.drop_pages().await?;
                }
            }
            Ok(())
        })
    }

    fn drop_pages(&self, ino: Ino) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            match self.pages.get(ino).filter(|file| file.has_pages()) {
                Some(file) => file.drop_pages().await,
                None => Ok(()),
            }
        })
    }
}
