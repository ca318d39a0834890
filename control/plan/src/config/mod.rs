//! The scheduler's settings and limits: meaning, unit, default, range.

pub mod billing;
pub mod elastic;
pub mod gpus;
pub mod hosts;
pub mod login_shells;
pub mod machines;
pub mod mail;
pub mod maintenance;
pub mod networks;
pub mod overrides;
pub mod policy;
mod projects;
pub mod qos;
pub mod queues;
pub mod quota_sets;
pub mod reservations;
pub mod resources;
pub mod settings;
pub mod size;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod thresholds;
pub mod users;

/// Most tasks of one array job, as Grid Engine's `max_aj_tasks`.
pub const ARRAY_TASKS_MAX: u64 = 75_000;
/// Most jobs that one job may wait for.
pub(crate) const DEPENDENCIES_MAX: usize = 10_000;
/// Most entries in one list of a job: resources, queues, mail addresses, context variables.
pub const ENTRIES_MAX: usize = 64;
/// Longest such entry, in bytes.
pub const ENTRY_MAX: usize = 1_024;
/// Most slots of one job, and of one queue on one host.
pub const SLOTS_MAX: u32 = 100_000;
/// Most VMs of a cluster.
pub const VMS_MAX: usize = 5_000;
/// Runs the master dispatches in one round.
pub const DISPATCH_MAX: usize = 500;
/// Finished jobs the queue remembers, for `qstat -s z` and `qsub -sync y`.
pub(crate) const FINISHED_MAX: usize = 1_000;
