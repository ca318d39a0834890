//! Background work that concerns the namespace servers themselves.

pub mod disks;
pub mod removal;
