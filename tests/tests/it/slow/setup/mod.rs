//! The installation and the administration of hosts.

pub mod bootstrap;
pub mod credentials;
pub mod events;
pub mod foreign_data;
pub mod hosts;
pub mod installed;
pub mod manual;
pub mod misuse;
pub mod nodes;
pub mod packages;
pub mod tutorial;
pub mod year;
