//! Every setting and limit of this crate: meaning, unit, default, range.

pub(crate) mod elastic;
pub(crate) mod failover;
pub mod file;
pub(crate) mod hosts;
pub(crate) mod machines;
pub(crate) mod networks;
pub(crate) mod policy;
pub(crate) mod queues;
pub(crate) mod resources;
pub(crate) mod settings;
pub(crate) mod size;
pub(crate) mod users;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use crate::error::{Error, Result, refuse};

/// Largest submission file: script, arguments and exported environment together.
pub const SUBMISSION_MAX: u64 = 16 << 20;
/// Largest command, report or assignment file.
pub const MESSAGE_MAX: u64 = 1 << 20;
/// Most tasks of one array job, as Grid Engine's `max_aj_tasks`.
pub const ARRAY_TASKS_MAX: u64 = 75_000;
/// Most jobs that one job may wait for.
pub const DEPENDENCIES_MAX: usize = 10_000;
/// Most entries in one list of a job: resources, queues, mail addresses, context variables.
pub const ENTRIES_MAX: usize = 64;
/// Longest such entry, in bytes.
pub const ENTRY_MAX: usize = 1_024;
/// Most slots of one job, and of one queue on one host.
pub const SLOTS_MAX: u32 = 100_000;
/// Most VMs of a cluster.
pub const VMS_MAX: usize = 5_000;
/// Most commands in one file.
pub const COMMANDS_MAX: usize = 256;
/// How far beyond the used-up numbers a job number may be.
pub const ID_WINDOW: u64 = 1_000_000;
/// Files the master takes from `incoming` in one round, so that a flood can't keep it from scheduling.
pub const INTAKE_MAX: usize = 1_000;
/// Runs the master dispatches in one round.
pub const DISPATCH_MAX: usize = 500;
/// Refused files kept for the administrator; more are removed.
pub const REJECTED_MAX: usize = 200;
/// Finished jobs the queue remembers, for `qstat -s z` and `qsub -sync y`.
pub const FINISHED_MAX: usize = 1_000;
/// Journal records after which a new snapshot is published (or a quarter of the queue, if that is more).
pub const SNAPSHOT_EVERY: u64 = 1_000;
/// Largest journal part read.
pub const JOURNAL_PART_MAX: u64 = 4 << 30;
/// Largest snapshot read.
pub const STATE_MAX: u64 = 4 << 30;
/// A claimed number without a submission is given up after this, in seconds.
pub const CLAIM_AGE_MAX_S: u64 = 3_600;
/// An unfinished file of a user in `incoming` is removed after this, in seconds.
pub const UNFINISHED_AGE_MAX_S: u64 = 86_400;

/// True for a name that is safe as one component of a path and in the accounting file.
pub(crate) fn plain_name(name: &str) -> bool {
    !name.is_empty()
        && name.len() <= 64
        && !name.starts_with(['.', '-'])
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b))
}

/// Refuses a name that cannot be a host's.
pub(crate) fn check_host_name(name: &str) -> Result<()> {
    if plain_name(name) {
        return Ok(());
    }
    Err(Error::Config(format!(
        "host name {name:?} may only have up to 64 letters, digits, \".\", \"_\" and \"-\""
    )))
}

/// Refuses a name that cannot be one label of a host name.
pub(crate) fn check_label(kind: &str, name: &str) -> Result<()> {
    let is_label = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if is_label && (1..=63).contains(&name.len()) && !name.starts_with('-') && !name.ends_with('-') {
        return Ok(());
    }
    refuse(format!("the {kind} cannot be called {name:?}: use up to 63 letters, digits and inner hyphens"))
}

/// What a master needs to know.
#[derive(Debug, Clone)]
pub struct MasterConfig {
    /// The control directory, `MNT/.cluster`.
    pub root: PathBuf,
    /// This machine's name, for `master/active`.
    pub hostname: String,
}

impl MasterConfig {
    /// The defaults, on this machine.
    #[must_use]
    pub fn new(root: &Path) -> Self {
        MasterConfig { root: root.to_path_buf(), hostname: hostname() }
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
    pub address: Option<std::net::Ipv4Addr>,
    /// Local directory, not on the mount, for what must survive the agent: accepted runs and how they ended.
    pub spool: PathBuf,
    /// The command that becomes a run's supervisor; the run's directory is added as its last argument.
    pub shepherd_command: Vec<OsString>,
    /// Arguments of this program that come before [`services::supervisor::NAME`](crate::services::supervisor::NAME),
    /// such as its log options.
    pub supervisor_options: Vec<OsString>,
    /// A run is reported as started once it has lasted this long, in milliseconds; default 200. A shorter one only
    /// reports its end.
    pub report_start_after_ms: u64,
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
            user_wait_ms: 600_000,
        }
    }
}

/// This machine's name, reduced to what a path component may hold.
#[must_use]
pub fn hostname() -> String {
    let full = nix::unistd::gethostname().map(|h| h.to_string_lossy().into_owned()).unwrap_or_default();
    if plain_name(&full) { full } else { "localhost".into() }
}
