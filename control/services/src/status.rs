//! The state of services, as any user can read it.

use std::collections::BTreeMap;
use std::path::Path;

use files::layout::Layout;
use files::{Error, Result, disk};
use ha::presence;
use serde::Serialize;

use crate::directory::{self, Entry, Files, State, Valid};
use crate::spec::Spec;

/// A service in one word.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Condition {
    /// All instances are up.
    Up,
    /// Some are.
    Degraded,
    /// None is, but one is starting.
    Starting,
    /// No instance runs, and the service has failed on a host.
    Failed,
    /// None runs.
    Down,
    /// It was stopped.
    Stopped,
    /// Its file has never been valid.
    Invalid,
    /// This user may not read its file.
    Unreadable,
}

impl std::fmt::Display for Condition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

/// An instance that a host holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Instance {
    /// Its number, from 0.
    pub number: u32,
    /// Where it runs.
    pub host: String,
    /// What it is doing.
    pub state: State,
    /// Whether it runs the definition that is in force. True for a user who may not find out.
    pub current: bool,
}

/// A service.
#[derive(Debug, Clone, Serialize)]
pub struct Status {
    /// Its name.
    pub name: String,
    /// Its state.
    pub state: Condition,
    /// How many instances it should have.
    pub wanted: u32,
    /// Those that it has.
    pub instances: Vec<Instance>,
    /// The hosts that could take an instance now.
    pub standby: Vec<String>,
    /// The hosts on which the service has failed, and why.
    pub failed: BTreeMap<String, String>,
    /// Its floating address.
    pub address: Option<String>,
    /// What is wrong with its file.
    pub error: Option<String>,
    /// The text of the definition that is in force, if this user may read it.
    pub definition: Option<String>,
    #[serde(skip)]
    pub(crate) spec: Option<Spec>,
}

impl Status {
    /// The user that it runs as, if its definition names one.
    pub fn user(&self) -> Option<&str> {
        self.spec.as_ref()?.user.as_deref()
    }

    /// How many instances are up.
    #[must_use]
    pub fn up(&self) -> usize {
        self.instances.iter().filter(|instance| instance.state == State::Up).count()
    }

    fn invalid(name: &str, mistake: Option<&Error>) -> Status {
        Status {
            name: name.to_owned(),
            state: Condition::Invalid,
            wanted: 0,
            instances: Vec::new(),
            standby: Vec::new(),
            failed: BTreeMap::new(),
            address: None,
            error: mistake.map(ToString::to_string),
            definition: None,
            spec: None,
        }
    }
}

pub(crate) fn open(root: &Path, name: &str) -> Result<Files> {
    let layout = Layout::new(root);
    layout.cluster_id()?;
    Files::new(&layout, name)
}

pub(crate) fn read(files: &Files) -> Result<Status> {
    let missing =
        || Error::Config(format!("there is no service {}: see `brickyard service list`", files.name));
    let definition = match disk::optional(files.definition()) {
        Err(error) if error.is_denied() => {
            return complete(files, files.outline()?.ok_or(error)?, Status::invalid(&files.name, None));
        }
        found => found?.ok_or_else(missing)?,
    };
    let status = Status::invalid(&files.name, definition.mistake.as_ref());
    let Some(Valid { spec, text, .. }) = definition.valid else { return Ok(status) };
    complete(files, spec, Status { definition: Some(text), ..status })
}

/// Adds the state of a service that has a valid definition.
fn complete(files: &Files, spec: Spec, mut status: Status) -> Result<Status> {
    let orders = files.orders()?;
    for host in orders.failed.iter().filter(|host| spec.may_run_on(host)) {
        let reason = files.reason_of_failure(host)?.unwrap_or_default();
        status.failed.insert(host.clone(), reason.trim_end().to_owned());
    }
    status.standby = presence::alive(&files.standby())?;
    status.standby.retain(|host| spec.may_run_on(host) && !orders.failed.contains(host));
    for entry in presence::alive(&files.instances())?.iter().filter_map(|name| Entry::parse(name)) {
        let current = status.definition.is_none() || files.is_current(&entry, &spec)?;
        status.instances.push(Instance {
            number: entry.number,
            host: entry.host,
            state: entry.state,
            current,
        });
    }
    status.instances.sort_by_key(|instance| instance.number);
    status.state = match status.up() {
        _ if orders.stopped => Condition::Stopped,
        0 if !status.instances.is_empty() => Condition::Starting,
        0 if !status.failed.is_empty() => Condition::Failed,
        0 => Condition::Down,
        up if up < spec.instances as usize => Condition::Degraded,
        _ => Condition::Up,
    };
    let (wanted, address) = (spec.instances, spec.address.map(|address| address.to_string()));
    Ok(Status { wanted, address, spec: Some(spec), ..status })
}

/// One service.
///
/// # Errors
/// There is no such service, or the control directory cannot be read.
pub fn show(root: &Path, name: &str) -> Result<Status> {
    read(&open(root, name)?)
}

/// All services, by name.
///
/// # Errors
/// The control directory cannot be read.
pub fn list(root: &Path) -> Result<Vec<Status>> {
    let layout = Layout::new(root);
    layout.cluster_id()?;
    let status = |name: &String| match Files::new(&layout, name).and_then(|files| read(&files)) {
        Err(mistake @ Error::Config(_)) => Ok(Status::invalid(name, Some(&mistake))),
        Err(error) if error.is_denied() => {
            Ok(Status { state: Condition::Unreadable, ..Status::invalid(name, Some(&error)) })
        }
        other => other,
    };
    disk::optional(directory::names(&layout))?.unwrap_or_default().iter().map(status).collect()
}
