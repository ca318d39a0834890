//! The protocol versions of the connections over which bricks and sessions last reported.

use std::collections::HashMap;

use tokio::time::Instant;
use wire::id::{BrickId, SessionId};

/// The version of each brick and session that has reported in this term.
#[derive(Debug)]
pub(super) struct CallerVersions {
    /// When the term began.
    pub(super) since: Instant,
    pub(super) bricks: HashMap<BrickId, u16>,
    pub(super) sessions: HashMap<SessionId, u16>,
}

impl Default for CallerVersions {
    fn default() -> Self {
        Self { since: Instant::now(), bricks: HashMap::new(), sessions: HashMap::new() }
    }
}
