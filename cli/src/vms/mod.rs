//! The commands for images and virtual machines. They work through a mount and need no credential.

pub mod cluster;
mod copy;
pub mod image;
pub mod lab;
mod options;
mod set;
mod snapshot;
pub mod vm;

use ::vm::Client;

use crate::connect::control_directory::ControlOptions;

pub(crate) fn client(control: &ControlOptions) -> anyhow::Result<Client> {
    Ok(Client::new(&control.root()?)?)
}
