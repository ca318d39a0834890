//! The scheduler's files: their [`paths`], their formats, and the view of the cluster that any user can read from them.
//! The crate `plan` makes all decisions about jobs.
//!
//! | file | format | written by |
//! |---|---|---|
//! | `jobs/ids/N`, `jobs/spool/N` | [`submission`] | `qsub` |
//! | `jobs/incoming/cmd.UNIQUE` | [`inbox`] | `q` commands |
//! | `jobs/ids/N`; `jobs/closed/`, `jobs/first-id` | [`claims`] | `qsub`; master |
//! | `jobs/keys/UID/kept.*` | [`kept`] | `qsub` |
//! | `jobs/variables/N` | [`altered`] | master |
//! | `jobs/journal/TERM.PART` | [`journal`] | master |
//! | `hosts/HOST/assign/runs` | [`mailbox`] | master |
//! | `jobs/reports/` | [`reports`] | agent |
//! | `jobs/state` | [`snapshot`] | master |
//! | `accounting` | [`ledger`] | master |
//! | assignments, reports, host statuses | [`message`], [`grant`] | master, agent |
//! | `status/HOST` | [`heartbeat`] | agent |
//! | `hosts/HOST/usage` | [`usage`] | agent |
//! | `steps/UID/` | [`steps`] | `srun` |
//! | `master/active`, `master/step-down` | [`masters`] | master; administrator |
//! | `config/*.toml` | [`editor`] | `qconf`, `brickyard node`, `brickyard user` |
//!
//! [`recover`] rebuilds the queue from snapshot and journal. [`view`] adds the hosts and the incoming files. [`listing`]
//! gives each task a state, and [`rows`] makes the lines of `qstat`.
//! [`accounting`] finds the lines of jobs that are over, and [`outcomes`] says how they ended.
//!
//! 1. A reader needs no master. The view includes the user's submissions and commands that no master has taken yet.
//! 2. Each file that programs exchange is sealed ([`files::sealed`]), with two exceptions: the journal has a checksum on
//!    each line, and the accounting is plain text.

pub mod accounting;
pub mod altered;
pub mod claims;
pub mod editor;
mod formats;
pub mod frozen;
pub mod grant;
pub mod heartbeat;
pub mod inbox;
pub mod job_snapshots;
pub mod journal;
pub mod kept;
pub mod ledger;
pub mod limits;
pub mod listing;
pub mod lists;
pub mod local_time;
pub mod mailbox;
pub mod masters;
pub mod message;
pub mod outcomes;
pub mod paths;
pub mod recover;
pub mod reports;
pub mod rows;
pub mod sample;
pub mod slurm;
pub mod snapshot;
pub mod steps;
pub mod streams;
pub mod submission;
pub mod tenants;
#[cfg(test)]
mod testing;
pub mod usage;
pub mod variables;
pub mod view;
