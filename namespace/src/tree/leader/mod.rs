//! The leader's volatile state about the tree. Every server keeps it, so a new leader term does not reset it.

mod moves;
pub mod watches;

use std::sync::Mutex;

use tokio::sync::{Notify, watch};

use crate::command::effects::Effects;
use crate::config::WATCHES;
use crate::sync::lock;
use crate::tree::leader::moves::RecentMoves;
use crate::tree::leader::watches::Watches;

/// The waiters for changes of the tree.
pub struct State {
    /// The requests that wait for a change of a directory.
    pub(super) watches: Mutex<Watches>,
    /// Each request that waits for a move has a receiver.
    pub(super) moves: watch::Sender<RecentMoves>,
    /// Wakes the loop that frees orphans.
    pub(super) orphans: Notify,
}

impl Default for State {
    fn default() -> Self {
        Self {
            watches: Mutex::new(Watches::new(WATCHES)),
            moves: watch::Sender::default(),
            orphans: Notify::new(),
        }
    }
}

impl State {
    /// Applies the effects of a batch.
    pub fn observe(&self, effects: &Effects) {
        if !effects.changed.is_empty() {
            lock(&self.watches).wake(&effects.changed);
        }
        if !effects.moves.is_empty() {
            self.moves.send_modify(|recent| recent.extend(&effects.moves));
        }
        if effects.orphans {
            self.orphans.notify_one();
        }
    }
}
