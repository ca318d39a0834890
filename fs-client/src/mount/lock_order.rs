//! Makes a lock order what the kernel does without a request: loads and stores of mappings, `sendfile` and `splice`.
//!
//! The lock's file need not be the one with the data. The mount therefore looks at the files of the process that makes the
//! call, and at those of its ancestors, for which `flock(1)` takes locks. It takes all open files if it cannot see the process.
//!
//! 1. Before a process gives a lock up, the kernel writes back the stores of its mappings (`tests`: `hosts_mappings`).
//! 2. Before a process gets a lock, the kernel has the present pages and sizes of its files (the same).

use std::sync::Arc;

use wire::id::Ino;

use super::kernel::KernelPages;
use super::process::Process;
use super::sqlite::SharedMemoryFiles;
use super::usage::{self, Mapping};
use crate::client::{CachedFile, PageCache};
use crate::error::Error;

/// A thread that takes or releases a lock.
#[derive(Debug)]
pub(super) struct LockOrder {
    pub(super) thread: u32,
    pub(super) pages: Arc<PageCache>,
    pub(super) kernel: Arc<KernelPages>,
    pub(super) shared_memory: Arc<SharedMemoryFiles>,
}

impl LockOrder {
    /// Reads `/proc` for the thread and its ancestors. That can wait for a thread that waits for this mount.
    async fn read_lineage<I>(&self, read: fn(u32, &str) -> Option<I>) -> Option<Vec<I::Item>>
    where
        I: IntoIterator<Item: Send> + 'static,
    {
        let thread = self.thread;
        let kernel = self.kernel.clone();
        let of_all = move || {
            let ancestors = Process::of(thread)?.lineage().skip(1);
            let inherited = ancestors.filter_map(|process| read(process.pid, kernel.device())).flatten();
            Some(read(thread, kernel.device())?.into_iter().chain(inherited).collect())
        };
        tokio::task::spawn_blocking(of_all).await.ok().flatten()
    }

    /// The thread's mappings of this mount. `None` if they are unknown.
    pub(super) async fn mappings(&self) -> Option<Vec<Mapping>> {
        let thread = self.thread;
        let kernel = self.kernel.clone();
        tokio::task::spawn_blocking(move || usage::mappings(thread, kernel.device())).await.ok().flatten()
    }

    /// Rule 1.
    pub(super) async fn before_release(&self) -> Result<(), Error> {
        // No other machine uses SQLite's shared memory, and each transaction releases locks on it.
        let mut files =
            self.pages.files_that(|file| file.may_have_stores() && !self.shared_memory.has(file.ino()));
        if !files.is_empty()
            && let Some(mappings) = self.read_lineage(usage::mappings).await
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
    }

    /// Rule 2, after the grant of a lock on a file.
    pub(super) async fn after_grant(&self, locked: Ino) -> Result<(), Error> {
        // This comes first, because its request also resumes the leases of the other files.
        if let Some(file) = self.pages.get(locked).filter(|file| file.may_be_behind()) {
            file.catch_up().await?;
        }
        let mut files =
            self.pages.files_that(|file: &CachedFile| file.ino() != locked && file.may_be_behind());
        if !files.is_empty()
            && let Some(used) = self.read_lineage(usage::open_or_mapped).await
        {
            files.retain(|file| used.contains(&file.ino()));
        }
        for file in files {
            match file.catch_up().await {
                // Every call on that file fails, and the lock may have nothing to do with it.
                Err(error) if error.is_gone() => {}
                caught_up => caught_up?,
            }
        }
        Ok(())
    }
}
