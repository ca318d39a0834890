//! Authentication and access control: join tokens, credentials, roles and the restrictions of clients.
//!
//! The transport proves a caller's identity. This concept decides which requests that identity may send.

mod loops;
pub mod replicated;
pub(crate) mod requests;
pub mod restrictions;

use std::sync::{Arc, Mutex};
use std::time::Instant;

use tokio::task::JoinSet;
use wire::meta::Timestamp;

use crate::auth::requests::grants::GrantClock;
pub(crate) use crate::auth::requests::grants::WantedGrant;
use crate::bricks::Bricks;
use crate::clock::SteadyClock;
use crate::coherence::Coherence;
use crate::context::Context;
use crate::context::stop::Stop;
use crate::error::Error;
use crate::store::keys;
use crate::sync::lock;
use crate::txn::load;

/// Serves requests about credentials, access grants and join tokens, and lets tokens expire.
pub(crate) struct Auth {
    ctx: Arc<Context>,
    bricks: Arc<Bricks>,
    coherence: Arc<Coherence>,
    /// The clock by which join tokens expire.
    clock: Mutex<SteadyClock>,
    grant_clock: Mutex<GrantClock>,
}

impl Auth {
    pub(crate) fn new(ctx: Arc<Context>, bricks: Arc<Bricks>, coherence: Arc<Coherence>) -> Self {
        let clock = Mutex::new(SteadyClock::new(Timestamp::default(), Instant::now()));
        Self { ctx, bricks, coherence, clock, grant_clock: Mutex::new(GrantClock::start()) }
    }

    /// Restarts the tokens' clock at the latest time that the replicated state has seen. Earlier grants become invalid.
    pub(crate) fn reset(&self) -> Result<(), Error> {
        *lock(&self.grant_clock) = GrantClock::start();
        let seen = load(&*self.ctx.db, keys::CLOCK)?.unwrap_or_default();
        *lock(&self.clock) = SteadyClock::new(seen, Instant::now());
        Ok(())
    }

    /// Starts the loops of a leader term.
    pub(crate) fn spawn_loops(self: &Arc<Self>, tasks: &mut JoinSet<()>, stop: &Stop) {
        tasks.spawn(loops::tokens::run(self.clone(), stop.clone()));
    }
}
