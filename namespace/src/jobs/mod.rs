//! The background work on file data: merges, conversions and rebuilds (`docs/internals/conversion.md`).
//!
//! The namespace decides what is needed, and records it as a job. A worker moves the data, and its report makes the
//! result visible in one command. [`crate::reclaim`] begins the merges, and frees what any job leaves behind.

mod leader;
mod loops;
pub mod replicated;
mod requests;
mod space;

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use wire::id::SessionId;

use crate::bricks::Bricks;
use crate::coherence::Coherence;
use crate::context::Context;
use crate::context::stop::Stop;
use crate::jobs::leader::Attempts;

/// Starts conversions, gives jobs to workers, and takes their reports.
pub(crate) struct Jobs {
    ctx: Arc<Context>,
    bricks: Arc<Bricks>,
    coherence: Arc<Coherence>,
    attempts: Mutex<Attempts>,
    /// Signals that jobs or workers have been added.
    added: Notify,
    /// Changes when a job has ended.
    ended: watch::Sender<()>,
}

impl Jobs {
    pub(crate) fn new(ctx: Arc<Context>, bricks: Arc<Bricks>, coherence: Arc<Coherence>) -> Self {
        Self {
            ctx,
            bricks,
            coherence,
            attempts: Mutex::default(),
            added: Notify::new(),
            ended: watch::Sender::new(()),
        }
    }

    /// Records that a session is the worker of a brick server.
    pub(crate) fn add_copy_worker(&self, session: SessionId) {
        if self.coherence.sessions().add_copy_worker(session) {
            self.added.notify_one();
        }
    }

    /// Starts the loops of a leader term.
    pub(crate) fn spawn_loops(self: &Arc<Self>, tasks: &mut JoinSet<()>, stop: &Stop) {
        *self.attempts.lock() = Attempts::default();
        tasks.spawn(loops::dispatcher::run(self.clone(), stop.clone()));
        tasks.spawn(loops::log::run(self.clone(), stop.clone()));
        tasks.spawn(loops::scanner::run(self.clone(), stop.clone()));
    }
}
