//! The options of a master and of an agent, and the master's own limits.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use files::names::hostname;
use ha::background::ManagerConfig;

/// Files the master takes from one directory in one round, so that a flood can't keep it from scheduling.
pub(crate) const INTAKE_MAX: usize = 1_000;
/// Refused files kept for the administrator; more are removed.
pub(crate) const REJECTED_MAX: usize = 200;
/// Journal records after which a new snapshot is published (or a quarter of the queue, if that is more).
pub(crate) const SNAPSHOT_EVERY: u64 = 1_000;
/// A claimed number without a submission expires after this many seconds.
pub(crate) const CLAIM_AGE_MAX_S: u64 = 3_600;
/// An unfinished request, or a proof without its request, is removed after this, in seconds.
pub(crate) const UNFINISHED_AGE_MAX_S: u64 = 86_400;

/// A run that takes less is short. Only such a run has others waiting behind it on its host.
pub(crate) const SHORT: Duration = Duration::from_secs(1);

/// The operations of the master that need the namespace or the node inventory, which this crate does not import.
///
/// The master calls each in a thread of its own, so they may block. An error is one line for the master's log.
pub trait Provider: std::fmt::Debug + Send + Sync {
    /// Creates a join token for one mount. `join` replaces the namespace addresses of the administrator's `credential`.
    fn token(&self, credential: &Path, join: Option<&str>, ttl: Duration) -> Result<String, String>;

    /// Switches a node of the control directory `root` on or off, and waits at most `limit` for that state.
    fn power(&self, root: &Path, node: &str, on: bool, limit: Duration) -> Result<(), String>;

    /// The paths of the volumes that have snapshots, on the mount with the control directory `root`.
    fn volumes_with_snapshots(&self, root: &Path) -> Result<Vec<PathBuf>, String>;
}

/// What a master needs to know.
#[derive(Debug, Clone)]
pub struct MasterConfig {
    /// The control directory, `MNT/.cluster`.
    pub root: PathBuf,
    /// This machine's name, for `master/active`.
    pub hostname: String,
    /// Needed by the elastic queues that have a `credential` or a `group`, and to delete the snapshots of jobs.
    pub provider: Option<Arc<dyn Provider>>,
}

impl MasterConfig {
    /// The defaults, on this machine.
    #[must_use]
    pub fn new(root: &Path) -> Self {
        MasterConfig { root: root.to_path_buf(), hostname: hostname(), provider: None }
    }
}

/// What an agent needs to know.
#[derive(Debug, Clone)]
pub struct AgentConfig {
    /// The control directory, `MNT/.cluster`.
    pub root: PathBuf,
    /// This machine's name in the cluster: letters, digits, `.`, `_`, `-`.
    pub hostname: String,
    /// Slots this host offers; `None` means one per core. The queue's own `slots` comes first.
    pub slots: Option<u32>,
    /// Where other hosts reach this one for VXLANs and migrations; `None` means that the agent finds it.
    pub address: Option<std::net::IpAddr>,
    /// Local directory, not on the mount, for what must survive the agent: accepted runs and how they ended.
    pub spool: PathBuf,
    /// The command that forks the supervisors of runs. It gets one more argument.
    pub shepherd_command: Vec<OsString>,
    /// Arguments of this program that come before [`services::supervisor::NAME`],
    /// such as its log options.
    pub supervisor_options: Vec<OsString>,
    /// A run is reported as started once it has lasted this long, in milliseconds; default 200. A shorter one only
    /// reports its end.
    pub report_start_after_ms: u64,
    /// How long a run that is offered ahead waits for a place before it is returned, in milliseconds; default 2,000.
    pub ahead_wait_ms: u64,
    /// How long a run waits for the user database to know its owner, in milliseconds; default ten minutes.
    pub user_wait_ms: u64,
}

impl AgentConfig {
    /// The defaults, on this machine: one slot per core, supervised by `shepherd` of this same program.
    #[must_use]
    pub fn new(root: &Path, spool: &Path) -> Self {
        AgentConfig {
            root: root.to_path_buf(),
            hostname: hostname(),
            slots: None,
            address: None,
            spool: spool.to_path_buf(),
            // The kernel's link works even after the program's file was replaced by a newer one.
            shepherd_command: vec!["/proc/self/exe".into(), "shepherd".into()],
            supervisor_options: Vec::new(),
            report_start_after_ms: 200,
            ahead_wait_ms: 2_000,
            user_wait_ms: 600_000,
        }
    }

    pub(crate) fn for_managers(&self) -> ManagerConfig {
        let AgentConfig { root, hostname, spool, supervisor_options, .. } = self.clone();
        ManagerConfig { root, hostname, spool, supervisor_options }
    }
}
