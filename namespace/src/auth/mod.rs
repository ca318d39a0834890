//! Authentication and access control: join tokens, credentials, roles and the restrictions of clients.
//!
//! The transport proves a caller's identity. This concept decides which requests that identity may send.

mod loops;
pub mod replicated;
pub(crate) mod requests;
pub mod restrictions;

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use tokio::task::JoinSet;
use wire::meta::Timestamp;

pub(crate) use crate::auth::requests::grants::WantedGrant;
use crate::bricks::Bricks;
use crate::clock::SteadyClock;
use crate::coherence::Coherence;
use crate::context::Context;
use crate::context::stop::Stop;
use crate::error::Error;
use crate::store::keys;
use crate::txn::load;

/// Serves requests about credentials, access grants and join tokens, and lets tokens expire.
pub(crate) struct Auth {
    ctx: Arc<Context>,
    bricks: Arc<Bricks>,
    coherence: Arc<Coherence>,
    /// The clock by which join tokens expire.
    clock: Mutex<SteadyClock>,
}

impl Auth {
    pub(crate) fn new(ctx: Arc<Context>, bricks: Arc<Bricks>, coherence: Arc<Coherence>) -> Self {
        let clock = Mutex::new(SteadyClock::new(Timestamp::default(), Instant::now()));
        Self { ctx, bricks, coherence, clock }
    }

    /// Restarts the tokens' clock at the latest time that the replicated state has seen.
    pub(crate) fn reset(&self) -> Result<(), Error> {
        let seen = load(&*self.ctx.db, keys::CLOCK)?.unwrap_or_default();
        *self.clock.lock() = SteadyClock::new(seen, Instant::now());
        Ok(())
    }

    /// Starts the loops of a leader term.
    pub(crate) fn spawn_loops(self: &Arc<Self>, tasks: &mut JoinSet<()>, stop: &Stop) {
        tasks.spawn(loops::tokens::run(self.clone(), stop.clone()));
    }
}
