//! The variables that a command passes on from its own environment.
//!
//! 1. A job that another job submits is not given the other's identity or directories, whichever command has submitted each
//!    (`a_new_job_does_not_inherit_the_job_that_submits_it`).

use std::collections::BTreeMap;
use std::sync::Once;

use queue::variables::{RUN, STEPS};

use crate::warn;

/// Only a job of `qsub` has it.
const GRID_ENGINE_MARK: &str = "SGE_JOB_SPOOL_DIR";
/// The variables that describe a job of `qsub`, besides `SGE_*`.
const OF_GRID_ENGINE: [&str; 13] = [
    "ARC",
    "JOB_ID",
    "JOB_NAME",
    "JOB_SCRIPT",
    "NHOSTS",
    "NQUEUES",
    "NSLOTS",
    "PE",
    "PE_HOSTFILE",
    "QUEUE",
    "REQNAME",
    "REQUEST",
    "RESTARTED",
];

/// This process's environment. Variables that aren't text are left out with a warning: the formats have no place for them.
pub(crate) fn exported() -> BTreeMap<String, String> {
    static WARNED: Once = Once::new();
    let (mut all, mut left_out) = (BTreeMap::new(), Vec::new());
    for (name, value) in std::env::vars_os() {
        match name.to_str().zip(value.to_str()) {
            Some((name, _)) if name.is_empty() || name.contains('=') => {}
            Some((name, value)) => _ = all.insert(name.to_owned(), value.to_owned()),
            None => left_out.push(name),
        }
    }
    WARNED.call_once(|| {
        left_out
            .iter()
            .for_each(|name| warn(&format!("the variable {name:?} isn't UTF-8 text, and is not exported")));
    });
    all
}

/// Whether a path lies in the directory of some job, which is named `JOB.TASK.QUEUE` and ends with that job.
fn is_in_job_directory(path: &str) -> bool {
    path.split('/').any(|name| {
        matches!(name.splitn(3, '.').collect::<Vec<_>>()[..], [job, task, _] if job.parse::<u64>().is_ok() && task.parse::<u64>().is_ok())
    })
}

/// The environment for a new job. A job of `qsub` gets its own value for each of Grid Engine's variables, so only a Slurm job
/// must be rid of those.
pub(crate) fn for_new_job(is_slurm_job: bool) -> BTreeMap<String, String> {
    let mut all = exported();
    let marks = [RUN, "SLURM_JOB_ID"].map(|name| all.contains_key(name));
    // `qsub -V` passes on everything, unless it runs in one of our own jobs that has Slurm's variables.
    if marks == [false; 2] || (!is_slurm_job && marks != [true; 2]) {
        return all;
    }
    let drops_grid_engines = is_slurm_job && all.contains_key(GRID_ENGINE_MARK);
    let is_stale = |name: &str, value: &str| match name {
        "SLURMD_NODENAME" | STEPS => true,
        "TMPDIR" | "TMP" => is_in_job_directory(value),
        _ if name.starts_with("SGE_") || OF_GRID_ENGINE.contains(&name) => drops_grid_engines,
        _ => name.starts_with("SLURM_") || pmi::is_task_variable(name),
    };
    all.retain(|name, value| !is_stale(name, value));
    all
}
