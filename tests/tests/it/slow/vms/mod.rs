//! Images and virtual machines.

pub mod daily;
pub mod failover;
pub mod hardware;
pub mod lifecycle;
