//! What lies on the disk: formats and how they are written and read. No decision is made here.
//!
//! | file | format | written by |
//! |---|---|---|
//! | `jobs/incoming/job.ID` | [`submission`] | `qsub` |
//! | `jobs/incoming/cmd.UNIQUE` | [`inbox`] | `q` commands |
//! | `jobs/ids/N`, `jobs/first-id` | [`claims`] | `qsub`; master |
//! | `jobs/journal/TERM.PART` | [`journal`] | master |
//! | `jobs/state` | [`snapshot`] | master |
//! | `accounting` | [`ledger`] | master |
//! | assignments, reports, host statuses | [`message`], [`grant`] | master, agent |
//!
//! [`staging`] publishes a directory by one rename, and [`user_dir`] reads one that a user controls.
//!
//! Everything but the accounting is sealed ([`sealed`]) or, in the journal, has a checksum a line.

pub(crate) mod claims;
pub(crate) mod disk;
pub(crate) mod grant;
pub(crate) mod inbox;
pub(crate) mod journal;
pub(crate) mod ledger;
pub(crate) mod message;
pub(crate) mod recover;
pub(crate) mod sealed;
pub(crate) mod snapshot;
pub(crate) mod staging;
pub(crate) mod submission;
pub(crate) mod user_dir;
