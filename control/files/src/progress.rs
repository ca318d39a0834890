//! A count of the steps of a daemon's work.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// One thread counts its steps here. Another thread can then distinguish slow work from work that is stuck.
#[derive(Debug, Clone, Default)]
pub struct Progress(Arc<AtomicU64>);

impl Progress {
    /// Counts one step.
    pub fn note(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// The steps so far, of all clones.
    pub fn count(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
