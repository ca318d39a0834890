//! Frees space: orphans, expired trash, the chunks of truncated and deleted files, unused layers, and garbage chunks.
//!
//! Other concepts record the data to free. The loops here propose its removal, and send the pending truncations to the
//! bricks.

pub(crate) mod leader;
pub(crate) mod loops;
pub mod replicated;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::SystemTime;

use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinSet;
use wire::id::Ino;

use crate::bricks::Bricks;
use crate::coherence::Coherence;
use crate::context::Context;
use crate::context::stop::Stop;
use crate::tree::Tree;

/// Runs the loops that free the space of deleted and truncated files.
pub(crate) struct Reclaim {
    ctx: Arc<Context>,
    bricks: Arc<Bricks>,
    tree: Arc<Tree>,
    coherence: Arc<Coherence>,
    /// The files with pending truncations. The loop of the current leader term holds the lock.
    truncation_queue: Mutex<mpsc::Receiver<Ino>>,
    /// The number of the last truncation order. It starts at the time in microseconds, so it also grows across restarts.
    last_order: AtomicU64,
}

impl Reclaim {
    pub(crate) fn new(
        ctx: Arc<Context>,
        bricks: Arc<Bricks>,
        tree: Arc<Tree>,
        coherence: Arc<Coherence>,
        truncation_queue: mpsc::Receiver<Ino>,
    ) -> Self {
        let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let last_order = AtomicU64::new(u64::try_from(since_epoch.as_micros()).unwrap_or_default());
        Self { ctx, bricks, tree, coherence, truncation_queue: Mutex::new(truncation_queue), last_order }
    }

    /// Starts the loops of a leader term.
    pub(crate) fn spawn_loops(self: &Arc<Self>, tasks: &mut JoinSet<()>, stop: &Stop) {
        tasks.spawn(loops::orphans::run(self.clone(), stop.clone()));
        tasks.spawn(loops::garbage::run(self.clone(), stop.clone()));
        tasks.spawn(loops::trash::run(self.clone(), stop.clone()));
        tasks.spawn(loops::compaction::run(self.clone(), stop.clone()));
        tasks.spawn(loops::merges::run(self.clone(), stop.clone()));
        tasks.spawn(loops::truncations::run(self.clone(), stop.clone()));
    }
}
