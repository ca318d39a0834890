//! The installation and the administration of hosts.

pub mod kernels;
pub mod processors;
pub mod pxe;
pub mod year;
