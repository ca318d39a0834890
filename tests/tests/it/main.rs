//! End-to-end tests: real processes and real mounts. A test's folder is its tier, and below that its topic.

mod quick;
mod slow;
mod soak;
