//! Clones, and other commands that need files without any writer.

use std::collections::BTreeSet;

use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;
use wire::id::Ino;
use wire::meta::{CloneFile, FsReply, FsRequest, LeaseRequest};
use wire::status::Status;
use wire::version::Added;

use super::write_leases::RECALL_TIMEOUT;
use crate::coherence::Coherence;
use crate::command::Caller;

impl Coherence {
    /// Clones a file. The state machine declines if an unresponsive session still holds a lease.
    pub(super) async fn clone_file(&self, caller: Caller, clone: CloneFile) -> Result<FsReply, Status> {
        // A file in a snapshot shares no top with a writer.
        let live_source = clone.snapshot.is_none().then_some(clone.from);
        let _turns = self.without_writers(live_source.into_iter().chain([clone.to]).collect()).await?;
        self.propose(caller, FsRequest::Lease(LeaseRequest::CloneFile(Added(clone)))).await
    }

    /// Recalls all write leases of these files from responsive sessions, and waits for their truncations. Later writers
    /// wait until the guards are dropped.
    pub(crate) async fn without_writers(
        &self,
        files: BTreeSet<Ino>,
    ) -> Result<Vec<OwnedMutexGuard<()>>, Status> {
        let (files, until) = (Vec::from_iter(files), Instant::now() + RECALL_TIMEOUT);
        let mut turns = Vec::new();
        // All requests enter the queues in ascending order, so no two wait for each other.
        for ino in &files {
            turns.push(self.enter_queue(*ino, until).await?);
        }
        self.recall_files(None, &files, until).await?;
        for ino in files {
            self.bricks.wait_for_truncations(ino).await?;
        }
        Ok(turns)
    }
}
