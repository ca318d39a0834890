//! The commands for a cluster's nodes and users. The crate `nodes` does the work.

pub mod boot_server;
mod group;
pub mod inventory;
pub mod node;
pub mod running;
pub mod shutdown;
pub mod storage;
mod unknown;
pub mod user;
mod work;

use std::str::FromStr;

use anyhow::Result;
use nodes::Site;

use crate::connect::control_directory::ControlOptions;

/// # Errors
/// There is no control directory, or the caller is not its administrator.
pub fn site(control: &ControlOptions) -> Result<Site> {
    Site::open(&control.root()?)
}

/// This machine's name as a node has it: without a domain.
pub fn own_host() -> String {
    files::names::short_name(&files::names::hostname())
}

/// The value of an option for which `none` removes the setting.
#[derive(Debug, Clone)]
struct OrNone<T>(Option<T>);

impl<T: FromStr> FromStr for OrNone<T> {
    type Err = T::Err;

    fn from_str(text: &str) -> Result<Self, T::Err> {
        (text != "none").then(|| text.parse()).transpose().map(OrNone)
    }
}

/// Changes a setting if its option was given.
fn set<T: Clone>(setting: &mut Option<T>, option: &Option<OrNone<T>>) {
    if let Some(OrNone(value)) = option {
        setting.clone_from(value);
    }
}

fn text(value: Option<impl ToString>) -> Option<String> {
    value.map(|value| value.to_string())
}
