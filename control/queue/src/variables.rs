//! The names of a job's variables that both the commands and the shepherd know.

/// Names the run, for `qrsh -inherit`.
pub const RUN: &str = "BRICKYARD_RUN";
/// The variables that the shepherd expands in a job's paths.
pub const PLACEHOLDERS: [&str; 6] = ["HOME", "USER", "JOB_ID", "JOB_NAME", "HOSTNAME", "TASK_ID"];
