//! The leader's volatile state about the tree. It holds only waiters, so a new leader term does not reset it.

pub mod watches;

use std::sync::Mutex;

use tokio::sync::Notify;

use crate::command::effects::Effects;
use crate::config::WATCHES;
use crate::sync::lock;
use crate::tree::leader::watches::Watches;

/// The waiters for changes of the tree.
pub struct State {
    /// The requests that wait for a change of a directory.
    pub(super) watches: Mutex<Watches>,
    /// Wakes the loop that frees orphans.
    pub(super) orphans: Notify,
}

impl Default for State {
    fn default() -> Self {
        Self { watches: Mutex::new(Watches::new(WATCHES)), orphans: Notify::new() }
    }
}

impl State {
    /// Applies the effects of a batch.
    pub fn observe(&self, effects: &Effects) {
        if !effects.changed.is_empty() {
            lock(&self.watches).wake(&effects.changed);
        }
        if effects.orphans {
            self.orphans.notify_one();
        }
    }
}
