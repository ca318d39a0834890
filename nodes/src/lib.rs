//! Network installation and daily administration of a cluster's machines.
//!
//! The state is in files below `.cluster/nodes`; [`Site`] lists them.
//!
//! | module | job | runs on |
//! |---|---|---|
//! | [`inventory`] | the nodes and their groups | the administrator's machine |
//! | [`agents`] | the agent that belongs to a node | the administrator's machine |
//! | [`image`] | system images | the administrator's machine |
//! | [`users`] | accounts and homes | the administrator's machine |
//! | [`exec`], [`power`], [`update`], [`upgrade`], [`shutdown`] | acting on running nodes | the administrator's machine |
//! | [`boot`] | DHCP, DNS, TFTP and HTTP | the boot server |
//! | [`installer`] | partitions the disk and writes the image | a node, in its initramfs |
//! | [`daemon`] | accounts, `/etc/hosts` and commands | every node |
//!
//! This crate reaches the filesystem's servers only through [`Storage`].

pub mod agents;
pub mod boot;
pub mod daemon;
pub mod devices;
pub mod exec;
pub mod hold;
mod hosts_file;
pub mod image;
pub mod installer;
pub mod inventory;
pub mod maintenance;
pub mod network;
pub mod power;
pub mod presence;
mod program;
mod records;
pub mod shutdown;
mod site;
mod storage;
pub mod subnets;
pub mod update;
pub mod upgrade;
pub mod users;
pub mod values;

pub use site::Site;
pub use storage::{Brick, Servers, Storage, TokenRole};
