//! Processes that write, truncate, append, rename, map and read the same few files at once.
//!
//! | module | job |
//! |---|---|
//! | [`worker`] | one process: it chooses operations from a seed, and logs each before and after it runs |
//! | [`history`] | the operations, their log format, and the content that they write |
//! | [`judge`] | decides whether every read of a history was right |
//! | [`crash`] | decides whether the files that a crash has left are right |
//! | [`names`] | a race of its own, of names and attributes |
//! | [`turns`] | a race of its own, of locks and mappings |
//! | [`holds`] | a race of its own, of pipes, `O_PATH` descriptors and working directories |
//!
//! The workers choose the same operations for the same seed. Their timing differs from run to run.

pub mod crash;
pub mod history;
pub mod holds;
pub mod judge;
pub mod names;
pub mod turns;
pub mod worker;

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};

use history::History;
use worker::Worker;

/// What the workers do.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    /// The seed of the first worker. The others count up from it.
    pub seed: u64,
    /// The number of workers on each mount.
    pub workers: u64,
    /// The number of steps of each worker.
    pub steps: u64,
}

/// Running workers. Dropping this kills them.
#[derive(Debug)]
pub struct Race {
    logs: PathBuf,
    workers: Vec<Child>,
}

impl Race {
    /// Creates the files and starts the workers.
    ///
    /// `program` is `brickyard-racer`. `dirs` has the path of one empty directory on each mount. `logs` is an empty
    /// directory on a local disk.
    pub fn start(program: &str, dirs: &[PathBuf], logs: &Path, plan: Plan) -> Result<Race> {
        let first = dirs.first().context("a race needs a mount")?;
        Worker::new(0, first, logs, plan.seed)?.create_files()?;
        Race::spawn(program, "data", dirs, logs, plan)
    }

    /// Starts the workers. `kind` is the first argument of `program`.
    fn spawn(program: &str, kind: &str, dirs: &[PathBuf], logs: &Path, plan: Plan) -> Result<Race> {
        let mut race = Race { logs: logs.to_owned(), workers: Vec::new() };
        for (number, dir) in (1..=plan.workers * dirs.len() as u64).zip(dirs.iter().cycle()) {
            let mut command = Command::new("setpriv");
            command
                .args(["--pdeathsig", "KILL", "--", program, kind])
                .arg(dir)
                .arg(logs)
                .stdin(Stdio::null());
            command.args([number, plan.seed + number, plan.steps].map(|number| number.to_string()));
            race.workers.push(command.spawn().context("cannot start a worker")?);
        }
        Ok(race)
    }

    /// Whether all workers have ended. A worker ends at its first error.
    pub fn is_over(&mut self) -> Result<bool> {
        let mut is_over = true;
        for worker in &mut self.workers {
            is_over &= worker.try_wait()?.is_some();
        }
        Ok(is_over)
    }

    /// Whether any worker has ended.
    pub fn has_any_ended(&mut self) -> Result<bool> {
        self.workers.iter_mut().try_fold(false, |has_any, worker| Ok(has_any || worker.try_wait()?.is_some()))
    }

    /// Waits for the workers, which must all succeed.
    fn wait(&mut self) -> Result<()> {
        for (number, worker) in (1..).zip(&mut self.workers) {
            let status = worker.wait()?;
            ensure!(status.success(), "worker {number} ended with {status}");
        }
        Ok(())
    }

    /// Waits for the workers, which must all succeed. Then reads every file in each of `dirs`.
    pub fn finish(mut self, dirs: &[PathBuf]) -> Result<History> {
        self.wait()?;
        for (number, dir) in (self.workers.len() as u64 + 1..).zip(dirs) {
            Worker::new(number, dir, &self.logs, 0)?.read_files()?;
        }
        History::load(&self.logs)
    }

    /// Kills the workers, and returns what they have done.
    pub fn abort(self) -> Result<History> {
        let logs = self.logs.clone();
        drop(self);
        History::load(&logs)
    }
}

impl Drop for Race {
    fn drop(&mut self) {
        // A worker may wait for another, so all are killed first.
        for worker in &mut self.workers {
            let _ = worker.kill();
        }
        for worker in &mut self.workers {
            let _ = worker.wait();
        }
    }
}
