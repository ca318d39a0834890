//! The names of jobs' streams. Each begins with the job's number, so the master can remove a stream that both ends
//! have left behind.

use plan::ids::plain_number;
use plan::{JobId, RunKey};

/// The name of an interactive job's stream.
pub fn name_for_job(job: JobId, token: &str) -> String {
    format!("{job}.{token}")
}

/// How the names of the streams begin that `qrsh -inherit` opens to one host of a run.
pub fn prefix_for_tasks(key: RunKey, host: &str) -> String {
    format!("{key}@{host}@")
}

/// The job that a stream belongs to.
pub fn job_of(name: &str) -> Option<JobId> {
    plain_number(name.split_once('.')?.0).map(JobId)
}
