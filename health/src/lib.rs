//! The one judgement of a cluster's health. `status`, `check`, `health`, the alerts and the dashboard print its findings.
//!
//! ```text
//! Observation ──> checks, one for each area ──> reports ──> Verdict
//! ```
//!
//! [`judge`] does both steps. A command that reads the mount in another process gets some reports from there.
//!
//! | module | job |
//! |---|---|
//! | [`observation`] | what is known of the cluster at one moment |
//! | [`checks`] | the findings of each area, with their remedies |
//! | [`verdict`] | all findings together, the summary, and what the cluster survives |
//! | [`protection`], [`bricks`], [`notes`], [`servers`] | the states of chains, bricks and namespace servers |
//! | [`thresholds`], [`backups`] | the limits that the administrator sets |
//!
//! 1. A cluster is healthy only while it has no finding, except accepted warnings (`any_finding_ends_healthy`).
//! 2. What a cluster survives is the least of its pools, its namespace servers, its masters and its hosts
//!    (`the_weakest_part_decides_what_the_cluster_survives`).
//! 3. The printed commands lead back to a healthy cluster (`tests`: `slow::setup::year`).

pub mod backups;
pub mod bricks;
pub mod checks;
pub mod finding;
pub mod nagios;
pub mod notes;
pub mod observation;
pub mod protection;
pub mod remedy;
pub mod servers;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod thresholds;
pub mod verdict;

pub use finding::{Area, Condition, Finding, Kind, Severity};
pub use observation::{Observation, Seen};
pub use remedy::{Installation, Remedy};
pub use thresholds::Thresholds;
pub use verdict::{Verdict, judge};
