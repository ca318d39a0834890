//! Everything that is known of the cluster at one moment.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use monitor::overview::Overview;
use queue::masters::Status as Masters;
use wire::meta::ClusterStatus;
use wire::net::Endpoint;

use crate::backups::{self, Backup};
use crate::finding::Area;

/// What is known of one thing.
#[derive(Debug)]
pub struct Seen<T> {
    /// The result of the last read that succeeded, and when that was.
    pub last: Option<(Arc<T>, Instant)>,
    /// Why that result is not current. Both fields are `None` until the first read ends.
    pub problem: Option<String>,
}

impl<T> Clone for Seen<T> {
    fn clone(&self) -> Self {
        Seen { last: self.last.clone(), problem: self.problem.clone() }
    }
}

impl<T> Default for Seen<T> {
    fn default() -> Self {
        Seen { last: None, problem: None }
    }
}

impl<T, E: ToString> From<Result<T, E>> for Seen<T> {
    fn from(result: Result<T, E>) -> Self {
        match result {
            Ok(value) => Seen { last: Some((Arc::new(value), Instant::now())), problem: None },
            Err(error) => Seen { last: None, problem: Some(error.to_string()) },
        }
    }
}

impl<T> Seen<T> {
    /// The last result, however old it is.
    #[must_use]
    pub fn any(&self) -> Option<&T> {
        self.last.as_ref().map(|(value, _)| &**value)
    }

    /// The last result, unless a later read has failed.
    #[must_use]
    pub fn current(&self) -> Option<&T> {
        self.any().filter(|_| self.problem.is_none())
    }
}

/// The free bytes and the capacity that the mount reports.
#[derive(Debug, Clone, Copy)]
pub struct Space {
    /// Free bytes.
    pub free: u64,
    /// All bytes.
    pub total: u64,
}

/// Why the namespace has given no status.
#[derive(Debug, Clone, Default)]
pub struct Outage {
    /// One clause.
    pub why: String,
    /// The servers that do not answer.
    pub silent: Vec<Endpoint>,
}

/// Each part can be missing or old by itself.
#[derive(Debug, Clone, Default)]
pub struct Observation {
    /// Where the commands of remedies find the filesystem.
    pub mount_point: PathBuf,
    /// The leader's answer. It is empty without a credential.
    pub storage: Seen<ClusterStatus>,
    /// The namespace servers that do not answer, while there is no leader.
    pub silent_servers: Vec<Endpoint>,
    /// Fails if the mount does.
    pub mount: Seen<Space>,
    /// The masters.
    pub masters: Seen<Masters>,
    /// Queues, hosts and jobs.
    pub scheduler: Seen<Overview>,
    /// The backups that are expected to recur.
    pub backups: Seen<Vec<Backup>>,
    /// The services.
    pub services: Seen<Vec<services::status::Status>>,
    /// The virtual machines.
    pub vms: Seen<Vec<vm::Status>>,
}

/// Reads the control directory's id, and the free space.
///
/// # Errors
/// The filesystem is not mounted, or does not work.
pub fn read_mount(root: &Path) -> Result<Space, String> {
    files::layout::Layout::new(root).cluster_id().map_err(|error| error.to_string())?;
    let space = rustix::fs::statvfs(root).map_err(|error| format!("{}: {error}", root.display()))?;
    Ok(Space { free: space.f_bavail * space.f_frsize, total: space.f_blocks * space.f_frsize })
}

/// Reads the virtual machines.
///
/// # Errors
/// The control directory cannot be read.
pub fn read_vms(root: &Path) -> files::Result<Vec<vm::Status>> {
    vm::Client::new(root)?.list()
}

impl Observation {
    /// The answer of the namespace alone.
    #[must_use]
    pub fn of_storage(answer: Result<ClusterStatus, Outage>, mount_point: PathBuf) -> Observation {
        let silent_servers = answer.as_ref().err().map(|outage| outage.silent.clone()).unwrap_or_default();
        let storage = answer.map_err(|outage| outage.why).into();
        Observation { mount_point, storage, silent_servers, ..Observation::default() }
    }

    /// Reads what these areas need from a control directory. It hangs if the mount does.
    #[must_use]
    pub fn of_mount(root: &Path, areas: &[Area]) -> Observation {
        let mut seen = Observation {
            mount_point: root.parent().unwrap_or(root).to_owned(),
            mount: read_mount(root).into(),
            masters: queue::masters::status(root).into(),
            ..Observation::default()
        };
        if areas.iter().any(|area| matches!(area, Area::Scheduler | Area::Hosts)) {
            seen.scheduler = Overview::load(root).into();
            seen.backups = backups::list(root).into();
        }
        if areas.contains(&Area::Services) {
            seen.services = services::status::list(root).into();
        }
        if areas.contains(&Area::Vms) {
            seen.vms = read_vms(root).into();
        }
        seen
    }
}
