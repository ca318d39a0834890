//! The usage and quotas of directories and users, and their enforcement on writes.
//!
//! 1. The reply to each attribute flush says whether one of the file's quotas is used up. From then on no write extends
//!    the file or fills a hole, until space is freed (`a_used_up_quota_stops_who_writes_more`).
//! 2. Accepted writes are never discarded. A quota can therefore be exceeded by the writes of the second between two
//!    flushes.
//! 3. A write to a range that `fallocate` has reserved is never refused (`reserved_space_takes_mapped_data`).
//! 4. All clones of a mount together exceed a quota by at most [`STEP_BYTES`](super::clone::STEP_BYTES)
//!    (`parallel_clones_exceed_a_quota_by_one_step`).

use std::sync::Arc;

use tokio::sync::SemaphorePermit;
use wire::id::Ino;
use wire::meta::{Access, FileState, FsReply, FsRequest, Limits, Quota, QuotaOf};
use wire::status::FsError;

use super::{Client, Position};
use crate::client::file::{File, Inode, State};
use crate::error::Error;

impl Client {
    /// The usage and the limits of a directory tree or a user.
    ///
    /// # Errors
    /// [`FsError::NotDirectory`] of a file, among others.
    pub async fn quota(&self, of: QuotaOf) -> Result<Quota, Error> {
        let mut quotas = self.ask_for_quotas(FsRequest::GetQuota(of)).await?;
        quotas.pop().ok_or_else(|| Error::unexpected("the namespace", "a quota"))
    }

    /// Sets limits. Existing data stays, even if it exceeds them.
    ///
    /// # Errors
    /// [`FsError::Invalid`] for root, among others.
    pub async fn set_quota(&self, of: QuotaOf, limits: Limits) -> Result<(), Error> {
        let work = self.namespace().fs(FsRequest::SetQuota { of, limits });
        self.run("quota", Ino::ROOT, work).await.map(drop)
    }

    /// All directories with limits, then all users.
    ///
    /// # Errors
    /// As [`Client::lookup`].
    pub async fn quotas(&self) -> Result<Vec<Quota>, Error> {
        self.ask_for_quotas(FsRequest::ListQuotas).await
    }

    async fn ask_for_quotas(&self, request: FsRequest) -> Result<Vec<Quota>, Error> {
        // The usage includes the files that programs on this machine have closed.
        let mut closed = self.files.table.unclean();
        closed.retain(|inode| inode.state().writers == 0);
        self.files.write_back_briefly(closed).await;
        match self.run("quota", Ino::ROOT, self.namespace().fs(request)).await? {
            FsReply::Quotas(quotas) => Ok(quotas),
            _ => Err(Error::unexpected("the namespace", "quotas")),
        }
    }
}

/// Whether a write may need space beyond a quota.
pub(super) fn may_be_refused(state: &State, to: Position, len: usize) -> bool {
    let may_have_holes = state.stored.attr.allocated_bytes < state.size();
    let range = to.offset(state)..to.offset(state).saturating_add(len as u64);
    state.is_full
        && (may_have_holes || range.end > state.size())
        && !state.stored.reserved.gaps_in(range).is_empty()
}

impl Client {
    /// Refuses a write that needs space while a quota is used up.
    pub(super) async fn within_quota(&self, file: &File, to: Position, len: usize) -> Result<(), Error> {
        let inode = &file.inode;
        let (offset, size) = {
            let state = inode.state();
            if !may_be_refused(&state, to, len) {
                return Ok(());
            }
            (to.offset(&state), state.size())
        };
        let end = offset.saturating_add(len as u64);
        let needs_space = end > size || Box::pin(self.has_hole(inode, offset..end)).await?;
        if !needs_space {
            return Ok(());
        }
        let now = Box::pin(self.quota_state(inode)).await?;
        if now.is_full {
            for gap in now.reserved.gaps_in(offset..end) {
                let is_whole = gap == (offset..end);
                if is_whole || gap.end > size || Box::pin(self.has_hole(inode, gap)).await? {
                    return Err(FsError::QuotaExceeded.into());
                }
            }
        }
        Ok(())
    }

    /// Admits one step of a clone, which adds at most `bytes`. The caller keeps the permit until it has flushed the step.
    pub(super) async fn admit_clone(
        &self,
        inode: &Arc<Inode>,
        bytes: u64,
    ) -> Result<Option<SemaphorePermit<'_>>, Error> {
        if !*self.quota_state(inode).await?.has_quota {
            return Ok(None);
        }
        // The semaphore is never closed, and a step fits into it.
        let permit = self.clone_budget.acquire_many(bytes.min(super::clone::STEP_BYTES) as u32).await.ok();
        if self.quota_state(inode).await?.is_full { Err(FsError::QuotaExceeded.into()) } else { Ok(permit) }
    }

    /// Asks the namespace for the current quotas and reservation of a file.
    async fn quota_state(&self, inode: &Arc<Inode>) -> Result<FileState, Error> {
        let (file, _opening) = self.files.fetch_by_open(inode, Access::Write).await?;
        inode.state().is_full = file.is_full;
        Ok(file)
    }
}
