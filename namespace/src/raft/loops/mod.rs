//! Background work that runs on every server, and not only on the leader.

pub mod removal;
