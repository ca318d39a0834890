//! The quick tier: tests on one machine that take a few seconds.

pub mod cluster;
pub mod posix;
pub mod project;
pub mod scheduler;
pub mod volumes;
