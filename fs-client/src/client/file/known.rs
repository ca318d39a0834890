//! Keeps a file's [known data](wire::meta::Attr::data) true while the file gets holes, and tells which of its
//! [known holes](wire::meta::Attr::known_holes) a read can rely on.
//!
//! 1. The namespace forgets a range before any brick is asked to make it a hole. A crash in between therefore leaves no
//!    hole that counts as lost data (`hole_is_never_taken_for_lost_data`).

use std::ops::Range;
use std::sync::Arc;

use wire::chunk::BLOCK_BYTES;
use wire::meta::{LeaseRequest, Storage};
use wire::ranges::Ranges;
use wire::version::Added;

use super::Files;
use super::flush::Extra;
use super::handle::File;
use super::inode::{Inode, State};
use super::leasing::Turn;
use crate::client::writeback::Barrier;
use crate::error::Error;

/// A brick may drop a block in which a hole leaves only zeros.
fn whole_blocks(bytes: &Range<u64>) -> Range<u64> {
    let block = u64::from(BLOCK_BYTES);
    bytes.start / block * block..bytes.end.next_multiple_of(block)
}

impl State {
    /// The known holes that no unflushed write can have filled.
    pub(super) fn known_holes(&self) -> Ranges {
        if self.stored.others_write {
            return Ranges::default();
        }
        self.writeback.holes.untouched(&self.stored.attr.known_holes)
    }

    /// Whether the namespace may know of data in the blocks of a range, now or after the next flush.
    pub(crate) fn has_known_data(&self, bytes: &Range<u64>) -> bool {
        let blocks = whole_blocks(bytes);
        self.stored.attr.data.overlaps(blocks.clone()) || self.writeback.has_committed_data(blocks)
    }
}

impl Files {
    /// Rule 1. The caller has the inode's `order` alone.
    pub(crate) async fn forget_data(
        self: &Arc<Self>,
        (file, turn): (&File, &Turn<'_>),
        bytes: &Range<u64>,
    ) -> Result<(), Error> {
        let inode = &file.inode;
        while inode.state().has_known_data(bytes) {
            // The client takes the reply for that of a truncation, which drops the unflushed writes past the size.
            self.write_back(inode).await?;
            self.lease_again(inode, turn).await?;
            let prepare = |state: &mut State| {
                state.admit(Some(file))?;
                if state.writeback.is_unflushed() {
                    return Ok(None);
                }
                let blocks = whole_blocks(bytes);
                let storage = Some(Storage::Forget(Added((blocks.start, blocks.end))));
                state.writeback.drop_committed_data([blocks]);
                Ok(Some((Barrier::default(), Extra { storage, then: None })))
            };
            self.flush_once(inode, &inode.gate.lock().await, prepare).await?;
        }
        Ok(())
    }

    /// Whether a file still has the known data that it had at this count of truncations. It waits for no lease.
    pub(crate) async fn keeps_known_data(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        truncations: u64,
    ) -> Result<bool, Error> {
        if self.has_truncations(inode, truncations) {
            return Ok(true);
        }
        let stored = self.fetch(inode, LeaseRequest::Layers(Added(inode.ino))).await?;
        Ok(stored.versions.truncations == truncations)
    }
}
