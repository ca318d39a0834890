//! The leader's volatile state about the tree. Every server keeps it, so a new leader term does not reset it.

pub(super) mod moves;
pub mod watches;

use std::collections::HashMap;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use wire::id::SessionId;
use wire::meta::MovesPosition;

use crate::command::effects::Effects;
use crate::config::WATCHES;
use crate::tree::leader::moves::RecentMoves;
use crate::tree::leader::watches::Watches;

/// The waiters for changes of the tree.
pub struct State {
    /// The requests that wait for a change of a directory.
    pub(super) watches: Mutex<Watches>,
    /// Each request that waits for a move has a receiver.
    pub(super) moves: watch::Sender<RecentMoves>,
    /// The position of the last such request of each session.
    pub(super) positions: Mutex<HashMap<SessionId, Option<MovesPosition>>>,
    /// Wakes the loop that frees orphans.
    pub(super) orphans: Notify,
}

impl Default for State {
    fn default() -> Self {
        Self {
            watches: Mutex::new(Watches::new(WATCHES)),
            moves: watch::Sender::default(),
            positions: Mutex::default(),
            orphans: Notify::new(),
        }
    }
}

impl State {
    /// Applies the effects of a batch.
    pub fn observe(&self, effects: &Effects) {
        if !effects.changed.is_empty() {
            self.watches.lock().wake(&effects.changed);
        }
        self.moves.send_if_modified(|recent| recent.observe(effects));
        for session in &effects.ended {
            self.positions.lock().remove(session);
        }
        if effects.orphans {
            self.orphans.notify_one();
        }
    }
}
