//! Checks the replicated state and repairs it while the filesystem is in use.
//!
//! [`scan`] reads one snapshot and lists its inconsistencies. The leader proposes a command for each of them, and
//! [`replicated`] verifies that the inconsistency still exists before it repairs it.

pub mod replicated;
mod requests;
pub mod scan;

pub use requests::readers;

use std::sync::Arc;

use crate::context::Context;
use crate::fsck::requests::long_checks::LongChecks;

/// Serves requests to check and repair the namespace.
pub(crate) struct Fsck {
    ctx: Arc<Context>,
    /// The checks that have outlasted their first request.
    long_checks: LongChecks,
}

impl Fsck {
    pub(crate) fn new(ctx: Arc<Context>) -> Self {
        Self { ctx, long_checks: LongChecks::default() }
    }
}
