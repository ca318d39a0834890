//! Keeps a dead chain from stalling the writes to other chains.
//!
//! A file is *stalled* while a chain within its size has no serving replica. The client learns that only some
//! seconds after the failure, when the file may have filled the window already. Both invariants are tested by
//! `dead_scratch_chain_stalls_no_other_file`.
//!
//! 1. The data of a stalled file counts against neither the window nor the limit on unstable data, and its requests
//!    hold no slot.
//! 2. Stalled files accept no writes while they hold half a window together.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use wire::id::ChainId;
use wire::layout::FileLayout;
use wire::map::ClusterMap;

use super::Files;
use super::inode::State;
use crate::metrics::{add, subtract};

/// The data of all stalled files.
#[derive(Debug, Default)]
pub(super) struct Stalled {
    /// Whether the map has a chain that stalls files.
    is_possible: AtomicBool,
    /// Their dirty, in-flight and unstable bytes.
    bytes: AtomicU64,
    /// Their unstable bytes.
    unstable_bytes: AtomicU64,
}

impl Stalled {
    pub(super) fn unstable_bytes(&self) -> u64 {
        self.unstable_bytes.load(Ordering::Relaxed)
    }
}

/// One file's part of [`Stalled`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct StalledPart {
    window_bytes: u64,
    unstable_bytes: u64,
}

/// A lost chain stalls nothing, because its requests fail at once.
fn stalls(map: &ClusterMap, chain: ChainId) -> bool {
    !map.is_served(chain) && !map.is_lost(chain)
}

impl Files {
    pub(super) fn is_stalled(&self, state: &State) -> bool {
        if !self.window.stalled.is_possible.load(Ordering::Relaxed) {
            return false;
        }
        let (map, layout) = (self.rpc.map(), state.stored.attr.layout);
        layout.chains_of(&map, 0..state.size()).any(|chain| stalls(&map, chain))
    }

    /// Takes a stalled file's data out of the common accounts. Returns the bytes that the file needs of the window.
    pub(super) fn account_stalled(&self, state: &mut State) -> u64 {
        let (before, window_bytes) = (state.upkeep.window.stalled, state.writeback.window_bytes());
        let now = if self.is_stalled(state) {
            StalledPart { window_bytes, unstable_bytes: state.writeback.unstable_bytes() }
        } else {
            // Other files have the window space that these bytes had, so they stay outside until they are sent.
            StalledPart { window_bytes: before.window_bytes.min(window_bytes), unstable_bytes: 0 }
        };
        if now != before {
            let Stalled { bytes, unstable_bytes, .. } = &self.window.stalled;
            add(bytes, now.window_bytes + now.unstable_bytes);
            subtract(bytes, before.window_bytes + before.unstable_bytes);
            add(unstable_bytes, now.unstable_bytes);
            subtract(unstable_bytes, before.unstable_bytes);
            state.upkeep.window.stalled = now;
            self.committed.notify_waiters();
        }
        window_bytes - now.window_bytes
    }

    /// Invariant 2.
    pub(super) fn is_held_back(&self, state: &State) -> bool {
        self.is_stalled(state)
            && self.window.stalled.bytes.load(Ordering::Relaxed) >= self.rpc.config.window_bytes as u64 / 2
    }

    /// Finds the files that a map stalls or releases.
    pub(super) fn follow_stalls(self: &Arc<Self>, map: &ClusterMap) {
        let is_possible = map.chains.keys().any(|chain| stalls(map, *chain));
        if self.window.stalled.is_possible.swap(is_possible, Ordering::Relaxed) || is_possible {
            self.table.active().iter().for_each(|inode| self.update(inode, |_| ()));
            self.committed.notify_waiters();
        }
    }

    /// Returns when the chain of a chunk stalls its file.
    pub(super) async fn until_stalled(&self, layout: &FileLayout, index: u64) {
        let is_stalled =
            |map: &Arc<ClusterMap>| layout.chain(map, index).is_some_and(|chain| stalls(map, chain));
        // The sender lives in `self`.
        let _ = self.rpc.session.map_changes().wait_for(is_stalled).await;
    }
}
