//! Recalls for metadata operations that depend on unflushed writes (`docs/internals/durability.md`).
//!
//! A client releases a write lease only when its writes are durable. The files without a lease therefore need no wait.
//!
//! 1. A rename waits for the leases and delegations below what it publishes, and for no others
//!    (`recall_of_a_tree_waits_only_for_what_is_below_it`).
//! 2. The trash keeps no empty file that has a writer. A removal therefore lets another session flush the file's first
//!    data (`removal_waits_for_the_first_flush_if_there_is_a_trash`).

use std::time::Duration;

use tokio::time::Instant;
use wire::id::{Ino, SessionId};
use wire::meta::{DelegatedOp, FileKind, FsRequest, Name};
use wire::status::Status;

use super::write_leases::RECALL_TIMEOUT;
use crate::coherence::Coherence;
use crate::coherence::replicated::delegations;
use crate::error::Error;
use crate::store::records::{Entry, Inode};
use crate::store::{Read, keys};
use crate::tree::replicated::subtree::Subtree;
use crate::tree::replicated::trash;
use crate::txn::load;

/// A removal waits at most so long for a writer, which may itself wait for bricks or for this request.
const REMOVAL_PATIENCE: Duration = Duration::from_secs(3);

impl Coherence {
    /// Invariant 1.
    pub(super) async fn recall_tree(&self, session: SessionId, top: Ino) -> Result<(), Status> {
        self.ctx.log.read_lease().await?;
        self.ctx.metrics.read();
        let inode: Option<Inode> =
            load(&*self.ctx.db, &keys::inode(top)).map_err(|error| self.ctx.store_failed(&error))?;
        let files = if inode.is_some_and(|inode| inode.kind == FileKind::Directory) {
            // The namespace learns of the files in a delegated directory only when the holder flushes.
            self.recall_delegations(Some(session), &self.find_below(top, delegated_below).await?).await?;
            self.find_below(top, leased_below).await?
        } else {
            vec![top]
        };
        self.recall_files(None, &files, Instant::now() + RECALL_TIMEOUT).await
    }

    /// Runs a search off the executor, because its time grows with the leases of the whole cluster.
    async fn find_below(
        &self,
        top: Ino,
        find: fn(&dyn Read, Ino) -> Result<Vec<Ino>, Error>,
    ) -> Result<Vec<Ino>, Status> {
        let db = self.ctx.db.clone();
        let found = tokio::task::spawn_blocking(move || db.with_snapshot(|state| find(state, top))).await;
        found.map_err(|_| Status::Busy)?.map_err(|error| self.ctx.store_failed(&error))
    }

    /// Invariant 2. The client flushes its own files before it sends the request.
    pub(super) async fn recall_for_trash(
        &self,
        session: SessionId,
        request: &FsRequest,
    ) -> Result<(), Status> {
        let files =
            empty_files_removed_by(&*self.ctx.db, request).map_err(|error| self.ctx.store_failed(&error))?;
        match self.recall_files(Some(session), &files, Instant::now() + REMOVAL_PATIENCE).await {
            // The file is removed as it is.
            Err(Status::Busy) => Ok(()),
            recalled => recalled,
        }
    }
}

fn delegated_below(state: &dyn Read, top: Ino) -> Result<Vec<Ino>, Error> {
    Subtree::new(state, top).filter(delegations::read(state)?.into_keys())
}

fn leased_below(state: &dyn Read, top: Ino) -> Result<Vec<Ino>, Error> {
    let mut files: Vec<Ino> =
        state.all(keys::WRITERS)?.iter().filter_map(|(key, _)| keys::first(key)).map(Ino).collect();
    files.dedup();
    Subtree::new(state, top).filter(files)
}

/// The empty files that a request unlinks or replaces. There are none if no directory has a trash.
fn empty_files_removed_by(state: &dyn Read, request: &FsRequest) -> Result<Vec<Ino>, Error> {
    let entries: Vec<(&Ino, &Name)> = match request {
        FsRequest::Unlink { parent, name, .. }
        | FsRequest::Rename { new_parent: parent, new_name: name, .. } => {
            vec![(parent, name)]
        }
        FsRequest::FlushDelegated { steps, .. } => {
            steps.iter().filter_map(|step| removed_entry(&step.op)).collect()
        }
        _ => Vec::new(),
    };
    let mut files = Vec::new();
    if entries.is_empty() || trash::read(state)?.is_empty() {
        return Ok(files);
    }
    for (parent, name) in entries {
        if let Some(Entry { ino, kind: FileKind::File, .. }) = load(state, &keys::entry(*parent, name))?
            && load::<Inode>(state, &keys::inode(ino))?.is_some_and(|inode| inode.size == 0)
        {
            files.push(ino);
        }
    }
    Ok(files)
}

fn removed_entry(op: &DelegatedOp) -> Option<(&Ino, &Name)> {
    match op {
        DelegatedOp::Unlink { parent, name, .. }
        | DelegatedOp::Rename { new_parent: parent, new_name: name, .. } => Some((parent, name)),
        _ => None,
    }
}
