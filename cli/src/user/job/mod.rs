//! `brickyard job`: repeats and compares jobs that have frozen directories, and relates files to the jobs that created them.

mod diff;
mod files;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, anyhow};
use clap::Subcommand;
use commands::report::JobName;
use commands::{Failure, kept};
use plan::JobId;
use queue::local_time;
use serde_json::json;

use crate::term::show::Table;

/// The subcommands of `brickyard job`.
#[derive(Debug, Clone, Subcommand)]
pub enum Command {
    /// Submit a job of yours again, with its script, options, variables and frozen directories
    ///
    /// The new job has no hold, no dependencies and no time to begin. A job of srun or salloc runs in this terminal.
    Rerun {
        /// The job's number
        #[arg(value_parser = whole_job)]
        job: u64,
        /// Print only the new job's number
        #[arg(long)]
        parsable: bool,
    },
    /// Show what differs between two kept jobs: options, variables, script and frozen files
    ///
    /// Exit code 0: all was compared, whether or not anything differs; 1: something could not be read.
    Diff {
        /// The first job's number
        #[arg(value_parser = whole_job)]
        old: u64,
        /// The second job's number
        #[arg(value_parser = whole_job)]
        new: u64,
    },
    /// List your kept jobs; root gets those of all users
    List {
        /// Print one JSON object instead of text
        #[arg(long)]
        json: bool,
    },
    /// Stop retaining jobs, so that their snapshots are deleted once they are over
    Forget {
        /// The jobs' numbers
        #[arg(value_name = "JOB", required = true, value_parser = whole_job)]
        jobs: Vec<u64>,
    },
    /// Name the job that has created each file
    ///
    /// Exit code 0: a job has created each of them; 1: not so.
    Of {
        /// Files on a mount
        #[arg(value_name = "FILE", required = true)]
        files: Vec<PathBuf>,
        /// Print one JSON object instead of text
        #[arg(long)]
        json: bool,
    },
    /// List the files that a job has created, under their present names
    ///
    /// It shows only what `find` would show you.
    Files {
        /// The job's number, or JOB_TASK for one task of an array
        #[arg(value_parser = job_name)]
        job: JobName,
        /// List only the files below this directory [default: the whole filesystem]
        dir: Option<PathBuf>,
        /// Print one JSON object instead of text
        #[arg(long)]
        json: bool,
    },
}

fn job_name(text: &str) -> Result<JobName, String> {
    let name = JobName::parse(text).filter(|name| name.job < plan::slurm::TASK_NUMBERS.start);
    name.ok_or_else(|| "give a job's number, or for a task of an array JOB_TASK".to_owned())
}

fn whole_job(text: &str) -> Result<u64, String> {
    let name = job_name(text).ok().filter(|name| name.task.is_none());
    name.map(|name| name.job).ok_or_else(|| "give a job's number; an array is kept as a whole".to_owned())
}

fn failed(failure: Failure) -> anyhow::Error {
    anyhow!(failure.text)
}

/// Runs a subcommand.
///
/// # Errors
/// A job is not kept, or the cluster cannot be read.
pub fn run(command: &Command) -> Result<ExitCode> {
    match command {
        Command::Rerun { job, parsable } => kept::rerun(JobId(*job), *parsable).map_err(failed)?,
        Command::Diff { old, new } => return diff::run([*old, *new].map(JobId)),
        Command::List { json } => list(*json)?,
        Command::Forget { jobs } => {
            let found = jobs.iter().map(|job| kept::find(JobId(*job))).collect::<Result<Vec<_>, _>>();
            found.map_err(failed)?.iter().try_for_each(|kept| kept.forget())?;
        }
        Command::Of { files, json } => return files::creators(files, *json),
        Command::Files { job, dir, json } => files::list(*job, dir.as_deref(), *json)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn list(json: bool) -> Result<()> {
    let now_s = ::files::clock::now_ms() / 1000;
    let mut table = Table::new(&[">job", "user", "kept until", "snapshot"]);
    let mut rows = Vec::new();
    for kept in kept::list().map_err(failed)? {
        let user = ::files::users::label(kept.uid);
        let until =
            (kept.until_s > now_s).then(|| local_time::with_offset_of(kept.until_s.saturating_mul(1000)));
        rows.push(json!({ "job": kept.job, "user": user, "until": until, "snapshot": kept.snapshot }));
        let snapshot = crate::term::show::plain(&kept.snapshot);
        table.row([kept.job.to_string(), user, until.unwrap_or("its end".into()), snapshot]);
    }
    if json {
        println!("{:#}", json!({ "jobs": rows }));
    } else {
        print!("{table}");
    }
    Ok(())
}
