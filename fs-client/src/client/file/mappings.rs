//! Mappings, which a kernel reads and writes without a request.
//!
//! 1. When an `fsync` or a `close` returns, no other machine has a page from before the writes (`tests`:
//!    `a_mapping_shows_what_another_host_has_synced`). A `write` does not wait for that, because the drop of a page can wait
//!    for a reader, who waits for the writer.
//! 2. That takes one request for each grant of the write lease. A machine that reads the file again recalls the lease.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::time::Instant;
use wire::id::Ino;
use wire::meta::{FsRequest, LeaseRequest};
use wire::version::Added;

use super::{Files, Inode};
use crate::error::Error;

/// The kernel of a mount.
pub(crate) trait Mappings: Send + Sync {
    /// Writes the stores of all mappings to the client.
    fn write_back(&self) -> BoxFuture<'_, Result<(), Error>>;

    /// Drops the pages of a file.
    fn drop_pages(&self, ino: Ino) -> BoxFuture<'_, Result<(), Error>>;
}

impl Files {
    pub(super) fn mappings(&self) -> Option<Arc<dyn Mappings>> {
        self.mappings.get()?.upgrade()
    }

    /// Has the other machines drop their pages of a file (rule 1). After a failure, they do so at their next check.
    pub(crate) async fn refresh_other_mappings(&self, inode: &Inode) {
        let Some(grant) = inode.state().open_elsewhere_at else { return };
        if !self.rpc.is_leaderless() {
            let request = FsRequest::Lease(LeaseRequest::DropPages(Added(inode.ino)));
            let until = Instant::now() + self.rpc.config.attempt_timeout;
            if let Err(error) = Box::pin(self.namespace.fs_until(request, until)).await {
                tracing::debug!(inode = %inode.ino, %error, "could not have other machines drop their pages");
            }
        }
        inode.state().open_elsewhere_at.take_if(|pending| *pending == grant);
    }

    /// Answers another client's request of rule 1.
    pub(super) async fn drop_pages(self: Arc<Self>, number: u64, ino: Ino) {
        if let Some(mappings) = self.mappings()
            && let Err(error) = mappings.drop_pages(ino).await
        {
            return tracing::debug!(inode = %ino, %error, "could not drop the pages of a changed file");
        }
        self.answer_later(FsRequest::Lease(LeaseRequest::Glimpsed(vec![(number, None)])));
    }
}
