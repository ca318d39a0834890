//! Why jobs wait, in Slurm's words, and when they are expected to start.

/// Why a job's next task waits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Waiting {
    /// Slurm's word, such as `Resources` or `QOSMaxJobsPerUserLimit`. It is `None` for a job that is about to start.
    pub reason: &'static str,
    /// When it starts if all runs use up their time limits, in milliseconds since 1970.
    pub start_ms: Option<i64>,
    /// The hosts that it would get then.
    pub hosts: Vec<String>,
}
