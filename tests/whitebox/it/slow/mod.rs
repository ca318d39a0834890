//! The slow tier: tests on several hosts, and tests that wait for timeouts.

pub mod grants;
pub mod leaders;
pub mod mixed_versions;
