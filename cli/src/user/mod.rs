//! Commands that work through a mount and need no credential.

pub mod clone;
pub mod ha;
pub mod job;
pub mod quota;
pub mod snapshot;
pub mod top;
pub mod trash;
pub mod volume;
pub mod warm;
pub mod watch;
