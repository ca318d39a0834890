//! The protocol versions of the connections over which bricks and sessions last reported.

use std::collections::HashMap;

use wire::id::{BrickId, SessionId};

/// The version of each brick and session that has reported in this term.
#[derive(Debug, Default)]
pub(super) struct CallerVersions {
    pub(super) bricks: HashMap<BrickId, u16>,
    pub(super) sessions: HashMap<SessionId, u16>,
}
