//! The usage and quotas of directories and users, and their enforcement on writes.
//!
//! 1. The reply to each attribute flush says whether one of the file's quotas is used up. From then on no write extends
//!    the file or fills a hole, until space is freed (`a_used_up_quota_stops_who_writes_more`).
//! 2. Accepted writes are never discarded. A quota can therefore be exceeded by the writes of the second between two
//!    flushes.

use std::sync::Arc;

use wire::id::Ino;
use wire::meta::{Access, FsReply, FsRequest, LeaseRequest, Limits, Quota, QuotaOf};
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
        match self.run("quota", Ino::ROOT, self.namespace().fs(request)).await? {
            FsReply::Quotas(quotas) => Ok(quotas),
            _ => Err(Error::unexpected("the namespace", "quotas")),
        }
    }
}

/// Whether a write may need space beyond a quota.
pub(super) fn may_be_refused(state: &State, to: Position, len: usize) -> bool {
    let may_have_holes = state.stored.attr.allocated_bytes < state.size();
    state.is_full && (may_have_holes || to.offset(state).saturating_add(len as u64) > state.size())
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
        if needs_space && Box::pin(self.is_full_now(inode)).await? {
            Err(FsError::QuotaExceeded.into())
        } else {
            Ok(())
        }
    }

    /// Asks whether a quota of the file is still used up.
    pub(super) async fn is_full_now(&self, inode: &Arc<Inode>) -> Result<bool, Error> {
        let file =
            self.files.fetch(inode, LeaseRequest::Open { ino: inode.ino, access: Access::Write }).await?;
        inode.state().is_full = file.is_full;
        Ok(file.is_full)
    }
}
