//! Small files, whose data the namespace stores inline. One flush makes such a file durable, and no brick is involved.
//!
//! 1. While the data is inline, or may be about to be, the client sends none to the bricks except by
//!    [`Files::move_to_bricks`] (`random_operations_equal_a_plain_buffer`).

use std::sync::Arc;

use bytes::Bytes;
use wire::durability::Verdict;
use wire::meta::{MAX_INLINE_BYTES, Storage};

use super::Files;
use super::flush::Extra;
use super::inode::{Inode, State};
use crate::client::rpc::Urgency;
use crate::client::writeback::{Barrier, Content};
use crate::error::Error;

impl State {
    /// Whether the file's dirty data can go to the namespace, which takes files of up to `limit` bytes.
    pub(crate) fn fits_inline(&self, limit: u64) -> bool {
        let has_no_chunks = self.stored.inline.is_some() || self.stored.attr.size == 0;
        self.size() <= limit
            && has_no_chunks
            && self.is_exclusive()
            && !self.is_inline_declined
            && self.writeback.is_all_dirty()
    }

    /// All data of such a file.
    fn whole(&self) -> Bytes {
        let mut whole = self.stored.inline.as_deref().unwrap_or_default().to_vec();
        whole.resize(self.size() as usize, 0);
        for (at, part) in self.writeback.overlay(&(0..self.size())) {
            whole[at as usize..][..part.len()].copy_from_slice(&part);
        }
        whole.into()
    }
}

impl Files {
    /// Offers the file's data to the namespace, if it still fits.
    pub(super) async fn store_inline(self: &Arc<Self>, inode: &Arc<Inode>) -> Result<(), Error> {
        let (gate, limit) = (inode.gate.lock().await, self.rpc.inline_limit());
        let prepare = |state: &mut State| {
            let extra = || Extra { storage: Some(Storage::Inline(state.whole())), then: None };
            Ok(state.fits_inline(limit).then(|| (state.writeback.barrier(), extra())))
        };
        self.flush_once(inode, &gate, prepare).await.map(drop)
    }

    /// Stores the data as a delegated operation, if the file was created under a delegation. Such an operation is sent
    /// even after the session has ended, so data that depends on a lock never takes this way.
    pub(crate) fn write_delegated(self: &Arc<Self>, inode: &Arc<Inode>) {
        let limit = self.rpc.inline_limit();
        let may = |state: &State| {
            state.fits_inline(limit) && state.guards.is_empty() && !state.writeback.has_deferred()
        };
        if !may(&inode.state()) || self.locks.is_any(inode.ino) {
            return;
        }
        let Ok(_gate) = inode.gate.try_lock() else { return };
        self.namespace.write_here(inode.ino, |offer| {
            self.update(inode, |state| {
                let flushing = state.writeback.flushing(&state.writeback.barrier());
                let Some(written) = flushing.written.filter(|_| may(state)) else { return };
                let whole = state.whole();
                let Some(attr) = offer(whole.clone(), written.mtime) else { return };
                state.writeback.stored_inline(&flushing);
                state.writeback.flushed(&flushing);
                state.store_delegated(attr, whole);
            });
        });
    }

    /// Tries once to move inline data to the bricks. The caller looks at the state again afterwards.
    pub(crate) async fn move_to_bricks(self: &Arc<Self>, inode: &Arc<Inode>) -> Result<(), Error> {
        let gate = inode.gate.lock().await;
        let announce = |storage| {
            let extra = Extra { storage: Some(storage), then: None };
            // No dirty data is sent yet, so the flush must not cover it.
            self.flush_once(inode, &gate, |state| {
                Ok(state.stored.inline.is_some().then_some((Barrier::default(), extra)))
            })
        };
        if announce(Storage::Moving).await? && self.copy_to_bricks(inode).await? {
            announce(Storage::Moved).await?;
        }
        Ok(())
    }

    /// Returns whether the bricks have committed the inline data. They have not if the session has ended.
    async fn copy_to_bricks(self: &Arc<Self>, inode: &Arc<Inode>) -> Result<bool, Error> {
        let (grant, stack, data) = {
            let state = inode.state();
            (
                state.writeback.lease.grant(),
                state.stack(inode),
                state.stored.inline.clone().unwrap_or_default(),
            )
        };
        let Some(grant) = grant else { return Ok(false) };
        // An earlier attempt may have left a longer copy.
        let (len, rest) = (data.len() as u64, MAX_INLINE_BYTES.saturating_sub(data.len()) as u64);
        let parts = [(0, Content::Data(data)), (len, Content::Zeros(rest))];
        let mut retry = self.rpc.retry();
        loop {
            let mut all = Vec::new();
            for part in parts.iter().filter(|(_, content)| content.len() > 0) {
                match self.write_piece(inode, (grant.session, &stack), part.clone(), || true).await {
                    Err(Error::SessionOver) => return Ok(false),
                    changed => all.push(changed?.holders),
                }
            }
            let commits = self.rpc.commit(&all, Urgency::Now, &mut retry).await;
            if all.iter().all(|holders| commits.judge(holders) == Verdict::Durable) {
                return Ok(true);
            }
            retry.pause("the bricks to commit", "one of them has restarted or does not answer").await?;
        }
    }
}
