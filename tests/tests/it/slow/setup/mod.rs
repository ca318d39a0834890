//! The installation and the administration of hosts.

pub mod bootstrap;
pub mod credentials;
pub mod events;
pub mod foreign_data;
pub mod hosts;
pub mod installed;
pub mod leave;
pub mod manual;
pub mod mishaps;
pub mod misuse;
pub mod nodes;
pub mod packages;
pub mod tutorial;
pub mod year;
