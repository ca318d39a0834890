//! The installation and the administration of hosts.

pub mod interruptions;
pub mod kernels;
pub mod leave;
pub mod mishaps;
pub mod processors;
pub mod pxe;
pub mod year;
